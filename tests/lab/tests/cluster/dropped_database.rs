//! Tests the recovery of a database that was dropped by mistake.

use crate::archive::{create_repository_dir, wait_until_archived};
use crate::cli_helpers::run_pgctl;
use crate::fixture::{start_in_sync, wait_for_value};
use anyhow::{Context, Result, ensure};
use lab::{Cluster, Lab, sql};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_target_within_the_drop_is_rejected_and_the_suggested_one_has_all_rows() -> Result<()> {
    let lab = Lab::new()?;
    let repository = create_repository_dir(&lab)?;
    let builder = Cluster::builder(&lab, "dropped")
        .data_nodes(1)
        .repository(&repository);
    let mut cluster = builder.parameter("track_commit_timestamp", "on").build()?;
    let (name, primary) = start_in_sync(&mut cluster).await?;
    sql::query(primary, "CREATE DATABASE shop").await?;
    cluster.pgctl_ok(&["backup", "create"]).await?;
    sql::query_in(
        primary,
        "shop",
        "CREATE TABLE t AS SELECT generate_series(1, 100) a",
    )
    .await?;
    // The drop deletes the comment's row, which then names the transaction for as long as an old snapshot sees it.
    sql::query(primary, "COMMENT ON DATABASE shop IS 'test'").await?;
    #[allow(clippy::disallowed_methods, reason = "an independent client")]
    let (observer, connection) = sql::config(primary).connect(tokio_postgres::NoTls).await?;
    tokio::spawn(connection);
    observer
        .batch_execute("BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT 1")
        .await?;
    sql::query(primary, "DROP DATABASE shop").await?;
    let drop = "SELECT xmax::text, (pg_xact_commit_timestamp(xmax) - interval '1 us')::text \
                FROM pg_shdescription WHERE description = 'test'";
    let row = observer.query_one(drop, &[]).await?;
    let (xid, time): (String, String) = (row.get(0), row.get(1));
    observer.batch_execute("COMMIT").await?;
    wait_until_archived(&cluster, &name).await?;

    let mut suggested = String::new();
    for target in [&["--to-time", &time][..], &["--to-xid", &xid, "--exclusive"]] {
        let refused = run_pgctl(&cluster, &[&["restore", "--in-place", "--yes"], target].concat()).await?;
        ensure!(refused.code == 1, "{refused:?}");
        let (_, rest) = refused
            .stderr
            .split_once("--to-lsn ")
            .context(refused.stderr.clone())?;
        suggested = rest.split(' ').next().context("an LSN")?.to_owned();
    }
    cluster
        .pgctl_ok(&["restore", "--in-place", "--yes", "--to-lsn", &suggested])
        .await?;
    let rows = sql::query_in(primary, "shop", "SELECT sum(a) FROM t").await?;
    ensure!(rows == [[Some("5050".to_owned())]], "{rows:?}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_drop_that_waits_for_its_checkpoint_is_found_many_segments_later() -> Result<()> {
    let lab = Lab::new()?;
    let builder = Cluster::builder(&lab, "slowdrop").data_nodes(1);
    let mut cluster = builder.repository(&create_repository_dir(&lab)?).build()?;
    let (name, primary) = start_in_sync(&mut cluster).await?;
    sql::query(primary, "CREATE DATABASE shop").await?;
    sql::query_in(
        primary,
        "shop",
        "CREATE TABLE t AS SELECT generate_series(1, 100) a",
    )
    .await?;
    cluster.pgctl_ok(&["backup", "create"]).await?;
    let checkpointer = "SELECT pid FROM pg_stat_activity WHERE backend_type = 'checkpointer'";
    let checkpointer = sql::value(primary, checkpointer).await?;
    let signal = async |name: &str| {
        let statement = format!("COPY (SELECT WHERE false) TO PROGRAM 'kill -{name} {checkpointer}'");
        sql::query(primary, &statement).await
    };
    signal("STOP").await?;
    let write = async {
        let is_waiting = "SELECT count(*) FROM pg_stat_activity WHERE wait_event = 'CheckpointStart'";
        wait_for_value(primary, is_waiting, "1").await?;
        for _ in 0..4 {
            sql::query(primary, "SELECT pg_current_xact_id(), pg_switch_wal()").await?;
        }
        sql::query(primary, "SELECT pg_create_restore_point('within')").await?;
        signal("CONT").await
    };
    tokio::try_join!(sql::query(primary, "DROP DATABASE shop"), write)?;
    wait_until_archived(&cluster, &name).await?;

    let restore = ["restore", "--in-place", "--yes"];
    let refused = run_pgctl(&cluster, &[&restore[..], &["--to-name", "within"]].concat()).await?;
    ensure!(refused.code == 1, "{refused:?}");
    let mut words = refused.stderr.split(' ').skip_while(|it| *it != "--to-lsn");
    let suggested = words.nth(1).context(refused.stderr.clone())?;
    cluster
        .pgctl_ok(&[&restore[..], &["--to-lsn", suggested]].concat())
        .await?;
    let rows = sql::query_in(primary, "shop", "SELECT sum(a) FROM t").await?;
    ensure!(rows == [[Some("5050".to_owned())]], "{rows:?}");
    Ok(())
}
