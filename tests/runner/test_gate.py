"""Tests that the release gate accepts only complete evidence about the current source."""

import tempfile
import unittest
from pathlib import Path
from unittest import mock

import gate
import qualify

STEPS = {step.name: step for step in gate.steps("a")}


class Gate(unittest.TestCase):
    def test_a_step_needs_success_and_evidence_without_a_retry(self):
        for exit_code, output, passed in [
            (0, "12 passed, 0 failed\n", True),
            (2, "12 passed, 0 failed\n", False),
            (0, "", False),
            (0, "12 passed, 0 failed, 3 not run\n", False),
            (0, "Passed only on a retry: a\n12 passed, 0 failed\n", False),
        ]:
            self.assertEqual(gate.judge(STEPS["quick"], exit_code, output)[0], passed, output)
        self.assertFalse(gate.judge(STEPS["soak"], 0, "soak of 5 minutes: {}")[0])
        self.assertFalse(gate.judge(STEPS["image"], 0, "make[1]: Leaving directory\n")[0])

    def test_results_count_only_for_their_source_and_failures_are_not_repeated_away(self):
        step = STEPS["quick"]
        good = dict(step=step.name, command=step.command, product="a", tests="t", passed=True)
        bad = good | dict(passed=False)
        for attempts, product, tests, expected in [
            ([], "a", "t", "not run"),
            ([good], "a", "u", "passed"),
            ([good], "b", "t", "not run"),
            ([good | dict(command="true")], "a", "t", "not run"),
            ([bad, good], "a", "t", "failed"),
            ([bad], "a", "u", "failed"),
            ([bad, good], "a", "u", "failed"),
            ([bad, good | dict(tests="u")], "a", "u", "passed"),
        ]:
            self.assertEqual(gate.state(step, attempts, product, tests), expected, (attempts, product, tests))
        for attempts, tests, is_due in [([], "t", True), ([good], "u", False), ([bad], "t", False), ([bad], "u", True)]:
            self.assertEqual(gate.is_due(step, attempts, "a", tests), is_due, (attempts, tests))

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

    def test_an_attempt_is_recorded_with_its_cpu_pressure(self):
        self.enterContext(mock.patch("qualify.execute", return_value=(0, "1 passed, 0 failed\n")))
        self.enterContext(mock.patch("qualify.subprocess.check_output", return_value=""))
        self.enterContext(mock.patch("gate.source_digests", return_value=("a", "t")))
        self.enterContext(mock.patch("builtins.print"))
        path = Path(self.enterContext(tempfile.TemporaryDirectory()), "record.json")
        for readings in ([(0, 0), (10, 4)], [None, None]):
            with mock.patch("machine.reading", side_effect=readings):
                qualify.add_attempt(path, qualify.attempt(STEPS["quick"], ("a", "t")))
        self.assertEqual([it["cpu_pressure_percent"] for it in qualify.read_attempts(path)], [40, None])

    def test_each_candidate_has_other_seeds(self):
        commands = [{it.command for it in gate.steps(digest) if "SEED" in it.command} for digest in ("a", "b0000000")]
        self.assertEqual((len(commands[0]), commands[0] & commands[1]), (23, set()))

    def test_only_code_changes_the_digests(self):
        with tempfile.TemporaryDirectory() as directory:
            root = Path(directory)
            for name, changes in [
                ("agent/src/a.rs", [True, False]),
                ("deploy/haproxy/haproxy.cfg", [True, False]),
                ("scripts/package", [True, False]),
                ("agent/tests/a.rs", [False, True]),
                ("README.md", [False, False]),
                ("bench/results/qualification.json", [False, False]),
            ]:
                before = gate.source_digests(root)
                (root / name).parent.mkdir(parents=True, exist_ok=True)
                (root / name).write_text("new")
                self.assertEqual([a != b for a, b in zip(before, gate.source_digests(root))], changes, name)
