"""Runs or continues the release gate. Exits with 0 only if every step has passed on its current inputs."""

import argparse
import itertools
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
from inputs import Source

ROOT = Path(__file__).resolve().parents[2]
RECORD = Path("bench/results/qualification.json")
LOGS = Path("target/qualify")
# These would replace the programs under test, or shorten a test.
OVERRIDES = ("PGCTL_", "PROPTEST_", "NEXTEST_", "CARGO_PROFILE_", "RUSTFLAGS", "SABOTAGE_", "BUILT", "MAKEFLAGS")
KEPT = ("PGCTL_PG_PREFIX", "PGCTL_LAB_DIR")


def execute(command, path):
    """Runs a command, and returns its exit code and output. An interruption ends its processes too."""
    environment = {key: value for key, value in os.environ.items() if key in KEPT or not key.startswith(OVERRIDES)}
    with path.open("w") as log:
        child = subprocess.Popen(
            ["setpriv", "--pdeathsig=TERM", "bash", "-c", command], env=environment | {"CI": "true"},
            stdin=subprocess.DEVNULL, stdout=log, stderr=subprocess.STDOUT, process_group=0,
        )  # fmt: skip
        try:
            child.wait()
        except KeyboardInterrupt:
            os.killpg(child.pid, signal.SIGTERM)
            child.wait()
            raise
    return child.returncode, path.read_text(errors="replace")


def run_rounds(step, log):
    """Runs the step's command until it fails or the step's time is over. Returns the result for the record."""
    started, reading = time.monotonic(), machine.reading()
    for number in itertools.count():
        command = step.command_of_round(number)
        passed, result = gate.judge(step, *execute(command, log))
        seconds = time.monotonic() - started
        if not passed or seconds >= step.minutes * 60:
            break
    replay = dict(replay=command) if step.has_seeds and not passed else {}
    return dict(
        step=step.name, key=step.key, command=step.command_of_round(0), rounds=number + 1, passed=passed, result=result,
        **replay, seconds=round(seconds), cpu_pressure_percent=machine.pressure_since(reading),
    )  # fmt: skip


def attempt(step, source):
    if os.geteuid() != 0:
        sys.exit("qualify: the gate needs root, because tests skip checks without it")
    if subprocess.check_output(["git", "status", "--porcelain", "--", ".", f":!{RECORD.parent}"]):
        sys.exit("qualify: commit your changes first, because the record names the commit")
    commit = subprocess.check_output(["git", "rev-parse", "HEAD"], text=True).strip()
    log = LOGS / f"{step.name}.log"
    print(f"{step.name}: {step.command_of_round(0)}", flush=True)
    if execute(step.prepare, log)[0] != 0:
        sys.exit(f"qualify: could not build or download what the step {step.name} needs; see {log}")
    outcome = run_rounds(step, log)
    if Source(ROOT).contents != source.contents:
        sys.exit(f"qualify: the source changed during the step {step.name}, so it has no result")
    print(f"{step.name}: {'passed' if outcome['passed'] else 'FAILED'}: {outcome['result']}; see {log}", flush=True)
    hardware = f"{platform.machine()}, {len(os.sched_getaffinity(0))} cores"
    return outcome | dict(commit=commit, date=time.strftime("%F", time.gmtime()), machine=hardware)


def read_attempts(path):
    return json.loads(path.read_text())["attempts"] if path.exists() else []


def write_record(path, source, attempts):
    steps = gate.steps(source, attempts)
    verdicts = gate.verdicts(steps, attempts)
    record = dict(
        qualified=set(verdicts.values()) == {"passed"}, product=source.digest(source.product()), verdicts=verdicts,
        steps={step.name: gate.state(step, attempts) for step in steps}, attempts=attempts,
    )  # fmt: skip
    draft = path.with_suffix(".new")
    draft.write_text(json.dumps(record, indent=2) + "\n")
    draft.replace(path)


def report(source, attempts):
    """Prints what the attempts show about the source, and returns whether it may be released."""
    steps = gate.steps(source, attempts)
    for outcome in ("passed", "failed", "not run"):
        names = [step.name for step in steps if gate.state(step, attempts) == outcome]
        print(f"{len(names)} {outcome}" + (f": {' '.join(names)}" if names else ""))
    verdicts = gate.verdicts(steps, attempts)
    for part, verdict in verdicts.items():
        print(f"{part}: {'incomplete' if verdict == 'not run' else verdict}")
    table = gate.maturity_table(verdicts)
    is_stated = table in (source.root / "README.md").read_text()
    if not is_stated:
        print(f"The maturity table in README.md must be:\n{table}", end="")
    is_qualified = set(verdicts.values()) == {"passed"}
    print(f"The product source {source.digest(source.product())} is {'qualified' if is_qualified else 'NOT qualified'}.")
    return is_qualified and is_stated


def kind(step):
    return step.name.partition("-")[0]


def main():
    os.chdir(ROOT)
    source = Source(ROOT)
    steps = gate.steps(source, read_attempts(RECORD))
    parser = argparse.ArgumentParser(prog="make qualify", description=__doc__)
    parser.add_argument("only", nargs="*", help='the steps to run now, such as "ha-1" or "ha", or "nothing"')
    only = parser.parse_args().only
    known = ["nothing", *dict.fromkeys(name for step in steps for name in (kind(step), step.name))]
    if unknown := [name for name in only if name not in known]:
        parser.error(f'unknown step "{unknown[0]}"; choose from: {" ".join(known)}')
    for number in (signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, signal.default_int_handler)
    if only != ["nothing"]:
        LOGS.mkdir(parents=True, exist_ok=True)
        machine.lock(" ".join(["make qualify", *only]))
    for step in steps:
        is_selected = not only or {kind(step), step.name} & set(only)
        if is_selected and gate.state(step, read_attempts(RECORD)) == "not run":
            new = attempt(step, source)
            write_record(RECORD, source, [*read_attempts(RECORD), new])
    return 0 if report(source, read_attempts(RECORD)) else 1


if __name__ == "__main__":
    try:
        sys.exit(main())
    except (OSError, ValueError, KeyError, subprocess.CalledProcessError) as error:
        sys.exit(f"qualify: {error!r}")
    except KeyboardInterrupt:
        sys.exit("qualify: interrupted; run it again to continue")
