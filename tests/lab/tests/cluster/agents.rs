//! Tests in which an agent dies or freezes while its server keeps running.
//!
//! The `Fixture` is a three-node cluster with clients that write continuously. Its `finish` method checks that no
//! acknowledged row was lost and that two servers never acknowledged writes at the same time.

use crate::fixture::{Fixture, RECOVERY_TIMEOUT};
use anyhow::{Context, Result, ensure};
use lab::{Lab, Mono, wait_until};
use nix::sys::signal::Signal;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restarted_agent_adopts_the_running_primary() -> Result<()> {
    let lab = Lab::new()?;
    // The long lease outlasts the restart, so a failover would mean that the agent has not adopted the server.
    let mut fixture = Fixture::start(&lab, "adopt", |cluster| cluster).await?;
    let first_primary = fixture.first_primary.clone();
    let before = fixture
        .cluster
        .node(&first_primary)
        .postmaster_pid()
        .context("a running server")?;
    fixture
        .cluster
        .node(&first_primary)
        .signal_agent(Signal::SIGKILL)?;
    wait_until("the agent is gone", RECOVERY_TIMEOUT, || async {
        ensure!(
            fixture.cluster.node(&first_primary).agent_pid().is_none(),
            "the agent is still running"
        );
        Ok(())
    })
    .await?;
    fixture.cluster.node_mut(&first_primary).start().await?;
    let primary = fixture.cluster.wait_for_primary(RECOVERY_TIMEOUT).await?;
    assert_eq!(primary, first_primary);
    fixture.writable_after(Mono::now()).await?;
    assert_eq!(fixture.cluster.node(&primary).postmaster_pid(), Some(before));
    fixture.finish().await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn orphaned_server_acknowledges_nothing_after_failover() -> Result<()> {
    let lab = Lab::new()?;
    let mut fixture = Fixture::start(&lab, "orphan", |cluster| cluster.timing("lan-fast")).await?;
    let first_primary = fixture.first_primary.clone();
    let killed_at = fixture
        .cluster
        .node(&first_primary)
        .signal_agent(Signal::SIGKILL)?;
    wait_until("another node is primary", RECOVERY_TIMEOUT, || async {
        let primary = fixture.cluster.primary().await?;
        ensure!(primary != first_primary, "{primary} is still the primary");
        Ok(())
    })
    .await?;
    // The old server's clients hang, because the standbys have durably committed to accepting no more of its WAL.
    // Clients that switch servers can write.
    let old_address = fixture.cluster.node(&first_primary).pg_address()?;
    let new_primary = fixture.cluster.wait_for_primary(RECOVERY_TIMEOUT).await?;
    fixture
        .writer
        .wait_for_ack_after(killed_at, RECOVERY_TIMEOUT)
        .await?;
    fixture.cluster.node_mut(&first_primary).start().await?;
    fixture.cluster.wait_all_in_sync(RECOVERY_TIMEOUT).await?;
    let new_primary = fixture.cluster.node(&new_primary).pg_address()?;
    let history = fixture.finish().await?;
    let takeover_time = history
        .first_ack_after(killed_at, Some(new_primary))
        .context("the new primary acknowledged no row")?
        .acked;
    // The old primary may acknowledge later rows only if it became primary again, on the newest timeline.
    let late_ack = history
        .acks
        .iter()
        .rev()
        .find(|ack| ack.server == old_address && ack.sent > takeover_time);
    ensure!(
        late_ack.is_none_or(|ack| history.acks.iter().all(|other| other.timeline <= ack.timeline)),
        "the old primary acknowledged a row that was sent after the takeover: {late_ack:?}"
    );
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn frozen_agents_server_acknowledges_nothing_after_failover() -> Result<()> {
    let lab = Lab::new()?;
    let fixture = Fixture::start(&lab, "frozen", |cluster| cluster.timing("lan-fast")).await?;
    let first_primary = fixture.first_primary.clone();
    fixture
        .cluster
        .node(&first_primary)
        .signal_agent(Signal::SIGSTOP)?;
    wait_until("another node is primary", RECOVERY_TIMEOUT, || async {
        for name in &fixture.standbys {
            if fixture.cluster.node(name).endpoint_is_ok("/primary").await {
                return Ok(());
            }
        }
        anyhow::bail!("no standby has become primary")
    })
    .await?;
    fixture
        .cluster
        .node(&first_primary)
        .signal_agent(Signal::SIGCONT)?;
    // `finish` detects any row that the frozen agent's server acknowledged concurrently with the new primary.
    fixture.finish().await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn killing_all_agents_loses_no_decision() -> Result<()> {
    let lab = Lab::new()?;
    let mut fixture = Fixture::start(&lab, "allkilled", |cluster| cluster.timing("default")).await?;
    let epoch = epoch(&fixture).await?;
    for name in ["n1", "n2", "n3"] {
        fixture.cluster.node(name).signal_agent(Signal::SIGKILL)?;
    }
    for name in ["n1", "n2", "n3"] {
        let cluster = &fixture.cluster;
        wait_until("the agent is gone", RECOVERY_TIMEOUT, || async move {
            ensure!(
                cluster.node(name).agent_pid().is_none(),
                "the agent is still running"
            );
            Ok(())
        })
        .await?;
        fixture.cluster.node_mut(name).start().await?;
    }
    fixture.cluster.wait_all_in_sync(RECOVERY_TIMEOUT).await?;
    ensure!(self::epoch(&fixture).await? >= epoch, "the epoch decreased");
    fixture.finish().await?;
    Ok(())
}

/// Returns the cluster's epoch, a number that rises each time a node is granted the role of primary.
async fn epoch(fixture: &Fixture) -> Result<u64> {
    let status = fixture
        .cluster
        .node(&fixture.first_primary)
        .http("/cluster")
        .await?;
    let body: serde_json::Value = status.json()?;
    body["epoch"]
        .as_u64()
        .with_context(|| format!("an epoch in {body}"))
}
