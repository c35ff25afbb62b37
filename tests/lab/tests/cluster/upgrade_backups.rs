//! Tests restores and retention across major upgrades. Each version has its own incarnation in the repository.

use crate::archive::{RestoreHost, create_repository_dir, incarnations};
use crate::cli_helpers::{expect_error_id, expect_failure, json};
use crate::fixture::{Fixture, RECOVERY_TIMEOUT, wait_for_value};
use crate::upgrade_fixture::{
    query_via_socket, start_upgrade, switch_clusters, two_versions, upgradable_cluster, wait_for_phase,
};
use anyhow::{Context, Result, ensure};
use lab::{Lab, sql, wait_until};
use std::path::{Path, PathBuf};
use std::time::Duration;
use tokio::runtime::Handle;

/// Starts a cluster of one node with a backup, and an upgrade whose new cluster also has a backup.
async fn upgrade_with_backups(lab: &Lab, options: &[&str]) -> Result<(Fixture, PathBuf)> {
    let (old, new) = &two_versions()?;
    let repository = create_repository_dir(lab)?;
    let one_node = |it| {
        upgradable_cluster(it, old)
            .data_nodes(1)
            .witnesses(0)
            .repository(&repository)
    };
    let fixture = Fixture::start(lab, "archived", one_node).await?;
    let node = fixture.cluster.node("n1");
    node.sql("CREATE TABLE t (id int PRIMARY KEY); ALTER TABLE lab_writes REPLICA IDENTITY FULL")
        .await?;
    fixture.cluster.pgctl_ok(&["backup", "create"]).await?;
    start_upgrade(&fixture, new, options).await?;
    wait_for_phase(&fixture, "following").await?;
    let new_agent = format!("{}:{}", node.peer_address().ip(), node.peer_address().port() + 1);
    fixture
        .cluster
        .pgctl_ok(&["--endpoint", &new_agent, "backup", "create"])
        .await?;
    Ok((fixture, repository))
}

/// Requests the cutover before the executor has acted on the resumption, by holding up its last step of the pause.
async fn resume_and_cut_over(lab: &Lab, fixture: &Fixture) -> Result<()> {
    let (node, port) = (
        fixture.cluster.node("n1"),
        fixture.cluster.pg_addresses()[0].port(),
    );
    let on_new_server = |query| query_via_socket(lab, node, port + 1, query);
    wait_until("the subscription is disabled", RECOVERY_TIMEOUT, || async {
        ensure!(on_new_server("SELECT subenabled FROM pg_subscription")? == "f");
        Ok(())
    })
    .await?;
    std::thread::scope(|scope| {
        let lock = scope.spawn(|| on_new_server("LOCK pg_subscription; SELECT pg_sleep(10)"));
        let switch = async {
            // The step is repeated every 5 s.
            tokio::time::sleep(Duration::from_secs(6)).await;
            fixture.cluster.pgctl_ok(&["upgrade", "resume"]).await?;
            switch_clusters(fixture, "cutover", "switched").await
        };
        tokio::task::block_in_place(|| Handle::current().block_on(switch))?;
        lock.join().expect("the query does not panic").map(drop)
    })
}

fn stored_bytes(path: &Path) -> Result<u64> {
    match path.is_dir() {
        true => path.read_dir()?.map(|entry| stored_bytes(&entry?.path())).sum(),
        false => Ok(path.metadata()?.len()),
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_time_before_the_cutover_is_restored_from_the_old_version() -> Result<()> {
    let lab = Lab::with_hosts()?;
    let (fixture, _) = upgrade_with_backups(&lab, &["--replace"]).await?;
    let (cluster, server) = (&fixture.cluster, fixture.cluster.pg_addresses()[0]);
    // At the target, the new cluster has a backup, but may lack the row.
    cluster.pgctl_ok(&["upgrade", "pause"]).await?;
    sql::query(server, "INSERT INTO t VALUES (7)").await?;
    let target = sql::value(server, "SELECT now()").await?;
    sql::query(server, "DELETE FROM t").await?;
    resume_and_cut_over(&lab, &fixture).await?;
    cluster.pgctl_ok(&["upgrade", "finish", "--yes"]).await?;

    let in_place = ["restore", "--in-place", "--yes", "--to-time", &target];
    expect_failure(cluster, &in_place, 1, &["precedes the cutover"]).await?;
    // This host has the old version's binaries.
    let host = RestoreHost::new(&lab, cluster, "rescue").await?;
    host.restore(&["--to-time", &target])?;
    host.start().await?;
    assert_eq!(sql::value(host.address, "TABLE t").await?, "7");
    host.stop()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_archive_of_an_aborted_upgrade_expires_after_a_newer_backup() -> Result<()> {
    let lab = Lab::with_hosts()?;
    let (fixture, repository) = upgrade_with_backups(&lab, &[]).await?;
    let cluster = &fixture.cluster;
    cluster.pgctl_ok(&["upgrade", "abort", "--yes"]).await?;
    let aborted = wait_until("the abort is recorded", RECOVERY_TIMEOUT, || async {
        let mut all = incarnations(&repository)?.into_iter();
        all.find(|it| it.join("successor").exists()).context("no record")
    })
    .await?;
    let config = cluster.config_path("n1");
    let expire = [
        "backup", "expire", "--config", &config, "--last", "1", "--grace", "0s",
    ];
    cluster.pgctl_ok(&expire).await?;
    ensure!(
        stored_bytes(&aborted)? > 1_000_000,
        "an older backup displaced that of the upgrade"
    );

    cluster.pgctl_ok(&["backup", "create"]).await?;
    let report = cluster.pgctl_ok(&expire).await?;
    ensure!(
        stored_bytes(&aborted)? < 50_000,
        "{} bytes remain: {report}",
        stored_bytes(&aborted)?
    );
    cluster
        .pgctl_ok(&["backup", "verify", "--config", &config])
        .await
        .map(drop)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_copy_of_the_cluster_without_clients_accepts_them() -> Result<()> {
    let lab = Lab::with_hosts()?;
    let (fixture, _) = upgrade_with_backups(&lab, &["--replace"]).await?;
    let (cluster, server) = (&fixture.cluster, fixture.cluster.pg_addresses()[0]);
    let system_id = "SELECT system_identifier FROM pg_control_system()";
    let incarnation = query_via_socket(&lab, cluster.node("n1"), server.port() + 1, system_id)?;
    let mut host = RestoreHost::new(&lab, cluster, "rescue").await?;
    host.bin_dir = two_versions()?.1;
    host.restore(&["--incarnation", &incarnation, "--to-immediate"])?;
    host.start().await?;
    wait_for_value(host.address, "SELECT pg_is_in_recovery()", "f").await?;
    sql::query(host.address, "INSERT INTO t VALUES (1)").await?;
    let thaw = "SET application_name = 'pgctl-upgrade'; DROP SCHEMA pgctl_upgrade CASCADE";
    sql::query(host.address, thaw).await?;
    sql::query(host.address, "CREATE TABLE thawed ()").await?;
    let workers = "SELECT current_setting('max_logical_replication_workers')";
    assert_eq!(sql::value(host.address, workers).await?, "0");
    host.stop()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn after_a_cutover_the_old_archive_is_incomplete_and_replaces_nothing() -> Result<()> {
    let lab = Lab::with_hosts()?;
    let (fixture, _) = upgrade_with_backups(&lab, &["--replace"]).await?;
    let (cluster, server) = (&fixture.cluster, fixture.cluster.pg_addresses()[0]);
    let config = format!("--config={}", cluster.config_path("n1"));
    let preview = ["restore", "--dry-run", &config];
    ensure!(json(cluster, &preview).await?["lacks"].is_null());
    switch_clusters(&fixture, "cutover", "switched").await?;
    sql::query(server, "INSERT INTO t VALUES (7)").await?;
    ensure!(json(cluster, &preview).await?["lacks"].is_string());
    let scratch = format!("--scratch={}", lab.dir().display());
    let connection = format!("--connection=host={} user=postgres dbname=postgres", server.ip());
    let load = [
        "restore",
        "--database=postgres",
        "--clean",
        &config,
        &scratch,
        &connection,
    ];
    expect_error_id(cluster, &load, "upgrade-under-way", &[]).await?;
    assert_eq!(sql::value(server, "TABLE t").await?, "7");
    Ok(())
}
