//! Tests that backups and restores transfer only the blocks that the destination lacks, even on the oldest installed
//! PostgreSQL.

use crate::archive::{Rescue, archived_up_to_now, incarnations, place};
use crate::increments::verified_but_for_settings;
use crate::scene::{RECOVERY, in_sync, until_value};
use anyhow::{Context, Result, ensure};
use lab::{Cluster, Lab, binaries, sql, wait_until};
use serde_json::Value;
use std::fs;
use std::path::Path;

const TABLE: &str = "CREATE TABLE goods (id int, note text) WITH (fillfactor = 90, autovacuum_enabled = off)";
/// Inserts about 11 MB of poorly compressible data.
const LOAD: &str = "INSERT INTO goods SELECT g, (SELECT string_agg(md5(random() || '/' || g || h), '') FROM generate_series(1, 30) h)
    FROM generate_series(1, 9500) g";
const CONTENT: &str = "SELECT count(*) || ' ' || sum(hashtext(id || note)) FROM goods";

async fn back_up(cluster: &Cluster, arguments: &[&str]) -> Result<Value> {
    let all = [&["backup", "create", "-o", "json"], arguments].concat();
    Ok(serde_json::from_str(&cluster.pgctl_ok(&all).await?)?)
}

fn number(value: &Value, name: &str) -> Result<u64> {
    value[name]
        .as_u64()
        .with_context(|| format!("no {name} in {value}"))
}

/// Returns the backups in `repository` that have at least `count` block indexes.
fn with_indexes(repository: &Path, count: usize) -> Result<Vec<String>> {
    let line = incarnations(repository)?.pop().context("an incarnation")?;
    let backups = fs::read_dir(line.join("backups"))?.flatten();
    let begun = backups
        .filter(|backup| fs::read_dir(backup.path().join("index")).is_ok_and(|it| it.count() >= count));
    Ok(begun
        .map(|backup| backup.file_name().display().to_string())
        .collect())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn backups_restores_and_new_standbys_reuse_blocks() -> Result<()> {
    let lab = Lab::with_hosts()?;
    let repository = place(&lab)?;
    let oldest = binaries::postgres_bin_dirs()?.remove(0);
    let mut cluster = Cluster::builder(&lab, "blocks")
        .postgres(&oldest)
        .timing("wan")
        .repository(&repository)
        .build()?;
    let (first, address) = in_sync(&mut cluster).await?;
    sql::query(address, TABLE).await?;
    for _ in 0..10 {
        sql::query(address, LOAD).await?;
    }
    // Hint bits are set on the primary only, so its pages differ from the standbys'.
    sql::query(address, CONTENT).await?;
    sql::query(address, "CHECKPOINT").await?;

    // The machine loses power during a backup. The next backup resumes that one.
    let slow = ["backup", "create", "--node", &first, "--max-rate-mb", "10"];
    let begun = wait_until("two parts are stored", RECOVERY, || async {
        with_indexes(&repository, 2)?.pop().context("none yet")
    });
    let interrupted = tokio::select! {
        ended = cluster.pgctl(&slow) => anyhow::bail!("the backup ended early: {ended:?}"),
        id = begun => id?,
    };
    let other = cluster
        .names()
        .into_iter()
        .find(|name| *name != first)
        .context("a standby")?;
    cluster.node_mut(&first).power_off()?;
    cluster.node_mut(&first).start().await?;
    cluster.wait_all_in_sync(RECOVERY).await?;
    let full = back_up(&cluster, &["--node", &first]).await?;
    ensure!(full["id"] == interrupted && full["parent"] == "", "{full}");

    // One percent of the pages change after a change of primary, and another node takes the backup.
    cluster.pgctl_ok(&["switchover", "--yes"]).await?;
    let primary = cluster.wait_all_in_sync(RECOVERY).await?;
    let address = cluster.node(&primary).pg_address()?;
    let update = "UPDATE goods SET id = -id WHERE ctid = ANY (ARRAY(SELECT format('(%s,1)', g)::tid \
                  FROM generate_series(0, pg_relation_size('goods') / 8192, 100) g))";
    sql::query(address, update).await?;
    sql::query(address, "CHECKPOINT").await?;
    let next = back_up(&cluster, &["--incremental", "--node", &other]).await?;
    ensure!(
        next["parent"] == full["id"] && next["timeline"] != full["timeline"],
        "{next}"
    );
    ensure!(
        100 * number(&next, "stored_bytes")? <= 3 * number(&full, "stored_bytes")?,
        "{next} after {full}"
    );
    let content = sql::value(address, CONTENT).await?;
    for _ in 0..3 {
        sql::query(
            address,
            "CREATE TABLE IF NOT EXISTS later (id int); INSERT INTO later VALUES (1)",
        )
        .await?;
        archived_up_to_now(&cluster, &primary).await?;
    }
    cluster
        .pgctl_ok(&["backup", "verify", "--config", &cluster.config_of("n1")])
        .await?;

    let rescue = Rescue::new(&lab, &cluster, "rescue").await?;
    rescue.restore(&["--backup", &interrupted])?;
    let delta: Value = serde_json::from_str(&rescue.restore(&["--delta", "-o", "json"])?)?;
    ensure!(
        100 * number(&delta, "kept")? >= 97 * number(&delta, "bytes")?,
        "{delta}"
    );
    for name in ["recovery.signal", "pgctl.recovery.json"] {
        fs::remove_file(rescue.into.join(name))?;
    }
    let judged = verified_but_for_settings(&rescue)?;
    ensure!(judged.is_empty(), "{judged}");
    rescue.restore(&["--delta"])?;
    rescue.start().await?;
    until_value(rescue.address, "SELECT pg_is_in_recovery()", "f").await?;
    ensure!(
        sql::value(rescue.address, CONTENT).await? == content,
        "{}",
        rescue.said()
    );
    ensure!(sql::value(rescue.address, "SELECT count(*) FROM later").await? == "3");
    rescue.stop()?;

    // A reinitialized standby reuses the blocks of its old data directory.
    if primary == first {
        cluster.pgctl_ok(&["switchover", "--yes"]).await?;
        cluster.wait_all_in_sync(RECOVERY).await?;
    }
    cluster.pgctl_ok(&["reinit", &first, "--yes"]).await?;
    cluster.wait_all_in_sync(RECOVERY).await?;
    let log = fs::read_to_string(cluster.node(&first).host().dir().join("agent.log"))?;
    let reused = log.lines().rev().find_map(|line| {
        line.split_once("reused=")?
            .1
            .split(' ')
            .next()?
            .parse::<u64>()
            .ok()
    });
    ensure!(reused > Some(100_000_000), "{reused:?}");
    until_value(cluster.node(&first).pg_address()?, CONTENT, &content).await
}
