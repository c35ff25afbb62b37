//! Tests full and frozen disks, and the limit on retained WAL. The ballast file is reserved space that the agent frees
//! when a volume is full.
//!
//! In JSON output, the field `trouble` holds a member's current error. `disk-has-room` and `disk-takes-writes`
//! are the IDs of the checks for free space and for a responsive disk.

mod missing_volumes;
mod power_loss;
mod reinit_checks;

use crate::cli_helpers::{events, member, wait_for_explanation};
use crate::fixture::{Fixture, RECOVERY_TIMEOUT};
use anyhow::{Context, Result, ensure};
use lab::{Cluster, Lab, Mono, Node, OsUser, wait_until};
use std::path::Path;

/// Mounts a tmpfs at `dir` on a node that has not started yet. The mount disappears on power-off. Reports a skip and
/// returns false if mounting is not possible.
pub async fn mount_tmpfs(node: &mut Node, dir: &Path, size: &str) -> Result<bool> {
    node.power_on().await?;
    std::fs::create_dir_all(dir)?;
    let owner = OsUser::for_servers()?;
    let options = format!("size={size},mode=755,uid={},gid={}", owner.uid, owner.gid);
    let dir = dir.to_str().context("the path is not UTF-8")?;
    let mounted = run_on_host(node, "mount", &["-t", "tmpfs", "-o", &options, "tmpfs", dir]);
    if let Err(why) = &mounted {
        lab::skip("mount", format!("{why:#}"));
    }
    Ok(mounted.is_ok())
}

pub fn run_on_host(node: &Node, program: &str, args: &[&str]) -> Result<String> {
    node.host().output(&OsUser::current()?, Path::new(program), args)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn copy_reports_full_disk_and_succeeds_after_resize() -> Result<()> {
    let lab = Lab::new()?;
    let mut cluster = Cluster::builder(&lab, "small").build()?;
    let disk = cluster.node("n3").data_dir()?.with_file_name("disk");
    if let Some(postgres) = &mut cluster.node_mut("n3").config.postgres {
        postgres.data_dir = disk.join("data");
    }
    if !mount_tmpfs(cluster.node_mut("n3"), &disk, "8m").await? {
        return Ok(());
    }
    cluster.start().await?;
    cluster.wait_in_sync(1, RECOVERY_TIMEOUT).await?;
    wait_until("the full disk is reported", RECOVERY_TIMEOUT, || async {
        let member_status = member(&cluster, "n3").await?.context("n3 is a member")?;
        let error = member_status["trouble"].as_str().unwrap_or_default();
        ensure!(error.contains("No space left on device"), "{member_status}");
        Ok(())
    })
    .await?;
    let dir = disk.to_str().context("the path is not UTF-8")?;
    run_on_host(cluster.node("n3"), "mount", &["-o", "remount,size=1g", dir])?;
    cluster.wait_in_sync(2, RECOVERY_TIMEOUT).await?;
    let member_status = member(&cluster, "n3").await?.context("n3 is a member")?;
    ensure!(
        member_status["trouble"] == "",
        "the error was not cleared: {member_status}"
    );
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lost_standbys_slot_stays_within_budget() -> Result<()> {
    const BUDGET: u64 = 64 << 20;
    // The agents make every server retain this much WAL for rewinds, regardless of slots.
    const MIN_RETAINED_WAL: u64 = 256 << 20;
    const SEGMENT: u64 = 16 << 20;
    let lab = Lab::new()?;
    let configure = |cluster: lab::ClusterBuilder| {
        cluster
            .parameter("max_wal_size", "64MB")
            .parameter("min_wal_size", "32MB")
    };
    let mut fixture = Fixture::start(&lab, "budget", configure).await?;
    fixture
        .cluster
        .pgctl_ok(&["config", "set", &format!("slot_budget_bytes={BUDGET}")])
        .await?;
    let lost_standby = fixture.standbys[0].clone();
    fixture.cluster.node_mut(&lost_standby).power_off()?;
    fixture.cluster.wait_in_sync(1, RECOVERY_TIMEOUT).await?;
    let primary = fixture.cluster.node(&fixture.first_primary);
    // Write 24 segments (384 MiB), which is more than the budget and the retained minimum together.
    for _ in 0..24 {
        primary
            .sql("SELECT pg_logical_emit_message(false, 'filler', ''), pg_switch_wal()")
            .await?;
    }
    wait_until("WAL beyond the budget is removed", RECOVERY_TIMEOUT, || async {
        primary.sql("CHECKPOINT").await?;
        let slot_bytes = lab::sql::value(
            primary.pg_address()?,
            "SELECT coalesce(max(pg_wal_lsn_diff(pg_current_wal_lsn(), restart_lsn)), 0)::bigint \
             FROM pg_replication_slots WHERE wal_status <> 'lost'",
        )
        .await?;
        ensure!(
            slot_bytes.parse::<u64>()? <= MIN_RETAINED_WAL + SEGMENT,
            "a slot keeps {slot_bytes} bytes"
        );
        let wal_bytes =
            lab::sql::value(primary.pg_address()?, "SELECT sum(size) FROM pg_ls_waldir()").await?;
        // Allow for recycled segments up to `max_wal_size` (four segments), and for the segment being written.
        ensure!(
            wal_bytes.parse::<u64>()? <= MIN_RETAINED_WAL + 4 * SEGMENT + SEGMENT,
            "pg_wal holds {wal_bytes} bytes"
        );
        Ok(())
    })
    .await?;
    // The WAL that the standby needs is gone, so it is reinitialized and its old data directory is set aside.
    fixture.cluster.node_mut(&lost_standby).start().await?;
    fixture.cluster.wait_all_in_sync(2 * RECOVERY_TIMEOUT).await?;
    let set_aside_events = events(&fixture.cluster, "data-set-aside").await?;
    ensure!(
        set_aside_events.len() == 1 && set_aside_events[0].starts_with(&lost_standby),
        "{set_aside_events:?}"
    );
    fixture.finish().await?;
    Ok(())
}

/// Returns the free space at `dir` on a node, in bytes.
fn free_bytes(node: &Node, dir: &str) -> Result<u64> {
    // `stat` prints the number of available blocks and the block size.
    let output = run_on_host(node, "stat", &["-f", "-c", "%a %S", dir])?;
    let numbers: Vec<u64> = output
        .split_whitespace()
        .map(str::parse)
        .collect::<Result<_, _>>()?;
    Ok(numbers.iter().product())
}

/// Waits until a node other than `first` is primary.
pub async fn wait_for_new_primary(cluster: &Cluster, first: &str) -> Result<String> {
    wait_until("another node is primary", RECOVERY_TIMEOUT, || async {
        let primary = cluster.primary().await?;
        ensure!(primary != first, "{first} is still the primary");
        Ok(primary)
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn full_wal_volume_triggers_switchover_and_frees_ballast() -> Result<()> {
    const FREE_BYTES_LEFT: u64 = 30 << 20;
    let lab = Lab::new()?;
    let mut cluster = Cluster::builder(&lab, "walfull").timing("lan-fast").build()?;
    let disk = cluster.node("n1").data_dir()?.with_file_name("disk");
    if let Some(postgres) = &mut cluster.node_mut("n1").config.postgres {
        postgres.data_dir = disk.join("data");
    }
    if !mount_tmpfs(cluster.node_mut("n1"), &disk, "800m").await? {
        return Ok(());
    }
    let fixture = Fixture::from_cluster(cluster).await?;
    ensure!(
        fixture.first_primary == "n1",
        "the first node must be the initial primary"
    );
    let dir = disk.to_str().context("the path is not UTF-8")?;
    let ballast = disk.join("data.pgctl-ballast");
    let ballast = ballast.to_str().context("the path is not UTF-8")?;
    run_on_host(fixture.cluster.node("n1"), "test", &["-s", ballast])
        .context("the ballast file was not created")?;
    // Leave so little free space that the agent hands the primary role over, but enough for the server to keep running.
    let filler = format!("{dir}/filler");
    let size = free_bytes(fixture.cluster.node("n1"), dir)? - FREE_BYTES_LEFT;
    run_on_host(
        fixture.cluster.node("n1"),
        "fallocate",
        &["-l", &size.to_string(), &filler],
    )?;
    wait_for_new_primary(&fixture.cluster, "n1").await?;
    wait_for_explanation(
        &fixture.cluster,
        "n1",
        &["disk-has-room", "Free disk space"],
        RECOVERY_TIMEOUT,
    )
    .await?;
    let history = fixture.cluster.pgctl_ok(&["history"]).await?;
    ensure!(history.contains("switchover"), "expected a switchover: {history}");
    // Fill the disk completely, so that the agent deletes the ballast file.
    let rest = format!("{dir}/rest");
    let _ = run_on_host(
        fixture.cluster.node("n1"),
        "dd",
        &["if=/dev/zero", &format!("of={rest}"), "bs=64k"],
    );
    wait_until("the ballast file is deleted", RECOVERY_TIMEOUT, || async {
        ensure!(
            run_on_host(fixture.cluster.node("n1"), "test", &["-e", ballast]).is_err(),
            "the ballast file still exists"
        );
        Ok(())
    })
    .await?;
    // Once there is space again, the agent recreates the ballast file.
    run_on_host(fixture.cluster.node("n1"), "rm", &[&filler, &rest])?;
    wait_until("the ballast file is recreated", RECOVERY_TIMEOUT, || async {
        run_on_host(fixture.cluster.node("n1"), "test", &["-s", ballast]).map(drop)
    })
    .await?;
    fixture.cluster.wait_all_in_sync(RECOVERY_TIMEOUT).await?;
    let member_status = member(&fixture.cluster, "n1").await?.context("n1 is a member")?;
    ensure!(
        member_status["disks"][0]["ballast_bytes"] != "0",
        "{member_status}"
    );
    fixture.finish().await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn primary_with_frozen_disk_loses_lease_and_rejoins() -> Result<()> {
    let lab = Lab::new()?;
    let mut cluster = Cluster::builder(&lab, "frozen").timing("lan-fast").build()?;
    let disk = cluster.node("n1").data_dir()?.with_file_name("disk");
    if let Some(postgres) = &mut cluster.node_mut("n1").config.postgres {
        postgres.data_dir = disk.join("data");
    }
    if !mount_ext4(cluster.node_mut("n1"), &disk, "600M").await? {
        return Ok(());
    }
    let fixture = Fixture::from_cluster(cluster).await?;
    ensure!(
        fixture.first_primary == "n1",
        "the first node must be the initial primary"
    );
    let dir = disk.to_str().context("the path is not UTF-8")?;
    run_on_host(fixture.cluster.node("n1"), "fsfreeze", &["-f", dir])?;
    let frozen_at = Mono::now();
    let outcome = async {
        let new_primary = wait_for_new_primary(&fixture.cluster, "n1").await?;
        fixture
            .writer
            .wait_for_ack_after(frozen_at, RECOVERY_TIMEOUT)
            .await?;
        wait_for_explanation(&fixture.cluster, "n1", &["disk-takes-writes"], RECOVERY_TIMEOUT).await?;
        anyhow::Ok(new_primary)
    }
    .await;
    // Unfreeze before checking the outcome, because a process that waits for a frozen file system cannot be killed.
    run_on_host(fixture.cluster.node("n1"), "fsfreeze", &["-u", dir])?;
    ensure!(
        outcome? != "n1",
        "the node with the frozen disk cannot be the primary"
    );
    fixture.finish().await?;
    Ok(())
}

/// Mounts an ext4 file system that can be frozen at `dir` on a node that has not started yet. Reports a skip and
/// returns false if that is not possible.
pub async fn mount_ext4(node: &mut Node, dir: &Path, size: &str) -> Result<bool> {
    node.power_on().await?;
    std::fs::create_dir_all(dir)?;
    let image = dir.with_extension("img");
    let (image, path) = (
        image.to_str().context("the path is not UTF-8")?,
        dir.to_str().context("the path is not UTF-8")?,
    );
    let owner = OsUser::for_servers()?;
    let result = run_on_host(node, "truncate", &["-s", size, image])
        .and_then(|_| run_on_host(node, "mkfs.ext4", &["-q", "-F", image]))
        .and_then(|_| run_on_host(node, "mount", &["-o", "loop", image, path]))
        .and_then(|_| run_on_host(node, "chown", &[&format!("{}:{}", owner.uid, owner.gid), path]))
        // The tests are pointless if freezing does not work.
        .and_then(|_| run_on_host(node, "fsfreeze", &["-f", path]))
        .and_then(|_| run_on_host(node, "fsfreeze", &["-u", path]));
    if let Err(why) = &result {
        lab::skip("fsfreeze", format!("{why:#}"));
    }
    Ok(result.is_ok())
}
