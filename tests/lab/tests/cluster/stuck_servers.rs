//! Tests servers that neither serve nor simply crash. A primary must be replaced, and a standby restarted.

use crate::disks::wait_for_new_primary;
use crate::fixture::{Fixture, RECOVERY_TIMEOUT};
use anyhow::{Context, Result, ensure};
use lab::processes::{children_of, signal};
use lab::{Lab, Mono, Node, wait_until};
use nix::sys::signal::Signal;
use std::fs;
use std::os::unix::fs::PermissionsExt;

/// Stops the checkpointer and requests a fast shutdown, which then never ends. Returns the postmaster's process ID.
fn hang_in_shutdown(node: &Node) -> Result<i32> {
    let postmaster = node.postmaster_pid().context("a running server")?;
    let is_checkpointer = |pid: &i32| {
        fs::read_to_string(format!("/proc/{pid}/cmdline")).is_ok_and(|title| title.contains("checkpointer"))
    };
    let mut children = children_of(postmaster).into_iter().map(|child| child.pid);
    signal(
        children.find(is_checkpointer).context("a checkpointer")?,
        Signal::SIGSTOP,
    )?;
    node.signal_postmaster(Signal::SIGINT)?;
    Ok(postmaster)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn shutdowns_that_never_end_are_completed() -> Result<()> {
    let lab = Lab::new()?;
    let fixture = Fixture::start(&lab, "stuck", |cluster| cluster.timing("default")).await?;
    let cluster = &fixture.cluster;

    let standby = cluster.node(&fixture.standbys[0]);
    let hung = hang_in_shutdown(standby)?;
    wait_until("the standby is restarted", RECOVERY_TIMEOUT, || async {
        ensure!(
            standby.postmaster_pid().is_some_and(|pid| pid != hung),
            "no new server is running"
        );
        Ok(())
    })
    .await?;

    let primary = cluster.wait_all_in_sync(RECOVERY_TIMEOUT).await?;
    hang_in_shutdown(cluster.node(&primary))?;
    wait_for_new_primary(cluster, &primary).await?;

    // A smart shutdown waits for the writer's sessions, and for the agent's.
    let primary = cluster.wait_all_in_sync(RECOVERY_TIMEOUT).await?;
    cluster.node(&primary).signal_postmaster(Signal::SIGTERM)?;
    wait_for_new_primary(cluster, &primary).await?;
    fixture.writable_after(Mono::now()).await?;
    fixture.finish().await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn primary_that_crashes_with_unusable_data_is_replaced() -> Result<()> {
    let lab = Lab::new()?;
    let fixture = Fixture::start(&lab, "unusable", |cluster| cluster.timing("default")).await?;
    let node = fixture.cluster.node(&fixture.first_primary);
    fs::set_permissions(node.data_dir()?, fs::Permissions::from_mode(0o775))?;
    node.signal_postmaster(Signal::SIGKILL)?;
    wait_for_new_primary(&fixture.cluster, &fixture.first_primary).await?;
    fixture.writable_after(Mono::now()).await?;
    fs::set_permissions(node.data_dir()?, fs::Permissions::from_mode(0o700))?;
    fixture.finish().await?;
    Ok(())
}
