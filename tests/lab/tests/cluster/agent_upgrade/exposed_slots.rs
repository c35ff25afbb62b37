//! Tests a failover away from a primary of release 0.5.0, whose logical consumer is far ahead of the standbys. The grant
//! of such a mixed cluster does not record that primary's end of WAL.

use super::released_bin_dir;
use crate::cli_helpers::events;
use crate::fixture::RECOVERY_TIMEOUT;
use crate::logical_slot_consumers::slot_status;
use anyhow::{Result, ensure};
use lab::{Cluster, Lab, binaries, sql, wait_until};
use std::path::Path;

/// Returns a cluster whose primary n1 has 30 MB of WAL that no standby has, and the position of the consumer.
async fn run_ahead(lab: &Lab, released_dir: &Path) -> Result<(Cluster, String)> {
    let mut cluster = Cluster::builder(lab, "exposed")
        .postgres(binaries::postgres_version(16)?)
        .timing("default")
        .sync_mode("strict")
        .parameter("wal_level", "logical")
        .build()?;
    cluster.node_mut("n1").pgctl_bin_dir = Some(released_dir.to_owned());
    cluster.start().await?;
    ensure!(cluster.wait_all_in_sync(RECOVERY_TIMEOUT).await? == "n1");
    cluster
        .pgctl_ok(&["config", "set", "service_failover=off"])
        .await?;
    let primary = cluster.node("n1");
    primary.sql("CREATE TABLE noted (id int)").await?;
    primary
        .sql("SELECT pg_create_logical_replication_slot('reader', 'test_decoding')")
        .await?;
    wait_until("the consumer has passed the copies", RECOVERY_TIMEOUT, || async {
        primary.sql("SELECT pg_log_standby_snapshot()").await?;
        primary
            .sql("SELECT pg_logical_slot_get_changes('reader', NULL, NULL)")
            .await?;
        let slot = slot_status(&cluster, "reader").await?;
        ensure!(slot["copies"].as_array().map(Vec::len) == Some(2), "{slot}");
        Ok(())
    })
    .await?;

    let stop_senders = "COPY (SELECT 'kill -STOP ' || pid FROM pg_stat_replication) TO PROGRAM 'sh -e'";
    primary.sql(stop_senders).await?;
    primary
        .sql("SELECT pg_logical_emit_message(false, 'filler', repeat('x', 30000000)), pg_switch_wal()")
        .await?;
    let position = sql::value(primary.pg_address()?, "SELECT pg_current_wal_flush_lsn()").await?;
    Ok((cluster, position))
}

/// Inserts a row on the next primary. Returns the rows that a consumer receives if it resumes at `position`.
async fn rows_after_failover(cluster: &Cluster, position: &str) -> Result<Result<String>> {
    let primary = cluster.node(&cluster.wait_for_primary(RECOVERY_TIMEOUT).await?);
    primary.sql("INSERT INTO noted VALUES (1)").await?;
    let changes = format!(
        "SELECT coalesce(string_agg(data, ','), '') FROM pg_logical_slot_peek_changes('reader', NULL, NULL) \
         WHERE data LIKE '%.noted:%' AND lsn >= '{position}'"
    );
    Ok(sql::value(primary.pg_address()?, &changes).await)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_reported_end_keeps_the_slot() -> Result<()> {
    let Some(released_dir) = released_bin_dir("a3a83a81") else {
        return Ok(());
    };
    let lab = Lab::new()?;
    let (mut cluster, position) = run_ahead(&lab, &released_dir).await?;
    for name in ["n2", "n3"] {
        let address = cluster.node(name).peer_address().to_string();
        wait_until("the end has been reported", RECOVERY_TIMEOUT, || async {
            let arguments = ["status", "-o", "json", "--endpoint", &address];
            let status: serde_json::Value = serde_json::from_slice(&cluster.pgctl(&arguments).await?.stdout)?;
            let lag = &status["members"][1]["lag_bytes"];
            ensure!(lag.as_u64() > Some(30_000_000), "{status}");
            Ok(())
        })
        .await?;
    }
    cluster.node_mut("n1").power_off()?;
    let rows = rows_after_failover(&cluster, &position).await??;
    assert_eq!(rows, "table public.noted: INSERT: id[integer]:1");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_unknown_end_drops_the_slot() -> Result<()> {
    let Some(released_dir) = released_bin_dir("a3a83a81") else {
        return Ok(());
    };
    let lab = Lab::new()?;
    let (mut cluster, position) = run_ahead(&lab, &released_dir).await?;
    for name in cluster.names() {
        cluster.node_mut(&name).power_off()?;
    }
    for name in ["n2", "n3"] {
        cluster.node_mut(name).start().await?;
    }
    let rows = rows_after_failover(&cluster, &position).await?;
    let error = rows.expect_err("the consumer cannot know that it has skipped the row");
    assert!(format!("{error:#}").contains("does not exist"), "{error:#}");
    wait_until("the loss is reported", RECOVERY_TIMEOUT, || async {
        ensure!(events(&cluster, "slots-lost").await?.concat().contains("reader"));
        Ok(())
    })
    .await
}
