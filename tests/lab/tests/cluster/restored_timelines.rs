//! Tests that restores return the rows of their recovery target, whichever timelines the archive contains.

use crate::archive::{RestoreHost, create_repository_dir, incarnations, wait_until_archived};
use crate::fixture::{RECOVERY_TIMEOUT, start_in_sync};
use anyhow::{Context, Result, ensure};
use lab::{Cluster, Lab, sql, wait_until};
use std::fs;
use std::net::SocketAddr;

const ROWS: &str = "SELECT string_agg(a::text, ' ' ORDER BY a) FROM t";

/// Commits a row, and returns the time of that commit with its microseconds.
async fn add(address: SocketAddr, row: u32) -> Result<String> {
    sql::query(address, &format!("INSERT INTO t VALUES ({row})")).await?;
    sql::value(
        address,
        &format!("SELECT pg_xact_commit_timestamp(xmin) FROM t WHERE a = {row}"),
    )
    .await
}

async fn expect_rows(address: SocketAddr, expected: &str) -> Result<()> {
    let rows = wait_until("recovery has ended", RECOVERY_TIMEOUT, || async {
        ensure!(
            sql::value(address, "SELECT pg_is_in_recovery()").await? == "f",
            "still in recovery"
        );
        sql::value(address, ROWS).await
    })
    .await?;
    ensure!(rows == expected, "restored rows {rows} instead of {expected}");
    Ok(())
}

async fn restore_in_place(cluster: &Cluster, target: &[&str], expected: &str) -> Result<()> {
    cluster
        .pgctl_ok(&[&["restore", "--in-place", "--yes"], target].concat())
        .await?;
    cluster.pgctl_ok(&["restore", "--commit", "--yes"]).await?;
    expect_rows(cluster.node("n1").pg_address()?, expected).await
}

async fn restore_into(restore_host: &RestoreHost, target: &[&str], expected: &str) -> Result<()> {
    restore_host.restore(target)?;
    restore_host.start().await?;
    expect_rows(restore_host.address, expected)
        .await
        .with_context(|| format!("{target:?}: {}", restore_host.log_tail()))?;
    restore_host.stop()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn repeated_restores_reach_abandoned_history_to_the_microsecond() -> Result<()> {
    let lab = Lab::new()?;
    let builder = Cluster::builder(&lab, "again")
        .data_nodes(1)
        .parameter("track_commit_timestamp", "on");
    let mut cluster = builder.repository(&create_repository_dir(&lab)?).build()?;
    let (primary, address) = start_in_sync(&mut cluster).await?;
    sql::query(address, "CREATE TABLE t (a int)").await?;
    cluster.pgctl_ok(&["backup", "create"]).await?;
    let time_of_row_1 = add(address, 1).await?;
    let time_of_row_2 = add(address, 2).await?;
    let lsn = sql::value(address, "SELECT pg_current_wal_lsn()").await?;
    let xid = sql::value(address, "SELECT xmin FROM t WHERE a = 2").await?;
    sql::query(address, "SELECT pg_create_restore_point('two')").await?;
    let timeline = sql::value(
        address,
        "SELECT ('x' || left(pg_walfile_name(pg_current_wal_lsn()), 8))::bit(32)::int",
    )
    .await?;
    let time_of_row_3 = add(address, 3).await?;
    add(address, 4).await?;
    wait_until_archived(&cluster, &primary).await?;

    // The first restore abandons rows 2 to 4 on the old timeline. Rows 10 and 11 go to the new one.
    restore_in_place(&cluster, &["--to-time", &time_of_row_1], "1").await?;
    let time_of_row_10 = add(address, 10).await?;
    add(address, 11).await?;
    wait_until_archived(&cluster, &primary).await?;

    let restore_host = RestoreHost::new(&lab, &cluster, "rescue").await?;
    // A time or a restore point identifies the abandoned timeline. An LSN or a transaction ID needs `--timeline`.
    restore_into(&restore_host, &["--to-time", &time_of_row_2], "1 2").await?;
    restore_into(&restore_host, &["--to-name", "two"], "1 2").await?;
    for target in [["--to-lsn", &lsn], ["--to-xid", &xid]] {
        let guessed = restore_host.restore(&target);
        ensure!(
            guessed.is_err() && !restore_host.into.exists(),
            "{target:?} is ambiguous: {guessed:?}"
        );
        restore_into(
            &restore_host,
            &[&target[..], &["--timeline", &timeline]].concat(),
            "1 2",
        )
        .await?;
    }

    restore_in_place(&cluster, &["--to-time", &time_of_row_3, "--exclusive"], "1 2").await?;
    add(address, 20).await?;
    wait_until_archived(&cluster, &primary).await?;
    // The second restore abandoned a timeline that is not an ancestor of the current one.
    restore_in_place(&cluster, &["--to-time", &time_of_row_10], "1 10").await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_backup_restores_although_its_timelines_predate_the_archive() -> Result<()> {
    let lab = Lab::new()?;
    let (repository, key) = (create_repository_dir(&lab)?, lab.dir().join("repository.key"));
    fs::write(&key, "0f".repeat(32))?;
    let builder = Cluster::builder(&lab, "late").data_nodes(2).witnesses(1);
    let mut cluster = builder.encrypted_repository("far", &repository, &key).build()?;
    let (primary, address) = start_in_sync(&mut cluster).await?;
    sql::query(address, "CREATE TABLE t AS SELECT 1 AS a").await?;
    for _ in 0..2 {
        cluster.pgctl_ok(&["switchover", "--yes"]).await?;
        cluster.wait_all_in_sync(RECOVERY_TIMEOUT).await?;
    }
    cluster.pgctl_ok(&["backup", "create"]).await?;
    sql::query(address, "INSERT INTO t VALUES (2)").await?;
    wait_until_archived(&cluster, &primary).await?;

    let directory = incarnations(&repository)?
        .pop()
        .context("no incarnation")?
        .join("history");
    let mut histories: Vec<_> = fs::read_dir(directory)?
        .flatten()
        .map(|file| file.path())
        .collect();
    histories.sort();
    let own = histories.pop().context("no history file")?;
    ensure!(
        !histories.is_empty(),
        "the timeline has no ancestor with a history file"
    );
    let restore_host = RestoreHost::new(&lab, &cluster, "rescue").await?;
    // Remove the ancestors' history files from the repository, then the current timeline's too. A restore and a drill
    // (a test restore) must work each time.
    for absent in [histories, vec![own]] {
        absent.iter().try_for_each(fs::remove_file)?;
        restore_into(&restore_host, &[], "1 2").await?;
        cluster.pgctl_ok(&["backup", "drill"]).await?;
    }
    restore_in_place(&cluster, &["--to-immediate"], "1").await
}
