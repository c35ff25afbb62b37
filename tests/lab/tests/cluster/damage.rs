//! Tests that damaged WAL and pages are reported, repaired from another node if possible, and never restored silently.

use crate::archive::{RestoreHost, create_repository_dir, wait_until_archived};
use crate::fixture::{RECOVERY_TIMEOUT, start_with_goods, wait_for_value};
use anyhow::{Context, Result, ensure};
use lab::{Cluster, Lab, sql, wait_until};
use std::net::SocketAddr;
use std::os::unix::fs::FileExt;
use std::path::Path;

/// Damages a file by overwriting eight bytes at the offset `at`.
fn overwrite(path: &Path, at: u64) -> Result<()> {
    let file = std::fs::OpenOptions::new().write(true).open(path)?;
    Ok(file.write_all_at(b"bit rot!", at)?)
}

/// Adds 1000 rows, and damages their WAL on `nodes` once every node has replayed it.
async fn insert_and_damage(cluster: &Cluster, primary: SocketAddr, nodes: &[String]) -> Result<()> {
    sql::query(primary, "SELECT pg_switch_wal(); INSERT INTO goods VALUES (0)").await?;
    let position = sql::query(
        primary,
        "SELECT * FROM pg_walfile_name_offset(pg_current_wal_lsn())",
    )
    .await?;
    let [Some(file), Some(offset)] = position[0].as_slice() else {
        anyhow::bail!("{position:?}");
    };
    sql::query(primary, "INSERT INTO goods SELECT generate_series(1, 999)").await?;
    let count = sql::value(primary, "SELECT count(*) FROM goods").await?;
    for server in cluster.pg_addresses() {
        wait_for_value(server, "SELECT count(*) FROM goods", &count).await?;
    }
    for node in nodes {
        let path = cluster.node(node).data_dir()?.join("pg_wal").join(file);
        overwrite(&path, offset.parse::<u64>()? + 1_000)?;
    }
    Ok(())
}

async fn until_event(cluster: &Cluster, kind: &str) -> Result<()> {
    wait_until(kind, RECOVERY_TIMEOUT, || async {
        let events = cluster.pgctl_ok(&["events"]).await?;
        ensure!(events.contains(kind), "{events}");
        Ok(())
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn prefers_intact_segment_and_stops_restore_at_damage() -> Result<()> {
    let lab = Lab::new()?;
    let repository = create_repository_dir(&lab)?;
    let mut cluster = Cluster::builder(&lab, "rot").repository(&repository).build()?;
    let (primary, address) = start_with_goods(&mut cluster).await?;
    cluster.pgctl_ok(&["backup", "create"]).await?;
    let verify = ["backup", "verify", "--config", &cluster.config_path(&primary)];

    // Only the primary's copy is damaged, so the archive must get a standby's copy. A restore then has all 2,000 rows.
    insert_and_damage(&cluster, address, std::slice::from_ref(&primary)).await?;
    wait_until_archived(&cluster, &primary).await?;
    until_event(&cluster, "wal-damaged").await?;
    wait_until("the archive is intact", RECOVERY_TIMEOUT, || {
        cluster.pgctl_ok(&verify)
    })
    .await?;
    let restore_host = RestoreHost::new(&lab, &cluster, "whole").await?;
    restore_host.restore(&[])?;
    restore_host.start().await?;
    wait_for_value(
        restore_host.address,
        "SELECT count(*) FROM goods WHERE NOT pg_is_in_recovery()",
        "2000",
    )
    .await?;

    // Every copy is damaged, and nobody knows yet. Recovery must fail instead of ending early.
    insert_and_damage(&cluster, address, &cluster.names()).await?;
    wait_until_archived(&cluster, &primary).await?;
    let restore_host = RestoreHost::new(&lab, &cluster, "short").await?;
    restore_host.restore(&[])?;
    // Single-user mode recovers in the same way, and returns the server's messages.
    let data = restore_host.into.display().to_string();
    let started = restore_host.run(
        &restore_host.bin_dir.join("postgres"),
        &["--single", "-D", &data, "-c", "hot_standby=off", "postgres"],
    );
    let log = format!(
        "{:#}",
        started
            .err()
            .context("the server started despite the damaged WAL")?
    );
    ensure!(
        log.contains("WAL is damaged at") && log.contains("FATAL"),
        "{log}"
    );

    // Once verification has reported the damage, the restore is refused before it writes.
    let verified = cluster.pgctl(&verify).await?;
    ensure!(String::from_utf8(verified.stdout)?.contains("WAL is damaged at"));
    ensure!(verified.status.code() == Some(1));
    let refused = RestoreHost::new(&lab, &cluster, "known").await?.restore(&[]);
    let error = format!("{:#}", refused.err().context("the restore was accepted")?);
    ensure!(error.contains("gap before the recovery target"), "{error}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn damaged_page_is_reported_without_blocking_backup_or_reinit() -> Result<()> {
    let lab = Lab::new()?;
    let repository = create_repository_dir(&lab)?;
    let mut cluster = Cluster::builder(&lab, "page").repository(&repository).build()?;
    let (primary, address) = start_with_goods(&mut cluster).await?;
    let file =
        "ALTER TABLE goods SET (autovacuum_enabled = off); CHECKPOINT; SELECT pg_relation_filepath('goods')";
    let file = sql::value(address, file).await?;
    // Damage the table's block 1 (bytes 8,192 to 16,383) on every node, after each has written it to disk.
    let checkpoint = sql::value(address, "SELECT pg_current_wal_lsn()").await?;
    for node in cluster.data_nodes() {
        let replayed =
            format!("SELECT NOT pg_is_in_recovery() OR pg_last_wal_replay_lsn() >= '{checkpoint}'");
        wait_for_value(node.pg_address()?, &replayed, "t").await?;
        node.sql("CHECKPOINT").await?;
        overwrite(&node.data_dir()?.join(&file), 12_000)?;
    }
    // There is no backup yet, so this copies a running server.
    let standby = cluster
        .names()
        .into_iter()
        .find(|name| *name != primary)
        .context("a standby")?;
    cluster.pgctl_ok(&["reinit", &standby, "--yes"]).await?;
    cluster.wait_all_in_sync(RECOVERY_TIMEOUT).await?;

    let created = cluster.pgctl(&["backup", "create"]).await?;
    let warnings = String::from_utf8(created.stderr)?;
    ensure!(created.status.success(), "{warnings}");
    ensure!(
        warnings.contains("goods\" in database \"postgres\"") && warnings.contains("block 1"),
        "{warnings}"
    );
    until_event(&cluster, "data-damaged").await?;
    let list = ["backup", "list", "--config", &cluster.config_path(&primary)];
    let list = cluster.pgctl_ok(&list).await?;
    ensure!(list.contains("damaged pages"), "{list}");
    Ok(())
}
