"""Defines the steps of the release gate, and judges its record. CONTRIBUTING.md describes the gate."""

import hashlib
import itertools
import os
import re
from collections import namedtuple

from results import source_files
from suite import RELEASES, SLICE_COUNT

# `evidence` is a pattern that the output must contain. The record keeps its last match.
Step = namedtuple("Step", "part name command evidence")
SEEDS_PER_STEP = 100_000
# These files are neither part of the product nor of its tests.
PROSE = re.compile(r"^(docs|bench/results)/|\.md$")
TESTS = re.compile(r"^(bench|tests|\.ci|\.config|\.github)/|(^|/)tests/|^scripts/(?!package|build-)")
ALL_PASSED = r"(?m)^[1-9]\d* passed, 0 failed$"
RETRIED = "Passed only on a retry"
# A failed test, seed, checker or soak. The record names them, because the logs stay on one machine.
FAILURE = re.compile(r"(?m)^(Failed: .+|test \S+ \.\.\. FAILED|seed \d+(?=: )|VIOLATED +[^(\n]+(?= \()|Error: these keep .+)")


def digest(root, names):
    files = [(name, root / name) for name in names if (root / name).is_file()]
    contents = [(name, os.access(path, os.X_OK), hashlib.sha256(path.read_bytes()).digest()) for name, path in files]
    return hashlib.sha256(repr(contents).encode()).hexdigest()[:16]


def source_digests(root):
    """Returns the digest of the product's source, and that of its tests."""
    names = [name for name in source_files(root) if not PROSE.search(name)]
    return tuple(digest(root, [it for it in names if bool(TESTS.search(it)) == is_test]) for is_test in (False, True))


def steps(product):
    """Lists the steps for the product source with that digest. Each candidate gets its own seeds."""
    first_seed = 10**9 + int(product, 16) % 10**12
    run_tests = "scripts/run-tests --resume --retries=0"
    yield Step("suite", "lint", "make lint DENY_WARNINGS=1", r"bans ok, licenses ok, sources ok")
    yield Step("suite", "quick", f"{run_tests} quick", ALL_PASSED)
    for number in range(1, SLICE_COUNT + 1):
        yield Step("suite", f"slice-{number}", f"{run_tests} --optimized full --slice {number}", ALL_PASSED)
    yield Step("suite", "ansible", "make test-ansible", r"test result: ok\. [1-9]\d* passed")
    for name in ("image", "helm"):
        yield Step("suite", name, f"make test-{name}", r"(?m)^All checks passed$")

    yield Step("simulator", "enumerated", f"{run_tests} 'binary(simulation)'", ALL_PASSED)
    for number in range(10):
        command = f"make simulate SEEDS={SEEDS_PER_STEP} FIRST={first_seed + number * SEEDS_PER_STEP}"
        yield Step("simulator", f"seeds-{number + 1}", command, rf"{SEEDS_PER_STEP} seeds in .* 0 violations")

    # The operator needs a synchronous mode. Every layout meets every version.
    runs = itertools.product(("3", "2w", "5"), ("quorum", "strict", "quorum", "strict"))
    for number, ((nodes, mode), version) in enumerate(zip(runs, itertools.cycle((15, 17, 18)))):
        # An upgrade needs a newer version.
        arguments = f"--operator {'all,no-upgrade' if version == 18 else 'all'} --pace 200 --postgres {version}"
        command = f"make jepsen TIME=600 NODES={nodes} MODE={mode} SEED={first_seed + number} JEPSEN_ARGS='{arguments}'"
        yield Step("faults", f"faults-{number + 1}", command, r"(?m)^HELD$")

    yield Step("restores", "oracle", f"make oracle SEED={first_seed}", r"oracle of seed \d+: [1-9]\d* requests, 0 faults")

    for commit, filterset in RELEASES.items():
        yield Step("upgrades", f"from-{commit}", f"{run_tests} '{filterset}'", ALL_PASSED)
    yield Step("upgrades", "released-data", f"{run_tests} released", ALL_PASSED)
    yield Step("soak", "soak", "make soak MINUTES=60", r"soak of 60 minutes: .*")


def judge(step, exit_code, output):
    """Returns whether the step has passed, and the evidence or the reason why it has not."""
    found = [match[0].strip() for match in re.finditer(step.evidence, output)]
    if exit_code != 0:
        return False, "; ".join([f"exit code {exit_code}", *FAILURE.findall(output)])
    if RETRIED in output:
        return False, "a test passed only on a retry"
    if undecided := re.findall(r"(?m)^UNDECIDED +(.+?) \(", output):
        return False, f"undecided checkers: {', '.join(undecided)}"
    return (True, found[-1]) if found else (False, "the output does not show a result")


def attempts_at(step, attempts, product):
    return [it for it in attempts if (it["step"], it["command"], it["product"]) == (step.name, step.command, product)]


def state(step, attempts, product, tests):
    """Returns "passed", "failed" or "not run". A failure stands until the step passes with other tests."""
    own = attempts_at(step, attempts, product)
    if not own:
        return "not run"
    return "passed" if all(it["passed"] for it in own if it["tests"] in (tests, own[-1]["tests"])) else "failed"


def is_due(step, attempts, product, tests):
    """Returns whether the step should run. A failed one is repeated only after the tests have changed."""
    has_failed = any(not it["passed"] and it["tests"] == tests for it in attempts_at(step, attempts, product))
    return not has_failed and state(step, attempts, product, tests) != "passed"
