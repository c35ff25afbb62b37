"""Divides the tests into tiers, areas and slices, and names what each test needs. CONTRIBUTING.md describes them."""

import re
import zlib

from filtersets import Test, select, unmatched_terms


def cluster(modules):
    """Selects modules of the cluster test binary."""
    return f"(binary(cluster) & test(/^({'|'.join(modules.split())})::/))"


# nextest cannot run doctests, so they count as one test.
DOCTESTS = Test("workspace", "doctests", "doctests", "workspace::doctests")
# The simulator is too slow without optimization, so it is built with its own Cargo profile.
SIMULATOR = "binary(simulation)"

# The quick tier does not build these packages and test binaries.
SLOW_PACKAGES = ["bench-*", "jepsen"]
SLOW_BINARIES = ["consensus_simulation", "postgres_contract", "server_proof", "simulation", "stores"]
QUICK = f"""
    not (
      {" | ".join(f"package({name})" for name in SLOW_PACKAGES)}
      | binary(/^({"|".join(SLOW_BINARIES)})$/) | test(survive_random_kills)
      | package(repository) & test(/^(crash_tests::(backups|metadata)|store_faults|faulty_store)::|::faults_tests::/)
      | binary(cluster) | binary(systemd) | binary(/^doctests$/)
    )
    | binary(systemd) & test(/^coverage::/)
    | binary(cluster) & (
      test(/^(lab_defaults|remedies::(coverage|script))::/)
      | test(=failover::primary_loses_power_and_rejoins)
      | test(=failover::no_automatic_failover_without_synchronous_standby)
      | test(=partition::old_primary_stops_acknowledging_before_new_one_starts)
      | test(=guard::guard_kills_server_of_frozen_agent)
      | test(=switchover::switchover_moves_primary_without_data_loss)
      | test(=rejoin::diverged_primary_is_rewound_and_wal_kept)
      | test(=security::secured_cluster_fails_over_and_enforces_roles)
      | test(/^archive::/)
      | test(=promotion::a_standby_that_cannot_replay_its_wal_is_not_promoted)
      | test(=timelines::pgbackrest_restores_across_a_switchover_and_a_failover)
      | test(=production::standby_reports_do_not_block_strict_failover)
      | test(=in_place::failover_works_after_restoring_to_older_timeline)
      | test(=rollouts::rollout_survives_failovers_during_index_build_and_backfill)
      | test(=site::standby_cluster_follows_takes_over_and_hands_back)
      | test(=runbook::documented_upgrade_commands_work)
    )"""
FULL = f"not ({QUICK})"

AREAS = {
    "ha": cluster("""admission agents applications bad_.* catch_up clones disks repairs failover fence_devices guard hangs liveness
        logical_slot.*
        lost_disks membership lost_majority partition production promotion receipts rejoin service stalls standby stuck_servers
        suspension switchover witness"""),
    "operations": "package(ctl) | "
    + cluster("""assessment combinations integrations operator procedures requests adoption settings delayed_standby departure
        effects idle lab_defaults node_changes outage_risks remedies restart_in_place shared_config takeover_checks visibility
        without_logins soak"""),
    "backup": "package(repository) | package(wal-helper) | package(agent-archive) | binary(/^archive_/) | "
    + cluster("""archive backup_deletion backup_files block_reuse archive_kills bucket comparison damage damaged_backups
        damaged_sources lockout replaced_databases copied_templates restore_oracle
        dropped_database dumps scheduled_jobs encryption exit_codes in_place.* incremental recent_targets restored_.* standby_copies
        tablespaces timelines total_loss two_repositories repository_maintenance repository_status wal_fetch"""),
    "stores": "package(repository) & (binary(stores) | test(/^store_faults::/))",
    "schema": "package(ddl) | test(/^(rollouts|expansions|ddl_differential|ddl_migrate)::/)",
    "upgrade": "package(agent-upgrade) | " + cluster("major_upgrade pg_upgrade.* runbook upgrade_.*"),
    "environments": cluster("environments regression_database"),
    "site": cluster("site.*"),
    "security": "package(trust) | package(pg-client) | package(limits) | package(redact) | "
    + cluster("security pki redaction"),
    "drivers": cluster("drivers grpc_clients"),
    "versions": "test(/^(interfaces|version_19)::/) | " + cluster("lifecycle"),
    "released": "test(released) | binary(/^released/) | " + cluster("agent_upgrade"),
    "systemd": "binary(systemd)",
    "faults": "package(jepsen) | binary(/simulation/)",
}

# The tests that need the binaries of each release.
RELEASES = {
    "0b0d566": "test(=agent_upgrade::rolling_upgrade_from_0b0d566)",
    "869b924": "test(=agent_upgrade::rolling_upgrade_from_869b924)",
    "48344fd7": "test(/^agent_upgrade::(rolling_upgrade_from_48344fd7$|mixed_raft::|wrong_chain::)/)",
    "c126b319": "test(/^agent_upgrade::(rolling_upgrade_from_c126b319$|logical_slots::)/)",
    "a3a83a81": "test(/^agent_upgrade::(rolling_upgrade_from_a3a83a81$|exposed_slots::|login_block::)/)",
}

# Each entry has a variable, the tests that need it, and the command that prints its value.
PREREQUISITES = [
    ("PGCTL_TEST_PG_BINDIRS", "test(/./)", "scripts/test-servers"),
    (
        "PGCTL_TEST_PG_ALL_BINDIRS",
        "test(/^(backup_files|comparison|interfaces|lifecycle|version_19|upgrade_(switchovers|to_19|twice))::/) | "
        + cluster("agent_upgrade::exposed_slots agent_upgrade::logical_slots environments::temp_servers")
        + " | "
        + cluster("logical_slot_consumers logical_slot_copies")
        + " | test(=promotion::restarting_standby_copies_missing_slots) | test(/^in_place_targets::postgresql_13/)",
        "scripts/test-servers 13 14 15 16 17 18 19",
    ),
    ("PGCTL_TEST_PG_EXTENSION_BINDIRS", cluster("restored_copies upgrade_jobs upgrade_losses"), "scripts/extension-servers"),
    ("PGCTL_TEST_PG_SCHEDULER_BINDIRS", cluster("upgrade_jobs"), "scripts/extension-servers 15 17 18"),
    (
        "PGCTL_TEST_LIBPQ",
        "binary(libpq)",
        'scripts/conda-env libpq=18 "$tools/conda/libpq" && echo "$tools/conda/libpq/lib/libpq.so.5"',
    ),
    (
        "PGCTL_TEST_SEAWEEDFS",
        "binary(stores) | " + cluster("bucket"),
        'scripts/conda-env seaweedfs "$tools/conda/seaweedfs" && echo "$tools/conda/seaweedfs/bin/weed"',
    ),
    ("PGCTL_TEST_AZURITE", "binary(stores) & test(azure)", '! command -v npm >&2 || scripts/azurite "$tools/azurite"'),
    (
        "PGCTL_TEST_PATRONI",
        "binary(systemd) & not test(/^coverage::/) | binary(cluster) & test(patroni)",
        'scripts/patroni-venv "$tools/patroni"',
    ),
    ("PGCTL_TEST_DRIVERS", cluster("drivers"), 'scripts/client-drivers "$tools/drivers"'),
    ("PGCTL_TEST_GRPC_CLIENTS", cluster("grpc_clients"), 'scripts/grpc-clients "$tools/grpc-clients"'),
    ("PGCTL_TEST_RELEASED", " | ".join(RELEASES.values()), 'scripts/released "$tools/released" $releases'),
    ("PGCTL_TEST_REGRESSION", cluster("regression_database"), 'scripts/regression-suite "$tools/regression"'),
    ("PGCTL_TEST_DBMATE", "test(ddl_migrate::alternates_with_dbmate)", 'scripts/dbmate "$tools/dbmate"'),
    ("PGCTL_TEST_SQLX", "test(ddl_migrate::alternates_with_sqlx)", 'scripts/sqlx "$tools/sqlx"'),
]

# Tests that need a long build of their own share a slice, so that the other slices do without that build.
OWN_SLICES = [
    f"{RELEASES['0b0d566']} | {RELEASES['869b924']}",
    f"{RELEASES['48344fd7']} | {RELEASES['c126b319']}",
    f"{SIMULATOR} | binary(/^doctests$/) | test(ddl_migrate::alternates_with_sqlx)",
    RELEASES["a3a83a81"],
]
SLICE_COUNT = 11


def slices(tests):
    """Divides the full tier into SLICE_COUNT lists. A test's slice depends only on its name."""
    own = [set(select(filterset, tests)) for filterset in OWN_SLICES]
    divided = [[] for _ in range(SLICE_COUNT)]
    for test in select(FULL, tests):
        by_name = len(own) + zlib.crc32(test.test.encode()) % (SLICE_COUNT - len(own))
        divided[next((index for index, group in enumerate(own) if test in group), by_name)].append(test)
    return divided


# The release gate divides the full tier by subject, so that a fix repeats only what it can affect. Each group has as
# many shares as it needs to keep each within 30 minutes on two cores.
GROUPS = {
    "ha": 2, "backup": 2, "upgrade": 2, "schema": 1, "operations": 2, "environments": 2, "site": 1, "security": 1,
    "drivers": 1, "versions": 1, "released": 1, "systemd": 1, "stores": 1, "components": 1, "enumerated": 1,
}  # fmt: skip


def groups(tests):
    """Divides the full tier among GROUPS. A cluster test belongs to its first area."""
    filtersets = {"enumerated": SIMULATOR, "systemd": AREAS["systemd"], "stores": AREAS["stores"]}
    filtersets["components"] = "not binary(cluster)"
    filtersets |= {name: filterset for name, filterset in AREAS.items() if name in GROUPS}
    divided, rest = {}, select(FULL, tests)
    for name, filterset in filtersets.items():
        divided[name] = select(filterset, rest)
        rest = [test for test in rest if test not in divided[name]]
    return divided


def property_tests(sources):
    """Returns a filterset for the tests that follow `proptest!` in these Rust sources."""
    names = {name for text in sources for name in re.findall(r"#\[test\]\s+fn (\w+)", text.partition("proptest!")[2])}
    return f"not binary(cluster) & test(/(^|::)({'|'.join(sorted(names))})$/)"


def slice_of_commit(commit):
    """Returns the number of the slice that CI runs for a commit ID. Slices are numbered from 1."""
    return int(commit, 16) % SLICE_COUNT + 1


def problems(tests, nextest_config):
    """Checks the definitions in this file and in nextest's configuration against the listing of all tests."""
    filtersets = [("the quick tier", QUICK), *((f'area "{name}"', it) for name, it in AREAS.items())]
    filtersets += [(variable, filterset) for variable, filterset, _ in PREREQUISITES]
    filtersets += [(f"slice {number}", filterset) for number, filterset in enumerate(OWN_SLICES, 1)]
    overrides = nextest_config["profile"]["default"]["overrides"]
    filtersets += [(".config/nextest.toml", override["filter"]) for override in overrides]
    for location, filterset in filtersets:
        for term in unmatched_terms(filterset, tests):
            yield f"{location}: no test matches {term}"

    run_in_ci = select(QUICK, tests) + [test for part in slices(tests) for test in part]
    if sorted(run_in_ci) != sorted(tests):
        yield "the quick tier and the slices do not contain every test exactly once"
    if sorted(test for group in groups(tests).values() for test in group) != sorted(select(FULL, tests)):
        yield "the groups of the release gate do not contain every test of the full tier exactly once"
    for test in select(f"binary(cluster) & not ({' | '.join(AREAS.values())})", tests):
        yield f"no area contains the test {test.test}"
