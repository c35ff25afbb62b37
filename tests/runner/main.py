"""Builds and runs a selection of the tests with cargo-nextest, after fetching what they need."""

import argparse
import json
import os
import re
import signal
import subprocess
import sys
import time
import tomllib
from fnmatch import fnmatch
from pathlib import Path

import machine
import suite
from filtersets import InvalidInput, parse_filterset, parse_listing, select
from results import Record, Result, fingerprint, is_starved_timeout, is_timeout, parse_status_line, source_files

ROOT = Path(__file__).resolve().parents[2]
SLOWEST_LISTED = 20
ERROR_LINES_REPEATED = 6
BACKTRACE_LINE = re.compile(r"\s+(\d+: (\S*::|<|\w+$)|at \S+$|[Ss]tack backtrace:)")
PROGRAMS = ["--workspace", "--locked", "--bin=pgctl", "--bin=pgctl-agent", "--bin=pgctl-wal"]
# From this many cluster tests on, optimized programs save more time than their build takes.
OPTIMIZED_FROM = 150
# nextest's exit code if it ran the tests, and some failed.
TESTS_FAILED = 100
# For each value of --retries, whether a failed result is retried.
RETRIES = {"0": lambda result: False, "1": lambda result: result.timed_out, "starved": is_starved_timeout}
SIMULATOR_BUILD = ["--cargo-profile", "simulate", "--package", "agent-decide", "--test", "simulation"]


def output(*command, **options):
    return subprocess.check_output(command, text=True, **options).strip()


def say(text):
    print(text, flush=True)


def share(text):
    number, count = map(int, text.split("/"))
    if not 1 <= number <= count:
        raise ValueError(text)
    return slice(number - 1, None, count)


def parse_arguments():
    parser = argparse.ArgumentParser(prog="scripts/run-tests", description=__doc__, allow_abbrev=False)
    parser.epilog = "Other options go to nextest. CONTRIBUTING.md describes the tiers."
    parser.add_argument("selection", help=f"quick, full, properties, a nextest filterset, or an area: {', '.join(suite.AREAS)}")
    parser.add_argument("--slice", help=f'only this part of the full tier: 1 to {suite.SLICE_COUNT}, or "commit"')
    parser.add_argument("--group", choices=suite.GROUPS, help="only this group of the release gate")
    parser.add_argument("--share", type=share, default=slice(None), help='only every Nth test, such as "2/3"')
    parser.add_argument("--prepare", action="store_true", help="build and download what the tests need, but run none")
    parser.add_argument("--resume", action="store_true", help="omit the tests that have passed on the same source")
    parser.add_argument("--optimized", action="store_true", help="optimize the programs, however few tests are selected")
    parser.add_argument("--retries", choices=RETRIES, default="1", help="which timeouts are retried: none, all or starved")
    parser.add_argument("--list", action="store_true", help="print the selected tests instead of running them")
    arguments, nextest_options = parser.parse_known_args()
    arguments.nextest_options = nextest_options
    named = {"quick": suite.QUICK, "full": suite.FULL, **suite.AREAS}
    if arguments.selection == "properties":
        sources = (ROOT / name for name in source_files(ROOT) if name.endswith(".rs"))
        named["properties"] = suite.property_tests(path.read_text() for path in sources if path.is_file())
    if arguments.selection not in named and "(" not in arguments.selection:
        parser.error(f'unknown area "{arguments.selection}"; the areas are: {", ".join(suite.AREAS)}')
    arguments.filterset = named.get(arguments.selection, arguments.selection)
    parse_filterset(arguments.filterset)
    if arguments.slice == "commit":
        arguments.slice = str(suite.slice_of_commit(output("git", "rev-parse", "HEAD")))
    if arguments.slice not in [None, *map(str, range(1, suite.SLICE_COUNT + 1))]:
        parser.error(f'invalid slice "{arguments.slice}"; the slices are 1 to {suite.SLICE_COUNT}, and "commit"')
    return arguments


def find_nextest(tools):
    if subprocess.run(["cargo", "nextest", "show-config", "version"], capture_output=True).returncode == 0:
        return ["cargo", "nextest"]
    subprocess.check_call(["scripts/conda-env", "cargo-nextest>=0.9.132", f"{tools}/conda/nextest"])
    return [f"{tools}/conda/nextest/bin/cargo-nextest", "nextest"]


def quick_build(metadata):
    """Returns the Cargo options that build only the test binaries of the quick tier."""
    packages = [it for it in metadata["packages"] if not any(fnmatch(it["name"], slow) for slow in suite.SLOW_PACKAGES)]
    tests = {target["name"] for package in packages for target in package["targets"] if target["kind"] == ["test"]}
    options = ["--workspace", "--lib", "--bin=pgctl-wal", *(f"--exclude={name}" for name in suite.SLOW_PACKAGES)]
    return options + [f"--test={name}" for name in sorted(tests - set(suite.SLOW_BINARIES))]


def provide_prerequisites(tests, tools):
    releases = " ".join(commit for commit, filterset in suite.RELEASES.items() if select(filterset, tests))
    for variable, filterset, command in suite.PREREQUISITES:
        if not os.environ.get(variable) and select(filterset, tests):
            if value := output("bash", "-ec", command, env=os.environ | {"tools": tools, "releases": releases}):
                os.environ[variable] = value


def on_tmpfs(scratch):
    """Returns the start of a command that puts the labs on a tmpfs, if the machine allows that.

    Labs cannot use /dev/shm, because each lab host mounts its own. A tmpfs in a private mount namespace also disappears
    with whatever a killed test leaves in it.
    """
    available_kib = int(re.search(r"MemAvailable: *(\d+)", Path("/proc/meminfo").read_text())[1])
    if os.environ.get("PGCTL_LAB_DIR") or available_kib < 12 << 20:
        return []
    if subprocess.run(["unshare", "--mount", "true"], capture_output=True).returncode != 0:
        return []
    script = 'mount -t tmpfs -o size=75% tmpfs "$0" && PGCTL_LAB_DIR=$0 exec "$@"'
    return ["unshare", "--mount", "sh", "-c", script, scratch]


class Run:
    """Runs commands one after another, and records the results that they print."""

    def __init__(self, record):
        self.record = record
        self.skip_log = record.path.with_suffix(".skips")
        self.failure_log = record.path.with_suffix(".failures")
        self.pressure = machine.PressureLog()
        self.timeouts = {}
        self.outputs = {}
        self.succeeded = True
        self.interrupted = False
        self.child = None
        for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
            signal.signal(number, self.interrupt)

    def interrupt(self, number, _frame):
        self.interrupted = True
        if self.child and self.child.poll() is None:
            os.killpg(self.child.pid, number)

    def skips(self):
        return sorted(set(self.skip_log.read_text().splitlines())) if self.skip_log.exists() else []

    def forget_skips(self, tests):
        names = {test.test for test in tests}
        self.skip_log.write_text("".join(f"{it}\n" for it in self.skips() if it.partition(": ")[0] not in names))

    def has_unexcused_skip(self, name):
        excused = re.findall(r"^([\w-]+):", (ROOT / ".config/excused-skips.txt").read_text(), re.MULTILINE)
        missing = (re.match(rf'{re.escape(name)}: missing "(.*?)"', line) for line in self.skips())
        return any(match and match[1] not in excused for match in missing)

    def add(self, result):
        result = result._replace(
            timed_out=is_timeout(result, self.failure_log.read_text(errors="replace")),
            cpu_pressure_percent=self.pressure.during_last(result.seconds),
        )
        if result.timed_out:
            self.timeouts[result[:2]] = result
        elif result.outcome == "passed" and result[:2] in self.timeouts:
            result = result._replace(outcome="flaky")
        if result.outcome == "passed" and self.has_unexcused_skip(result.test):
            result = result._replace(outcome="incomplete")
        # A test that the interruption has ended has no result.
        if not (self.interrupted and result.outcome == "failed"):
            self.record.add(result)

    def execute(self, command, tests=()):
        if self.interrupted:
            return False
        names = {(test.binary_id, test.test) for test in tests}
        self.failure_log.write_text("")
        logs = {"PGCTL_TEST_SKIP_LOG": str(self.skip_log), "PGCTL_TEST_FAILURE_LOG": str(self.failure_log)}
        environment, has_failure = os.environ | logs, False
        # In its own process group, the child gets each signal exactly once. It also ends if this process is killed.
        self.child = subprocess.Popen(
            ["setpriv", "--pdeathsig=TERM", *command], env=environment, stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, errors="replace", process_group=0,
        )  # fmt: skip
        output_lines = []
        try:
            for line in self.child.stdout:
                if (result := parse_status_line(line)) and result[:2] in names:
                    # nextest repeats the failures in its summary.
                    names.remove(result[:2])
                    has_failure |= result.outcome == "failed"
                    self.add(result)
                    output_lines = self.outputs[result[:2]] = []
                elif line.startswith("───"):
                    output_lines = []
                elif line.strip() and not result and not BACKTRACE_LINE.match(line):
                    output_lines.append(line.rstrip())
                print(line, end="", flush=True)
        except BaseException:
            self.interrupt(signal.SIGTERM, None)
            self.child.communicate()
            raise
        code = self.child.wait()
        # The record decides about failed tests, because a retry can still pass.
        self.succeeded &= code == 0 or (code == TESTS_FAILED and has_failure)
        return code == 0

    def nextest(self, command, tests, retries="0"):
        """Runs the tests, and then those that timed out again, one at a time."""
        if not tests:
            return
        filters = [f"--filterset=binary_id(={test.binary_id}) & test(={test.test})" for test in tests]
        self.execute([*command, "--locked", "--color=never", "--retries=0", *filters], tests)
        results = {test: self.timeouts.get((test.binary_id, test.test)) for test in tests}
        timeouts = [test for test, result in results.items() if result and RETRIES[retries](result)]
        if timeouts and not self.interrupted:
            say(f"Retrying the tests that timed out: {len(timeouts)}")
            self.nextest(["env", "NEXTEST_TEST_THREADS=1", *command], timeouts)

    def doctests(self):
        started = time.monotonic()
        outcome = "passed" if self.execute(["cargo", "test", "--workspace", "--locked", "--doc"]) else "failed"
        self.add(Result(suite.DOCTESTS.binary_id, suite.DOCTESTS.test, outcome, time.monotonic() - started))


def report(run, selected):
    """Prints the summary of the selected tests, including those of earlier runs. Returns whether all have passed."""
    results = sorted(filter(None, map(run.record.result, selected)), key=lambda result: -result.seconds)
    say(f"\nSlowest tests, of {sum(result.seconds for result in results) / 60:.0f} minutes in all:")
    for result in results[:SLOWEST_LISTED]:
        pressure = "unknown" if result.cpu_pressure_percent is None else f"{result.cpu_pressure_percent:.0f}%"
        say(f"  {result.seconds:6.1f} s  CPU pressure {pressure:>4}  {result.binary_id} {result.test}")
    names = {test.test for test in selected}
    skips = [line for line in run.skips() if line.partition(": ")[0] in names]
    say("\n  ".join([f"Checks skipped for a missing prerequisite: {len(skips)}", *skips]))
    outcomes = [run.record.outcome(test) for test in selected]
    for test, outcome in zip(selected, outcomes):
        if run.record.has_failed(test):
            retry = "Passed after a starved timeout" if run.record.was_only_starved(test) else "Passed only on a retry"
            say(f"{'Failed' if outcome == 'failed' else retry}: {test.binary_id} {test.test}")
            # A long log is often cut in the middle, and the cause of an error comes last.
            for line in run.outputs.get((test.binary_id, test.test), [])[-ERROR_LINES_REPEATED:]:
                say(line[:400])
    if run.interrupted:
        say("The run was interrupted.")
    failed, not_run = outcomes.count("failed"), outcomes.count("not run")
    say(f"All results are in {os.path.relpath(run.record.path)}.")
    say(f"{len(selected) - failed - not_run} passed, {failed} failed" + (f", {not_run} not run" if not_run else ""))
    return failed == not_run == 0


def main():
    os.chdir(ROOT)
    arguments = parse_arguments()
    machine.lock(" ".join(["scripts/run-tests", *sys.argv[1:]]))
    os.environ.setdefault("PROPTEST_RNG_SEED", "1")
    tools = output("scripts/tools-dir")
    nextest = find_nextest(tools)
    metadata = json.loads(output("cargo", "metadata", "--no-deps", "--format-version=1"))
    results_dir = Path(metadata["target_directory"], "test-results")
    environment, compiler = dict(os.environ), output("rustc", "--version")
    source = fingerprint(ROOT, environment, compiler)

    is_quick = arguments.selection == "quick"
    build = quick_build(metadata) if is_quick else ["--workspace"]
    # The cluster tests run these programs, and Cargo builds a package's programs only for that package's own tests.
    subprocess.check_call(["cargo", "build", *PROGRAMS])
    tests = parse_listing(output(*nextest, "list", *build, "--locked", "--message-format=oneline", "--color=never"))
    if not is_quick:
        tests.append(suite.DOCTESTS)
        if problems := list(suite.problems(tests, tomllib.loads(Path(".config/nextest.toml").read_text()))):
            raise InvalidInput("\n  ".join(["tests/runner/suite.py does not match the tests:", *problems]))
    selected = select(arguments.filterset, suite.slices(tests)[int(arguments.slice) - 1] if arguments.slice else tests)
    if arguments.group:
        selected = suite.groups(selected)[arguments.group]
    selected = selected[arguments.share]
    if not selected:
        raise InvalidInput("no test is selected")
    if arguments.list:
        say("\n".join(f"{test.binary_id} {test.test}" for test in selected))
        return 0
    if arguments.slice:
        say(f"Slice {arguments.slice} of {suite.SLICE_COUNT} has {len(selected)} tests.")

    # Cluster tests wait for much of their time, so more tests than cores can run at once if the agents are optimized.
    threads = cores = len(os.sched_getaffinity(0))
    optimized = arguments.optimized or len(select("binary(cluster)", selected)) >= OPTIMIZED_FROM
    if optimized and not os.environ.get("PGCTL_BIN_DIR"):
        subprocess.check_call(["cargo", "build", "--profile=optimized", *PROGRAMS])
        os.environ["PGCTL_BIN_DIR"] = f"{metadata['target_directory']}/optimized"
        threads = cores * 3 // 2
    os.environ.setdefault("NEXTEST_TEST_THREADS", str(threads))

    if fingerprint(ROOT, environment, compiler) != source:
        raise InvalidInput("the source changed during the build; run the command again")
    run = Run(Record(results_dir / f"{source}.jsonl"))
    pending = [test for test in selected if not arguments.resume or run.record.outcome(test) != "passed"]
    if len(pending) < len(selected):
        say(f"{len(selected) - len(pending)} tests have already passed on this source; FRESH=1 runs them again.")
    provide_prerequisites(pending, tools)
    simulated = select(suite.SIMULATOR, pending)
    if arguments.prepare:
        return subprocess.call([*nextest, "list", *SIMULATOR_BUILD, "--locked"]) if simulated else 0
    run.forget_skips(pending)
    # A cold build leaves gigabytes of dirty pages, which would stall the first servers' fsync calls.
    os.sync()

    others = [test for test in pending if test not in (*simulated, suite.DOCTESTS)]
    # The name is short because Unix socket paths below it are limited to 107 bytes.
    scratch = output("mktemp", "-d", "-t", "pgXXX")
    try:
        run.nextest([*on_tmpfs(scratch), *nextest, "run", *build, *arguments.nextest_options], others, arguments.retries)
    finally:
        os.rmdir(scratch)
    run.nextest([*nextest, "run", *SIMULATOR_BUILD, *arguments.nextest_options], simulated, arguments.retries)
    if suite.DOCTESTS in pending and not run.interrupted:
        run.doctests()
    return 0 if report(run, selected) and run.succeeded and not run.interrupted else 1


if __name__ == "__main__":
    try:
        sys.exit(main())
    except (InvalidInput, OSError, re.error, subprocess.CalledProcessError) as error:
        sys.exit(f"run-tests: {error}")
    except KeyboardInterrupt:
        sys.exit("run-tests: interrupted")
