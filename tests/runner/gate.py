"""Defines the steps of the release gate, and judges its record. CONTRIBUTING.md describes the gate."""

import hashlib
import re
from collections import namedtuple

from suite import GROUPS

PARTS = HA, BACKUPS, UPGRADES, SCHEMA = ("High availability", "Backups", "Major upgrades", "Schema changes")
# A step counts for all parts, unless it is listed here.
PARTS_OF_GROUP = {
    "ha": [HA], "site": [HA], "drivers": [HA], "enumerated": [HA], "backup": [BACKUPS], "stores": [BACKUPS],
    "upgrade": [UPGRADES], "schema": [SCHEMA],
}  # fmt: skip

ALL_PASSED = r"(?m)^[1-9]\d* passed, 0 failed$"
RETRIED = "Passed only on a retry"
# A failed test, seed, checker or soak. The record names them, because the logs stay on one machine.
FAILURE = re.compile(r"(?m)^(Failed: .+|test \S+ \.\.\. FAILED|seed \d+(?=: )|VIOLATED +[^(\n]+(?= \()|Error: these keep .+)")
RUN_TESTS = "scripts/run-tests --retries=starved"
RELEASE_BUILD = "make build"
# No command uses more consecutive seeds than this.
SEEDS_PER_COMMAND = 10_000
# The layout, mode and PostgreSQL version of each fault run. The operator needs a synchronous mode.
FAULT_RUNS = [
    ("3", "quorum", 15), ("2w", "strict", 17), ("5", "quorum", 18),
    ("3", "strict", 18), ("2w", "quorum", 15), ("5", "strict", 17),
]  # fmt: skip


class Step(namedtuple("Step", "name parts inputs prepare command evidence minutes", defaults=(0,))):
    """`inputs` is the digest of the files that can affect the result.

    `prepare` builds and downloads, and its failure is no result. `command` is repeated with other values of {seed}
    for `minutes`. `evidence` is a pattern that its output must contain. The record keeps the last match.
    """

    @property
    def key(self):
        return hashlib.sha256(repr((self.inputs, self.command, self.evidence, self.minutes)).encode()).hexdigest()[:16]

    @property
    def has_seeds(self):
        return "{seed}" in self.command

    def command_of_round(self, number):
        """Each key has its own seeds."""
        first = 10**9 + int(self.key, 16) % 10**12
        return self.command.replace("{seed}", str(first + number * SEEDS_PER_COMMAND))


def group_inputs(source, group):
    if group == "enumerated":
        return source.crate("agent-decide")
    if group in ("stores", "components"):
        return source.everything() - source.below("tests/lab/tests/cluster/")
    if group == "systemd":
        return source.installed("tests/lab/tests/systemd/")
    return source.area(group)


def suite_steps(source):
    everything = source.digest(source.everything())
    yield Step("lint", PARTS, everything, "true", "make lint DENY_WARNINGS=1", r"bans ok, licenses ok, sources ok")
    yield Step("quick", PARTS, everything, f"{RUN_TESTS} --prepare quick", f"{RUN_TESTS} --resume quick", ALL_PASSED)
    for group, shares in GROUPS.items():
        inputs, parts = source.digest(group_inputs(source, group)), PARTS_OF_GROUP.get(group, PARTS)
        for share in range(1, shares + 1):
            # These groups run none of the programs.
            optimized = "" if group in ("enumerated", "stores") else " --optimized"
            command = f"{RUN_TESTS} --resume{optimized} full --group {group} --share {share}/{shares}"
            name = f"{group}-{share}" if shares > 1 else group
            yield Step(name, parts, inputs, f"{command} --prepare", command, ALL_PASSED)


def deployment_steps(source):
    inputs = source.digest(source.installed("tests/lab/tests/systemd/"))
    yield Step("ansible", PARTS, inputs, RELEASE_BUILD, "make test-ansible", r"test result: ok\. [1-9]\d* passed")
    yield Step("install", PARTS, inputs, "scripts/cargo-install", "make test-install", r"test result: ok\. 1 passed")
    inputs = source.digest(source.product() | source.harness() | source.below("tests/containers/"))
    for name in ("image", "helm"):
        yield Step(name, PARTS, inputs, RELEASE_BUILD, f"make test-{name}", r"(?m)^All checks passed$")


def seed_steps(source):
    def tests(name, parts, files, variables, selection, minutes):
        command = f"{RUN_TESTS} {selection}"
        return Step(name, parts, source.digest(files), f"{command} --prepare", f"{variables} {command}", ALL_PASSED, minutes)

    inputs = source.digest(source.crate("agent-decide"))
    command, evidence = "make simulate SEEDS=2000 FIRST={seed}", r"2000 seeds in .* 0 violations"
    for number in (1, 2):
        # The comment gives each step its own seeds.
        yield Step(f"simulator-{number}", [HA], inputs, "make simulate SEEDS=1", f"{command} # {number}", evidence, 15)

    inputs = source.digest(source.cluster_tests(["restore_oracle"]))
    evidence = r"oracle of seed \d+: [1-9]\d* requests, 0 faults"
    yield Step("oracle", [BACKUPS], inputs, f"{RUN_TESTS} --prepare backup", "make oracle SEED={seed}", evidence, 10)
    variables = "PGCTL_DDL_SEED={seed} PGCTL_DDL_SEEDS=30"
    selection = "--optimized 'test(ddl_differential::generated_migrations)'"
    yield tests("ddl", [SCHEMA], source.cluster_tests(["ddl_differential"]), variables, selection, 6)
    components = group_inputs(source, "components")
    yield tests("kills", [BACKUPS], components, "PGCTL_KILL_SEED={seed}", "'test(survive_random_kills)'", 5)
    selection = "'binary(consensus_simulation) & test(all_seeds)'"
    yield tests("raft", [HA], components, "PGCTL_RAFT_FIRST={seed}", selection, 5)
    yield tests("properties", PARTS, components, "PROPTEST_RNG_SEED={seed}", "properties", 4)


def fault_steps(source):
    inputs = source.digest(source.installed("tests/jepsen-style/"))
    for number, (nodes, mode, version) in enumerate(FAULT_RUNS, 1):
        # An upgrade needs a newer version.
        arguments = f"--operator {'all,no-upgrade' if version == 18 else 'all'} --pace 200 --postgres {version}"
        command = f"make jepsen TIME=480 NODES={nodes} MODE={mode} SEED={{seed}} JEPSEN_ARGS='{arguments}'"
        yield Step(f"faults-{number}", PARTS, inputs, RELEASE_BUILD, command, r"(?m)^HELD$")


def resource_steps(source):
    inputs = source.digest(source.product() | source.harness() | source.below("bench/age/", "tests/scripted-store/"))
    build = "cargo build --workspace --locked --profile optimized --bin bench-age"
    command = "target/optimized/bench-age --years 1,4 --gib 16 --out /dev/null"
    yield Step("age", [BACKUPS], inputs, build, command, r"every cost is linear in the age")
    inputs = source.digest(source.cluster_tests(["soak"]))
    yield Step("soak", PARTS, inputs, RELEASE_BUILD, "make soak MINUTES=20", r"soak of 20 minutes: .*")


def replay_steps(steps, attempts):
    """Returns a step for each seed that has failed on other inputs, until it has passed. These would not draw it."""
    by_name, replays = {step.name: step for step in steps}, {}
    for attempt in attempts:
        if attempt["passed"]:
            replays.pop(attempt["step"], None)
        elif (command := attempt.get("replay")) and attempt["key"] != by_name[attempt["step"]].key:
            name = f"replay-{hashlib.sha256(command.encode()).hexdigest()[:6]}"
            replays[name] = by_name[attempt["step"]]._replace(name=name, command=command, minutes=0)
    return list(replays.values())


def steps(source, attempts):
    """Lists the steps in running order, in which earlier failures come first."""
    kinds = (suite_steps, seed_steps, fault_steps, resource_steps, deployment_steps)
    regular = [step for kind in kinds for step in kind(source)]
    last_passed = {attempt["step"]: attempt["passed"] for attempt in attempts}
    return replay_steps(regular, attempts) + sorted(regular, key=lambda step: last_passed.get(step.name, True))


def judge(step, exit_code, output):
    """Returns whether a command has passed, and the evidence or the reason why it has not."""
    found = [match[0].strip() for match in re.finditer(step.evidence, output)]
    if exit_code != 0:
        return False, "; ".join([f"exit code {exit_code}", *FAILURE.findall(output)])
    if RETRIED in output:
        return False, "a test passed only on a retry"
    if undecided := re.findall(r"(?m)^UNDECIDED +(.+?) \(", output):
        return False, f"undecided checkers: {', '.join(undecided)}"
    return (True, found[-1]) if found else (False, "the output does not show a result")


def state(step, attempts):
    """Returns "passed", "failed" or "not run". A failure stands until the step's inputs change."""
    own = [it["passed"] for it in attempts if (it["step"], it["key"]) == (step.name, step.key)]
    return "not run" if not own else "passed" if all(own) else "failed"


def verdicts(steps, attempts):
    """Returns the worst state among the steps of each part of the product."""
    worst_first = ("failed", "not run", "passed")
    states = [(step.parts, state(step, attempts)) for step in steps]
    return {part: min((it for parts, it in states if part in parts), key=worst_first.index) for part in PARTS}


def maturity_table(verdicts):
    """Returns the table that the README must have."""
    rows = [PARTS, ["Stable" if verdicts[part] == "passed" else "Preview" for part in PARTS]]
    header, row = (f"| {' | '.join(cells)} |\n" for cells in rows)
    return header + "|---" * len(PARTS) + "|\n" + row
