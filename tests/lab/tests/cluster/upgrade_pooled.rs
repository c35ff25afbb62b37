//! Tests that PgBouncer's clients see only a delay during a major upgrade.

use crate::neighbours::Clients;
use crate::scene::{RECOVERY, Scene};
use crate::upgrade_rig::{led, start, two_versions, until_phase};
use anyhow::{Result, ensure};
use lab::{Cluster, Front, Lab, binaries, sql, wait_until};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn clients_of_a_pooler_see_no_error_in_an_upgrade() -> Result<()> {
    there(
        &[],
        "following",
        &[("cutover", "switched"), ("rollback", "following")],
    )
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn clients_of_a_pooler_wait_for_pg_upgrade() -> Result<()> {
    there(&["--pg-upgrade"], "ready", &[("cutover", "switched")]).await
}

/// Starts an upgrade with the options `way`, waits for the phase `ready`, and then runs each cutover or rollback in
/// `orders`.
async fn there(way: &[&str], ready: &str, orders: &[(&str, &str)]) -> Result<()> {
    let (old, new) = &two_versions()?;
    let lab = Lab::with_hosts()?;
    let host = lab.host("pooler")?;
    let mut cluster = Cluster::builder(&lab, "bounced")
        .postgres(old)
        .data_nodes(2)
        .witnesses(1)
        .parameter("wal_level", "logical")
        .build()?;
    Front::announce(&mut cluster, &host)?;
    let scene = Scene::of(cluster).await?;
    let front = Front::start(&lab, &scene.cluster, host).await?;
    let pooler = &front.pooler;
    let clients = Clients::start(pooler, 4).await?;
    let first = scene.cluster.node(&scene.first).pg_address()?;
    sql::query(first, "ALTER TABLE lab_writes REPLICA IDENTITY FULL").await?;

    start(&scene, new, way).await?;
    let to = binaries::major_version(new).to_string();
    until_phase(&scene, ready).await?;
    for (order, phase) in orders {
        led(&scene, order, phase).await?;
        let before = clients.written();
        wait_until("clients write again", RECOVERY, || async {
            let written = clients.written();
            ensure!(written > before + 100, "{written} rows");
            Ok(())
        })
        .await?;
        let version = sql::value(pooler.address, "SHOW server_version").await?;
        ensure!(
            version.starts_with(&to) == (*order == "cutover"),
            "after the {order} clients are on {version}"
        );
    }
    let written = clients.written();
    clients.end().await?;
    let found: u64 = sql::value(pooler.address, "SELECT count(*) FROM pooled")
        .await?
        .parse()?;
    ensure!(found >= written, "{found} rows of {written}");
    Ok(())
}
