//! Tests that no standby restores the WAL that a failover has discarded from an archive that the operator manages.

use super::{
    HISTORY_IS_ARCHIVED, archive_with_cp, base_backup, directory, timeline, with_shared_archive,
    write_and_archive,
};
use crate::cli_helpers::events;
use crate::fixture::{RECOVERY_TIMEOUT, start_in_sync, wait_for_value};
use crate::site_safety::two_sites;
use anyhow::{Context, Result, ensure};
use lab::{Cluster, Lab, sql, wait_until};
use std::net::SocketAddr;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

const ROWS: &str = "SELECT string_agg(name, ',' ORDER BY name) FROM t";

/// Creates the table in a new segment, so that the fork is inside that one.
async fn create_table(server: SocketAddr) -> Result<()> {
    for statement in [
        "SELECT pg_switch_wal()",
        "CHECKPOINT",
        "CREATE TABLE t AS SELECT 'before' AS name",
    ] {
        sql::query(server, statement).await?;
    }
    Ok(())
}

/// Silences all `count` WAL senders without closing their connections, as a power loss does.
async fn stop_wal_senders(server: SocketAddr, count: usize) -> Result<()> {
    let senders = "SELECT string_agg(active_pid::text, ' ') FROM pg_replication_slots";
    wait_until("all WAL senders are stopped", RECOVERY_TIMEOUT, || async {
        let pids = sql::value(server, senders).await?;
        ensure!(pids.split(' ').count() == count, "a standby is reconnecting");
        // The process IDs are those of the server's namespace.
        let stop = format!("COPY (SELECT) TO PROGRAM 'cat >/dev/null; kill -STOP {pids}'");
        sql::query(server, &stop).await.map(drop)
    })
    .await
}

/// Commits a row that only `server` has, and waits until its segment is in the archive. Returns that file.
async fn archive_local_commit(server: SocketAddr, archive: &Path) -> Result<PathBuf> {
    sql::query(
        server,
        "SET synchronous_commit = local; INSERT INTO t VALUES ('local')",
    )
    .await?;
    let segment = sql::value(server, "SELECT pg_walfile_name(pg_switch_wal())").await?;
    wait_until("the segment is archived", RECOVERY_TIMEOUT, || async {
        ensure!(
            std::fs::metadata(archive.join(&segment))?.len() == 16 << 20,
            "it is incomplete"
        );
        Ok(archive.join(&segment))
    })
    .await
}

/// Makes `primary` remove its current segment, as it does once an absent node has exceeded its slot's budget.
async fn recycle_current_segment(primary: SocketAddr) -> Result<()> {
    let segment = sql::value(primary, "SELECT pg_walfile_name(pg_current_wal_lsn())").await?;
    let exists = format!("SELECT count(*) FROM pg_ls_waldir() WHERE name = '{segment}'");
    wait_until("the segment is recycled", RECOVERY_TIMEOUT, || async {
        for statement in [
            "SELECT pg_logical_emit_message(true, 'filler', ''), pg_switch_wal()",
            "SELECT pg_drop_replication_slot(slot_name) FROM pg_replication_slots WHERE NOT active",
            "CHECKPOINT",
        ] {
            sql::query(primary, statement).await?;
        }
        ensure!(
            sql::value(primary, &exists).await? == "0",
            "{segment} is still there"
        );
        Ok(())
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn neither_a_surviving_nor_a_rewound_standby_restores_it() -> Result<()> {
    let lab = Lab::with_hosts()?;
    let (archive, failed) = (directory(&lab, "archive")?, directory(&lab, "failed")?);
    // The archive fails once for each file that is named in `failed`.
    let restore = format!(
        "! rm {}/%f 2>/dev/null && cp {}/%f %p",
        failed.display(),
        archive.display()
    );
    let mut cluster = archive_with_cp(Cluster::builder(&lab, "discarded"), &archive)
        .parameter("restore_command", &restore)
        .timing("default")
        .build()?;
    let (former, server) = start_in_sync(&mut cluster).await?;
    create_table(server).await?;
    stop_wal_senders(server, 2).await?;
    archive_local_commit(server, &archive).await?;
    cluster.isolate(&former)?;
    cluster.node_mut(&former).power_off()?;

    let primary = cluster.wait_all_in_sync(RECOVERY_TIMEOUT).await?;
    let primary = cluster.node(&primary).pg_address()?;
    sql::query(primary, "INSERT INTO t VALUES ('after')").await?;
    let rows = sql::value(primary, ROWS).await?;
    assert_eq!(rows, "after,before", "the failover has discarded no WAL");
    for node in cluster.nodes().iter().filter(|node| node.name() != former) {
        wait_for_value(node.pg_address()?, ROWS, &rows).await?;
    }
    assert_eq!(events(&cluster, "diverged-wal-kept").await?, Vec::<String>::new());

    let fork_segment = sql::value(primary, "SELECT pg_walfile_name(pg_current_wal_lsn())").await?;
    recycle_current_segment(primary).await?;
    std::fs::write(failed.join(fork_segment), "")?;
    cluster.heal()?;
    cluster.node_mut(&former).start().await?;
    cluster.wait_all_in_sync(RECOVERY_TIMEOUT).await?;
    wait_for_value(server, ROWS, &rows).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_standby_that_has_missed_the_failover_does_not_restore_it() -> Result<()> {
    let lab = Lab::with_hosts()?;
    let archive = directory(&lab, "archive")?;
    let mut cluster = with_shared_archive(Cluster::builder(&lab, "absent"), &archive)
        .data_nodes(5)
        .timing("default")
        .build()?;
    let (former, server) = start_in_sync(&mut cluster).await?;
    let absent = cluster
        .nodes()
        .iter()
        .find(|node| node.name() != former)
        .context("a standby")?;
    let (absent, standby) = (absent.name().to_owned(), absent.pg_address()?);
    create_table(server).await?;
    wait_for_value(standby, ROWS, "before").await?;
    cluster.node_mut(&absent).power_off()?;
    cluster.wait_all_in_sync(RECOVERY_TIMEOUT).await?;
    let is_listed = format!("SELECT current_setting('synchronous_standby_names') ~ '{absent}_'");
    wait_for_value(server, &is_listed, "f").await?;
    stop_wal_senders(server, 3).await?;
    archive_local_commit(server, &archive).await?;
    cluster.isolate(&former)?;
    cluster.node_mut(&former).power_off()?;
    let primary = cluster.wait_all_in_sync(RECOVERY_TIMEOUT).await?;
    sql::query(
        cluster.node(&primary).pg_address()?,
        "INSERT INTO t VALUES ('after')",
    )
    .await?;

    // Its agent starts the server for the former primary, and hears of no other.
    cluster.isolate_from_peers(&absent)?;
    cluster.node_mut(&absent).start().await?;
    let has_tried_archive = "SELECT current_setting('restore_command') <> '' AND wait_event IN \
        ('RecoveryWalStream', 'RecoveryRetrieveRetryInterval') FROM pg_stat_activity WHERE backend_type = 'startup'";
    wait_for_value(standby, has_tried_archive, "t").await?;
    assert_eq!(sql::value(standby, ROWS).await?, "before");
    cluster.heal()?;
    wait_for_value(standby, ROWS, "after,before").await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_standby_that_cannot_stream_restores_the_running_primarys_wal() -> Result<()> {
    let lab = Lab::with_hosts()?;
    let archive = directory(&lab, "archive")?;
    let mut cluster = with_shared_archive(Cluster::builder(&lab, "behind"), &archive).build()?;
    let (former, server) = start_in_sync(&mut cluster).await?;
    let mut others = cluster
        .nodes()
        .iter()
        .map(|node| node.name().to_owned())
        .filter(|name| *name != former);
    let (absent, successor) = others.next().zip(others.next()).context("two standbys")?;
    cluster.node_mut(&absent).power_off()?;
    create_table(server).await?;
    // The standby needs a whole segment of each timeline, and the one of the fork.
    recycle_current_segment(server).await?;
    cluster.wait_all_in_sync(RECOVERY_TIMEOUT).await?;
    cluster
        .pgctl_ok(&["switchover", "--to", &successor, "--yes"])
        .await?;
    let primary = cluster.node(&successor).pg_address()?;
    sql::query(primary, "INSERT INTO t VALUES ('after')").await?;
    recycle_current_segment(primary).await?;
    cluster.node_mut(&absent).start().await?;
    wait_for_value(cluster.node(&absent).pg_address()?, ROWS, "after,before").await?;
    let log = cluster.node(&absent).server_log_tail(1000);
    ensure!(log.contains("restored log file"), "{log}");
    Ok(())
}

/// Returns a source that has failed over, its stopped standby cluster, and the archived segment with discarded WAL.
async fn source_after_failover(lab: &Lab) -> Result<(Cluster, Cluster, PathBuf)> {
    let archive = directory(lab, "archive")?;
    let (mut east, mut west) = two_sites(lab, |cluster| {
        with_shared_archive(cluster, &archive).timing("default")
    })
    .await?;
    let (source, standby) = (east.node("n1").pg_address()?, west.node("n1").pg_address()?);
    create_table(source).await?;
    wait_for_value(standby, ROWS, "before").await?;
    west.node_mut("n1").power_off()?;

    // A copy plays the former primary: it continues the old timeline, and archives the segment of the fork.
    let mut former = base_backup(&east).await?;
    let ended = timeline(source).await?;
    east.node_mut("n1").power_off()?;
    east.node_mut("n1").start().await?;
    east.wait_for_primary(RECOVERY_TIMEOUT).await?;
    assert!(timeline(source).await? > ended);
    let settings = format!(
        "max_connections = {}\narchive_mode = on\narchive_command = 'cp %p {}/%f'",
        // A higher value would restart the standby.
        sql::value(source, "SHOW max_connections").await?,
        archive.display()
    );
    std::fs::write(former.data_dir().join("postgresql.conf"), settings)?;
    former.start().await?;
    let discarded = archive_local_commit(former.address, &archive).await?;
    wait_for_value(source, HISTORY_IS_ARCHIVED, "t").await?;
    sql::query(source, "INSERT INTO t VALUES ('after')").await?;
    Ok((east, west, discarded))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_standby_cluster_does_not_restore_it_in_place_of_the_new_timelines_segment() -> Result<()> {
    let lab = Lab::new()?;
    let (_east, mut west, _) = source_after_failover(&lab).await?;
    west.node_mut("n1").start().await?;
    wait_for_value(west.node("n1").pg_address()?, ROWS, "after,before").await?;
    assert_eq!(events(&west, "diverged-wal-kept").await?, Vec::<String>::new());
    Ok(())
}

/// Returns a source that has failed over, and its standby cluster, which has replayed the discarded WAL from `pg_wal`.
async fn standby_cluster_past_the_fork(lab: &Lab) -> Result<(Cluster, Cluster)> {
    let (east, mut west, discarded) = source_after_failover(lab).await?;
    let node = west.node_mut("n1");
    // As if it had streamed the segment up to its last commit, and lost power before the replay. With the final switch
    // record, the server would request the next segment, which the source would refuse.
    let mut wal = std::fs::read(&discarded)?;
    std::fs::remove_file(&discarded)?;
    let last_byte = wal.iter().rposition(|byte| *byte != 0).context("a record")?;
    wal[last_byte] ^= 0xFF;
    let path = node
        .data_dir()?
        .join("pg_wal")
        .join(discarded.file_name().context("a segment")?);
    std::fs::write(&path, wal)?;
    let owner = std::fs::metadata(node.data_dir()?)?;
    std::os::unix::fs::chown(&path, Some(owner.uid()), Some(owner.gid()))?;
    node.start().await?;
    wait_for_value(node.pg_address()?, ROWS, "before,local").await?;
    Ok((east, west))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_standby_cluster_that_replays_it_from_pg_wal_is_rewound() -> Result<()> {
    let lab = Lab::new()?;
    let (east, west) = standby_cluster_past_the_fork(&lab).await?;
    // Without the privileges for a rewind, the node would be reinitialized.
    sql::query(east.node("n1").pg_address()?, "ALTER ROLE site SUPERUSER").await?;
    wait_for_value(west.node("n1").pg_address()?, ROWS, "after,before").await?;
    let log = west.node("n1").log_tail(1000);
    ensure!(
        log.contains("rewind completed") && !log.contains("set aside"),
        "{log}"
    );
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_standby_cluster_that_restarts_past_the_fork_returns_to_its_source() -> Result<()> {
    let lab = Lab::new()?;
    let (_east, mut west) = standby_cluster_past_the_fork(&lab).await?;
    let node = west.node_mut("n1");
    let standby = node.pg_address()?;
    let has_new_segment = "SELECT written_lsn > receive_start_lsn FROM pg_stat_wal_receiver";
    wait_for_value(standby, has_new_segment, "t").await?;
    // This moves the minimum recovery point past the fork.
    sql::query(standby, "CHECKPOINT").await?;
    node.power_off()?;
    node.start().await?;
    wait_for_value(standby, ROWS, "after,before").await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_foreign_history_file_stops_neither_the_replay_nor_the_start_of_a_standby_cluster() -> Result<()> {
    const COUNT: &str = "SELECT count(*) FROM t";
    let lab = Lab::new()?;
    let archive = directory(&lab, "archive")?;
    let (mut east, mut west) = two_sites(&lab, |cluster| {
        with_shared_archive(cluster, &archive).timing("default")
    })
    .await?;
    let (source, standby) = (write_and_archive(&east, 1).await?, west.node("n1").pg_address()?);
    wait_for_value(standby, COUNT, "1").await?;
    sql::query(source, "CHECKPOINT").await?;
    let current = timeline(source).await?;
    let own = std::fs::read_to_string(archive.join(format!("{current:08X}.history")))?;
    let foreign = format!("{own}\n{current}\t0/2000000\tx\n");
    std::fs::write(archive.join(format!("{:08X}.history", current + 1)), foreign)?;

    let end_stream = "SELECT pg_terminate_backend(pid) FROM pg_stat_replication";
    sql::query(source, "ALTER ROLE site NOLOGIN").await?;
    sql::query(source, end_stream).await?;
    write_and_archive(&east, 2).await?;
    wait_for_value(standby, COUNT, "2").await?;

    sql::query(standby, "CHECKPOINT").await?;
    west.node_mut("n1").power_off()?;
    write_and_archive(&east, 3).await?;
    west.node_mut("n1").start().await?;
    wait_for_value(standby, COUNT, "3").await?;

    // The source's next timeline skips the foreign one, and only the archive has it.
    east.node_mut("n1").power_off()?;
    east.node_mut("n1").start().await?;
    write_and_archive(&east, 4).await?;
    assert_eq!(timeline(source).await?, current + 2);
    wait_for_value(standby, COUNT, "4").await
}
