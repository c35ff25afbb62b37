//! Tests failovers during a major upgrade.

use crate::scene::{RECOVERY, Scene};
use crate::upgrade_rig::{
    before_an_upgrade, clients_know, led, logs, new_servers, start, two_versions, until_phase, writable,
};
use anyhow::{Context, Result, ensure};
use lab::{Lab, Mono, sql, verify, wait_until};
use std::net::SocketAddr;

/// Creates enough rows that their copy can be interrupted.
const MANY: &str = "CREATE TABLE goods (id int PRIMARY KEY, note text);
INSERT INTO goods SELECT n, repeat('x', 200) FROM generate_series(1, 400000) n;
ALTER TABLE lab_writes REPLICA IDENTITY FULL;";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_old_cluster_fails_over_during_the_copy_and_the_new_one_while_it_serves() -> Result<()> {
    let (old, new) = &two_versions()?;
    let lab = Lab::with_hosts()?;
    let mut scene = Scene::start(&lab, "falls", |cluster| before_an_upgrade(cluster, old)).await?;
    let olds = scene.cluster.pg_addresses();
    let news = new_servers(&olds);
    let all = [olds.clone(), news.clone()].concat();
    sql::query(scene.cluster.node(&scene.first).pg_address()?, MANY).await?;
    clients_know(&mut scene, &all).await?;

    start(&scene, new, &[]).await?;
    until_phase(&scene, "copying").await?;
    the_primary_falls(&mut scene).await?;
    until_phase(&scene, "following").await?;

    led(&scene, "cutover", "switched").await?;
    let serving = writable(&all).await?;
    ensure!(news.contains(&serving), "clients are still at {serving}");
    // Fail over immediately. The standby must have the reverse replication slot before the cutover.
    let fallen = node_of(&scene, serving)?;
    scene.cluster.node_mut(&fallen).power_off()?;
    scene.writer.wait_for_ack_after(Mono::now(), RECOVERY).await?;
    let next = wait_until("the new cluster has another primary", RECOVERY, || async {
        writable(&all).await
    })
    .await?;
    ensure!(news.contains(&next) && next != serving, "clients are at {next}");
    scene.cluster.node_mut(&fallen).start().await?;

    let back = led(&scene, "rollback", "following").await;
    back.with_context(|| logs(&scene))?;
    scene.writer.wait_for_ack_after(Mono::now(), RECOVERY).await?;
    let last = writable(&all).await?;
    ensure!(olds.contains(&last), "clients are still at {last}");
    let history = scene.writer.stop().await;
    let verdict = verify(last, &history).await?;
    ensure!(
        verdict.lost.is_empty() && verdict.duplicates.is_empty(),
        "{verdict:?}"
    );
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_old_cluster_fails_over_while_the_new_one_is_built_and_while_it_waits_for_pg_upgrade()
-> Result<()> {
    let (old, new) = &two_versions()?;
    let lab = Lab::with_hosts()?;
    let mut scene = Scene::start(&lab, "early", |cluster| {
        cluster.postgres(old).data_nodes(2).witnesses(1).timing("default")
    })
    .await?;
    let olds = scene.cluster.pg_addresses();
    let news = new_servers(&olds);
    clients_know(&mut scene, &[olds, news.clone()].concat()).await?;

    start(&scene, new, &["--pg-upgrade"]).await?;
    until_phase(&scene, "building").await?;
    the_primary_falls(&mut scene).await?;
    until_phase(&scene, "ready").await?;
    the_primary_falls(&mut scene).await?;
    // The checks run again on the new primary.
    scene.cluster.wait_all_in_sync(RECOVERY).await?;
    until_phase(&scene, "ready").await?;

    led(&scene, "cutover", "switched").await?;
    scene.writer.wait_for_ack_after(Mono::now(), RECOVERY).await?;
    let serving = writable(&news).await?;
    let history = scene.writer.stop().await;
    let verdict = verify(serving, &history).await?;
    ensure!(
        verdict.lost.is_empty() && verdict.duplicates.is_empty(),
        "{verdict:?}"
    );
    Ok(())
}

/// Powers off the primary until another server accepts writes. Waits for all nodes to be in sync first, because the
/// standby may have just restarted.
async fn the_primary_falls(scene: &mut Scene) -> Result<()> {
    let fallen = scene.cluster.wait_all_in_sync(RECOVERY).await?;
    scene.cluster.node_mut(&fallen).power_off()?;
    scene.writable_after(Mono::now()).await?;
    scene.cluster.node_mut(&fallen).start().await
}

/// Returns the name of the node on which `server` runs.
fn node_of(scene: &Scene, server: SocketAddr) -> Result<String> {
    let mut nodes = scene.cluster.data_nodes();
    let found = nodes.find(|node| node.pg_address().is_ok_and(|own| own.ip() == server.ip()));
    found
        .map(|node| node.name().to_owned())
        .with_context(|| format!("{server} is nobody's"))
}
