//! Tests standby clusters (`pgctl site`): replicating from a source cluster, taking over without a rewind or a copy,
//! and reversing the roles.
//!
//! A standby cluster is read-only, and names its source in `cluster.follows`. One of its nodes, the `lead`, streams
//! from the source. In these tests, `east` starts as the source and `west` as the standby cluster.
//!
//! The table `goods` starts with the IDs 1 to 1,000, and each stage inserts the next ID. A string such as `"1000
//! 500500"` is the table's digest: its row count and the sum of its IDs.

use crate::cli_helpers::expect_error_id;
use crate::fixture::RECOVERY_TIMEOUT;
use crate::plain::PlainServer;
use anyhow::{Context, Result, bail, ensure};
use lab::{Cluster, ClusterBuilder, Lab, sql, wait_until};
use nix::sys::signal::Signal;

/// A digest of the table: its row count and the sum of its IDs.
const DIGEST_SQL: &str = "SELECT count(*) || ' ' || coalesce(sum(id), 0) FROM goods";
/// Creates the replication role, with a name and a password that need quoting.
const ROLE: &str = "CREATE ROLE \"second site\" REPLICATION LOGIN PASSWORD 'it''s a secret'";

/// The privileges that `pg_rewind` needs on its source.
const GRANT_REWIND_PRIVILEGES: &str = "GRANT EXECUTE ON FUNCTION pg_ls_dir(text, boolean, boolean), pg_stat_file(text, boolean), \
    pg_read_binary_file(text), pg_read_binary_file(text, bigint, bigint, boolean) TO \"second site\"";

/// Returns the connection string with which another cluster follows this one.
fn conninfo(cluster: &Cluster) -> Result<String> {
    let (mut hosts, mut ports) = (Vec::new(), Vec::new());
    for address in cluster.pg_addresses() {
        hosts.push(address.ip().to_string());
        ports.push(address.port().to_string());
    }
    ensure!(hosts.len() == 2, "{hosts:?}");
    Ok(format!(
        "host={} port={} user='second site' password='it\\'s a secret'",
        hosts.join(","),
        ports.join(",")
    ))
}

fn two_nodes_and_a_witness(lab: &Lab, name: &str) -> Result<Cluster> {
    two_nodes_and_a_witness_with(lab, name, |cluster| cluster)
}

fn two_nodes_and_a_witness_with(
    lab: &Lab,
    name: &str,
    configure: impl FnOnce(ClusterBuilder) -> ClusterBuilder,
) -> Result<Cluster> {
    let cluster = Cluster::builder(lab, name).data_nodes(2).witnesses(1);
    let mut cluster = configure(cluster.timing("default")).build()?;
    for name in ["n1", "n2"] {
        let postgres = cluster.node_mut(name).config.postgres.as_mut();
        let hba = &mut postgres.context("a data node")?.hba;
        hba.push("host replication \"second site\" all scram-sha-256".to_owned());
    }
    Ok(cluster)
}

fn logs(cluster: &Cluster) -> String {
    let nodes = cluster.nodes().iter();
    let logs = nodes.map(|node| format!("--- {}\n{}", node.name(), node.log_tail(40)));
    logs.collect::<Vec<_>>().join("\n")
}

/// Waits until every running server is in recovery and has the row digest `expected`.
async fn wait_until_all_follow(cluster: &Cluster, expected: &str) -> Result<()> {
    for node in cluster.data_nodes().filter(|node| node.host().is_on()) {
        let caught_up = lab::wait_for_rows("the standby cluster has every row", RECOVERY_TIMEOUT, || async {
            let found = sql::value(node.pg_address()?, DIGEST_SQL).await?;
            ensure!(
                found == expected,
                "{}: {found} instead of {expected}",
                node.name()
            );
            ensure!(sql::value(node.pg_address()?, "SELECT pg_is_in_recovery()").await? == "t");
            Ok(())
        });
        caught_up.await.with_context(|| logs(cluster))?;
    }
    Ok(())
}

async fn site_status(cluster: &Cluster) -> Result<serde_json::Value> {
    let output = cluster.pgctl_ok(&["site", "status", "-o", "json"]).await?;
    Ok(serde_json::from_str(&output)?)
}

async fn pgctl_with_timeout(cluster: &Cluster, arguments: &[&str]) -> Result<String> {
    match tokio::time::timeout(RECOVERY_TIMEOUT, cluster.pgctl_ok(arguments)).await {
        Ok(result) => result.with_context(|| logs(cluster)),
        Err(_) => bail!("pgctl {} timed out\n{}", arguments.join(" "), logs(cluster)),
    }
}

/// Fails if any data directory was set aside or rewound.
async fn ensure_no_rewind_or_reinit(cluster: &Cluster) -> Result<()> {
    let events = cluster.pgctl_ok(&["events"]).await?;
    ensure!(
        !events.contains("data-set-aside") && !events.contains("diverged-wal-kept"),
        "{events}"
    );
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn standby_cluster_follows_takes_over_and_hands_back() -> Result<()> {
    let lab = Lab::new()?;
    let mut east = two_nodes_and_a_witness(&lab, "east")?;
    let mut west = two_nodes_and_a_witness(&lab, "west")?;
    east.start().await?;
    let primary = east.wait_all_in_sync(RECOVERY_TIMEOUT).await?;
    let source_primary = east.node(&primary).pg_address()?;
    sql::query(source_primary, ROLE).await?;
    sql::query(
        source_primary,
        "CREATE TABLE goods AS SELECT g AS id FROM generate_series(1, 1000) g",
    )
    .await?;

    for name in ["n1", "n2", "w1"] {
        west.node_mut(name).config.cluster.follows = conninfo(&east)?;
    }
    west.start().await?;
    wait_until_all_follow(&west, "1000 500500").await?;
    let output = west.pgctl_ok(&["list"]).await?;
    ensure!(output.contains("read-only, follows"), "{output}");
    // A promotion is refused while the source still accepts writes.
    expect_error_id(&west, &["site", "promote", "--yes"], "other-site-serves", &[]).await?;

    // If the node that streams from the source dies, the other one takes over streaming.
    let lead = site_status(&west).await?["lead"]
        .as_str()
        .unwrap_or_default()
        .to_owned();
    west.node_mut(&lead).power_off()?;
    sql::query(source_primary, "INSERT INTO goods VALUES (1001)").await?;
    wait_until_all_follow(&west, "1001 501501").await?;
    west.node_mut(&lead).start().await?;
    wait_until_all_follow(&west, "1001 501501").await?;
    // The standby cluster also follows a switchover in the source cluster.
    pgctl_with_timeout(&east, &["switchover", "--yes"]).await?;
    let new_source_primary = east.wait_all_in_sync(RECOVERY_TIMEOUT).await?;
    let new_source_primary = east.node(&new_source_primary).pg_address()?;
    sql::query(new_source_primary, "INSERT INTO goods VALUES (1002)").await?;
    wait_until_all_follow(&west, "1002 502503").await?;

    // Swap the roles: `east` follows `west`, which is promoted.
    let (from_east, from_west) = (conninfo(&east)?, conninfo(&west)?);
    pgctl_with_timeout(&east, &["site", "follow", &from_west, "--yes"]).await?;
    let promoted = pgctl_with_timeout(&west, &["site", "promote", "--yes"]).await?;
    ensure!(promoted.contains("accepts writes"), "{promoted}");
    let west_primary = west.wait_for_primary(RECOVERY_TIMEOUT).await?;
    let west_primary = west.node(&west_primary).pg_address()?;
    ensure!(sql::value(west_primary, DIGEST_SQL).await? == "1002 502503");
    sql::query(west_primary, "INSERT INTO goods VALUES (1003)").await?;
    wait_until_all_follow(&east, "1003 503506").await?;
    west.wait_all_in_sync(RECOVERY_TIMEOUT).await?;
    // Swap back, so that `east` is the source again.
    pgctl_with_timeout(&west, &["site", "follow", &from_east, "--yes"]).await?;
    pgctl_with_timeout(&east, &["site", "promote", "--yes"]).await?;
    let east_primary = east.wait_all_in_sync(RECOVERY_TIMEOUT).await?;
    let east_primary = east.node(&east_primary).pg_address()?;
    sql::query(east_primary, "INSERT INTO goods VALUES (1004)").await?;
    wait_until_all_follow(&west, "1004 504510").await?;
    ensure_no_rewind_or_reinit(&east).await?;
    ensure_no_rewind_or_reinit(&west).await?;

    // The whole source cluster is lost.
    for name in ["n1", "n2", "w1"] {
        east.node_mut(name).power_off()?;
    }
    let disconnected = wait_until(
        "the standby cluster has lost its stream",
        RECOVERY_TIMEOUT,
        || async {
            ensure!(site_status(&west).await?["streams"] == false);
            Ok(())
        },
    );
    disconnected.await?;
    pgctl_with_timeout(&west, &["site", "promote", "--yes"]).await?;
    let primary = west.wait_all_in_sync(RECOVERY_TIMEOUT).await?;
    let west_primary = west.node(&primary).pg_address()?;
    ensure!(sql::value(west_primary, DIGEST_SQL).await? == "1004 504510");

    // The old source restarts, unaware of the promotion, and accepts a diverging write.
    sql::query(west_primary, "INSERT INTO goods VALUES (1005)").await?;
    sql::query(west_primary, GRANT_REWIND_PRIVILEGES).await?;
    east.start().await?;
    let east_primary = east.wait_all_in_sync(RECOVERY_TIMEOUT).await?;
    sql::query(
        east.node(&east_primary).pg_address()?,
        "INSERT INTO goods VALUES (-1)",
    )
    .await?;
    // To follow `west`, it must discard that write by a rewind, and must not need a new copy.
    pgctl_with_timeout(&east, &["site", "follow", &from_west, "--yes"]).await?;
    wait_until_all_follow(&east, "1005 505515").await?;
    let events = east.pgctl_ok(&["events"]).await?;
    ensure!(
        events.contains("diverged-wal-kept") && !events.contains("data-set-aside"),
        "{events}"
    );
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn migrates_from_unmanaged_server_with_short_downtime() -> Result<()> {
    let lab = Lab::new()?;
    let mut old = PlainServer::new(&lab, "old").await?;
    // Like Debian's servers, this one has no configuration files in its data directory.
    let rules = "host all all all trust\nhost replication \"second site\" all scram-sha-256\n";
    std::fs::write(old.data_dir().join("pg_hba.conf"), rules)?;
    for statement in [
        "SELECT pg_reload_conf()",
        ROLE,
        "CREATE TABLE goods AS SELECT g AS id FROM generate_series(1, 1000) g",
    ] {
        sql::query(old.address, statement).await?;
    }
    for name in ["postgresql.conf", "pg_hba.conf", "pg_ident.conf"] {
        std::fs::remove_file(old.data_dir().join(name))?;
    }
    // Start a standby cluster that follows the old server.
    let mut new = two_nodes_and_a_witness(&lab, "new")?;
    let (ip, port) = (old.address.ip(), old.address.port());
    let from = format!("host={ip} port={port} user='second site' password='it\\'s a secret'");
    for name in ["n1", "n2", "w1"] {
        from.clone_into(&mut new.node_mut(name).config.cluster.follows);
    }
    new.start().await?;
    wait_until_all_follow(&new, "1000 500500").await?;
    sql::query(old.address, "INSERT INTO goods VALUES (1001)").await?;
    // Shut the old server down, and promote the new cluster. It must have the last write.
    let mut server = old.server.take().context("the old server is not running")?;
    server.signal(Signal::SIGINT)?;
    server.wait().await?;
    pgctl_with_timeout(&new, &["site", "promote", "--yes"]).await?;
    let primary = new.wait_all_in_sync(RECOVERY_TIMEOUT).await?;
    ensure!(sql::value(new.node(&primary).pg_address()?, DIGEST_SQL).await? == "1001 501501");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn standby_cluster_bootstraps_from_source_backup() -> Result<()> {
    bootstrap_from_backup(0).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn standby_cluster_bootstraps_from_a_backup_that_is_older_than_the_sources_wal() -> Result<()> {
    bootstrap_from_backup(24).await
}

/// The source writes `later_segments` of WAL after its backup. It keeps 16.
async fn bootstrap_from_backup(later_segments: u32) -> Result<()> {
    let lab = Lab::new()?;
    let repository = crate::archive::create_repository_dir(&lab)?;
    let mut east = two_nodes_and_a_witness_with(&lab, "east", |cluster| cluster.repository(&repository))?;
    east.start().await?;
    let primary = east.wait_all_in_sync(RECOVERY_TIMEOUT).await?;
    let source_primary = east.node(&primary).pg_address()?;
    sql::query(source_primary, ROLE).await?;
    sql::query(
        source_primary,
        "CREATE TABLE goods AS SELECT g AS id FROM generate_series(1, 1000) g",
    )
    .await?;
    pgctl_with_timeout(&east, &["backup", "create"]).await?;
    sql::query(source_primary, "INSERT INTO goods VALUES (1001)").await?;
    for _ in 0..later_segments {
        sql::query(source_primary, "SELECT pg_current_xact_id()").await?;
        sql::query(source_primary, "SELECT pg_switch_wal()").await?;
    }
    if later_segments > 0 {
        wait_until(
            "the source has removed the backup's WAL",
            RECOVERY_TIMEOUT,
            || async {
                for server in east.pg_addresses() {
                    sql::query(server, "CHECKPOINT").await?;
                    let oldest =
                        "SELECT min(right(name, 8)) > '00000006' FROM pg_ls_waldir() WHERE length(name) = 24";
                    ensure!(sql::value(server, oldest).await? == "t");
                }
                Ok(())
            },
        )
        .await?;
    }

    let mut west = two_nodes_and_a_witness_with(&lab, "west", |cluster| cluster.repository(&repository))?;
    for name in ["n1", "n2", "w1"] {
        west.node_mut(name).config.cluster.follows = conninfo(&east)?;
    }
    // Restore the source's backup into one node before the standby cluster first starts.
    west.node_mut("n2").power_on().await?;
    let node = west.node("n2");
    let config = east
        .node("n1")
        .host()
        .dir()
        .join("node.toml")
        .display()
        .to_string();
    let into = node.data_dir()?.display().to_string();
    let restore = ["restore", "--config", &config, "--into", &into];
    node.host().output(
        &lab::OsUser::current()?,
        &lab::binaries::pgctl_binary("pgctl")?,
        &restore,
    )?;
    west.start().await?;
    wait_until_all_follow(&west, "1001 501501").await?;
    let events = west.pgctl_ok(&["events"]).await?;
    ensure!(!events.contains("\"n1\" streams from the source"), "{events}");
    let seeded = west.node("n2");
    wait_until("the restore's command is gone", RECOVERY_TIMEOUT, || async {
        ensure!(
            !sql::value(seeded.pg_address()?, "SHOW restore_command")
                .await?
                .contains("--order")
        );
        ensure!(!seeded.data_dir()?.join("pgctl.recovery.json").exists());
        Ok(())
    })
    .await?;
    ensure!(
        site_status(&west).await?["lead"] == "n2",
        "the node with the restored data should stream from the source\n{}",
        logs(&west)
    );
    expect_error_id(
        &west,
        &["backup", "create"],
        "not-archiving",
        &["standby cluster"],
    )
    .await?;
    // After a promotion, the subscriptions must run.
    for node in west.data_nodes() {
        ensure!(sql::value(node.pg_address()?, "SHOW max_logical_replication_workers").await? != "0");
    }
    pgctl_with_timeout(&east, &["site", "follow", &conninfo(&west)?, "--yes"]).await?;
    pgctl_with_timeout(&west, &["site", "promote", "--yes"]).await?;
    let primary = west.node(&west.wait_all_in_sync(RECOVERY_TIMEOUT).await?);
    primary.sql("INSERT INTO goods VALUES (1002)").await?;
    wait_until_all_follow(&east, "1002 502503").await?;
    wait_until(
        "the primary could start as a primary",
        RECOVERY_TIMEOUT,
        || async {
            ensure!(!primary.data_dir()?.join("recovery.signal").exists());
            Ok(())
        },
    )
    .await?;
    let status = west.pgctl_ok(&["status"]).await?;
    ensure!(!status.contains("restore_command"), "{status}");
    ensure_no_rewind_or_reinit(&west).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn logical_slots_stay_until_the_other_site_takes_over() -> Result<()> {
    let lab = Lab::new()?;
    let site = |name| {
        two_nodes_and_a_witness_with(&lab, name, |it| {
            it.timing("wan").parameter("wal_level", "logical")
        })
    };
    let (mut east, mut west) = (site("east")?, site("west")?);
    let (_, server) = crate::fixture::start_with_goods(&mut east).await?;
    sql::query(server, ROLE).await?;
    sql::query(
        server,
        "SELECT pg_create_logical_replication_slot('reader', 'test_decoding')",
    )
    .await?;
    for name in west.names() {
        west.node_mut(&name).config.cluster.follows = conninfo(&east)?;
    }
    west.start().await?;
    // The first move is canceled.
    for next in [&east, &west] {
        let primary = crate::logical_slot_consumers::wait_for_copies(&east, &["reader"]).await?;
        east.node(&primary).sql("UPDATE goods SET id = id + 1").await?;
        let rows = sql::value(
            east.node(&primary).pg_address()?,
            "SELECT count(*) || ' ' || sum(id) FROM goods",
        )
        .await?;
        wait_until_all_follow(&west, &rows).await?;
        let output =
            crate::cli_helpers::run_pgctl(&east, &["site", "follow", &conninfo(&west)?, "--yes"]).await?;
        ensure!(
            output.code == 0 && output.stderr.contains("\"reader\""),
            "{output:?}"
        );
        pgctl_with_timeout(next, &["site", "promote", "--yes"]).await?;
    }
    let slots =
        "SELECT count(*) FROM pg_replication_slots WHERE slot_type = 'logical' OR catalog_xmin IS NOT NULL";
    for server in east.pg_addresses() {
        crate::fixture::wait_for_value(server, slots, "0").await?;
    }
    let primary = west
        .node(&west.wait_all_in_sync(RECOVERY_TIMEOUT).await?)
        .pg_address()?;
    let feedback = "SELECT count(*) || ' ' || count(backend_xmin) FROM pg_stat_replication";
    crate::fixture::wait_for_value(primary, feedback, "2 0").await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_slot_of_the_promoted_site_holds_back_no_vacuum_and_serves_a_switch_back() -> Result<()> {
    let lab = Lab::new()?;
    let site = |name| {
        two_nodes_and_a_witness_with(&lab, name, |it| {
            it.timing("wan").parameter("hot_standby_feedback", "on")
        })
    };
    let (mut east, mut west) = (site("east")?, site("west")?);
    let (_, server) = crate::fixture::start_with_goods(&mut east).await?;
    sql::query(server, ROLE).await?;
    sql::query(server, "SELECT pg_create_physical_replication_slot('west', true)").await?;
    for name in west.names() {
        let config = &mut west.node_mut(&name).config.cluster;
        (config.follows, config.follows_slot) = (conninfo(&east)?, "west".to_owned());
    }
    west.start().await?;
    wait_until_all_follow(&west, "1000 500500").await?;
    let has_xmin = "SELECT count(xmin) FROM pg_replication_slots WHERE slot_name = 'west'";
    crate::fixture::wait_for_value(server, has_xmin, "1").await?;
    pgctl_with_timeout(&east, &["site", "follow", &conninfo(&west)?, "--yes"]).await?;
    pgctl_with_timeout(&west, &["site", "promote", "--yes"]).await?;
    let primary = west
        .node(&west.wait_all_in_sync(RECOVERY_TIMEOUT).await?)
        .pg_address()?;
    let xid = sql::value(primary, "SELECT pg_current_xact_id()").await?;
    let feedback = format!("SELECT count(*) FROM pg_stat_replication WHERE backend_xmin::text::int8 > {xid}");
    crate::fixture::wait_for_value(primary, &feedback, "1").await?;

    east.pgctl_ok(&["config", "set", "slot_budget_bytes=64MB"])
        .await?;
    let start = "SELECT restart_lsn FROM pg_replication_slots WHERE slot_name = 'west'";
    let replaced = format!(
        "SELECT restart_lsn > '{}' FROM ({start}) slot",
        sql::value(server, start).await?
    );
    wait_until("the invalidated slot was replaced", RECOVERY_TIMEOUT, || async {
        sql::query(primary, "SELECT pg_switch_wal(); CHECKPOINT").await?;
        sql::query(server, "CHECKPOINT").await?;
        ensure!(sql::value(server, &replaced).await? == "t");
        Ok(())
    })
    .await?;
    let follow = ["site", "follow", &conninfo(&east)?, "--slot", "west", "--yes"];
    pgctl_with_timeout(&west, &follow).await?;
    pgctl_with_timeout(&east, &["site", "promote", "--yes"]).await?;
    let primary = east.node(&east.wait_all_in_sync(RECOVERY_TIMEOUT).await?);
    primary.sql("INSERT INTO goods VALUES (1001)").await?;
    wait_until_all_follow(&west, "1001 501501").await
}

/// The first server in the connection string is a standby by then, whose last restartpoint is on the old timeline.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_standby_cluster_that_is_ahead_of_a_failover_is_rewound() -> Result<()> {
    let lab = Lab::new()?;
    let site = |name| two_nodes_and_a_witness_with(&lab, name, |it| it.sync_mode("strict"));
    let (mut east, mut west) = (site("east")?, site("west")?);
    let (first, server) = crate::fixture::start_with_goods(&mut east).await?;
    ensure!(first == "n1");
    sql::query(server, &format!("{ROLE}; {GRANT_REWIND_PRIVILEGES}")).await?;
    for name in west.names() {
        west.node_mut(&name).config.cluster.follows = conninfo(&east)?;
    }
    west.start().await?;
    wait_until_all_follow(&west, "1000 500500").await?;
    let unsent = "COPY (SELECT pid FROM pg_stat_replication WHERE sync_state <> 'async') TO PROGRAM 'kill -STOP $(cat)'; \
        SET synchronous_commit = local; SELECT pg_logical_emit_message(true, 'filler', repeat('x', 1000000)); \
        INSERT INTO goods VALUES (-1)";
    sql::query(server, unsent).await?;
    wait_until_all_follow(&west, "1001 500499").await?;
    east.node_mut("n1").power_off()?;
    crate::fixture::wait_for_value(east.node("n2").pg_address()?, "SELECT pg_is_in_recovery()", "f").await?;
    east.node_mut("n1").start().await?;
    east.wait_all_in_sync(RECOVERY_TIMEOUT).await?;
    east.node("n2").sql("INSERT INTO goods VALUES (1001)").await?;
    wait_until_all_follow(&west, "1001 501501").await?;
    let events = west.pgctl_ok(&["events"]).await?;
    ensure!(!events.contains("data-set-aside"), "{events}");
    Ok(())
}
