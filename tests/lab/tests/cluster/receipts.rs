//! Tests fencing of servers that the agent did not expect: one whose data directory has moved, and a manually promoted
//! standby.

use crate::scene::{RECOVERY, Scene};
use anyhow::{Context, Result, ensure};
use lab::{Cluster, Lab, Node, OsUser, processes, wait_until};
use nix::sys::signal::Signal;
use std::path::Path;

/// Unmounts the host's control groups, through which the agent would otherwise find every server process.
async fn without_control_groups(node: &mut Node) -> Result<()> {
    node.power_on().await?;
    let place = Path::new("/sys/fs/cgroup/unified");
    let place = if place.exists() {
        place
    } else {
        Path::new("/sys/fs/cgroup")
    };
    let mut umount = node.host().run(
        &OsUser::current()?,
        &node.log_path(),
        Path::new("/usr/bin/umount"),
        &["--lazy", &place.display().to_string()],
    )?;
    let ended = umount.wait().await?;
    ensure!(ended.success(), "umount ended with {ended}");
    Ok(())
}

async fn ended(pid: i32) -> Result<()> {
    wait_until("the server has ended", RECOVERY, || async {
        let left = processes::ProcessInfo::read(pid).filter(processes::ProcessInfo::alive);
        ensure!(left.is_none(), "{left:?} runs");
        Ok(())
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_server_is_ended_though_agent_and_data_directory_are_not_where_they_were() -> Result<()> {
    let lab = Lab::new()?;
    let mut cluster = Cluster::builder(&lab, "renamed").timing("default").build()?;
    let names: Vec<String> = cluster.names();
    for name in &names {
        without_control_groups(cluster.node_mut(name)).await?;
    }
    let mut scene = Scene::of(cluster).await?;
    let first = scene.first.clone();
    let node = scene.cluster.node_mut(&first);
    let server = node.postmaster_pid().context("a running server")?;
    let killed = node.signal_agent(Signal::SIGKILL)?;
    let data_dir = node.data_dir()?.to_owned();
    std::fs::rename(&data_dir, data_dir.with_extension("renamed"))?;
    wait_until("the agent has ended", RECOVERY, || async {
        ensure!(node.agent_pid().is_none(), "it runs");
        Ok(())
    })
    .await?;
    let node = scene.cluster.node_mut(&first);
    node.start().await?;
    ended(server).await?;
    scene.writable_after(killed).await?;
    // The node rejoins with a new copy. `end` checks that there was never a second writer.
    scene.end().await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_standby_that_was_promoted_by_hand_is_ended_and_follows_again() -> Result<()> {
    let lab = Lab::new()?;
    let scene = Scene::start(&lab, "byhand", |cluster| cluster.timing("default")).await?;
    let primary = scene.cluster.node(&scene.first);
    let stays = primary.postmaster_pid();
    for name in &scene.others {
        // Promote each standby twice, because handling the first promotion must not suppress the second.
        for _ in 0..2 {
            let standby = scene.cluster.node(name);
            let server = standby.postmaster_pid().context("a running standby")?;
            // The server may be killed before it replies.
            let _ = standby.sql("SELECT pg_promote()").await;
            ended(server).await?;
            scene.cluster.wait_all_in_sync(RECOVERY).await?;
        }
    }
    ensure!(
        primary.postmaster_pid() == stays && primary.says("/primary").await,
        "the primary did not stay"
    );
    scene.end().await?;
    Ok(())
}
