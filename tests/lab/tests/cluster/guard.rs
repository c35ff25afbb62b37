//! Tests the guard, a separate process that kills the server when the primary's lease expires. It must act if the agent
//! cannot, and must be replaced if it dies. If both freeze, the kernel lease (a packet filter) must block the clients.

use crate::fixture::{Fixture, RECOVERY_TIMEOUT};
use crate::partition::lab_with_network;
use anyhow::{Context, Result, ensure};
use lab::{DEADLINE, Lab, Node, wait_until};
use nix::sys::signal::Signal;

async fn wait_for_server_exit(node: &Node) -> Result<()> {
    wait_until("the server has exited", RECOVERY_TIMEOUT, || async {
        let remaining: Vec<String> = node
            .host()
            .processes()
            .into_iter()
            .filter(|process| process.alive() && process.name.starts_with("postgres"))
            .map(|process| format!("{} {}", process.pid, process.name))
            .collect();
        ensure!(
            remaining.is_empty(),
            "these server processes are still running: {remaining:?}"
        );
        Ok(())
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn guard_kills_server_of_frozen_agent() -> Result<()> {
    let lab = Lab::new()?;
    let fixture = Fixture::start(&lab, "guardfrozen", |cluster| cluster.timing("lan-fast")).await?;
    let first_primary = fixture.first_primary.clone();
    let frozen_at = fixture
        .cluster
        .node(&first_primary)
        .signal_agent(Signal::SIGSTOP)?;
    wait_for_server_exit(fixture.cluster.node(&first_primary)).await?;
    fixture
        .writer
        .wait_for_ack_after(frozen_at, RECOVERY_TIMEOUT)
        .await?;
    fixture
        .cluster
        .node(&first_primary)
        .signal_agent(Signal::SIGCONT)?;
    fixture.finish().await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn guard_kills_server_of_dead_agent() -> Result<()> {
    let lab = Lab::new()?;
    let mut fixture = Fixture::start(&lab, "guarddead", |cluster| cluster.timing("lan-fast")).await?;
    let first_primary = fixture.first_primary.clone();
    let killed_at = fixture
        .cluster
        .node(&first_primary)
        .signal_agent(Signal::SIGKILL)?;
    wait_for_server_exit(fixture.cluster.node(&first_primary)).await?;
    fixture
        .writer
        .wait_for_ack_after(killed_at, RECOVERY_TIMEOUT)
        .await?;
    fixture.cluster.node_mut(&first_primary).start().await?;
    wait_until("the history names the guard", RECOVERY_TIMEOUT, || async {
        let history = fixture.cluster.pgctl_ok(&["history", "-o", "json"]).await?;
        ensure!(history.contains("its guard killed the server"), "{history}");
        Ok(())
    })
    .await?;
    fixture.finish().await?;
    Ok(())
}

/// Sends `signal` to the guard while the primary is writing, and checks that the agent replaces it.
async fn check_guard_replacement(name: &str, signal: Signal) -> Result<()> {
    let lab = Lab::new()?;
    // Use a lease that is long compared with the time that a busy machine needs to start a process.
    let fixture = Fixture::start(&lab, name, |cluster| cluster.timing("default")).await?;
    let first_primary = fixture.first_primary.clone();
    let node = fixture.cluster.node(&first_primary);
    let guard = node.guard_pid().context("the primary has no guard")?;
    let server = node.postmaster_pid().context("a running server")?;
    lab::processes::signal(guard, signal)?;
    wait_until("a new guard is running", RECOVERY_TIMEOUT, || async {
        let current_guard = node.guard_pid().context("no guard runs")?;
        ensure!(current_guard != guard, "the guard has not been replaced");
        Ok(())
    })
    .await?;
    fixture.writer.wait_for_acks(100, DEADLINE).await?;
    ensure!(
        node.postmaster_pid() == Some(server),
        "the server was killed although the agent was healthy"
    );
    fixture.finish().await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn killed_guard_is_replaced_within_the_lease() -> Result<()> {
    check_guard_replacement("guardkilled", Signal::SIGKILL).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stopped_guard_is_replaced_within_the_lease() -> Result<()> {
    check_guard_replacement("guardstopped", Signal::SIGSTOP).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn kernel_lease_blocks_clients_if_agent_and_guard_freeze() -> Result<()> {
    let Some(lab) = lab_with_network() else {
        return Ok(());
    };
    let fixture = Fixture::start(&lab, "kernel", |cluster| cluster.timing("lan-fast")).await?;
    let first_primary = fixture.first_primary.clone();
    let node = fixture.cluster.node(&first_primary);
    node.sql("SELECT 1")
        .await
        .context("the primary does not serve its clients")?;
    let server = node.postmaster_pid().context("a running server")?;
    let guard = node.guard_pid().context("a guard")?;
    lab::processes::signal(guard, Signal::SIGSTOP)?;
    let frozen_at = node.signal_agent(Signal::SIGSTOP)?;
    wait_until("the old primary is unreachable", RECOVERY_TIMEOUT, || async {
        ensure!(
            node.sql("SELECT 1").await.is_err(),
            "the old primary still answers queries"
        );
        Ok(())
    })
    .await?;
    ensure!(
        node.postmaster_pid() == Some(server),
        "the server exited, so the kernel lease was not tested"
    );
    fixture
        .writer
        .wait_for_ack_after(frozen_at, RECOVERY_TIMEOUT)
        .await?;
    lab::processes::signal(guard, Signal::SIGCONT)?;
    fixture
        .cluster
        .node(&first_primary)
        .signal_agent(Signal::SIGCONT)?;
    fixture.finish().await?;
    Ok(())
}
