//! Tests clusters with two data nodes, with and without a witness, which is a voting member that runs no PostgreSQL.
//!
//! In the default mode `quorum`, the primary continues alone after it loses its only standby. In `strict` mode, its
//! commits wait.

use crate::fixture::{Fixture, RECOVERY_TIMEOUT};
use anyhow::{Result, ensure};
use lab::{Lab, Mono};
use std::time::Duration;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn two_data_nodes_and_a_witness_survive_the_loss_of_the_primary() -> Result<()> {
    let lab = Lab::new()?;
    let mut fixture = Fixture::start(&lab, "witness", |cluster| {
        cluster.data_nodes(2).witnesses(1).timing("lan-fast")
    })
    .await?;
    let first_primary = fixture.first_primary.clone();
    let powered_off_at = fixture.cluster.node_mut(&first_primary).power_off()?;
    let new_primary = fixture.writable_after(powered_off_at).await?;
    ensure!(
        new_primary != first_primary,
        "a node without power cannot be the primary"
    );
    fixture.cluster.node_mut(&first_primary).start().await?;
    fixture.cluster.wait_in_sync(1, RECOVERY_TIMEOUT).await?;
    fixture.finish().await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn two_nodes_without_witness_never_fail_over() -> Result<()> {
    let lab = Lab::new()?;
    let mut fixture = Fixture::start(&lab, "two", |cluster| cluster.data_nodes(2).timing("lan-fast")).await?;
    let first_primary = fixture.first_primary.clone();
    let standby = fixture.standbys[0].clone();
    let powered_off_at = fixture.cluster.node_mut(&first_primary).power_off()?;
    // Wait much longer than a failover would take. Skip the first second, in which an in-flight reply may still arrive.
    let in_flight_deadline = powered_off_at.plus(Duration::from_secs(1));
    let waited = fixture
        .writer
        .wait_for_ack_after(in_flight_deadline, Duration::from_secs(10));
    ensure!(
        waited.await.is_err(),
        "a write was acknowledged although one of two nodes is no majority"
    );
    let refused = fixture
        .cluster
        .pgctl(&["failover", "--to", &standby, "--yes"])
        .await?;
    ensure!(
        !refused.status.success(),
        "a failover without a majority was accepted"
    );
    fixture.cluster.node_mut(&first_primary).start().await?;
    fixture.cluster.wait_all_in_sync(RECOVERY_TIMEOUT).await?;
    fixture.finish().await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn strict_mode_lets_commits_wait_for_the_last_standby() -> Result<()> {
    let lab = Lab::new()?;
    let configure = |cluster: lab::ClusterBuilder| cluster.data_nodes(2).witnesses(1).sync_mode("strict");
    let mut fixture = Fixture::start(&lab, "strict", configure).await?;
    let standby = fixture.standbys[0].clone();
    let powered_off_at = fixture.cluster.node_mut(&standby).power_off()?;
    // Wait longer than quorum mode would take to continue without a standby.
    let waited = fixture.writer.wait_for_ack_after(
        powered_off_at.plus(Duration::from_secs(1)),
        Duration::from_secs(8),
    );
    ensure!(
        waited.await.is_err(),
        "a commit was acknowledged although no standby could have it"
    );
    fixture.cluster.node_mut(&standby).start().await?;
    fixture.cluster.wait_in_sync(1, RECOVERY_TIMEOUT).await?;
    fixture.writer.wait_for_acks(100, RECOVERY_TIMEOUT).await?;
    fixture.finish().await?;
    Ok(())
}

/// The replication connection's timeout is far longer than the test waits, so commits can resume only because the
/// cluster notices that the standby's agent is silent.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn writes_resume_before_silent_standby_times_out() -> Result<()> {
    let lab = Lab::with_hosts()?;
    let configure = |cluster: lab::ClusterBuilder| {
        let pair = cluster.data_nodes(2).witnesses(1).timing("default");
        pair.parameter("pgctl.member_timeout", "600s")
    };
    let fixture = Fixture::start(&lab, "silent", configure).await?;
    fixture.cluster.isolate(&fixture.standbys[0])?;
    fixture
        .writer
        .wait_for_ack_after(Mono::now(), RECOVERY_TIMEOUT)
        .await?;
    fixture.writer.wait_for_acks(100, RECOVERY_TIMEOUT).await?;
    fixture.cluster.heal()?;
    ensure!(fixture.cluster.wait_in_sync(1, RECOVERY_TIMEOUT).await? == fixture.first_primary);
    fixture.finish().await?;
    Ok(())
}
