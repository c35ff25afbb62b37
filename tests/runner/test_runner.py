"""Tests the choice of tests, and the record from which a run continues."""

import hashlib
import json
import operator
import os
import subprocess
import sys
import tempfile
import unittest
from pathlib import Path
from select import select as poll
from unittest import mock

import machine
import suite
from filtersets import InvalidInput, parse_listing, select, unmatched_terms
from results import Record, Result, fingerprint, parse_status_line

ROOT = Path(__file__).resolve().parents[2]
TESTS = [
    *parse_listing(
        """
agent-core cluster::apply::tests::a
agent-decide::simulation no_seed_violates_anything
jepsen::short_run a_short_run_holds
lab::systemd coverage::a
lab::systemd scenario::setup
lab::cluster archive::a
lab::cluster agent_upgrade::rolling_upgrade_from_0b0d566
lab::cluster agent_upgrade::mixed_raft::a
"""
        + "".join(f"lab::cluster witness::test_{number}\n" for number in range(700))
    ),
    suite.DOCTESTS,
]
NO_OVERRIDES = {"profile": {"default": {"overrides": []}}}


def names(tests):
    return [test.test for test in tests]


class Slices(unittest.TestCase):
    def test_the_quick_tier_and_the_slices_contain_every_test_once(self):
        quick = select(suite.QUICK, TESTS)
        self.assertEqual(names(quick), ["cluster::apply::tests::a", "coverage::a", "archive::a"])
        self.assertCountEqual(quick + sum(suite.slices(TESTS), []), TESTS)

    def test_a_test_outside_the_slices_is_reported(self):
        def is_reported():
            return any("slices do not contain" in problem for problem in suite.problems(TESTS, NO_OVERRIDES))

        self.assertFalse(is_reported())
        with mock.patch("suite.slices", return_value=suite.slices(TESTS)[:-1]):
            self.assertTrue(is_reported())

    def test_the_groups_contain_the_full_tier_once(self):
        groups = suite.groups(TESTS)
        self.assertCountEqual(groups, suite.GROUPS)
        self.assertCountEqual(sum(groups.values(), []), select(suite.FULL, TESTS))
        self.assertEqual(names(groups["components"]), ["a_short_run_holds", "doctests"])

    def test_property_tests_are_found_in_the_source(self):
        filterset = suite.property_tests(["#[test] fn setup() {} proptest! { #[test]\n fn a(x in 0..1) {} }"])
        self.assertEqual(names(select(filterset, TESTS)), ["cluster::apply::tests::a", "coverage::a"])

    def test_slices_without_a_build_of_their_own_are_even(self):
        sizes = [len(part) for part in suite.slices(TESTS)[len(suite.OWN_SLICES) :]]
        self.assertLess(max(sizes), 1.5 * min(sizes))

    def test_commits_reach_every_slice(self):
        commits = (hashlib.sha1(bytes([number])).hexdigest() for number in range(100))
        self.assertEqual(set(map(suite.slice_of_commit, commits)), set(range(1, suite.SLICE_COUNT + 1)))

    def test_the_hosted_workflow_runs_every_slice(self):
        workflow = (ROOT / ".github/workflows/ci.yml").read_text()
        self.assertIn(f"slice: {list(range(1, suite.SLICE_COUNT + 1))}", workflow)

    def test_no_slice_builds_more_than_two_releases(self):
        tests = parse_listing("\n".join(f"lab::cluster agent_upgrade::rolling_upgrade_from_{it}" for it in suite.RELEASES))
        parts = suite.slices(tests)
        self.assertEqual(sum(parts[: len(suite.OWN_SLICES)], []), tests)
        self.assertLessEqual(max(map(len, parts)), 2)

    def test_every_release_has_tests(self):
        self.assertIn(f"commits=({' '.join(suite.RELEASES)})", (ROOT / "scripts/released").read_text())


class Filtersets(unittest.TestCase):
    def test_operators(self):
        for filterset, expected in [
            ("binary(systemd) & not test(/^coverage::/)", ["scenario::setup"]),
            ("package(jepsen) | binary(cluster) & test(=archive::a)", ["a_short_run_holds", "archive::a"]),
            ("(package(jepsen) | binary(cluster)) & test(=archive::a)", ["archive::a"]),
        ]:
            self.assertEqual(names(select(filterset, TESTS)), expected)

    def test_each_alternative_must_match_in_its_binary(self):
        self.assertEqual(
            unmatched_terms(suite.cluster("archive coverage"), TESTS), ["test(/^coverage::/) in binary(cluster)"]
        )

    def test_unsupported_syntax_is_rejected(self):
        for filterset in ["test(a) - test(b)", "rdeps(agent)", "(test(a)"]:
            self.assertRaises(InvalidInput, select, filterset, TESTS)


class Results(unittest.TestCase):
    def setUp(self):
        self.dir = Path(self.enterContext(tempfile.TemporaryDirectory()))

    def test_status_lines(self):
        for status, outcome in [("PASS", "passed"), ("LEAK", "passed"), ("TIMEOUT", "failed"), ("SIGTERM", "failed")]:
            result = parse_status_line(f"{status:>12} [  12.500s] ( 3/20) lab::cluster a::b\n")
            self.assertEqual(result, Result("lab::cluster", "a::b", outcome, 12.5, status == "TIMEOUT"), status)
        self.assertIsNone(parse_status_line("        SLOW [>120.000s] lab::cluster a::b"))

    def run_attempts(self, attempts, retries="1", pressure="real"):
        """Runs one test. Each attempt has nextest's status, and what the test logs. Returns the recorded results."""
        directory = Path(tempfile.mkdtemp(dir=self.dir))
        (directory / "attempts").write_text("".join(f"{attempt}\n" for attempt in attempts))
        nextest = """
            read -r status kinds <"$0" && sed -i 1d "$0"
            echo "timeout a other" >>"$PGCTL_TEST_FAILURE_LOG"
            for kind in $kinds; do echo "$kind a test why" >>"$PGCTL_TEST_FAILURE_LOG"; done
            echo " $status [ 0.0s] a test"
            [ $status = PASS ] || { echo " $status [ 0.0s] a test"; exit 100; }
        """
        runner = """if True:
            import main, sys
            run = main.Run(main.Record(main.Path(sys.argv[1], "results")))
            if sys.argv[4] != "real":
                run.pressure.during_last = lambda seconds: main.json.loads(sys.argv[4])
            run.nextest(["sh", "-c", sys.argv[2], f"{sys.argv[1]}/attempts"], main.parse_listing("a test"), sys.argv[3])
            sys.exit(0 if main.report(run, main.parse_listing("a test")) and run.succeeded else 1)
        """
        command = [sys.executable, "-B", "-c", runner, directory, nextest, retries, pressure]
        process = subprocess.run(command, cwd=Path(__file__).parent, capture_output=True, text=True)
        results = [json.loads(line) for line in (directory / "results").read_text().split("\n")[1:]]
        self.assertEqual((process.returncode, process.stderr), (int(results[-1]["outcome"] == "failed"), ""))
        return results

    def test_only_a_timeout_is_retried_and_only_once(self):
        for attempts, expected in [
            (["PASS"], "passed"),
            (["FAIL", "PASS"], "failed"),
            (["SIGSEGV", "PASS"], "failed"),
            (["FAIL timeout", "PASS"], "failed flaky"),
            (["TIMEOUT", "PASS"], "failed flaky"),
            (["TIMEOUT", "FAIL timeout", "PASS"], "failed failed"),
            (["FAIL timeout violation", "PASS"], "failed"),
            (["FAIL violation timeout", "PASS"], "failed"),
            (["TIMEOUT violation", "PASS"], "failed"),
            (["PASS timeout", "FAIL"], "passed"),
        ]:
            self.assertEqual([it["outcome"] for it in self.run_attempts(attempts)], expected.split(), attempts)
        self.assertEqual(len(self.run_attempts(["TIMEOUT", "PASS"], retries="0")), 1)

    def test_the_gate_retries_only_a_timeout_under_recorded_starvation(self):
        for first, pressure, count in [("TIMEOUT", "95", 2), ("TIMEOUT", "60", 1), ("TIMEOUT", "null", 1), ("FAIL", "95", 1)]:
            self.assertEqual(len(self.run_attempts([first, "PASS"], "starved", pressure)), count, (first, pressure))

    def test_only_a_single_starved_timeout_is_excused(self):
        test = TESTS[0]
        starved = Result(test.binary_id, test.test, "failed", 1.0, True, 95)
        wrong = starved._replace(timed_out=False)
        for number, failures in enumerate([[starved], [starved, starved], [wrong], [wrong, starved]]):
            record = Record(self.dir / str(number))
            list(map(record.add, failures))
            self.assertEqual(record.was_only_starved(test), number == 0, failures)

    def test_a_result_has_the_cpu_pressure_if_the_kernel_reports_it(self):
        [result] = self.run_attempts(["PASS"])
        self.assertEqual(result["cpu_pressure_percent"] is None, machine.reading() is None)

    def test_the_last_complete_result_survives_an_interruption(self):
        first, second, third = TESTS[:3]
        record = Record(self.dir / "results")
        for test, outcome in [(first, "passed"), (second, "passed"), (first, "failed")]:
            record.add(Result(test.binary_id, test.test, outcome, 1.0))
        with record.path.open("a") as file:
            file.write('\n{"binary_id": "a')
        self.assertEqual(list(map(Record(record.path).outcome, TESTS[:3])), ["failed", "passed", "not run"])
        Record(record.path).add(Result(third.binary_id, third.test, "passed", 1.0))
        self.assertEqual(Record(record.path).outcome(third), "passed")

    def test_a_later_pass_does_not_hide_a_failure(self):
        test = TESTS[0]
        for outcome in ("failed", "passed"):
            Record(self.dir / "results").add(Result(test.binary_id, test.test, outcome, 1.0))
        record = Record(self.dir / "results")
        self.assertEqual((record.outcome(test), record.has_failed(test)), ("passed", True))

    def test_an_interrupted_runner_records_no_failure_and_leaves_no_child(self):
        # The child imitates nextest: it reports one result, and reports the running test when a signal ends it.
        child = """
            trap 'echo " SIGTERM [ 1.0s] a running"; exit 1' TERM
            echo " PASS [ 1.0s] a done"; echo $$; while sleep 0.05; do echo; done
        """
        runner = """if True:
            import main, sys
            tests = main.parse_listing("a done\\na running")
            main.Run(main.Record(main.Path(sys.argv[1]))).execute(["sh", "-c", sys.argv[2]], tests)
        """
        for name, end in [("term", "terminate"), ("kill", "kill"), ("pipe", "stdout.close")]:
            # Only the closed pipe needs further output. That output would end the child of a killed runner.
            script = child if name == "pipe" else child.replace("do echo;", "do :;")
            command = [sys.executable, "-B", "-c", runner, self.dir / name, script]
            pipes = dict(stdout=subprocess.PIPE, stderr=subprocess.DEVNULL)
            with self.subTest(name), subprocess.Popen(command, cwd=Path(__file__).parent, **pipes) as process:
                process.stdout.readline()
                child_exit = os.pidfd_open(int(process.stdout.readline()))
                operator.attrgetter(end)(process)()
                self.assertTrue(poll([child_exit], [], [], 60)[0], "the child is still running")
                process.wait()
                self.assertEqual(list(Record(self.dir / name).latest), [("a", "done")])

    def test_any_change_of_the_source_or_the_variables_starts_a_new_record(self):
        for is_clone in (False, True):
            root = self.dir / str(is_clone)
            (root / "target").mkdir(parents=True)
            (root / ".gitignore").write_text("target/")
            if is_clone:
                subprocess.run(["git", "init", "--quiet", root], check=True)
            seen = [fingerprint(root, {}, "1")]
            (root / "target/built").write_text("a")
            (root / "bench/results").mkdir(parents=True)
            (root / "bench/results/qualification.json").write_text("{}")
            self.assertEqual(fingerprint(root, {"TERM": "dumb"}, "1"), seen[0])
            source = root / "a.rs"
            for change in [source.touch, lambda: source.write_text("a"), lambda: source.chmod(0o755)]:
                change()
                seen.append(fingerprint(root, {}, "1"))
            seen += [fingerprint(root, {}, "2"), fingerprint(root, {"PGCTL_SIM_FIRST": "7"}, "1")]
            self.assertEqual(len(set(seen)), len(seen))
