//! Tests restores to targets that are still in the primary's current WAL segment.

use crate::archive::{create_repository_dir, newest_segment, wait_until_archived};
use crate::fixture::start_with_goods;
use anyhow::{Context, Result, ensure};
use lab::{Cluster, Lab, sql};

const CURRENT_SEGMENT: &str = "SELECT pg_walfile_name(pg_current_wal_insert_lsn())";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_kind_of_target_is_reached_without_a_manual_wal_switch() -> Result<()> {
    let lab = Lab::new()?;
    let repository = create_repository_dir(&lab)?;
    let builder = Cluster::builder(&lab, "recent").data_nodes(1);
    let builder = builder.repository(&repository).parameter("archive_timeout", "1h");
    let mut cluster = builder.parameter("autovacuum", "off").build()?;
    let (name, primary) = start_with_goods(&mut cluster).await?;
    cluster.pgctl_ok(&["backup", "create"]).await?;
    sql::query(primary, "CREATE DATABASE rescue").await?;
    let (config, scratch) = (cluster.config_path(&name), lab.dir().display().to_string());
    let rescue = format!(
        "host={} port={} user=postgres dbname=rescue",
        primary.ip(),
        primary.port()
    );
    let insert =
        "WITH added AS (INSERT INTO goods SELECT max(id) + 1 FROM goods) SELECT pg_current_xact_id()";
    let digest = "SELECT count(*) || ' ' || sum(id) FROM goods";

    // The archive also has an older restore point of the same name, before the newest backup.
    sql::query(primary, "SELECT pg_create_restore_point('point')").await?;
    cluster.pgctl_ok(&["backup", "create"]).await?;

    // Nothing commits after any of these targets.
    let mut last_time = String::new();
    for (option, query) in [
        ("--to-time", "SELECT clock_timestamp()"),
        ("--to-xid", insert),
        ("--to-lsn", "SELECT pg_current_wal_insert_lsn()"),
        (
            "--to-name",
            "SELECT 'point' FROM pg_create_restore_point('point')",
        ),
    ] {
        sql::query(primary, insert).await?;
        let target = sql::value(primary, query).await?;
        let table = ["--scratch", &scratch, "--table", "postgres.public.goods"];
        let load = ["--connection", &rescue, "--clean", option, &target];
        let restore = [&["restore", "--config", &config][..], &table, &load].concat();
        cluster.pgctl_ok(&restore).await?;
        let restored = sql::query_in(primary, "rescue", digest).await?;
        ensure!(
            restored == sql::query(primary, digest).await?,
            "{option}: {restored:?}"
        );
        if option == "--to-time" {
            last_time = target;
        }
    }

    // A target that the archive has, or another error, leaves the primary alone.
    let segment = sql::value(primary, CURRENT_SEGMENT).await?;
    let preview = ["restore", "--config", &config, "--dry-run", "--to-time"];
    cluster.pgctl_ok(&[&preview[..], &[&last_time]].concat()).await?;
    let too_early = cluster
        .pgctl(&[&preview[..], &["2001-01-01 00:00:00+00"]].concat())
        .await?;
    ensure!(!too_early.status.success() && sql::value(primary, CURRENT_SEGMENT).await? == segment);

    // The restore must not use up the next transaction ID itself. The agent's periodic commits can take it by chance.
    let mut refusals = 0;
    for _ in 0..3 {
        let unused = sql::value(primary, "SELECT pg_snapshot_xmax(pg_current_snapshot())").await?;
        let mistaken = ["restore", "--config", &config, "--dry-run", "--to-xid", &unused];
        refusals += u32::from(!cluster.pgctl(&mistaken).await?.status.success());
    }
    ensure!(refusals > 0, "every unused transaction ID was accepted");

    let future = cluster
        .pgctl(&[&preview[..], &["2099-01-01 00:00:00+00"]].concat())
        .await?;
    let error = String::from_utf8_lossy(&future.stderr);
    ensure!(
        !future.status.success() && error.contains("no commit after"),
        "{error}"
    );

    sql::query(primary, insert).await?;
    let expected = sql::value(primary, digest).await?;
    let time = sql::value(primary, "SELECT clock_timestamp()").await?;
    cluster
        .pgctl_ok(&["restore", "--in-place", "--yes", "--to-time", &time])
        .await?;
    cluster.pgctl_ok(&["restore", "--commit", "--yes"]).await?;
    ensure!(sql::value(primary, digest).await? == expected);
    Ok(())
}

/// The archiver stores several segments at once, so the missing one may still be waiting on the primary.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_gap_is_not_given_up_before_the_primary_has_archived() -> Result<()> {
    let lab = Lab::new()?;
    let repository = create_repository_dir(&lab)?;
    let builder = Cluster::builder(&lab, "overtaken").data_nodes(1);
    let mut cluster = builder.repository(&repository).build()?;
    let (name, primary) = start_with_goods(&mut cluster).await?;
    cluster.pgctl_ok(&["backup", "create"]).await?;
    let insert = "INSERT INTO goods SELECT max(id) + 1 FROM goods";
    sql::query(primary, insert).await?;
    wait_until_archived(&cluster, &name).await?;
    let overtaken = newest_segment(&repository)?;
    sql::query(primary, insert).await?;
    wait_until_archived(&cluster, &name).await?;
    std::fs::remove_file(overtaken)?;

    let config = cluster.config_path(&name);
    let refused = cluster
        .pgctl(&["restore", "--config", &config, "--dry-run"])
        .await?;
    let error = String::from_utf8_lossy(&refused.stderr);
    let position = |text| error.find(text).with_context(|| error.to_string());
    ensure!(!refused.status.success(), "{error}");
    ensure!(position("archiving the current WAL")? < position("pgctl wal status")?);
    ensure!(position("pgctl wal status")? < position("--to-lsn")?);
    Ok(())
}

/// A backup is listed before its last segment is archived.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn verification_waits_for_the_wal_of_a_new_backup() -> Result<()> {
    let lab = Lab::new()?;
    let repository = create_repository_dir(&lab)?;
    let builder = Cluster::builder(&lab, "pending").data_nodes(1);
    let mut cluster = builder.repository(&repository).build()?;
    let (name, _) = start_with_goods(&mut cluster).await?;
    cluster.pgctl_ok(&["backup", "create"]).await?;
    let (segment, held) = (newest_segment(&repository)?, lab.dir().join("held"));
    let verify = ["backup", "verify", "--config", &cluster.config_path(&name)];
    let arrive = async || {
        tokio::time::sleep(std::time::Duration::from_secs(4)).await;
        Ok(std::fs::rename(&held, &segment)?)
    };
    std::fs::rename(&segment, &held)?;
    tokio::try_join!(cluster.pgctl_ok(&verify), arrive())?;

    // The late segment is read like any other.
    std::fs::rename(&segment, &held)?;
    let mut bytes = std::fs::read(&held)?;
    let middle = bytes.len() / 2;
    bytes[middle] ^= 1;
    std::fs::write(&held, bytes)?;
    let (verified, arrived) = tokio::join!(cluster.pgctl_ok(&verify), arrive());
    arrived?;
    ensure!(verified.is_err(), "a damaged segment passed: {verified:?}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_printed_end_of_a_lost_archive_is_a_target() -> Result<()> {
    let lab = Lab::new()?;
    let builder = Cluster::builder(&lab, "printed").data_nodes(1);
    let mut cluster = builder.repository(&create_repository_dir(&lab)?).build()?;
    let (name, primary) = start_with_goods(&mut cluster).await?;
    cluster.pgctl_ok(&["backup", "create"]).await?;
    sql::query(primary, "SELECT pg_create_restore_point('nightly')").await?;
    sql::query(primary, "INSERT INTO goods VALUES (1001)").await?;
    wait_until_archived(&cluster, &name).await?;
    let config = cluster.config_path(&name);
    let by_name = [
        "restore",
        "--dry-run",
        "--config",
        &config,
        "--to-name",
        "nightly",
    ];
    ensure!(!cluster.pgctl_ok(&by_name).await?.contains("LACKS"));
    cluster.node_mut(&name).power_off()?;

    let host = crate::archive::RestoreHost::new(&lab, &cluster, "rescue").await?;
    ensure!(host.pgctl(&by_name)?.contains("a later restore point"));
    let preview = host.pgctl(&by_name[..4])?;
    let until = preview
        .lines()
        .find_map(|line| line.trim().strip_prefix("archived until "));
    host.restore(&["--to-time", until.context(preview.clone())?])?;
    host.start().await?;
    crate::fixture::wait_for_value(host.address, "SELECT pg_is_in_recovery()", "f").await?;
    assert_eq!(
        sql::value(host.address, "SELECT sum(id) FROM goods").await?,
        "501501"
    );
    host.stop()
}
