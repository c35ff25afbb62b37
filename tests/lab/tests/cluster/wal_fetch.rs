//! Tests WAL fetching by standbys: a lagging standby catches up without a reinitialization, and a hung store blocks
//! nothing.

use crate::archive::{create_repository_dir, newest_segment, wait_until_archived};
use crate::cli_helpers::events;
use crate::fixture::{Fixture, RECOVERY_TIMEOUT, check_history, stop_writer, wait_for_value};
use crate::rejoin::{diverge, ensure_diverged_table_is_gone};
use anyhow::{Context, Result, ensure};
use lab::{Cluster, Lab, Mono, sql, wait_until};
use scripted_store::ScriptedStore;
use serde_json::Value;
use std::fs;
use std::net::TcpListener;
use std::path::PathBuf;

/// More than a server keeps for a rewind (256 MiB) and for a slot (64 MiB here), in segments of 16 MiB.
const SEGMENTS_BEYOND_RETENTION: usize = 26;

async fn wal_status(cluster: &Cluster, node: &str) -> Result<Value> {
    let all: Value = serde_json::from_str(&cluster.pgctl_ok(&["wal", "status", "-o", "json"]).await?)?;
    let all = all.as_array().context("a list")?;
    let node_status = all.iter().find(|status| status["node"] == node);
    node_status
        .cloned()
        .with_context(|| format!("no answer of {node}: {all:?}"))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lagging_standby_catches_up_from_archive() -> Result<()> {
    let lab = Lab::new()?;
    let repository = create_repository_dir(&lab)?;
    let remote_store = ScriptedStore::start(lab.client_address()).await?;
    let cluster = Cluster::builder(&lab, "behind")
        .repository(&repository)
        .bucket("far", &remote_store.endpoint())
        .parameter("max_wal_size", "64MB")
        .parameter("min_wal_size", "32MB")
        .build()?;
    let mut fixture = Fixture::from_cluster(cluster).await?;
    fixture
        .cluster
        .pgctl_ok(&["config", "set", "slot_budget_bytes=67108864"])
        .await?;
    // While one standby is off, write WAL until the running nodes have removed the segments that it needs.
    let lagging = fixture.standbys[1].clone();
    fixture.cluster.node_mut(&lagging).power_off()?;
    let primary = fixture.cluster.node(&fixture.first_primary).pg_address()?;
    let start_segment = sql::value(primary, "SELECT pg_walfile_name(pg_current_wal_lsn())").await?;
    let fill_a_segment = async || -> Result<()> {
        sql::query(primary, "SELECT pg_logical_emit_message(true, 'lab', 'x')").await?;
        sql::query(primary, "SELECT pg_switch_wal()").await?;
        Ok(())
    };
    for _ in 0..SEGMENTS_BEYOND_RETENTION {
        fill_a_segment().await?;
    }
    let running = [fixture.first_primary.clone(), fixture.standbys[0].clone()];
    // Keeps writing WAL until both running nodes have removed `segment`.
    let wait_until_recycled = async |segment: &str| -> Result<()> {
        for name in &running {
            let address = fixture.cluster.node(name).pg_address()?;
            let dir = fixture.cluster.node(name).data_dir()?.join("pg_wal");
            wait_until(
                &format!("{name} has removed {segment}"),
                RECOVERY_TIMEOUT,
                || async {
                    // A standby removes WAL relative to the newest checkpoint that it has replayed, and its slots'
                    // limit is counted from there.
                    fill_a_segment().await?;
                    for address in [primary, address] {
                        sql::query(address, "CHECKPOINT").await?;
                    }
                    ensure!(!dir.join(segment).exists(), "the segment still exists");
                    Ok(())
                },
            )
            .await?;
        }
        Ok(())
    };
    wait_until_recycled(&start_segment).await?;
    // Damage a required segment in the repository that is tried first.
    let dir = newest_segment(&repository)?
        .parent()
        .context("the segment has no parent directory")?
        .to_owned();
    let mut archived_segments: Vec<PathBuf> = fs::read_dir(&dir)?
        .map(|it| Ok(it?.path()))
        .collect::<Result<_>>()?;
    archived_segments.sort();
    let start_index = archived_segments
        .iter()
        .position(|name| name.ends_with(&start_segment))
        .context("the start segment is not archived")?;
    // The lagging standby stopped at about `start_segment`, so it still needs a segment that comes a few later.
    let needed = &archived_segments[start_index + 3];
    // Peers are tried before repositories, so the segment must be gone from them.
    let name = needed.file_name().and_then(|name| name.to_str());
    wait_until_recycled(name.context("a name")?).await?;
    let mut damaged = fs::read(needed)?;
    let middle = damaged.len() / 2;
    damaged[middle] ^= 1;
    fs::write(needed, &damaged)?;
    // The standby must catch up despite the damage, and the damaged copy must be repaired.
    fixture.cluster.node_mut(&lagging).start().await?;
    fixture.cluster.wait_all_in_sync(RECOVERY_TIMEOUT).await?;
    wait_until("the damaged segment is repaired", RECOVERY_TIMEOUT, || async {
        ensure!(
            fs::read(needed).is_ok_and(|now| now != damaged),
            "the segment is still damaged"
        );
        Ok(())
    })
    .await?;
    let config = fixture.cluster.config_path("n1");
    let verify = ["backup", "verify", "--repository", "main", "--config", &config];
    fixture.cluster.pgctl_ok(&verify).await?;
    let status = wal_status(&fixture.cluster, &lagging).await?;
    let fetched = |field: &str| status[field].as_u64().unwrap_or(0);
    ensure!(
        fetched("fetched_from_repositories") >= 5,
        "the standby did not catch up from the archive: {status}"
    );
    let log = fs::read_to_string(fixture.cluster.node(&lagging).log_path())?;
    // The only base backup must be the one that created the standby.
    let copies = log.matches("started job=\"base backup\"").count();
    ensure!(
        copies == 1,
        "the standby was reinitialized: {copies} copies in total"
    );
    fixture.finish().await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn hung_store_does_not_delay_failover() -> Result<()> {
    let lab = Lab::new()?;
    let repository = create_repository_dir(&lab)?;
    // This listener accepts every connection and never responds.
    let hung = TcpListener::bind((lab.client_address(), 0))?;
    let cluster = Cluster::builder(&lab, "hungstore")
        .timing("lan-fast")
        .repository(&repository)
        .bucket("far", &format!("http://{}", hung.local_addr()?))
        .build()?;
    let mut fixture = Fixture::from_cluster(cluster).await?;
    let first_primary = fixture.first_primary.clone();
    let powered_off_at: Mono = fixture.cluster.node_mut(&first_primary).power_off()?;
    let new_primary = fixture.writable_after(powered_off_at).await?;
    ensure!(
        new_primary != first_primary,
        "a node without power cannot be the primary"
    );
    // The other standby follows the new primary, which is enough for commits to continue.
    fixture.writer.wait_for_acks(50, RECOVERY_TIMEOUT).await?;
    let history = stop_writer(fixture.writer).await?;
    check_history(&fixture.cluster, &new_primary, &history).await?;
    // The failover completed without any response from the store. The agent's `archive_standalone` tests show that a
    // standby's requests do not wait for a store timeout either.
    hung.set_nonblocking(true)?;
    hung.accept().context("no agent connected to the store")?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_that_lost_its_data_is_restored_from_a_backup() -> Result<()> {
    let lab = Lab::new()?;
    let repository = create_repository_dir(&lab)?;
    let cluster = Cluster::builder(&lab, "lostdata")
        .repository(&repository)
        .build()?;
    let mut fixture = Fixture::from_cluster(cluster).await?;
    fixture.cluster.pgctl_ok(&["backup", "create"]).await?;
    fixture.writer.wait_for_acks(50, RECOVERY_TIMEOUT).await?;
    // A standby that loses its data directory is restored from the backup.
    let lost = fixture.standbys[1].clone();
    fixture.cluster.node_mut(&lost).power_off()?;
    fs::remove_dir_all(fixture.cluster.node(&lost).data_dir()?)?;
    fixture.cluster.node_mut(&lost).start().await?;
    fixture.cluster.wait_all_in_sync(RECOVERY_TIMEOUT).await?;
    let messages = events(&fixture.cluster, "restored-from-backup").await?;
    ensure!(
        messages.len() == 1 && messages[0].starts_with(&lost),
        "{messages:?}\n{}",
        fixture.cluster.node(&lost).log_tail(30)
    );
    // Without a readable repository, the node is copied from another standby.
    fixture.cluster.node_mut(&lost).power_off()?;
    fs::remove_dir_all(fixture.cluster.node(&lost).data_dir()?)?;
    fs::rename(&repository, repository.with_extension("away"))?;
    fixture.cluster.node_mut(&lost).start().await?;
    fixture.cluster.wait_all_in_sync(RECOVERY_TIMEOUT).await?;
    let log = fs::read_to_string(fixture.cluster.node(&lost).log_path())?;
    let copy_log_line = log
        .lines()
        .rfind(|line| line.contains("base backup from a running server"));
    let copy_log_line = copy_log_line.context("the node took no base backup from a running server")?;
    let other_standby = fixture.cluster.node(&fixture.standbys[0]).pg_address()?;
    ensure!(
        copy_log_line.contains(&other_standby.port().to_string()),
        "the node was copied from the primary: {copy_log_line}"
    );
    fs::rename(repository.with_extension("away"), &repository)?;
    fixture.finish().await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_rewind_fetches_wal_that_its_node_has_recycled() -> Result<()> {
    let lab = Lab::new()?;
    let repository = create_repository_dir(&lab)?;
    let cluster = Cluster::builder(&lab, "recycled")
        .timing("lan-fast")
        .repository(&repository)
        .build()?;
    let mut fixture = Fixture::from_cluster(cluster).await?;
    let first_primary = fixture.first_primary.clone();
    let address = fixture.cluster.node(&first_primary).pg_address()?;
    let current_segment_sql = "SELECT pg_walfile_name(pg_current_wal_lsn())";
    // The last common checkpoint is a few segments before the timelines diverge.
    sql::query(address, "CHECKPOINT").await?;
    let checkpoint_segment = sql::value(address, current_segment_sql).await?;
    for _ in 0..3 {
        fixture.writer.wait_for_acks(20, RECOVERY_TIMEOUT).await?;
        sql::query(address, "SELECT pg_switch_wal()").await?;
    }
    wait_until_archived(&fixture.cluster, &first_primary).await?;
    let divergence_segment = sql::value(address, current_segment_sql).await?;
    // Cause a failover, and let the old primary's server write data that no standby has.
    diverge(&fixture).await?;
    // Make the node's crash recovery start after the divergence, so that it needs none of the removed segments.
    sql::query(address, "CHECKPOINT").await?;
    // Remove the segments between the common checkpoint and the divergence, which `pg_rewind` needs to read.
    let dir = fixture.cluster.node(&first_primary).data_dir()?.join("pg_wal");
    let mut removed = 0;
    for entry in fs::read_dir(&dir)?.flatten() {
        let name = entry.file_name().to_string_lossy().into_owned();
        // A segment's name has 24 hexadecimal digits, and the names sort in WAL order.
        if name.len() == 24 && name >= checkpoint_segment && name < divergence_segment {
            fs::remove_file(entry.path())?;
            removed += 1;
        }
    }
    ensure!(
        removed >= 3,
        "{removed} segments from {checkpoint_segment} to {divergence_segment}"
    );
    // The node must rejoin through a rewind that fetches the removed segments, without setting its data aside.
    fixture.cluster.node_mut(&first_primary).start().await?;
    fixture.cluster.wait_all_in_sync(RECOVERY_TIMEOUT).await?;
    ensure_diverged_table_is_gone(&fixture).await?;
    let kept = events(&fixture.cluster, "diverged-wal-kept").await?;
    ensure!(kept.len() == 1 && kept[0].starts_with(&first_primary), "{kept:?}");
    let set_aside_events = events(&fixture.cluster, "data-set-aside").await?;
    ensure!(
        set_aside_events.is_empty(),
        "the rewind failed: {set_aside_events:?}"
    );
    let status = wal_status(&fixture.cluster, &first_primary).await?;
    let fetched = |field: &str| status[field].as_u64().unwrap_or(0);
    ensure!(
        fetched("fetched_from_repositories") + fetched("fetched_from_peers") > 0,
        "nothing was fetched: {status}"
    );
    fixture.finish().await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_standby_that_crosses_a_promotion_through_the_repository_keeps_archiving() -> Result<()> {
    let lab = Lab::new()?;
    let mut cluster = Cluster::builder(&lab, "crossing")
        .repository(&create_repository_dir(&lab)?)
        .parameter("max_wal_size", "64MB")
        .parameter("min_wal_size", "64MB")
        .build()?;
    cluster.start().await?;
    let first_primary = cluster.wait_all_in_sync(RECOVERY_TIMEOUT).await?;
    cluster
        .pgctl_ok(&["config", "set", "slot_budget_bytes=64MB"])
        .await?;
    let mut others = cluster.names();
    others.retain(|name| *name != first_primary);
    let (new_primary, lagging) = (others[0].clone(), others[1].clone());

    // Write WAL until the standby has recycled segments.
    write_wal_until_removed_from(&cluster, &first_primary, &[&lagging]).await?;
    // While the standby is off, switch to a new timeline and remove the WAL around the fork from both running nodes.
    // The standby must then fetch it from the repository.
    cluster.node_mut(&lagging).power_off()?;
    let switchover = ["switchover", "--to", &new_primary, "--yes"];
    wait_until("the switchover succeeds", RECOVERY_TIMEOUT, || {
        cluster.pgctl_ok(&switchover)
    })
    .await?;
    write_wal_until_removed_from(&cluster, &new_primary, &[&first_primary, &new_primary]).await?;
    cluster.node_mut(&lagging).start().await?;
    cluster.wait_all_in_sync(RECOVERY_TIMEOUT).await?;
    write_wal_until_removed_from(&cluster, &new_primary, &[&lagging]).await?;

    // A recycled file that has the name of an old-timeline segment holds stale WAL. The standby must skip it, and must
    // not archive it or report it as damaged.
    let log = fs::read_to_string(cluster.node(&lagging).log_path())?;
    ensure!(
        log.contains("skipping a recycled WAL segment"),
        "the standby had no recycled segment at the fork"
    );
    for kind in ["wal-rejected", "wal-damaged"] {
        // There must be no event of this kind.
        assert_eq!(events(&cluster, kind).await?, [""; 0]);
    }
    Ok(())
}

/// Writes WAL until `nodes` have removed every segment up to the primary's current one, on all timelines.
async fn write_wal_until_removed_from(cluster: &Cluster, primary: &str, nodes: &[&str]) -> Result<()> {
    let primary = cluster.node(primary).pg_address()?;
    // Drop the first eight digits of a segment's name, which are its timeline.
    let current = sql::value(primary, "SELECT substr(pg_walfile_name(pg_current_wal_lsn()), 9)").await?;
    let count_old_segments_sql = format!(
        "SELECT count(*) FROM pg_ls_waldir() WHERE name ~ '^[0-9A-F]{{24}}$' AND substr(name, 9) <= '{current}' COLLATE \"C\""
    );
    for node in nodes {
        let address = cluster.node(node).pg_address()?;
        wait_until(
            &format!("{node} has removed {current}"),
            RECOVERY_TIMEOUT,
            || async {
                for _ in 0..3 {
                    sql::query(primary, "SELECT pg_logical_emit_message(true, 'lab', 'x')").await?;
                    sql::query(primary, "SELECT pg_switch_wal()").await?;
                }
                // A restartpoint at an earlier checkpoint would remove the old segments instead of recycling them.
                sql::query(primary, "CHECKPOINT").await?;
                let end = sql::value(primary, "SELECT pg_current_wal_flush_lsn()").await?;
                let has_replayed =
                    format!("SELECT NOT pg_is_in_recovery() OR pg_last_wal_replay_lsn() >= '{end}'");
                wait_for_value(address, &has_replayed, "t").await?;
                sql::query(address, "CHECKPOINT").await?;
                ensure!(
                    sql::value(address, &count_old_segments_sql).await? == "0",
                    "old segments remain"
                );
                Ok(())
            },
        )
        .await?;
    }
    Ok(())
}
