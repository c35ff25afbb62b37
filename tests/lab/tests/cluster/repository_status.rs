//! Tests that `pgctl status` follows what happens to a repository.

use crate::archive::{create_repository_dir, incarnations, newest_segment, wait_until_archived};
use crate::cli_helpers::{json, wait_for_problem};
use crate::fixture::{RECOVERY_TIMEOUT, start_with_goods};
use anyhow::{Context, Result, ensure};
use lab::{Cluster, Lab, sql};
use scripted_store::{Behavior, Operation, ScriptedStore};
use std::fs;

/// Returns the problems of this moment, as text.
async fn problems(cluster: &Cluster) -> Result<String> {
    Ok(json(cluster, &["status"]).await?["safety"]["problems"].to_string())
}

/// Runs a command that reads the repository itself, and returns whether it has succeeded.
async fn succeeds(cluster: &Cluster, command: &str) -> Result<bool> {
    let config = cluster.config_path("n1");
    let arguments = Vec::from_iter(command.split(' ').chain(["--config", &config]));
    Ok(cluster.pgctl(&arguments).await?.status.success())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn damage_is_reported_until_it_expires() -> Result<()> {
    let lab = Lab::new()?;
    let repository = create_repository_dir(&lab)?;
    let mut cluster = Cluster::builder(&lab, "marks")
        .data_nodes(1)
        .repository(&repository)
        .build()?;
    let (primary, address) = start_with_goods(&mut cluster).await?;
    wait_for_problem(&cluster, "no-backup", true).await?;
    cluster.pgctl_ok(&["backup", "create"]).await?;
    ensure!(!problems(&cluster).await?.contains("no-backup"));
    sql::query(address, "INSERT INTO goods VALUES (-1)").await?;
    wait_until_archived(&cluster, &primary).await?;
    let segment = newest_segment(&repository)?;
    sql::query(address, "INSERT INTO goods VALUES (-2)").await?;
    wait_until_archived(&cluster, &primary).await?;
    let mut content = fs::read(&segment)?;
    *content.last_mut().context("empty")? ^= 1;
    fs::write(&segment, content)?;

    ensure!(!succeeds(&cluster, "backup verify").await?);
    wait_for_problem(&cluster, "verification-failed", true).await?;
    ensure!(problems(&cluster).await?.contains("archive-gaps"));
    ensure!(!succeeds(&cluster, "backup verify --share 0.001%").await?);
    cluster.pgctl_ok(&["backup", "create"]).await?;
    ensure!(problems(&cluster).await?.contains("verification-failed"));

    ensure!(succeeds(&cluster, "backup expire --last 1 --grace 0s").await?);
    wait_for_problem(&cluster, "verification-failed", false).await?;
    ensure!(!problems(&cluster).await?.contains("archive-gaps"));
    ensure!(succeeds(&cluster, "backup verify").await?);
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_next_primary_reports_a_damaged_dump_until_its_directory_is_removed() -> Result<()> {
    let lab = Lab::new()?;
    let repository = create_repository_dir(&lab)?;
    let mut cluster = Cluster::builder(&lab, "dump")
        .timing("default")
        .repository(&repository)
        .build()?;
    let (primary, _) = start_with_goods(&mut cluster).await?;
    cluster.pgctl_ok(&["backup", "create"]).await?;
    cluster.pgctl_ok(&["dump", "create"]).await?;
    let mut dumps = fs::read_dir(incarnations(&repository)?[0].join("dumps"))?;
    let dump = dumps.next().context("no dump")??.path();
    let mut object = dump.clone();
    while object.is_dir() {
        let entries = fs::read_dir(&object)?.flatten().map(|it| it.path());
        object = entries.max_by_key(|it| it.is_dir()).context("no object")?;
    }
    let mut content = fs::read(&object)?;
    *content.last_mut().context("empty")? ^= 1;
    fs::write(&object, content)?;
    ensure!(!succeeds(&cluster, "backup verify").await?);
    wait_for_problem(&cluster, "verification-failed", true).await?;

    cluster.node_mut(&primary).power_off()?;
    cluster.wait_for_primary(RECOVERY_TIMEOUT).await?;
    cluster.node_mut(&primary).start().await?;
    cluster.wait_all_in_sync(RECOVERY_TIMEOUT).await?;
    cluster.pgctl_ok(&["backup", "create"]).await?;
    ensure!(problems(&cluster).await?.contains("verification-failed"));

    fs::remove_dir_all(dump)?;
    ensure!(succeeds(&cluster, "backup verify").await?);
    wait_for_problem(&cluster, "verification-failed", false).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_manual_success_ends_the_problem_of_a_scheduled_job() -> Result<()> {
    let lab = Lab::new()?;
    let repository = create_repository_dir(&lab)?;
    let mut cluster = Cluster::builder(&lab, "manual")
        .data_nodes(1)
        .repository(&repository)
        .build()?;
    let (_, address) = start_with_goods(&mut cluster).await?;
    cluster.pgctl_ok(&["backup", "create"]).await?;
    let stray = incarnations(&repository)?[0].join("stray");
    fs::write(&stray, "not an object")?;
    let set = async |settings: &[&str]| cluster.pgctl_ok(&[&["config", "set"], settings].concat()).await;
    set(&["dump_databases=later", "verify_share_percent=100"]).await?;
    set(&[
        "dump_schedule=every 1min",
        "verify_schedule=every 1min",
        "drill_schedule=every 1min",
    ])
    .await?;
    lab::wait_until("the jobs have run", 3 * RECOVERY_TIMEOUT, || async {
        let found = problems(&cluster).await?;
        ensure!(
            found.contains("dump-failed") && found.contains("verification-failed"),
            "{found}"
        );
        // A cluster with one data node gets its drill.
        ensure!(
            !crate::cli_helpers::events(&cluster, "drill-complete")
                .await?
                .is_empty()
        );
        Ok(())
    })
    .await?;
    // No scheduled run can succeed while the cluster is paused.
    cluster.pgctl_ok(&["pause"]).await?;
    cluster
        .pgctl_ok(&["dump", "create", "--database", "postgres"])
        .await?;
    ensure!(problems(&cluster).await?.contains("dump-failed"));

    fs::remove_file(stray)?;
    sql::query(address, "CREATE DATABASE later").await?;
    cluster.pgctl_ok(&["dump", "create"]).await?;
    ensure!(succeeds(&cluster, "backup verify").await?);
    wait_for_problem(&cluster, "dump-failed", false).await?;
    wait_for_problem(&cluster, "verification-failed", false).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unencrypted_backups_are_named_after_a_key_is_added() -> Result<()> {
    let lab = Lab::new()?;
    let repository = create_repository_dir(&lab)?;
    let mut cluster = Cluster::builder(&lab, "keyed")
        .data_nodes(1)
        .repository(&repository)
        .build()?;
    start_with_goods(&mut cluster).await?;
    cluster.pgctl_ok(&["backup", "create"]).await?;
    let key = lab.dir().join("repository.key").display().to_string();
    fs::write(&key, "0f".repeat(32))?;
    let node = cluster.node_mut("n1");
    node.power_off()?;
    let entry = node.config.archive["repositories"][0].as_table_mut();
    entry
        .context("no repository")?
        .insert("key_file".to_owned(), key.into());
    node.start().await?;
    wait_for_problem(&cluster, "no-backup", true).await?;
    let found = problems(&cluster).await?;
    ensure!(found.contains("--accept-unencrypted"), "{found}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restore_that_misses_a_part_marks_the_backup() -> Result<()> {
    let lab = Lab::new()?;
    let repository = create_repository_dir(&lab)?;
    let mut cluster = Cluster::builder(&lab, "part")
        .data_nodes(1)
        .repository(&repository)
        .build()?;
    let (primary, _) = start_with_goods(&mut cluster).await?;
    cluster.pgctl_ok(&["backup", "create"]).await?;
    cluster.pgctl_ok(&["backup", "create"]).await?;
    wait_until_archived(&cluster, &primary).await?;
    let listed = json(
        &cluster,
        &["backup", "list", "--config", &cluster.config_path("n1")],
    )
    .await?;
    let newest = listed[1]["id"].as_str().context("no backup")?;
    fs::remove_file(incarnations(&repository)?[0].join(format!("backups/{newest}/parts/000000")))?;
    ensure!(cluster.pgctl_ok(&["backup", "drill"]).await.is_err());
    ensure!(
        incarnations(&repository)?[0]
            .join(format!("damaged/{newest}"))
            .exists()
    );
    cluster.pgctl_ok(&["backup", "create"]).await?;
    wait_for_problem(&cluster, "verification-failed", true).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_bucket_that_never_answers_holds_up_no_other_repository() -> Result<()> {
    let lab = Lab::new()?;
    let store = ScriptedStore::start(lab.client_address()).await?;
    let repository = create_repository_dir(&lab)?;
    let mut cluster = Cluster::builder(&lab, "stall")
        .data_nodes(1)
        .repository(&repository)
        .bucket("far", &store.endpoint())
        .build()?;
    let (primary, address) = start_with_goods(&mut cluster).await?;
    cluster
        .pgctl_ok(&["config", "set", "wal_queue_max_bytes=256MB"])
        .await?;
    cluster.pgctl_ok(&["backup", "create"]).await?;
    wait_until_archived(&cluster, &primary).await?;
    store.script(
        |call| match call.operation == Operation::Put && call.key.contains("/wal/") {
            true => Behavior::Hang,
            false => Behavior::Serve,
        },
    );
    let mut segments = Vec::new();
    for number in 1..=30 {
        sql::query(address, &format!("INSERT INTO goods VALUES (-{number})")).await?;
        segments.push(sql::value(address, "SELECT pg_walfile_name(pg_switch_wal())").await?);
    }
    let wal = incarnations(&repository)?[0].join("wal");
    lab::wait_until(
        "the backlog is within its limit",
        2 * RECOVERY_TIMEOUT,
        || async {
            let waiting = "SELECT count(*) <= 17 FROM pg_ls_archive_statusdir() WHERE name LIKE '%.ready'";
            ensure!(sql::value(address, waiting).await? == "t");
            let missing = segments
                .iter()
                .find(|name| !wal.join(&name[..8]).join(&name[8..16]).join(name).exists());
            ensure!(missing.is_none(), "the directory lacks {missing:?}");
            Ok(())
        },
    )
    .await
}
