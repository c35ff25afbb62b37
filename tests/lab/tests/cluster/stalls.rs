//! Tests a machine that is frozen externally, and a disk that is slow but working.

use crate::cli_helpers::epoch;
use crate::disks::{mount_ext4, run_on_host};
use crate::fixture::{Fixture, RECOVERY_TIMEOUT, check_history, stop_writer};
use anyhow::{Context, Result, ensure};
use lab::{Cluster, DEADLINE, Lab, Node, Target, Writer, WriterOptions, wait_until};
use nix::sys::signal::Signal;
use std::path::Path;
use std::process::{Child, Command};
use std::time::Duration;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn frozen_machine_acknowledges_no_lost_write_after_thaw() -> Result<()> {
    let lab = Lab::new()?;
    let fixture = Fixture::start(&lab, "standstill", |cluster| cluster.timing("lan-fast")).await?;
    let old_primary = fixture.first_primary.clone();
    let address = fixture.cluster.node(&old_primary).pg_address()?;
    // These clients stay connected with a long timeout, and write as soon as the machine resumes.
    let pinned = Writer::start(
        Target::One(address),
        WriterOptions {
            first_client: 100,
            statement: 2 * RECOVERY_TIMEOUT,
            ..WriterOptions::default()
        },
    );
    pinned.wait_for_acks(50, DEADLINE).await?;
    let frozen_at = fixture.cluster.node(&old_primary).host().freeze()?;
    let new_primary = wait_until("another node is primary", RECOVERY_TIMEOUT, || async {
        for name in &fixture.standbys {
            if fixture.cluster.node(name).endpoint_is_ok("/primary").await {
                return Ok(name.clone());
            }
        }
        anyhow::bail!("no standby has become primary")
    })
    .await?;
    fixture
        .writer
        .wait_for_ack_after(frozen_at, RECOVERY_TIMEOUT)
        .await?;
    fixture.cluster.node(&old_primary).host().thaw()?;
    let primary = fixture.cluster.wait_all_in_sync(RECOVERY_TIMEOUT).await?;
    ensure!(
        new_primary != old_primary,
        "the frozen machine is still the primary"
    );
    let mut history = stop_writer(fixture.writer).await?;
    let pinned = pinned.stop().await;
    history.acks.extend(pinned.acks);
    history.unknown.extend(pinned.unknown);
    history.acks.sort_by_key(|ack| ack.acked);
    check_history(&fixture.cluster, &primary, &history).await
}

/// Freezes a node's disk most of the time, until this value is dropped.
struct SlowDisk(Child);

impl SlowDisk {
    /// Runs the script in its own session and for a bounded time, because a process that waits for a frozen disk cannot
    /// be killed.
    fn start(node: &Node, disk: &Path) -> Result<SlowDisk> {
        const SCRIPT: &str = "trap '' HUP INT; trap 'fsfreeze -u \"$1\"; exit' TERM; i=0; \
            while [ $i -lt 600 ]; do fsfreeze -f \"$1\"; sleep 0.2; fsfreeze -u \"$1\"; sleep 0.05; i=$((i + 1)); done";
        let init = node.host().unshare_pid().context("the node is powered off")?;
        let init = lab::processes::children_of(init as i32)
            .first()
            .context("the host has no init process")?
            .pid;
        let child = Command::new("setsid")
            .args([
                "--wait",
                "nsenter",
                "--mount",
                "--target",
                &init.to_string(),
                "sh",
                "-c",
                SCRIPT,
                "slow",
            ])
            .arg(disk)
            .spawn()
            .context("cannot run setsid")?;
        Ok(SlowDisk(child))
    }
}

impl Drop for SlowDisk {
    fn drop(&mut self) {
        let _ = lab::processes::signal(self.0.id() as i32, Signal::SIGTERM);
        let _ = self.0.wait();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn slow_disk_is_measured_and_causes_no_failover() -> Result<()> {
    let lab = Lab::new()?;
    let mut cluster = Cluster::builder(&lab, "slowdisk").timing("lan-fast").build()?;
    let node = cluster.node_mut("n1");
    let disk = node.config.node.state_dir.with_file_name("disk");
    node.config.node.state_dir = disk.join("state");
    if let Some(postgres) = &mut node.config.postgres {
        postgres.data_dir = disk.join("data");
    }
    if !mount_ext4(node, &disk, "600M").await? {
        return Ok(());
    }
    let fixture = Fixture::from_cluster(cluster).await?;
    ensure!(
        fixture.first_primary == "n1",
        "the first node must be the initial primary"
    );
    let epoch_before = epoch(&fixture.cluster).await?;
    let node = fixture.cluster.node("n1");
    let slow = SlowDisk::start(node, &disk)?;
    // n1 would first wait for its audit log, and so would write each entry just after the disk has thawed.
    let other = fixture.cluster.node("n2").peer_address().to_string();
    wait_until(
        "the agent has measured the slow fsync",
        RECOVERY_TIMEOUT,
        || async {
            // Each command appends an entry to the Raft log.
            for command in ["pause", "resume"] {
                fixture.cluster.pgctl_ok(&["--endpoint", &other, command]).await?;
            }
            let page = node.http("/metrics").await?.body;
            let line = page
                .lines()
                .find(|line| line.starts_with("pgctl_raft_log_fsync_p99_seconds"))
                .context("a metric")?;
            let seconds: f64 = line.rsplit(' ').next().unwrap_or_default().parse()?;
            ensure!(seconds > 0.1, "{line}");
            Ok(())
        },
    )
    .await?;
    // Wait for many lease durations.
    tokio::time::sleep(Duration::from_secs(8)).await;
    fixture.writer.wait_for_acks(100, DEADLINE).await?;
    drop(slow);
    run_on_host(
        fixture.cluster.node("n1"),
        "touch",
        &[&disk.join("works").display().to_string()],
    )?;
    ensure!(
        epoch(&fixture.cluster).await? == epoch_before,
        "the primary changed: {}",
        fixture.cluster.pgctl_ok(&["history"]).await?
    );
    fixture.finish().await?;
    Ok(())
}
