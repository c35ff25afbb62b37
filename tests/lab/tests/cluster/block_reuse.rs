//! Tests that backups and restores transfer only the blocks that the destination lacks, even on the oldest installed
//! PostgreSQL.

use crate::archive::{RestoreHost, create_repository_dir, incarnations, wait_until_archived};
use crate::fixture::{RECOVERY_TIMEOUT, start_in_sync, wait_for_value};
use crate::incremental::unexpected_verify_errors;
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

/// Returns the backups in `repository` that have at least `count` block indexes. A backup is stored in parts, so this
/// shows how far an unfinished backup has come.
fn backups_with_indexes(repository: &Path, count: usize) -> Result<Vec<String>> {
    let incarnation = incarnations(repository)?.pop().context("an incarnation")?;
    let backups = fs::read_dir(incarnation.join("backups"))?.flatten();
    let indexed = backups
        .filter(|backup| fs::read_dir(backup.path().join("index")).is_ok_and(|it| it.count() >= count));
    Ok(indexed
        .map(|backup| backup.file_name().display().to_string())
        .collect())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn backups_restores_and_new_standbys_reuse_blocks() -> Result<()> {
    let lab = Lab::with_hosts()?;
    let repository = create_repository_dir(&lab)?;
    let oldest = binaries::postgres_bin_dirs()?.remove(0);
    let mut cluster = Cluster::builder(&lab, "blocks")
        .postgres(&oldest)
        .timing("wan")
        .repository(&repository)
        .build()?;
    let (first_primary, address) = start_in_sync(&mut cluster).await?;
    sql::query(address, TABLE).await?;
    for _ in 0..10 {
        sql::query(address, LOAD).await?;
    }
    // Hint bits are set on the primary only, so its pages differ from the standbys'.
    sql::query(address, CONTENT).await?;
    sql::query(address, "CHECKPOINT").await?;

    // The machine loses power during a backup. The next backup resumes that one.
    let slow_backup = [
        "backup",
        "create",
        "--node",
        &first_primary,
        "--max-rate-mb",
        "10",
    ];
    let two_parts_stored = wait_until("two parts are stored", RECOVERY_TIMEOUT, || async {
        backups_with_indexes(&repository, 2)?
            .pop()
            .context("no backup has two block indexes yet")
    });
    let interrupted_id = tokio::select! {
        result = cluster.pgctl(&slow_backup) => anyhow::bail!("the backup ended early: {result:?}"),
        id = two_parts_stored => id?,
    };
    let other_node = cluster
        .names()
        .into_iter()
        .find(|name| *name != first_primary)
        .context("a standby")?;
    cluster.node_mut(&first_primary).power_off()?;
    cluster.node_mut(&first_primary).start().await?;
    let second_primary = cluster.wait_all_in_sync(RECOVERY_TIMEOUT).await?;
    let full = back_up(&cluster, &["--node", &first_primary]).await?;
    ensure!(full["id"] == interrupted_id && full["parent"] == "", "{full}");

    // One percent of the pages change after a change of primary, and another node takes the backup.
    let target = cluster
        .names()
        .into_iter()
        .find(|name| *name != first_primary && *name != second_primary)
        .context("a node that has not been the primary")?;
    cluster
        .pgctl_ok(&["switchover", "--yes", "--to", &target])
        .await?;
    let primary = cluster.wait_all_in_sync(RECOVERY_TIMEOUT).await?;
    let address = cluster.node(&primary).pg_address()?;
    // Update the first row of every hundredth page.
    let update = "UPDATE goods SET id = -id WHERE ctid = ANY (ARRAY(SELECT format('(%s,1)', g)::tid \
                  FROM generate_series(0, pg_relation_size('goods') / 8192, 100) g))";
    sql::query(address, update).await?;
    sql::query(address, "CHECKPOINT").await?;
    // The incremental backup may store at most 3% as much as the full backup.
    let incremental = back_up(&cluster, &["--incremental", "--node", &other_node]).await?;
    ensure!(
        incremental["parent"] == full["id"] && incremental["timeline"] != full["timeline"],
        "{incremental}"
    );
    ensure!(
        100 * number(&incremental, "stored_bytes")? <= 3 * number(&full, "stored_bytes")?,
        "{incremental} after {full}"
    );
    // Read on a standby: the new primary would set hint bits, which gives every page a new LSN on all nodes.
    let standby = cluster.node(&first_primary).pg_address()?;
    wait_for_value(standby, "SELECT bool_or(id < 0) FROM goods", "t").await?;
    let content = sql::value(standby, CONTENT).await?;
    // Archive more WAL, which the restore below must replay.
    for _ in 0..3 {
        sql::query(
            address,
            "CREATE TABLE IF NOT EXISTS later (id int); INSERT INTO later VALUES (1)",
        )
        .await?;
        wait_until_archived(&cluster, &primary).await?;
    }
    cluster
        .pgctl_ok(&["backup", "verify", "--config", &cluster.config_path("n1")])
        .await?;

    // Restore the full backup, then bring it up to date with `--delta`, which must keep at least 97% of the bytes.
    let restore_host = RestoreHost::new(&lab, &cluster, "rescue").await?;
    restore_host.restore(&["--backup", &interrupted_id])?;
    let delta: Value = serde_json::from_str(&restore_host.restore(&["--delta", "-o", "json"])?)?;
    ensure!(
        100 * number(&delta, "kept")? >= 97 * number(&delta, "bytes")?,
        "{delta}"
    );
    // Remove the files that the restore added, and verify the rest against the backup's manifest.
    for name in ["recovery.signal", "pgctl.recovery.json"] {
        fs::remove_file(restore_host.into.join(name))?;
    }
    let problems = unexpected_verify_errors(&restore_host)?;
    ensure!(problems.is_empty(), "{problems}");
    restore_host.restore(&["--delta"])?;
    restore_host.start().await?;
    wait_for_value(restore_host.address, "SELECT pg_is_in_recovery()", "f").await?;
    ensure!(
        sql::value(restore_host.address, CONTENT).await? == content,
        "{}",
        restore_host.log_tail()
    );
    ensure!(sql::value(restore_host.address, "SELECT count(*) FROM later").await? == "3");
    restore_host.stop()?;

    // A reinitialized standby reuses the blocks of its old data directory.
    cluster.pgctl_ok(&["reinit", &first_primary, "--yes"]).await?;
    cluster.wait_all_in_sync(RECOVERY_TIMEOUT).await?;
    let log = fs::read_to_string(cluster.node(&first_primary).host().dir().join("agent.log"))?;
    // The last `reused=` field in the log must cover most of the table, which has about 110 MB.
    let reused = log.lines().rev().find_map(|line| {
        line.split_once("reused=")?
            .1
            .split(' ')
            .next()?
            .parse::<u64>()
            .ok()
    });
    ensure!(reused > Some(100_000_000), "{reused:?}");
    wait_for_value(cluster.node(&first_primary).pg_address()?, CONTENT, &content).await
}
