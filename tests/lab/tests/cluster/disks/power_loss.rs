//! Tests power losses that discard every unflushed write of the agents and their servers.

use super::run_on_host;
use crate::fixture::{Fixture, RECOVERY_TIMEOUT};
use anyhow::{Context, Result, ensure};
use lab::{Cluster, Lab, Mono, Node, OsUser};
use std::path::PathBuf;
use test_support::VolatileDisk;

fn mount_point(node: &Node) -> PathBuf {
    node.host().dir().join("disk")
}

/// Powers the node on, and mounts its disk. The first call creates the disk.
async fn mount(node: &mut Node) -> Result<VolatileDisk> {
    node.power_on().await?;
    let dir = mount_point(node);
    let path = dir.to_str().context("the path is not UTF-8")?;
    let image = format!("{path}.img");
    if !dir.exists() {
        std::fs::create_dir(&dir)?;
        let owner = OsUser::for_servers()?;
        let root_owner = format!("root_owner={}:{}", owner.uid, owner.gid);
        run_on_host(node, "truncate", &["-s", "1G", &image])?;
        run_on_host(node, "mkfs.ext4", &["-q", "-F", "-E", &root_owner, &image])?;
    }
    run_on_host(node, "mount", &["-o", VolatileDisk::MOUNT_OPTIONS, &image, path])?;
    Ok(VolatileDisk::open(&node.host().path_from_outside(&dir)?)?)
}

/// Cuts the power of all nodes at once, and starts those in `returning`. Returns their disks.
async fn outage(
    cluster: &mut Cluster,
    disks: Vec<VolatileDisk>,
    returning: &[String],
) -> Result<Vec<VolatileDisk>> {
    for name in cluster.names() {
        cluster.node_mut(&name).power_off()?;
    }
    disks.into_iter().try_for_each(VolatileDisk::lose_power)?;
    let mut disks = Vec::new();
    for name in returning {
        disks.push(start(cluster.node_mut(name)).await?);
    }
    Ok(disks)
}

async fn start(node: &mut Node) -> Result<VolatileDisk> {
    let disk = mount(node).await?;
    node.start().await?;
    Ok(disk)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_commit_is_lost_with_the_unflushed_writes_of_all_nodes() -> Result<()> {
    let lab = Lab::new()?;
    let mut cluster = Cluster::builder(&lab, "volatile").timing("default").build()?;
    let (names, mut disks) = (cluster.names(), Vec::new());
    for name in &names {
        let node = cluster.node_mut(name);
        let dir = mount_point(node);
        node.config.node.state_dir = dir.join("state");
        node.config.postgres.as_mut().context("a data node")?.data_dir = dir.join("data");
        match mount(node).await {
            Ok(disk) => disks.push(disk),
            Err(why) => {
                lab::skip("loop-device", format!("{why:#}"));
                return Ok(());
            }
        }
    }

    // The cluster has just been created, and its standbys copied.
    let mut fixture = Fixture::from_cluster(cluster).await?;
    disks = outage(&mut fixture.cluster, disks, &names).await?;
    fixture.writable_after(Mono::now()).await?;
    let primary = fixture.cluster.wait_all_in_sync(RECOVERY_TIMEOUT).await?;

    // The nodes have just pledged, and the new primary stays away.
    let (mut others, next) = (names.clone(), names.iter().find(|name| **name != primary));
    let next = next.context("a standby")?;
    others.retain(|name| name != next);
    fixture
        .cluster
        .pgctl_ok(&["switchover", "--yes", "--to", next])
        .await?;
    fixture.writable_after(Mono::now()).await?;
    fixture.cluster.wait_all_in_sync(RECOVERY_TIMEOUT).await?;
    disks = outage(&mut fixture.cluster, disks, &others).await?;
    ensure!(fixture.writable_after(Mono::now()).await? != *next);

    // The former primary has just been rewound.
    disks.push(start(fixture.cluster.node_mut(next)).await?);
    fixture.cluster.wait_all_in_sync(RECOVERY_TIMEOUT).await?;
    outage(&mut fixture.cluster, disks, &names).await?;
    fixture.writable_after(Mono::now()).await?;
    fixture.finish().await.map(drop)
}
