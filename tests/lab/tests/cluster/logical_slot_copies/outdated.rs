//! Tests the promotion of a standby that is behind the consumer, or whose copy is.

use super::{CHANGES, CREATE_SLOT};
use crate::cli_helpers::{events, expect_error_id};
use crate::fixture::{RECOVERY_TIMEOUT, wait_for_value};
use crate::logical_slot_consumers::wait_for_copies;
use anyhow::{Result, ensure};
use lab::{Cluster, Lab, binaries, sql};
use nix::sys::signal::Signal;
use std::time::Duration;

/// Longer than the interval of an agent's reports, and of a standby's comparison of slots.
const UNTIL_SEEN: Duration = Duration::from_secs(5);

const TABLE_SLOT: &str = "pg_16390_sync_16402_7726107671611789653";

/// Starts the primary n1, the standby n2 and a witness.
async fn start(lab: &Lab, major: u32, timing: &str) -> Result<Cluster> {
    let builder = Cluster::builder(lab, "outdated").data_nodes(2).witnesses(1);
    let builder = builder
        .timing(timing)
        .postgres(binaries::postgres_version(major)?);
    let mut cluster = builder.parameter("wal_level", "logical").build()?;
    cluster.start().await?;
    ensure!(cluster.wait_all_in_sync(RECOVERY_TIMEOUT).await? == "n1");
    cluster.node("n1").sql("CREATE TABLE noted (id int)").await?;
    cluster.node("n1").sql(CREATE_SLOT).await?;
    wait_for_copies(&cluster, &["reader"]).await?;
    Ok(cluster)
}

/// The agent survives the crash, so its last report has no WAL position.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_gap_covers_what_a_crashed_primary_had_reported() -> Result<()> {
    let lab = Lab::new()?;
    let cluster = start(&lab, 15, "wan").await?;
    let (old, new) = (cluster.node("n1").pg_address()?, cluster.node("n2").pg_address()?);
    cluster.pgctl_ok(&["config", "set", "sync_mode=strict"]).await?;
    let unsent = "COPY (SELECT pid FROM pg_stat_replication) TO PROGRAM 'kill -STOP $(cat)'; \
        SET synchronous_commit = local; INSERT INTO noted VALUES (-1); \
        SELECT pg_logical_emit_message(true, 'filler', repeat('x', 40000000))";
    sql::query(old, unsent).await?;
    let consumer = sql::value(old, "SELECT pg_current_wal_flush_lsn()").await?;
    tokio::time::sleep(UNTIL_SEEN / 2).await;
    cluster.node("n1").signal_postmaster(Signal::SIGKILL)?;
    wait_for_value(new, "SELECT pg_is_in_recovery()", "f").await?;
    assert_eq!(sql::value(new, "SELECT count(*) FROM noted").await?, "0");
    let beyond = format!("SELECT pg_current_wal_insert_lsn() > '{consumer}'");
    assert_eq!(sql::value(new, &beyond).await?, "t");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lagging_standby_does_not_revive_a_slot_that_was_created_again() -> Result<()> {
    let lab = Lab::new()?;
    let mut cluster = start(&lab, 15, "default").await?;
    cluster.node("n2").sql("SELECT pg_wal_replay_pause()").await?;
    for statement in [
        "INSERT INTO noted VALUES (1)",
        &format!("SELECT pg_drop_replication_slot('reader'); {CREATE_SLOT}"),
        "INSERT INTO noted VALUES (2)",
    ] {
        cluster.node("n1").sql(statement).await?;
    }
    tokio::time::sleep(UNTIL_SEEN).await;
    cluster.node_mut("n1").power_off()?;
    assert_eq!(cluster.wait_for_primary(RECOVERY_TIMEOUT).await?, "n2");
    assert_eq!(sql::value(cluster.node("n2").pg_address()?, CHANGES).await?, "2");
    Ok(())
}

/// A table that a subscription has copied catches up from a slot of its own, which stays behind the subscription's.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_switchover_keeps_the_slot_of_a_table_that_is_catching_up() -> Result<()> {
    let lab = Lab::new()?;
    let cluster = start(&lab, 18, "wan").await?;
    let (old, new) = (cluster.node("n1").pg_address()?, cluster.node("n2").pg_address()?);
    sql::query(old, &CREATE_SLOT.replace("reader", TABLE_SLOT)).await?;
    for id in 1..=3 {
        sql::query(old, &format!("INSERT INTO noted VALUES ({id})")).await?;
        sql::query(
            old,
            "SELECT pg_replication_slot_advance('reader', pg_log_standby_snapshot())",
        )
        .await?;
    }
    let copy = format!(
        "SELECT count(*) FROM pg_replication_slots WHERE slot_name = '{TABLE_SLOT}' AND NOT temporary"
    );
    wait_for_value(new, &copy, "1").await?;
    cluster.pgctl_ok(&["switchover", "--yes"]).await?;
    assert_eq!(
        sql::value(new, &CHANGES.replace("reader", TABLE_SLOT)).await?,
        "1,2,3"
    );
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn before_17_a_switchover_loses_the_slot_of_a_table_only_on_request() -> Result<()> {
    let lab = Lab::new()?;
    let cluster = start(&lab, 15, "wan").await?;
    cluster
        .node("n1")
        .sql(&CREATE_SLOT.replace("reader", TABLE_SLOT))
        .await?;
    tokio::time::sleep(UNTIL_SEEN / 2).await;
    let switchover = ["switchover", "--yes", "--lose-slots"];
    expect_error_id(&cluster, &switchover[..2], "lacks-logical-slots", &[TABLE_SLOT]).await?;
    cluster.pgctl_ok(&switchover).await?;
    let lost = events(&cluster, "slots-lost").await?;
    ensure!(lost.len() == 1 && lost[0].ends_with(TABLE_SLOT), "{lost:?}");
    Ok(())
}
