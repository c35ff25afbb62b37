"""Tests that the release gate accepts only complete evidence about the current source."""

import copy
import json
import tempfile
import unittest
from pathlib import Path
from unittest import mock

import gate
import qualify
from inputs import Source

SOURCE = Source(qualify.ROOT)
STEPS = {step.name: step for step in gate.steps(SOURCE, [])}


def passed(step):
    return dict(step=step.name, key=step.key, passed=True)


def failed(step, **fields):
    return passed(step) | dict(passed=False, **fields)


def repeated_after_edit(name):
    """Returns the kinds of steps whose results an edit of the file voids."""
    edited = copy.copy(SOURCE)
    edited.contents = SOURCE.contents | {name: SOURCE.contents[name] + b"\n"}
    return {qualify.kind(step) for step in gate.steps(edited, []) if step.key != STEPS[step.name].key}


class Judgment(unittest.TestCase):
    def test_a_step_needs_success_and_evidence_without_a_retry(self):
        for exit_code, output, has_passed in [
            (0, "12 passed, 0 failed\n", True),
            (2, "12 passed, 0 failed\n", False),
            (0, "", False),
            (0, "12 passed, 0 failed, 3 not run\n", False),
            (0, "Passed only on a retry: a\n12 passed, 0 failed\n", False),
            (0, "Passed after a starved timeout: a\n12 passed, 0 failed\n", True),
        ]:
            self.assertEqual(gate.judge(STEPS["quick"], exit_code, output)[0], has_passed, output)
        self.assertFalse(gate.judge(STEPS["soak"], 0, "soak of 5 minutes: {}")[0])
        self.assertFalse(gate.judge(STEPS["image"], 0, "make[1]: Leaving directory\n")[0])

    def test_a_fault_run_needs_a_verdict_from_every_checker(self):
        for verdict, expected in [("holds", (True, "HELD")), ("UNDECIDED", (False, "undecided checkers: register"))]:
            self.assertEqual(gate.judge(STEPS["faults-1"], 0, f"{verdict:10} register (9 checked)\nHELD\n"), expected)

    def test_a_failed_step_names_what_failed(self):
        for output, expected in [
            ("9 seeds in 1.0 s, 2 violations\nseed 4: no primary\nseed 7: no primary\n", "; seed 4; seed 7"),
            ("Failed: lab::cluster a::b\n3 passed, 1 failed\n", "; Failed: lab::cluster a::b"),
            ("VIOLATED   one writer (9 checked) {}\nVIOLATED; to repeat the schedule: a\n", "; VIOLATED   one writer"),
            ("error: could not compile\n", ""),
        ]:
            self.assertEqual(gate.judge(STEPS["quick"], 2, output), (False, f"exit code 2{expected}"))

    def test_a_result_counts_only_for_its_key_and_a_failure_is_not_repeated_away(self):
        step = STEPS["quick"]
        for attempts, expected in [
            ([], "not run"),
            ([passed(step)], "passed"),
            ([passed(step._replace(inputs="other"))], "not run"),
            ([passed(step._replace(command="true"))], "not run"),
            ([failed(step), passed(step)], "failed"),
            ([failed(step._replace(inputs="other")), passed(step)], "passed"),
        ]:
            self.assertEqual(gate.state(step, attempts), expected, attempts)

    def test_each_part_has_its_own_verdict(self):
        others = [passed(step) for step in STEPS.values() if step.name not in ("oracle", "schema")]
        verdicts = gate.verdicts(STEPS.values(), [*others, failed(STEPS["oracle"])])
        self.assertEqual(list(verdicts.values()), ["passed", "failed", "passed", "not run"])
        self.assertIn("| Stable | Preview | Stable | Preview |", gate.maturity_table(verdicts))
        verdicts = gate.verdicts(STEPS.values(), [*others, failed(STEPS["faults-1"])])
        self.assertEqual(set(verdicts.values()), {"failed"})

    def test_the_readme_has_the_verdicts_of_the_record(self):
        record = json.loads((qualify.ROOT / qualify.RECORD).read_text())
        self.assertIn(gate.maturity_table(record["verdicts"]), (qualify.ROOT / "README.md").read_text())

    def test_a_release_needs_every_step_and_the_table(self):
        self.enterContext(mock.patch("builtins.print"))
        source, attempts = copy.copy(SOURCE), list(map(passed, STEPS.values()))
        source.root = Path(self.enterContext(tempfile.TemporaryDirectory()))
        self.enterContext(mock.patch("gate.steps", return_value=STEPS.values()))
        self.enterContext(mock.patch.object(source, "digest"))
        for given, stated, expected in [(attempts, attempts, True), (attempts, [], False), (attempts[1:],) * 2 + (False,)]:
            (source.root / "README.md").write_text(gate.maturity_table(gate.verdicts(STEPS.values(), stated)))
            self.assertEqual(qualify.report(source, given), expected)


class Inputs(unittest.TestCase):
    def test_a_fix_repeats_only_what_it_can_affect(self):
        everything = set(map(qualify.kind, STEPS.values()))
        units = {"lint", "quick", "components", "stores", "kills", "raft", "properties"}
        for name, expected in [
            ("Cargo.lock", everything),
            ("libs/core/src/lib.rs", everything),
            ("ctl/src/main.rs", everything - {"simulator", "enumerated"}),
            ("agent/src/lease/thread_tests.rs", units),
            ("agent/decide/tests/simulation/main.rs", units | {"simulator", "enumerated"}),
            ("tests/jepsen-style/src/main.rs", units | {"faults"}),
            ("tests/containers/helm", units | {"image", "helm"}),
            ("tests/lab/tests/cluster/drivers.rs", {"lint", "quick", "drivers"}),
        ]:
            self.assertEqual(repeated_after_edit(name), expected, name)

    def test_a_module_is_an_input_of_those_that_use_it(self):
        self.assertLessEqual({"ha", "backup", "soak", "oracle", "ddl"}, repeated_after_edit("tests/lab/tests/cluster/fixture.rs"))
        self.assertIn("soak", repeated_after_edit("tests/lab/tests/cluster/logical_slot_consumers.rs"))

    def test_the_manual_and_the_record_are_no_inputs(self):
        self.assertEqual(SOURCE.everything() & {"README.md", "docs/safety.md", str(qualify.RECORD)}, set())


class Seeds(unittest.TestCase):
    def run_rounds(self, step, outputs):
        """Each round takes a minute, 40% of it under CPU pressure. Returns the result and the commands."""
        execute = self.enterContext(mock.patch("qualify.execute", side_effect=outputs))
        self.enterContext(mock.patch("qualify.time.monotonic", side_effect=range(0, 6000, 60)))
        self.enterContext(mock.patch("machine.reading", side_effect=[(0, 0), (10, 4)]))
        return qualify.run_rounds(step, None), [call.args[0] for call in execute.call_args_list]

    def test_new_seeds_are_drawn_until_the_time_is_over(self):
        result, commands = self.run_rounds(STEPS["raft"], [(0, "1 passed, 0 failed")] * 99)
        self.assertEqual((result["passed"], result["cpu_pressure_percent"]), (True, 40))
        self.assertEqual((result["rounds"], len(set(commands))), (STEPS["raft"].minutes,) * 2)

    def test_each_step_and_candidate_has_other_seeds(self):
        steps = [STEPS["simulator-1"], STEPS["simulator-2"], STEPS["simulator-1"]._replace(inputs="other")]
        self.assertEqual(len({step.command_of_round(0).partition("#")[0] for step in steps}), 3)

    def test_a_failed_seed_is_replayed_first_after_a_fix_until_it_passes(self):
        before_fix = STEPS["raft"]._replace(inputs="other")
        failure, commands = self.run_rounds(before_fix, [(0, "1 passed, 0 failed"), (1, "")])
        replay, first = gate.steps(SOURCE, [failure])[:2]
        self.assertEqual((replay.command_of_round(0), replay.parts, first.name), (commands[1], [gate.HA], "raft"))
        for later, remains in [(failed(replay), True), (passed(STEPS["raft"]), True), (passed(replay), False)]:
            self.assertEqual(replay in gate.steps(SOURCE, [failure, later]), remains, later)
        # Without a fix, a replay would be a retry.
        self.assertEqual(len(gate.steps(SOURCE, [failure | dict(key=STEPS["raft"].key)])), len(STEPS))
