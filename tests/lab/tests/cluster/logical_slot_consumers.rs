//! Tests that real consumers of logical slots receive every row and column through failovers, rewinds and rebuilds.
//!
//! The consumers are a two-phase, streaming subscription (slot `subscriber`), and `pg_recvlogical` with `test_decoding`
//! (slot `decoder`). Neither asks for `failover`. The decoder is stopped during each round's writes and change of
//! primary. Each round also has a new physical slot, and the cluster is itself a subscriber (see `feed`).

mod feed;

use crate::cli_helpers::{events, json};
use crate::fixture::{RECOVERY_TIMEOUT, wait_for_value};
use anyhow::{Context, Result, ensure};
use lab::{Cluster, Lab, binaries, sql, wait_until};
use nix::sys::signal::Signal;
use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::Duration;

const ROWS: &str = "SELECT count(*) || md5(string_agg(to_jsonb(n)::text, ',' ORDER BY id)) FROM noted n";
/// A standby before version 16 waits for the slot to be old enough, and for its turn to restart.
const COPY_TIMEOUT: Duration = Duration::from_secs(180);

/// Returns what `pgctl status` says about a slot of the primary.
pub async fn slot_status(cluster: &Cluster, name: &str) -> Result<serde_json::Value> {
    let status = json(cluster, &["status"]).await?;
    let mut slots = status["safety"]["slots"].as_array().into_iter().flatten();
    slots
        .find(|slot| slot["name"] == name)
        .cloned()
        .with_context(|| format!("no slot {name}"))
}

/// Waits until every standby has a copy of each of `slots`, and returns the primary.
pub async fn wait_for_copies(cluster: &Cluster, slots: &[&str]) -> Result<String> {
    let standbys = cluster.data_nodes().count() - 1;
    for name in slots {
        wait_until("the slot is protected", COPY_TIMEOUT, || async {
            let slot = slot_status(cluster, name).await?;
            ensure!(
                slot["protected"] == true && slot["copies"].as_array().map(Vec::len) == Some(standbys),
                "{slot}"
            );
            Ok(())
        })
        .await?;
    }
    cluster.wait_all_in_sync(RECOVERY_TIMEOUT).await
}

/// Adds a column in a large, streamed transaction, vacuums and rewrites the catalog, and leaves a prepared transaction.
async fn write(primary: SocketAddr, subscriber: SocketAddr, round: u32) -> Result<()> {
    let add_column = format!("ALTER TABLE noted ADD c{round} int");
    sql::query(subscriber, &add_column).await?;
    let insert = |ids: String| {
        format!("INSERT INTO noted (id, c{round}) SELECT id, -id FROM generate_series({ids}) id")
    };
    let first = round * 10_000;
    for statement in [
        format!("{add_column}; {}", insert(format!("{first}, {first} + 999"))),
        "CREATE TABLE churn (a int); DROP TABLE churn".to_owned(),
        "VACUUM pg_class, pg_attribute".to_owned(),
        "VACUUM FULL pg_class, pg_attribute".to_owned(),
        format!(
            "BEGIN; {}; PREPARE TRANSACTION 'g'",
            insert(format!("{first} - 1, {first} - 1"))
        ),
    ] {
        sql::query(primary, &statement).await?;
    }
    wait_for_value(subscriber, "SELECT count(*) FROM pg_prepared_xacts", "1").await
}

/// Returns the rows that `test_decoding` should have printed. A row has the columns of its own and all earlier rounds.
async fn expected_changes(primary: SocketAddr) -> Result<BTreeSet<String>> {
    let rows = "SELECT 'table public.noted: INSERT: id[integer]:' || id || string_agg(format(' c%s[integer]:%s', round, \
        coalesce(to_jsonb(n) ->> ('c' || round), 'null')), '' ORDER BY round) \
        FROM noted n, generate_series(1, (id + 1) / 10000) round GROUP BY id";
    Ok(sql::query(primary, rows)
        .await?
        .into_iter()
        .flatten()
        .flatten()
        .collect())
}

/// Creates a physical slot. Returns a query that counts the slots that can replace it.
async fn create_physical_slot(primary: SocketAddr, round: u32) -> Result<String> {
    let create = format!("SELECT lsn FROM pg_create_physical_replication_slot('receiver_{round}', true)");
    let start = sql::value(primary, &create).await?;
    Ok(format!(
        "SELECT count(*) FROM pg_replication_slots WHERE slot_name = 'receiver_{round}' AND restart_lsn <= '{start}'"
    ))
}

/// Delays a standby that has copies of the slots, and waits until no standby holds back vacuum on the primary.
async fn ensure_delay_allows_vacuum(cluster: &Cluster, standby: &lab::Node) -> Result<()> {
    let primary = cluster.wait_all_in_sync(RECOVERY_TIMEOUT).await?;
    let primary = cluster.node(&primary).pg_address()?;
    cluster
        .pgctl_ok(&["member", "tag", standby.name(), "delay=1h"])
        .await?;
    wait_for_value(standby.pg_address()?, "SHOW recovery_min_apply_delay", "1h").await?;
    let xid = sql::value(primary, "SELECT txid_current()").await?;
    let holders = format!(
        "SELECT count(*) FROM (SELECT xmin FROM pg_replication_slots UNION ALL \
         SELECT backend_xmin FROM pg_stat_replication) held (horizon) WHERE age(horizon) >= age('{xid}'::xid)"
    );
    wait_for_value(primary, &holders, "0").await
}

async fn consumers_follow_the_primary(major: u32) -> Result<()> {
    let (lab, bin_dir) = (Lab::new()?, binaries::postgres_version(major)?);
    let builder = |name| {
        Cluster::builder(&lab, name)
            .postgres(&bin_dir)
            .parameter("max_prepared_transactions", "5")
    };
    let mut cluster = builder("publisher")
        .timing("default")
        .parameter("wal_level", "logical")
        .parameter("logical_decoding_work_mem", "64kB")
        .build()?;
    let mut consumer = builder("consumer")
        .data_nodes(1)
        .parameter("wal_level", "logical")
        .parameter("wal_sender_timeout", "15s")
        .build()?;
    cluster.start().await?;
    consumer.start().await?;
    let subscriber = consumer
        .node(&consumer.wait_for_primary(RECOVERY_TIMEOUT).await?)
        .pg_address()?;
    let first = cluster
        .node(&cluster.wait_all_in_sync(RECOVERY_TIMEOUT).await?)
        .pg_address()?;
    let hosts: Vec<String> = cluster.pg_addresses().iter().map(ToString::to_string).collect();
    let uri = format!(
        "postgresql://postgres@{}/postgres?target_session_attrs=read-write",
        hosts.join(",")
    );
    for server in [first, subscriber] {
        sql::query(server, "CREATE TABLE noted (id int PRIMARY KEY)").await?;
    }
    feed::subscribe(&cluster, first, subscriber).await?;
    sql::query(first, "CREATE PUBLICATION p FOR TABLE noted").await?;
    sql::query(
        first,
        "SELECT pg_create_logical_replication_slot('decoder', 'test_decoding')",
    )
    .await?;
    let options = "two_phase = true, streaming = on";
    let subscribe =
        format!("CREATE SUBSCRIPTION subscriber CONNECTION '{uri}' PUBLICATION p WITH ({options})");
    sql::query(subscriber, &subscribe).await?;
    wait_for_value(
        first,
        "SELECT count(*) FROM pg_replication_slots WHERE two_phase",
        "1",
    )
    .await?;
    let output = lab.dir().join("changes");
    let start_decoder = || {
        tokio::process::Command::new(bin_dir.join("pg_recvlogical"))
            .args([
                "--start",
                "--slot=decoder",
                "--status-interval=1",
                "--fsync-interval=1",
                "-d",
                &uri,
                "-f",
            ])
            .arg(&output)
            .kill_on_drop(true)
            .spawn()
    };
    let mut decoder = start_decoder()?;

    for (round, event) in (1..).zip(["power loss", "switchover", "rebuild", "crash"]) {
        let mut primary = wait_for_copies(&cluster, &["decoder", "subscriber"]).await?;
        if event == "rebuild" {
            for standby in cluster.names().iter().filter(|name| **name != primary) {
                cluster.pgctl_ok(&["reinit", standby, "--yes"]).await?;
            }
            primary = wait_for_copies(&cluster, &["decoder", "subscriber"]).await?;
        }
        decoder.kill().await?;
        let address = cluster.node(&primary).pg_address()?;
        write(address, subscriber, round).await?;
        let feeder = feed::start_writer(&cluster, subscriber).await?;
        let physical_slots = create_physical_slot(address, round).await?;
        // Only a switchover waits for the copies of a new physical slot.
        if event != "switchover" {
            for server in cluster.pg_addresses() {
                wait_for_value(server, &physical_slots, "1").await?;
            }
        }
        match event {
            "switchover" => drop(cluster.pgctl_ok(&["switchover", "--yes"]).await?),
            "crash" => drop(cluster.node(&primary).signal_postmaster(Signal::SIGKILL)?),
            _ => drop(cluster.node_mut(&primary).power_off()?),
        }
        let next = wait_until("another node is the primary", RECOVERY_TIMEOUT, || async {
            let next = cluster.primary().await?;
            ensure!(next != primary);
            cluster.node(&next).pg_address()
        })
        .await?;
        feeder.abort();
        sql::query(next, "COMMIT PREPARED 'g'").await?;
        decoder = start_decoder()?;
        ensure!(
            sql::value(next, &physical_slots).await? == "1",
            "{event}: the physical slot is lost"
        );
        // Without a receiver, the slot would have no usable copy on a rebuilt standby.
        let drop_slots = "SELECT pg_drop_replication_slot(slot_name) FROM pg_replication_slots \
            WHERE slot_name ~ '^receiver_'";
        sql::query(next, drop_slots).await?;
        if matches!(event, "power loss" | "rebuild") {
            cluster.node_mut(&primary).start().await?;
        }
        wait_for_value(subscriber, ROWS, &sql::value(next, ROWS).await?)
            .await
            .context(event)?;
        // This consumer may receive a change again.
        let expected = expected_changes(next).await?;
        lab::wait_for_rows("pg_recvlogical has every row", RECOVERY_TIMEOUT, || async {
            let text = std::fs::read_to_string(&output)?;
            let changes = text.lines().filter(|line| line.starts_with("table public.noted"));
            let changes: BTreeSet<String> = changes.map(str::to_owned).collect();
            ensure!(
                changes == expected,
                "{event}: {:?}",
                changes.symmetric_difference(&expected).next()
            );
            Ok(())
        })
        .await?;
        feed::check(&cluster, next, subscriber).await.context(event)?;
        // A slot is copied only once it has passed the catalog rewrite. A checkpoint lets it advance sooner.
        sql::query(next, "CHECKPOINT").await?;
        if event == "crash" {
            let standby = cluster
                .data_nodes()
                .find(|node| node.name() != primary && node.pg_address().is_ok_and(|it| it != next));
            ensure_delay_allows_vacuum(&cluster, standby.context("no standby")?).await?;
        }
    }
    assert_eq!(events(&cluster, "slots-lost").await?, Vec::<String>::new());
    let copied_files = |node: &lab::Node| {
        node.log_tail(usize::MAX)
            .contains("starting the server with a copy")
    };
    assert_eq!(cluster.data_nodes().any(copied_files), major < 16);
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn postgresql_15() -> Result<()> {
    consumers_follow_the_primary(15).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn postgresql_16() -> Result<()> {
    consumers_follow_the_primary(16).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn postgresql_17() -> Result<()> {
    consumers_follow_the_primary(17).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn postgresql_18() -> Result<()> {
    consumers_follow_the_primary(18).await
}
