//! Tests in-place restores (point-in-time recovery of the running cluster) with each kind of recovery target.
//!
//! At a target, the restore is in the phase `inspecting`: the restored server is read-only, and `--step` moves it to
//! another target. The fixture's table has 1000 rows in the backup, 2000 after the transaction `xid` and at the restore
//! point, and 2500 later.

use crate::archive::{create_repository_dir, wait_until_archived};
use crate::fixture::{RECOVERY_TIMEOUT, start_with_goods, wait_for_value};
use crate::in_place::{DIGEST_1000_ROWS, DIGEST_2000_ROWS, DIGEST_2500_ROWS, RESTORE_POINT, RestoreFixture};
use anyhow::{Context, Result, ensure};
use lab::{Cluster, Lab, sql, wait_until};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn reaches_every_target_kind_and_refuses_a_missing_target() -> Result<()> {
    let lab = Lab::new()?;
    let repository = create_repository_dir(&lab)?;
    let fixture = RestoreFixture::start(&lab, "targets", &repository).await?;
    let started = fixture
        .restore(&["--in-place", "--yes", "--to-name", RESTORE_POINT])
        .await?;
    ensure!(started["phase"] == "inspecting", "{started}");
    let node = started["node"].as_str().context("a node")?.to_owned();
    fixture.expect_read_only_rows(&node, DIGEST_2000_ROWS).await?;
    let steps: [(&[&str], &str); 6] = [
        (&["--to-immediate"], DIGEST_1000_ROWS),
        (&["--to-xid", &fixture.xid], DIGEST_2000_ROWS),
        (&["--to-xid", &fixture.xid, "--exclusive"], DIGEST_1000_ROWS),
        (&["--to-time", &fixture.time_at_2500_rows], DIGEST_2500_ROWS),
        // Step backward from a target of another kind.
        (&["--to-name", RESTORE_POINT], DIGEST_2000_ROWS),
        (&["--to-immediate"], DIGEST_1000_ROWS),
    ];
    for (target, content) in steps {
        let reached = fixture.restore(&[&["--step"], target].concat()).await?;
        ensure!(reached["phase"] == "inspecting", "{target:?}: {reached}");
        fixture
            .expect_read_only_rows(&node, content)
            .await
            .with_context(|| format!("{target:?}"))?;
    }
    let backup = fixture.restore(&["--status"]).await?["backup"].clone();
    let backup = backup.as_str().context("a backup")?;
    for missing in [
        &["--to-name", "never made"][..],
        &["--to-xid", "4000000", "--backup", backup],
    ] {
        let refused = fixture
            .cluster
            .pgctl(&[&["restore", "--step"], missing].concat())
            .await?;
        let status = fixture.restore(&["--status"]).await?;
        ensure!(
            !refused.status.success() && status["phase"] == "inspecting",
            "{refused:?} {status}"
        );
    }
    fixture.abort().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_status_has_the_error_of_a_server_that_does_not_start() -> Result<()> {
    let lab = Lab::new()?;
    let builder = Cluster::builder(&lab, "unloadable").data_nodes(1);
    let mut cluster = builder.repository(&create_repository_dir(&lab)?).build()?;
    let (_, primary) = start_with_goods(&mut cluster).await?;
    cluster.pgctl_ok(&["backup", "create"]).await?;
    sql::query(primary, "INSERT INTO goods VALUES (1001)").await?;
    // The restored server gets the node's configuration, which the running one has not read again.
    let settings = cluster.node("n1").data_dir()?.join("postgresql.conf");
    let included = lab.dir().join("removed_since.conf");
    let original = std::fs::read_to_string(&settings)?;
    std::fs::write(&settings, format!("include '{}'\n{original}", included.display()))?;
    let begin = ["restore", "--in-place", "--yes", "--to-immediate"];
    let mut restore = cluster.pgctl_command()?.args(begin).spawn()?;
    let reported = wait_until("the server's error is shown", RECOVERY_TIMEOUT, || async {
        let status = cluster.pgctl_ok(&["restore", "--status"]).await?;
        ensure!(status.contains("removed_since"), "{status}");
        Ok(())
    })
    .await;
    restore.kill()?;
    restore.wait()?;
    reported?;
    std::fs::write(included, "")?;
    cluster.pgctl_ok(&["restore", "--abort", "--yes"]).await?;
    assert_eq!(sql::value(primary, "SELECT sum(id) FROM goods").await?, "501501");
    Ok(())
}

/// Replay pauses where a limit was raised, although the cluster's setting is low again.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_pause_for_a_reverted_limit_is_not_the_target() -> Result<()> {
    restore_across_reverted_limits(&lab::binaries::newest_postgres()?).await
}

/// This version exits instead of pausing, and then replays both changes again.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn postgresql_13_passes_two_reverted_limits() -> Result<()> {
    restore_across_reverted_limits(&lab::binaries::postgres_version(13)?).await
}

async fn restore_across_reverted_limits(bin_dir: &std::path::Path) -> Result<()> {
    let lab = Lab::new()?;
    let builder = Cluster::builder(&lab, "reverted")
        .postgres(bin_dir)
        .data_nodes(1)
        .without_parameter("max_connections");
    let mut cluster = builder.repository(&create_repository_dir(&lab)?).build()?;
    let (_, primary) = start_with_goods(&mut cluster).await?;
    cluster.pgctl_ok(&["backup", "create"]).await?;
    for (name, raised) in [("max_locks_per_transaction", "300"), ("max_connections", "250")] {
        let show = format!("SHOW {name}");
        for value in [raised.to_owned(), sql::value(primary, &show).await?] {
            cluster
                .pgctl_ok(&["config", "set", &format!("postgres.{name}={value}")])
                .await?;
            cluster.pgctl_ok(&["restart", "--yes"]).await?;
            wait_for_value(primary, &show, &value).await?;
        }
    }
    sql::query(primary, "INSERT INTO goods VALUES (1001)").await?;
    sql::query(primary, "SELECT pg_create_restore_point('good')").await?;
    sql::query(primary, "DELETE FROM goods").await?;
    cluster
        .pgctl_ok(&["restore", "--in-place", "--yes", "--to-name", "good"])
        .await?;
    assert_eq!(sql::value(primary, "SELECT sum(id) FROM goods").await?, "501501");
    cluster.pgctl_ok(&["restore", "--commit", "--yes"]).await?;
    assert_eq!(sql::value(primary, "SELECT sum(id) FROM goods").await?, "501501");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_target_that_could_not_be_archived_is_reached_and_a_mistyped_one_stops_nothing() -> Result<()> {
    let lab = Lab::new()?;
    let repository = create_repository_dir(&lab)?;
    let builder = Cluster::builder(&lab, "unarchived").data_nodes(1);
    let mut cluster = builder.repository(&repository).build()?;
    let (name, primary) = start_with_goods(&mut cluster).await?;
    cluster.pgctl_ok(&["backup", "create"]).await?;
    wait_until_archived(&cluster, &name).await?;
    // The archiver does not store the next segment, because a file has the place of its status directory.
    let status_dir = cluster.node(&name).data_dir()?.join("pg_wal/archive_status");
    std::fs::rename(&status_dir, lab.dir().join("archive_status"))?;
    std::fs::write(&status_dir, "")?;
    sql::query(primary, "INSERT INTO goods VALUES (1001)").await?;
    sql::query(primary, "SELECT pg_create_restore_point('good')").await?;
    sql::query(primary, "DELETE FROM goods").await?;

    let in_place = ["restore", "--in-place", "--yes", "--to-name"];
    let mistyped = cluster.pgctl(&[&in_place[..], &["god"]].concat()).await?;
    ensure!(!mistyped.status.success(), "{mistyped:?}");
    assert_eq!(sql::value(primary, "SELECT pg_is_in_recovery()").await?, "f");
    let archived = cluster
        .pgctl(&[
            "restore",
            "--config",
            &cluster.config_path(&name),
            "--dry-run",
            "--to-name",
            "good",
        ])
        .await?;
    ensure!(
        !archived.status.success(),
        "the target was archived: {archived:?}"
    );
    cluster.pgctl_ok(&[&in_place[..], &["good"]].concat()).await?;
    assert_eq!(sql::value(primary, "SELECT sum(id) FROM goods").await?, "501501");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_reused_restore_point_keeps_its_meaning_with_an_older_backup() -> Result<()> {
    let lab = Lab::new()?;
    let repository = create_repository_dir(&lab)?;
    let builder = Cluster::builder(&lab, "reused").data_nodes(1);
    let mut cluster = builder.repository(&repository).build()?;
    let (name, primary) = start_with_goods(&mut cluster).await?;
    let mut newest = String::new();
    for row in [1001, 1002] {
        let backup = crate::cli_helpers::json(&cluster, &["backup", "create"]).await?;
        newest = backup["id"].as_str().unwrap_or_default().to_owned();
        sql::query(primary, &format!("INSERT INTO goods VALUES ({row})")).await?;
        sql::query(primary, "SELECT pg_create_restore_point('deploy')").await?;
    }
    sql::query(primary, "DELETE FROM goods").await?;
    wait_until_archived(&cluster, &name).await?;
    let backups = crate::archive::incarnations(&repository)?[0].join("backups");
    std::fs::write(backups.join(&newest).join("parts/000000"), "damaged")?;
    let verify = [
        "backup",
        "verify",
        &newest,
        "--config",
        &cluster.config_path(&name),
    ];
    ensure!(!cluster.pgctl(&verify).await?.status.success());

    let restore = ["restore", "--in-place", "--yes", "--to-name", "deploy"];
    cluster.pgctl_ok(&restore).await?;
    assert_eq!(sql::value(primary, "SELECT sum(id) FROM goods").await?, "502503");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_target_at_which_the_server_would_promote_itself_is_refused() -> Result<()> {
    let lab = Lab::new()?;
    let builder = Cluster::builder(&lab, "overflow")
        .data_nodes(1)
        .parameter("max_prepared_transactions", "1");
    let mut cluster = builder.repository(&create_repository_dir(&lab)?).build()?;
    let (_, primary) = start_with_goods(&mut cluster).await?;
    let earlier = crate::cli_helpers::json(&cluster, &["backup", "create"]).await?;
    let inserts =
        String::from_iter((2000..2070).map(|id| format!("SAVEPOINT s; INSERT INTO goods VALUES ({id});")));
    sql::query(primary, &format!("BEGIN; {inserts} PREPARE TRANSACTION 'open'")).await?;
    cluster.pgctl_ok(&["backup", "create"]).await?;
    sql::query(primary, "INSERT INTO goods VALUES (1001)").await?;
    sql::query(primary, "SELECT pg_create_restore_point('good')").await?;
    sql::query(primary, "COMMIT PREPARED 'open'").await?;

    let restore = ["restore", "--in-place", "--yes", "--to-name", "good"];
    let refused = crate::cli_helpers::run_pgctl(&cluster, &restore).await?;
    ensure!(
        refused.code == 1 && refused.stderr.contains("cannot pause"),
        "{refused:?}"
    );
    assert_eq!(sql::value(primary, "SELECT pg_is_in_recovery()").await?, "f");
    let backup = ["--backup", earlier["id"].as_str().unwrap_or_default()];
    cluster.pgctl_ok(&[&restore[..], &backup].concat()).await?;
    assert_eq!(sql::value(primary, "SELECT sum(id) FROM goods").await?, "501501");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_delayed_standby_restores_without_its_delay() -> Result<()> {
    let lab = Lab::new()?;
    let builder = Cluster::builder(&lab, "delayed").data_nodes(3);
    let mut cluster = builder.repository(&create_repository_dir(&lab)?).build()?;
    let (name, primary) = start_with_goods(&mut cluster).await?;
    cluster.pgctl_ok(&["backup", "create", "--node", &name]).await?;
    let delayed = if name == "n3" { "n2" } else { "n3" };
    cluster.pgctl_ok(&["member", "tag", delayed, "delay=1h"]).await?;
    sql::query(primary, "INSERT INTO goods VALUES (1001)").await?;
    sql::query(primary, "SELECT pg_create_restore_point('good')").await?;
    sql::query(primary, "DELETE FROM goods").await?;
    let restore = [
        "restore",
        "--in-place",
        "--yes",
        "--node",
        delayed,
        "--to-name",
        "good",
    ];
    tokio::time::timeout(RECOVERY_TIMEOUT, cluster.pgctl_ok(&restore)).await??;
    let restored = cluster.node(delayed).pg_address()?;
    assert_eq!(sql::value(restored, "SELECT sum(id) FROM goods").await?, "501501");
    cluster.pgctl_ok(&["restore", "--commit", "--yes"]).await?;
    let primary = cluster.wait_for_primary(RECOVERY_TIMEOUT).await?;
    let primary = cluster.node(&primary).pg_address()?;
    assert_eq!(sql::value(primary, "SELECT sum(id) FROM goods").await?, "501501");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_damaged_segment_stops_nothing_unless_another_repository_has_it() -> Result<()> {
    let lab = Lab::new()?;
    let repository = create_repository_dir(&lab)?;
    let (far, key) = (lab.dir().join("far"), lab.dir().join("repository.key"));
    std::fs::create_dir(&far)?;
    std::fs::write(&key, "5a".repeat(32))?;
    let builder = Cluster::builder(&lab, "damaged")
        .data_nodes(1)
        .repository(&repository);
    let mut cluster = builder.encrypted_repository("far", &far, &key).build()?;
    let (name, primary) = start_with_goods(&mut cluster).await?;
    cluster.pgctl_ok(&["backup", "create"]).await?;
    let mut segments = Vec::new();
    for row in 1001..1009 {
        sql::query(primary, &format!("INSERT INTO goods VALUES ({row}); CHECKPOINT")).await?;
        wait_until_archived(&cluster, &name).await?;
        segments.push(crate::archive::newest_segment(&repository)?);
    }
    let target = sql::value(primary, "SELECT pg_create_restore_point('end')").await?;
    sql::query(primary, "DELETE FROM goods").await?;
    wait_until_archived(&cluster, &name).await?;
    let copy = far.join(segments[1].strip_prefix(&repository)?);
    let intact = std::fs::read(&copy)?;
    std::fs::write(&segments[1], "damaged")?;
    std::fs::write(&copy, "damaged")?;

    let restore = ["restore", "--in-place", "--yes", "--to-lsn", &target];
    let refused = cluster.pgctl(&restore).await?;
    let message = String::from_utf8_lossy(&refused.stderr);
    ensure!(message.contains("is damaged or missing"), "{refused:?}");
    assert_eq!(sql::value(primary, "SELECT pg_is_in_recovery()").await?, "f");
    std::fs::write(&copy, intact)?;
    cluster.pgctl_ok(&restore).await?;
    assert_eq!(sql::value(primary, "SELECT count(*) FROM goods").await?, "1008");
    Ok(())
}
