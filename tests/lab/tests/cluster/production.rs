//! Tests that ordinary production behavior causes no outage: catalog locks, slow logins, reports, consumers and slow
//! archives.
//!
//! A report is a long query on a standby, and a consumer is a client of a logical replication slot. The epoch rises
//! with each promotion, so an unchanged epoch means that there was no failover. `server-works` is the check that fails
//! when the agent cannot query its server, and `wait_for_explanation` waits until `pgctl explain` reports a check.

use crate::cli_helpers::{epoch, events, wait_for_explanation};
use crate::fixture::{RECOVERY_TIMEOUT, start_with_goods, wait_for_value};
use anyhow::{Context, Result, ensure};
use lab::{Cluster, Lab, Node, sql, wait_until};
use nix::sys::signal::Signal;
use std::time::Duration;
use tokio_postgres::{Client, NoTls};

const COUNT: &str = "SELECT count(*) FROM goods";
const INSERT: &str = "INSERT INTO goods VALUES (0)";

/// Starts three nodes with 1,000 rows, on which replay waits for queries indefinitely. n1 is the primary.
async fn cluster(lab: &Lab, name: &str) -> Result<Cluster> {
    cluster_with_timing(lab, name, "default").await
}

/// Like `cluster`, with the given lease timing profile.
async fn cluster_with_timing(lab: &Lab, name: &str, timing: &str) -> Result<Cluster> {
    let builder = Cluster::builder(lab, name).timing(timing);
    let mut cluster = builder.parameter("max_standby_streaming_delay", "-1").build()?;
    assert_eq!(start_with_goods(&mut cluster).await?.0, "n1");
    for node in cluster.nodes() {
        wait_for_value(node.pg_address()?, COUNT, "1000").await?;
    }
    Ok(cluster)
}

/// Opens a session, runs `statements`, and leaves it open.
#[allow(clippy::disallowed_methods, reason = "an independent client")]
pub async fn open_session(node: &Node, database: &str, statements: &str) -> Result<Client> {
    let (client, connection) = sql::config(node.pg_address()?)
        .dbname(database)
        .connect(NoTls)
        .await?;
    tokio::spawn(connection);
    client.batch_execute(statements).await?;
    Ok(client)
}

async fn wait_until_query_is_true(client: &Client, query: &str) -> Result<()> {
    lab::wait_for_rows(query, RECOVERY_TIMEOUT, || async {
        ensure!(client.query_one(query, &[]).await?.get::<_, bool>(0));
        Ok(())
    })
    .await
}

/// Waits for a standby whose `/primary` check passes, and returns its name. Needs no database login.
pub async fn wait_for_promoted_standby(cluster: &Cluster) -> Result<&'static str> {
    wait_until("a standby is promoted", RECOVERY_TIMEOUT, || async {
        for name in ["n2", "n3"] {
            if cluster.node(name).endpoint_is_ok("/primary").await {
                return Ok(name);
            }
        }
        anyhow::bail!("neither standby accepts writes")
    })
    .await
}

/// Locks a catalog of database `postgres`. Returns the locking session, and one in another database, once the standbys
/// hold the lock too.
async fn lock_catalog(cluster: &Cluster, catalog: &str) -> Result<(Client, Client)> {
    let primary = cluster.node("n1");
    primary.sql("CREATE DATABASE shop").await?;
    let shop = open_session(primary, "shop", "CREATE TABLE goods (id int)").await?;
    // `LOCK` takes an exclusive lock, which standbys replay. The insert after it flushes the lock's WAL record.
    let locker = open_session(primary, "postgres", &format!("BEGIN; LOCK {catalog}")).await?;
    shop.batch_execute(INSERT).await?;
    wait_until_query_is_true(
        &shop,
        "SELECT count(*) = 2 FROM pg_stat_get_wal_senders() WHERE replay_lsn = pg_current_wal_flush_lsn()",
    )
    .await?;
    Ok((locker, shop))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn catalog_lock_causes_no_failover_and_no_stuck_restart() -> Result<()> {
    let lab = Lab::new()?;
    // The lease must outlast an agent restart on a busy machine.
    let mut cluster = cluster_with_timing(&lab, "catalog", "wan").await?;
    cluster.pgctl_ok(&["config", "set", "hang_after_ms=2s"]).await?;
    let epoch_before = epoch(&cluster).await?;
    // The lock blocks the agent's queries for longer than `hang_after_ms`. The primary must stay, and the agent must
    // not pile up waiting backends.
    let (locker, shop) = lock_catalog(&cluster, "pg_class, pg_attribute").await?;
    wait_for_explanation(&cluster, "n1", &["server-works"], RECOVERY_TIMEOUT).await?;
    // The standbys' agents retry their logins several times meanwhile.
    tokio::time::sleep(Duration::from_secs(30)).await;
    let waiting: i64 = shop
        .query_one("SELECT count(*) FROM pg_locks WHERE NOT granted", &[])
        .await?
        .get(0);
    // The primary's agent has up to five backends. Each standby's agent has a probe and one pending login.
    ensure!(waiting <= 5 + 2 * 2, "the agents' backends accumulate: {waiting}");
    shop.batch_execute("CREATE DATABASE meanwhile").await?;
    assert_eq!(epoch(&cluster).await?, epoch_before);
    ensure!(cluster.node("n1").endpoint_is_ok("/primary").await);

    // An agent that restarts while the lock is held must keep the same server running, with its sessions.
    cluster.node("n1").signal_agent(Signal::SIGKILL)?;
    cluster.node_mut("n1").start().await?;
    wait_until(
        "the restarted agent accepts writers",
        RECOVERY_TIMEOUT,
        || async {
            ensure!(cluster.node("n1").endpoint_is_ok("/primary").await);
            Ok(())
        },
    )
    .await?;
    // The locking session has survived, and writes still work. A database that is created now must not contain the
    // schema `pgctl`.
    locker.batch_execute("LOCK pg_class").await?;
    shop.batch_execute("CREATE DATABASE afterward").await?;
    let created = open_session(cluster.node("n1"), "afterward", "").await?;
    wait_until_query_is_true(&created, "SELECT to_regnamespace('pgctl') IS NULL").await?;
    assert_eq!(epoch(&cluster).await?, epoch_before);

    // The cluster must also start again after losing power while the lock is held.
    for name in cluster.names() {
        cluster.node_mut(&name).power_off()?;
    }
    cluster.start().await?;
    let primary = cluster.wait_all_in_sync(RECOVERY_TIMEOUT).await?;
    wait_for_value(cluster.node(&primary).pg_address()?, COUNT, "1000").await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lock_on_shared_catalogs_does_not_prevent_a_failover() -> Result<()> {
    let lab = Lab::new()?;
    let mut cluster = cluster(&lab, "shared").await?;
    let _sessions = lock_catalog(&cluster, "pg_authid, pg_database").await?;
    cluster.node_mut("n1").power_off()?;
    cluster
        .node(wait_for_promoted_standby(&cluster).await?)
        .sql(INSERT)
        .await
        .map(drop)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_failover_needs_no_new_login() -> Result<()> {
    let lab = Lab::new()?;
    let mut cluster = cluster(&lab, "logins").await?;
    // Wait until each standby's agent has had its sessions open for a second, and open one for the test.
    let mut clients = std::collections::BTreeMap::new();
    for name in ["n2", "n3"] {
        let client = open_session(cluster.node(name), "postgres", "").await?;
        let opened = "SELECT count(*) >= 4 FROM pg_stat_activity WHERE application_name = 'pgctl-agent' AND backend_start < now() - interval '1 s'";
        wait_until_query_is_true(&client, opened).await?;
        clients.insert(name, client);
    }
    // Block logins as `postgres`, which the agents use. Replication logins stay allowed, because a standby must still
    // connect to its new primary. The failover must then work with the sessions that are already open.
    let refuse = "SET synchronous_commit = remote_apply; ALTER ROLE postgres NOLOGIN";
    cluster.node("n1").sql(refuse).await?;
    wait_for_explanation(&cluster, "n1", &["server-works"], RECOVERY_TIMEOUT).await?;
    cluster.node_mut("n1").power_off()?;
    Ok(clients[wait_for_promoted_standby(&cluster).await?]
        .batch_execute(INSERT)
        .await?)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn replaced_configuration_files_are_repaired_without_a_failover() -> Result<()> {
    let lab = Lab::new()?;
    let cluster = cluster(&lab, "replaced").await?;
    let epoch_before = epoch(&cluster).await?;
    // Lock each agent out: remove its entries from `pg_hba.conf`, and end its sessions.
    for node in cluster.nodes() {
        let client = open_session(node, "postgres", "").await?;
        std::fs::write(node.data_dir()?.join("pg_hba.conf"), "host all all all trust\n")?;
        let lock_out = "SELECT pg_reload_conf(); SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE application_name = 'pgctl-agent'";
        client.batch_execute(lock_out).await?;
    }
    wait_until(
        "each agent has restored its entries",
        RECOVERY_TIMEOUT,
        || async {
            ensure!(events(&cluster, "configuration-repaired").await?.len() == 3);
            Ok(())
        },
    )
    .await?;
    cluster.wait_all_in_sync(RECOVERY_TIMEOUT).await?;
    assert_eq!(epoch(&cluster).await?, epoch_before);
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn standby_reports_do_not_block_strict_failover() -> Result<()> {
    let lab = Lab::new()?;
    let mut cluster = cluster(&lab, "reports").await?;
    cluster.pgctl_ok(&["config", "set", "sync_mode=strict"]).await?;
    // Each standby gets a report with an old snapshot, which blocks the replay of the `VACUUM` below, and an idle
    // session. The failover must succeed and leave the idle sessions open.
    let (mut reports, mut idle) = (Vec::new(), Vec::new());
    for name in ["n2", "n3"] {
        // This report does not show in the activity columns of `pg_stat_activity`.
        let report = open_session(cluster.node(name), "postgres", "SET track_activities = off").await?;
        report
            .batch_execute("BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT 1")
            .await?;
        reports.push(report);
        idle.push(open_session(cluster.node(name), "postgres", "").await?);
    }
    for statement in ["DELETE FROM goods", "VACUUM goods", INSERT] {
        cluster.node("n1").sql(statement).await?;
    }
    for client in &idle {
        wait_until_query_is_true(
            client,
            "SELECT count(*) = 1 FROM pg_stat_activity WHERE wait_event = 'RecoveryConflictSnapshot'",
        )
        .await?;
    }
    cluster.node_mut("n1").power_off()?;
    cluster
        .node(wait_for_promoted_standby(&cluster).await?)
        .sql(INSERT)
        .await?;
    // The two rows are the one inserted after the `DELETE`, and the one inserted on the new primary.
    for client in &idle {
        wait_until_query_is_true(client, "SELECT count(*) = 2 FROM goods").await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn switchover_rejects_paused_target_and_terminates_report() -> Result<()> {
    let lab = Lab::new()?;
    let cluster = cluster(&lab, "backlog").await?;
    let (primary, target) = (cluster.node("n1"), cluster.node("n2"));
    let switchover = ["switchover", "--to", "n2", "--yes"];
    let client = open_session(primary, "postgres", "").await?;
    let report = open_session(
        target,
        "postgres",
        &format!("BEGIN; {COUNT}; SELECT pg_wal_replay_pause()"),
    )
    .await?;
    cluster
        .pgctl_ok(&["config", "set", "switchover_deadline_ms=3s"])
        .await?;
    // The target has paused replay, so the switchover fails with exit code 1 and a hint to resume it.
    crate::cli_helpers::expect_failure(&cluster, &switchover, 1, &["pg_wal_replay_resume"]).await?;
    // Replay resumes, but now waits for the report's lock. The switchover must terminate the report.
    client.batch_execute("ALTER TABLE goods ADD note text").await?;
    report.batch_execute("SELECT pg_wal_replay_resume()").await?;
    cluster
        .pgctl_ok(&["config", "set", "switchover_deadline_ms=30s"])
        .await?;
    cluster.pgctl_ok(&switchover).await?;
    ensure!(report.batch_execute(COUNT).await.is_err());
    target.sql(INSERT).await.map(drop)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stuck_consumer_archiver_or_client_cannot_block_switchover() -> Result<()> {
    let lab = Lab::new()?;
    let mut cluster = Cluster::builder(&lab, "blockers")
        .timing("default")
        .parameter("wal_level", "logical")
        .parameter("wal_sender_timeout", "0")
        .parameter("archive_mode", "on")
        .parameter("archive_command", "sleep 3600")
        .build()?;
    let (_, primary) = start_with_goods(&mut cluster).await?;
    // Use a long deadline, so that it cannot mask a blocked shutdown.
    cluster
        .pgctl_ok(&["config", "set", "switchover_deadline_ms=10min"])
        .await?;
    // Start a consumer, and wait until both standbys have a copy of its slot.
    let consumer = tokio::process::Command::new(lab::binaries::newest_postgres()?.join("pg_recvlogical"))
        .args([
            "--create-slot",
            "--start",
            "--slot=cdc",
            "--file=/dev/null",
            "--no-loop",
            "--dbname",
        ])
        .arg(format!("postgresql://postgres@{primary}/postgres"))
        .kill_on_drop(true)
        .spawn()?;
    wait_for_value(
        primary,
        "SELECT state FROM pg_stat_replication WHERE application_name = 'pg_recvlogical'",
        "streaming",
    )
    .await?;
    for name in ["n2", "n3"] {
        wait_for_value(
            cluster.node(name).pg_address()?,
            "SELECT slot_name FROM pg_replication_slots WHERE slot_type = 'logical'",
            "cdc",
        )
        .await?;
    }
    cluster.wait_all_in_sync(RECOVERY_TIMEOUT).await?;
    // Freeze the consumer. Neither it nor the hanging archiver may prevent a clean shutdown.
    lab::processes::signal(
        consumer.id().context("the consumer is not running")?.try_into()?,
        Signal::SIGSTOP,
    )?;
    sql::query(primary, INSERT).await?;
    cluster.pgctl_ok(&["switchover", "--to", "n2", "--yes"]).await?;
    assert_eq!(cluster.wait_all_in_sync(RECOVERY_TIMEOUT).await?, "n2");
    ensure!(
        cluster
            .pgctl_ok(&["history"])
            .await?
            .contains("shut down cleanly")
    );

    // A frozen client backend must not block the next switchover either.
    let new_primary = cluster.node("n2");
    let client = open_session(new_primary, "postgres", "").await?;
    let backend = client.query_one("SELECT pg_backend_pid()", &[]).await?.get(0);
    lab::processes::signal(
        new_primary
            .host()
            .outer_pid(backend)
            .context("the backend is not running")?,
        Signal::SIGSTOP,
    )?;
    cluster.pgctl_ok(&["switchover", "--to", "n3", "--yes"]).await?;
    wait_for_value(cluster.node("n3").pg_address()?, COUNT, "1001").await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn failover_completes_with_slow_standby_queries() -> Result<()> {
    let lab = Lab::new()?;
    let mut cluster = cluster(&lab, "slow").await?;
    // The event `gate-opened` records that a primary has begun to accept writes.
    let gate_openings_before = events(&cluster, "gate-opened").await?.len();
    // Make `strace` delay every response of the standbys' servers by 0.7 s. That exceeds the timeout of the agents'
    // routine status queries. It also exceeds the interval at which a failover repeats its request that a standby stop
    // supporting the old primary.
    let mut strace = tokio::process::Command::new("strace");
    strace.args([
        "-qq",
        "-f",
        "-o",
        "/dev/null",
        "-e",
        "trace=sendto",
        "-e",
        "inject=sendto:delay_enter=700000",
    ]);
    for name in ["n2", "n3"] {
        let postmaster = cluster.node(name).postmaster_pid().context("no server")?;
        let children = lab::processes::children_of(postmaster);
        for pid in children.iter().map(|child| child.pid).chain([postmaster]) {
            strace.arg(format!("-p{pid}"));
        }
    }
    let mut strace = strace
        .kill_on_drop(true)
        .spawn()
        .context("could not run strace")?;
    cluster.node_mut("n1").power_off()?;
    wait_until("a standby accepts writes", RECOVERY_TIMEOUT, || async {
        ensure!(events(&cluster, "gate-opened").await?.len() > gate_openings_before);
        Ok(())
    })
    .await?;
    ensure!(strace.try_wait()?.is_none(), "strace could not delay the servers");
    strace.kill().await?;
    let primary = wait_for_promoted_standby(&cluster).await?;
    wait_for_value(cluster.node(primary).pg_address()?, COUNT, "1000").await
}

async fn start_with_slow_restore_command(lab: &Lab) -> Result<Cluster> {
    let slow = r#"test -n '%f' && sleep 3600 # an unreachable archive"#;
    let mut cluster = Cluster::builder(lab, "restoring").timing("default").build()?;
    start_with_goods(&mut cluster).await?;
    cluster
        .pgctl_ok(&["config", "set", &format!("postgres.restore_command={slow}")])
        .await?;
    Ok(cluster)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn slow_restore_command_blocks_no_standby_that_starts_after_a_change_of_primary() -> Result<()> {
    let lab = Lab::new()?;
    let cluster = start_with_slow_restore_command(&lab).await?;
    let mut switchover = tokio::process::Command::from(cluster.pgctl_command()?);
    let _client = switchover
        .args(["switchover", "--to", "n2", "--yes"])
        .kill_on_drop(true)
        .spawn()?;
    let follows_n2 = "SELECT count(*) FROM pg_stat_replication WHERE application_name ~ '^n3_e2'";
    wait_for_value(cluster.node("n2").pg_address()?, follows_n2, "1").await?;
    let n3 = cluster.node("n3").pg_address()?;
    let started = lab::sql::value(n3, "SELECT pg_postmaster_start_time()").await?;
    cluster.node("n3").signal_postmaster(Signal::SIGINT)?;
    let has_restarted = format!("SELECT pg_postmaster_start_time() > '{started}'");
    wait_for_value(n3, &has_restarted, "t").await?;
    cluster.wait_all_in_sync(RECOVERY_TIMEOUT).await.map(drop)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn slow_restore_command_restarts_no_standby() -> Result<()> {
    let lab = Lab::new()?;
    let mut cluster = start_with_slow_restore_command(&lab).await?;
    // These sessions must survive a switchover and a failover. A restart of their server would end them.
    let reader = open_session(cluster.node("n3"), "postgres", "").await?;
    let target = open_session(cluster.node("n2"), "postgres", "").await?;
    cluster.pgctl_ok(&["switchover", "--to", "n2", "--yes"]).await?;
    target.batch_execute(INSERT).await?;
    cluster.wait_all_in_sync(RECOVERY_TIMEOUT).await?;
    cluster.node_mut("n2").power_off()?;
    cluster.wait_for_primary(RECOVERY_TIMEOUT).await?;
    wait_until_query_is_true(&reader, "SELECT count(*) = 1001 FROM goods").await
}
