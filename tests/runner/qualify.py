"""Runs or continues the release gate. Exits with 0 only if every step has passed on the current product source."""

import argparse
import json
import os
import platform
import signal
import subprocess
import sys
import time
from pathlib import Path

import gate
import machine

ROOT = Path(__file__).resolve().parents[2]
RECORD = Path("bench/results/qualification.json")
LOGS = Path("target/qualify")
# These would replace the programs under test, or shorten a test.
OVERRIDES = ("PGCTL_", "PROPTEST_", "NEXTEST_", "CARGO_PROFILE_", "RUSTFLAGS", "SABOTAGE_", "BUILT", "MAKEFLAGS")
KEPT = ("PGCTL_PG_PREFIX", "PGCTL_LAB_DIR")


def execute(step):
    """Runs a step, and returns its exit code and output. An interruption ends the step's processes too."""
    environment = {key: value for key, value in os.environ.items() if key in KEPT or not key.startswith(OVERRIDES)}
    path = LOGS / f"{step.name}.log"
    with path.open("w") as log:
        child = subprocess.Popen(
            ["setpriv", "--pdeathsig=TERM", "bash", "-c", step.command], env=environment | {"CI": "true"},
            stdin=subprocess.DEVNULL, stdout=log, stderr=subprocess.STDOUT, process_group=0,
        )  # fmt: skip
        try:
            child.wait()
        except KeyboardInterrupt:
            os.killpg(child.pid, signal.SIGTERM)
            child.wait()
            raise
    return child.returncode, path.read_text(errors="replace")


def attempt(step, source):
    if subprocess.check_output(["git", "status", "--porcelain", "--", ".", f":!{RECORD.parent}"]):
        sys.exit("qualify: commit your changes first, because the record names the commit")
    commit = subprocess.check_output(["git", "rev-parse", "HEAD"], text=True).strip()
    started, reading = time.monotonic(), machine.reading()
    print(f"{step.name}: {step.command}", flush=True)
    passed, result = gate.judge(step, *execute(step))
    if gate.source_digests(ROOT) != source:
        sys.exit(f"qualify: the source changed during the step {step.name}, so it has no result")
    print(f"{step.name}: {'passed' if passed else 'FAILED'}: {result}; see {LOGS / step.name}.log", flush=True)
    return dict(
        step=step.name, command=step.command, passed=passed, result=result, commit=commit, product=source[0],
        tests=source[1], date=time.strftime("%F", time.gmtime()), seconds=round(time.monotonic() - started),
        machine=f"{platform.machine()}, {len(os.sched_getaffinity(0))} cores",
        cpu_pressure_percent=machine.pressure_since(reading),
    )  # fmt: skip


def read_attempts(path):
    return json.loads(path.read_text())["attempts"] if path.exists() else []


def states(attempts, source):
    return {step.name: gate.state(step, attempts, *source) for step in gate.steps(source[0])}


def add_attempt(path, new):
    attempts = [*read_attempts(path), new]
    steps = states(attempts, (new["product"], new["tests"]))
    qualified = set(steps.values()) == {"passed"}
    record = dict(qualified=qualified, product=new["product"], steps=steps, attempts=attempts)
    draft = path.with_suffix(".new")
    draft.write_text(json.dumps(record, indent=2) + "\n")
    draft.replace(path)


def main():
    os.chdir(ROOT)
    source = gate.source_digests(ROOT)
    steps = list(gate.steps(source[0]))
    parser = argparse.ArgumentParser(prog="make qualify", description=__doc__)
    parser.add_argument("only", nargs="*", help='the parts or steps to run now, or "nothing" to show the state')
    only = parser.parse_args().only
    known = ["nothing", *dict.fromkeys(step.part for step in steps), *(step.name for step in steps)]
    if unknown := [name for name in only if name not in known]:
        parser.error(f'unknown part or step "{unknown[0]}"; choose from: {" ".join(known)}')
    for number in (signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, signal.default_int_handler)
    LOGS.mkdir(parents=True, exist_ok=True)
    if only != ["nothing"]:
        machine.lock(" ".join(["make qualify", *only]))
    for step in steps:
        is_selected = not only or {step.part, step.name} & set(only)
        if is_selected and gate.is_due(step, read_attempts(RECORD), *source):
            if os.geteuid() != 0:
                sys.exit("qualify: the gate needs root, because tests skip checks without it")
            add_attempt(RECORD, attempt(step, source))
    outcomes = states(read_attempts(RECORD), source)
    for outcome in ("passed", "failed", "not run"):
        names = [name for name, state in outcomes.items() if state == outcome]
        print(f"{len(names)} {outcome}" + (f": {' '.join(names)}" if names else ""))
    qualified = set(outcomes.values()) == {"passed"}
    print(f"The product source {source[0]} is {'qualified' if qualified else 'NOT qualified'}.")
    return 0 if qualified else 1


if __name__ == "__main__":
    try:
        sys.exit(main())
    except (OSError, ValueError, KeyError, subprocess.CalledProcessError) as error:
        sys.exit(f"qualify: {error!r}")
    except KeyboardInterrupt:
        sys.exit("qualify: interrupted; run it again to continue")
