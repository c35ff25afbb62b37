//! Tests clusters with two data nodes, with and without a witness.

use crate::scene::{RECOVERY, Scene};
use anyhow::{Result, ensure};
use lab::{Lab, Mono};
use std::time::Duration;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn two_data_nodes_and_a_witness_survive_the_loss_of_the_primary() -> Result<()> {
    let lab = Lab::new()?;
    let mut scene = Scene::start(&lab, "witness", |cluster| {
        cluster.data_nodes(2).witnesses(1).timing("lan-fast")
    })
    .await?;
    let first = scene.first.clone();
    let off = scene.cluster.node_mut(&first).power_off()?;
    let second = scene.writable_after(off).await?;
    ensure!(second != first, "a node without power cannot be the primary");
    scene.cluster.node_mut(&first).start().await?;
    scene.cluster.wait_in_sync(1, RECOVERY).await?;
    scene.end().await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn of_two_data_nodes_without_a_witness_none_takes_over_by_itself() -> Result<()> {
    let lab = Lab::new()?;
    let mut scene = Scene::start(&lab, "two", |cluster| cluster.data_nodes(2).timing("lan-fast")).await?;
    let first = scene.first.clone();
    let second = scene.others[0].clone();
    let off = scene.cluster.node_mut(&first).power_off()?;
    // Wait much longer than a failover would take. Skip the first second, in which an in-flight reply may still arrive.
    let read = off.plus(Duration::from_secs(1));
    let waited = scene.writer.wait_for_ack_after(read, Duration::from_secs(10));
    ensure!(waited.await.is_err(), "one of two is no majority");
    let refused = scene
        .cluster
        .pgctl(&["failover", "--to", &second, "--yes"])
        .await?;
    ensure!(!refused.status.success(), "a failover without a majority");
    scene.cluster.node_mut(&first).start().await?;
    scene.cluster.wait_all_in_sync(RECOVERY).await?;
    scene.end().await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn strict_mode_lets_commits_wait_for_the_last_standby() -> Result<()> {
    let lab = Lab::new()?;
    let shape = |cluster: lab::ClusterBuilder| cluster.data_nodes(2).witnesses(1).sync_mode("strict");
    let mut scene = Scene::start(&lab, "strict", shape).await?;
    let standby = scene.others[0].clone();
    let off = scene.cluster.node_mut(&standby).power_off()?;
    // Wait longer than quorum mode would take to continue without a standby.
    let waited = scene
        .writer
        .wait_for_ack_after(off.plus(Duration::from_secs(1)), Duration::from_secs(8));
    ensure!(
        waited.await.is_err(),
        "a commit was acknowledged although no standby could have it"
    );
    scene.cluster.node_mut(&standby).start().await?;
    scene.cluster.wait_in_sync(1, RECOVERY).await?;
    scene.writer.wait_for_acks(100, RECOVERY).await?;
    scene.end().await?;
    Ok(())
}

/// The connection's own timeout is far longer than the test waits, so only the node's silence can end the wait.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn writes_resume_before_the_connection_of_a_silent_standby_times_out() -> Result<()> {
    let lab = Lab::with_hosts()?;
    let shape = |cluster: lab::ClusterBuilder| {
        let pair = cluster.data_nodes(2).witnesses(1).timing("default");
        pair.parameter("pgctl.member_timeout", "600s")
    };
    let scene = Scene::start(&lab, "silent", shape).await?;
    scene.cluster.isolate(&scene.others[0])?;
    scene.writer.wait_for_ack_after(Mono::now(), RECOVERY).await?;
    scene.writer.wait_for_acks(100, RECOVERY).await?;
    scene.cluster.heal()?;
    ensure!(scene.cluster.wait_in_sync(1, RECOVERY).await? == scene.first);
    scene.end().await?;
    Ok(())
}
