"""Records each test's result as soon as it is known, so that an interrupted run can continue."""

import hashlib
import json
import os
import re
import subprocess
from collections import namedtuple
from pathlib import Path

# `outcome` is "passed", "failed", "flaky" (passed only on its retry) or "incomplete" (skipped a check).
# `cpu_pressure_percent` is None if it is unknown.
Result = namedtuple("Result", "binary_id test outcome seconds timed_out cpu_pressure_percent", defaults=(False, None))
# From this CPU pressure on, a test has hardly ever had a core when it wanted one.
STARVED_PERCENT = 90
STATUS_LINE = re.compile(r" *([A-Z][-A-Z+ 0-9/]*?) \[ *([\d.]+)s\] (?:\([^)]*\) )?(\S+) (\S+)")


def parse_status_line(line):
    """Returns the result in a status line of nextest, or None for any other line."""
    match = STATUS_LINE.fullmatch(line.rstrip())
    if not match or match[1] == "SLOW":
        return None
    status, seconds, binary_id, test = match.groups()
    outcome = "passed" if status in ("PASS", "LEAK") else "failed"
    return Result(binary_id, test, outcome, float(seconds), timed_out=status == "TIMEOUT")


def is_timeout(result, failure_log):
    """Returns whether a test is known to have failed only because it ran out of time.

    `failure_log` has the lines that `record_timeout` and `forbid_retry` in tests/support have written.
    """
    entries = (line.split(" ", 3) for line in failure_log.splitlines())
    kinds = {entry[0] for entry in entries if entry[1:3] == [result.binary_id, result.test]}
    return result.outcome == "failed" and (result.timed_out or "timeout" in kinds) and kinds <= {"timeout"}


def is_starved_timeout(result):
    return result.timed_out and result.cpu_pressure_percent is not None and result.cpu_pressure_percent >= STARVED_PERCENT


def source_files(root):
    """Lists the tracked files and those that Git does not ignore. Outside a clone, lists all but `target`."""
    if (root / ".git").exists():
        command = ["git", "ls-files", "-z", "--cached", "--others", "--exclude-standard"]
        return sorted(set(filter(None, map(os.fsdecode, subprocess.check_output(command, cwd=root).split(b"\0")))))
    trees = [[entry, *entry.rglob("*")] for entry in root.iterdir() if entry.name != "target"]
    return sorted(str(path.relative_to(root)) for tree in trees for path in tree)


def fingerprint(root, environment, compiler):
    """Identifies what a result is valid for: the source, the compiler, and the variables that change the tests."""
    relevant = ("PGCTL_", "PROPTEST_", "CARGO_PROFILE_", "RUSTFLAGS", "SABOTAGE_")
    variables = sorted(item for item in environment.items() if item[0].startswith(relevant))
    digest = hashlib.sha256(repr((compiler, variables)).encode())
    for name in source_files(root):
        path = root / name
        # The release gate writes its record there while tests run.
        if path.is_file() and not name.startswith("bench/results/"):
            content = hashlib.sha256(path.read_bytes()).digest()
            digest.update(repr((name, os.access(path, os.X_OK), content)).encode())
    return digest.hexdigest()[:16]


class Record:
    """A file with one JSON object for each result. The last result of a test counts."""

    def __init__(self, path: Path):
        self.path = path
        self.latest = {}
        self.failures = {}
        path.parent.mkdir(parents=True, exist_ok=True)
        for line in path.read_text(errors="replace").splitlines() if path.exists() else []:
            try:
                result = Result(**json.loads(line))
            except (ValueError, TypeError):
                continue  # An interruption can leave an incomplete line.
            self.remember(result)

    def remember(self, result):
        self.latest[result[:2]] = result
        if result.outcome == "failed":
            self.failures.setdefault(result[:2], []).append(result)

    def add(self, result):
        self.remember(result)
        with self.path.open("a") as file:
            file.write("\n" + json.dumps(result._asdict()))

    def result(self, test):
        return self.latest.get((test.binary_id, test.test))

    def outcome(self, test):
        result = self.result(test)
        return result.outcome if result else "not run"

    def has_failed(self, test):
        """Returns whether any attempt has failed. A later pass on the same source does not explain that."""
        return (test.binary_id, test.test) in self.failures

    def was_only_starved(self, test):
        """Returns whether the test has failed once, by a timeout under CPU starvation."""
        return list(map(is_starved_timeout, self.failures.get((test.binary_id, test.test), []))) == [True]
