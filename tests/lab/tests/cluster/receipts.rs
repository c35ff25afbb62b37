//! Tests fencing (preventing writes by killing the server) of servers that the agent did not expect: one whose data
//! directory has moved, and a manually promoted standby.
//!
//! An agent confirms with a fence receipt that its server has stopped, and the cluster may then promote another node
//! early. The agent must therefore find every server on its node.

use crate::fixture::{Fixture, RECOVERY_TIMEOUT};
use anyhow::{Context, Result, ensure};
use lab::{Cluster, Lab, Node, OsUser, processes, wait_until};
use nix::sys::signal::Signal;
use std::path::Path;

/// Unmounts the host's control groups, through which the agent would otherwise find every server process.
async fn without_control_groups(node: &mut Node) -> Result<()> {
    node.power_on().await?;
    let cgroup_mount = Path::new("/sys/fs/cgroup/unified");
    let cgroup_mount = if cgroup_mount.exists() {
        cgroup_mount
    } else {
        Path::new("/sys/fs/cgroup")
    };
    let mut umount = node.host().run(
        &OsUser::current()?,
        &node.log_path(),
        Path::new("/usr/bin/umount"),
        &["--lazy", &cgroup_mount.display().to_string()],
    )?;
    let status = umount.wait().await?;
    ensure!(status.success(), "umount exited with {status}");
    Ok(())
}

async fn wait_for_exit(pid: i32) -> Result<()> {
    wait_until("the server has exited", RECOVERY_TIMEOUT, || async {
        let process = processes::ProcessInfo::read(pid).filter(processes::ProcessInfo::alive);
        ensure!(process.is_none(), "{process:?} is still running");
        Ok(())
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn fences_server_after_data_directory_is_renamed() -> Result<()> {
    let lab = Lab::new()?;
    let mut cluster = Cluster::builder(&lab, "renamed").timing("default").build()?;
    let names: Vec<String> = cluster.names();
    for name in &names {
        without_control_groups(cluster.node_mut(name)).await?;
    }
    let mut fixture = Fixture::from_cluster(cluster).await?;
    let first_primary = fixture.first_primary.clone();
    let node = fixture.cluster.node_mut(&first_primary);
    let server_pid = node.postmaster_pid().context("a running server")?;
    let killed_at = node.signal_agent(Signal::SIGKILL)?;
    let data_dir = node.data_dir()?.to_owned();
    std::fs::rename(&data_dir, data_dir.with_extension("renamed"))?;
    wait_until("the agent has exited", RECOVERY_TIMEOUT, || async {
        ensure!(node.agent_pid().is_none(), "the agent is still running");
        Ok(())
    })
    .await?;
    let node = fixture.cluster.node_mut(&first_primary);
    node.start().await?;
    wait_for_exit(server_pid).await?;
    fixture.writable_after(killed_at).await?;
    // The node rejoins with a new copy. `finish` checks that there was never a second writer.
    fixture.finish().await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn manually_promoted_standby_is_fenced_and_rejoins() -> Result<()> {
    let lab = Lab::new()?;
    let fixture = Fixture::start(&lab, "byhand", |cluster| cluster.timing("default")).await?;
    let primary = fixture.cluster.node(&fixture.first_primary);
    let primary_pid = primary.postmaster_pid();
    for name in &fixture.standbys {
        // Promote each standby twice, because handling the first promotion must not suppress the second.
        for _ in 0..2 {
            let standby = fixture.cluster.node(name);
            let server_pid = standby.postmaster_pid().context("a running standby")?;
            // The server may be killed before it replies.
            let _ = standby.sql("SELECT pg_promote()").await;
            wait_for_exit(server_pid).await?;
            fixture.cluster.wait_all_in_sync(RECOVERY_TIMEOUT).await?;
        }
    }
    ensure!(
        primary.postmaster_pid() == primary_pid && primary.endpoint_is_ok("/primary").await,
        "the primary was restarted or replaced"
    );
    fixture.finish().await?;
    Ok(())
}
