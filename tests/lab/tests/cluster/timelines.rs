//! Tests that stock PostgreSQL follows every promotion when it restores from an archive that the operator manages.
//!
//! PostgreSQL finds the newest timeline by probing consecutive history files, and stops at the first missing one. So
//! ordinary promotions skip no ID, and pgctl archives a placeholder file for each one that the others skip.
//!
//! Each test takes a backup, writes a numbered row after each promotion, and then recovers the backup on a server that
//! no agent manages. That server must end up with all rows.

mod discarded_wal;

use crate::cli_helpers::{events, run_pgctl};
use crate::fixture::{RECOVERY_TIMEOUT, start_in_sync, wait_for_value};
use crate::plain::PlainServer;
use crate::site_safety::{conninfo, two_sites};
use anyhow::{Context, Result, ensure};
use lab::{Cluster, ClusterBuilder, Lab, Node, binaries, sql, wait_until};
use nix::sys::signal::Signal;
use std::fs;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};

/// Returns whether pgctl has archived all history files up to the current timeline.
///
/// pgctl records that in a setting of the replication role, `pgctl.history_archived=SYSTEM_ID/TIMELINE`. The query
/// converts the first eight hexadecimal digits of the current WAL file name to the timeline ID, and looks for that ID
/// at the end of the role's settings.
const HISTORY_IS_ARCHIVED: &str = "SELECT rolconfig::text ~ ('/' || ('x' || left(pg_walfile_name(pg_current_wal_lsn()), 8))::bit(32)::int || '}') \
    FROM pg_roles WHERE rolname = 'pgctl_replication'";

/// Creates a directory in the lab that the servers can write to.
fn directory(lab: &Lab, name: &str) -> Result<PathBuf> {
    let path = lab.dir().join(name);
    lab.servers_run_as().make_dir(&path)?;
    Ok(path)
}

/// Archives with the command from PostgreSQL's manual, which fails on a file that is in the archive already.
fn archive_with_cp(cluster: ClusterBuilder, archive: &Path) -> ClusterBuilder {
    let command = format!("test ! -f {0}/%f && cp %p {0}/%f", archive.display());
    cluster
        .parameter("archive_mode", "on")
        .parameter("archive_command", &command)
}

/// Also restores from the archive.
fn with_shared_archive(cluster: ClusterBuilder, archive: &Path) -> ClusterBuilder {
    archive_with_cp(cluster, archive).parameter("restore_command", &format!("cp {}/%f %p", archive.display()))
}

/// Inserts a row with `id` on the primary, and waits until the archiver has nothing left to do. Returns the primary's
/// address.
async fn write_and_archive(cluster: &Cluster, id: u32) -> Result<SocketAddr> {
    let server = cluster
        .node(&cluster.wait_for_primary(RECOVERY_TIMEOUT).await?)
        .pg_address()?;
    sql::query(
        server,
        &format!("CREATE TABLE IF NOT EXISTS t (id int); INSERT INTO t VALUES ({id})"),
    )
    .await?;
    sql::query(server, "SELECT pg_switch_wal()").await?;
    wait_for_value(
        server,
        "SELECT count(*) FROM pg_ls_archive_statusdir() WHERE name LIKE '%.ready'",
        "0",
    )
    .await?;
    Ok(server)
}

/// Returns the connection string of the primary's Unix socket.
async fn socket_conninfo(cluster: &Cluster) -> Result<String> {
    let primary = cluster
        .node(&cluster.primary().await?)
        .config
        .postgres
        .as_ref()
        .context("a data node")?;
    Ok(format!(
        "host={} port={} user=postgres",
        primary.socket_dir.display(),
        primary.listen.port()
    ))
}

/// Copies the primary with `pg_basebackup` into a server that no agent manages, without starting it.
async fn base_backup(cluster: &Cluster) -> Result<PlainServer> {
    let copy = PlainServer::without_data(cluster.lab(), "copy", binaries::newest_postgres()?).await?;
    let source = socket_conninfo(cluster).await?;
    copy.run(
        "pg_basebackup",
        &[
            "-d",
            &source,
            "-c",
            "fast",
            "-N",
            "-D",
            &copy.data_dir().display().to_string(),
        ],
    )?;
    Ok(copy)
}

/// Recovers the copy with PostgreSQL's default target and the additional `postgresql.conf` lines in `settings`. Returns
/// the IDs of its rows, separated by commas.
async fn recover(copy: &mut PlainServer, settings: &str) -> Result<String> {
    fs::write(
        copy.data_dir().join("postgresql.conf"),
        format!("max_wal_senders = 64\n{settings}"),
    )?;
    fs::write(copy.data_dir().join("recovery.signal"), "")?;
    copy.start().await?;
    wait_for_value(copy.address, "SELECT pg_is_in_recovery()", "f").await?;
    sql::value(
        copy.address,
        "SELECT string_agg(id::text, ',' ORDER BY id) FROM t",
    )
    .await
}

/// Returns the `postgresql.conf` line that restores WAL from `archive`.
fn restore_with_cp(archive: &Path) -> String {
    format!("restore_command = 'cp {}/%f %p'", archive.display())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pgbackrest_restores_across_a_switchover_and_a_failover() -> Result<()> {
    let lab = Lab::new()?;
    // Use the oldest version, because Debian's pgBackRest supports Debian's own PostgreSQL.
    let bin_dir = binaries::postgres_bin_dirs()?.remove(0);
    let tool = format!(
        "pgbackrest --no-config --stanza=main --log-level-file=off --repo1-path={0} --lock-path={0}/lock",
        directory(&lab, "pgbackrest")?.display()
    );
    let mut cluster = Cluster::builder(&lab, "backrest")
        .postgres(&bin_dir)
        .timing("default")
        .parameter("archive_mode", "on")
        .parameter("archive_command", &format!("{tool} archive-push $PWD/%p"))
        .build()?;
    let (first_primary, address) = start_in_sync(&mut cluster).await?;
    let mut copy = PlainServer::without_data(&lab, "copy", bin_dir).await?;
    let run_pgbackrest = |args: String| {
        copy.host.output(
            lab.servers_run_as(),
            Path::new("/bin/sh"),
            &["-c", &format!("{tool} {args}")],
        )
    };
    let source = format!(
        "--pg1-path={0}/data --pg1-socket-path={0}/run --pg1-port={1}",
        cluster.node(&first_primary).host().dir().display(),
        address.port()
    );
    // Back up the first primary, with row 1.
    run_pgbackrest(format!("{source} stanza-create"))?;
    write_and_archive(&cluster, 1).await?;
    run_pgbackrest(format!("{source} --start-fast --compress-type=none backup"))?;

    // Write row 2 after a switchover.
    cluster.pgctl_ok(&["switchover", "--yes"]).await?;
    write_and_archive(&cluster, 2).await?;
    // Write row 3 after a failover.
    let second_primary = cluster.wait_all_in_sync(RECOVERY_TIMEOUT).await?;
    cluster.node_mut(&second_primary).power_off()?;
    let final_primary = write_and_archive(&cluster, 3).await?;
    wait_for_value(final_primary, HISTORY_IS_ARCHIVED, "t").await?;

    // The restore must follow both promotions.
    run_pgbackrest(format!("--pg1-path={} restore", copy.data_dir().display()))?;
    assert_eq!(recover(&mut copy, "").await?, "1,2,3");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pgbackrest_and_a_repository_restore_the_same_rows_across_a_switchover() -> Result<()> {
    let lab = Lab::new()?;
    let bin_dir = binaries::postgres_bin_dirs()?.remove(0);
    let tool = format!(
        "pgbackrest --no-config --stanza=main --log-level-file=off --repo1-path={0} --lock-path={0}/lock",
        directory(&lab, "pgbackrest")?.display()
    );
    let mut cluster = Cluster::builder(&lab, "both")
        .postgres(&bin_dir)
        .timing("default")
        .repository(&directory(&lab, "repository")?)
        .build()?;
    let (first_primary, address) = start_in_sync(&mut cluster).await?;
    let mut theirs = PlainServer::without_data(&lab, "theirs", bin_dir.clone()).await?;
    let mut ours = PlainServer::without_data(&lab, "ours", bin_dir).await?;
    let run_pgbackrest = |args: String| {
        theirs.host.output(
            lab.servers_run_as(),
            Path::new("/bin/sh"),
            &["-c", &format!("{tool} {args}")],
        )
    };
    let source = format!(
        "--pg1-path={0}/data --pg1-socket-path={0}/run --pg1-port={1}",
        cluster.node(&first_primary).host().dir().display(),
        address.port()
    );
    run_pgbackrest(format!("{source} stanza-create"))?;
    let setting = format!("postgres.pgctl.archive_command={tool} archive-push $PWD/%p");
    cluster.pgctl_ok(&["config", "set", &setting]).await?;
    write_and_archive(&cluster, 1).await?;
    run_pgbackrest(format!(
        "{source} --start-fast --compress-type=none --no-archive-mode-check backup"
    ))?;
    cluster.pgctl_ok(&["backup", "create"]).await?;
    write_and_archive(&cluster, 2).await?;
    cluster.pgctl_ok(&["switchover", "--yes"]).await?;
    write_and_archive(&cluster, 3).await?;

    run_pgbackrest(format!("--pg1-path={} restore", theirs.data_dir().display()))?;
    assert_eq!(recover(&mut theirs, "").await?, "1,2,3");
    let (into, config) = (
        ours.data_dir().display().to_string(),
        cluster.config_path(&first_primary),
    );
    cluster
        .pgctl_ok(&["restore", "--into", &into, "--config", &config])
        .await?;
    ours.start().await?;
    wait_for_value(ours.address, "SELECT pg_is_in_recovery()", "f").await?;
    assert_eq!(
        sql::value(
            ours.address,
            "SELECT string_agg(id::text, ',' ORDER BY id) FROM t"
        )
        .await?,
        "1,2,3"
    );
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn repairs_timeline_history_gaps_of_earlier_release() -> Result<()> {
    let lab = Lab::new()?;
    let archive = directory(&lab, "wal")?;
    let mut cluster = archive_with_cp(
        Cluster::builder(&lab, "gaps").data_nodes(2).witnesses(1),
        &archive,
    )
    // An archive that cannot be searched makes each promotion skip three timeline IDs.
    .parameter("restore_command", "case %f in *.history) exit 126;; esac; exit 1")
    .build()?;
    start_in_sync(&mut cluster).await?;
    let mut copy = base_backup(&cluster).await?;
    // After two switchovers, the archive has all history files up to that of timeline 10, and none of them was archived
    // twice.
    for id in [1, 2] {
        cluster.pgctl_ok(&["switchover", "--yes"]).await?;
        let server = write_and_archive(&cluster, id).await?;
        wait_for_value(server, HISTORY_IS_ARCHIVED, "t").await?;
        let failed = sql::value(server, "SELECT failed_count FROM pg_stat_archiver").await?;
        ensure!(failed == "0", "a file was archived twice");
    }

    // Recreate the state that release 869b924 leaves: no record of archived history files in the role's settings, and
    // no files for the skipped timelines in the archive. As variations, the archive keeps the file of the skipped
    // timeline 4, and the primary lacks that of timeline 3.
    let name = cluster.primary().await?;
    let primary = cluster.node_mut(&name);
    primary.sql("ALTER ROLE pgctl_replication RESET ALL").await?;
    for id in [3, 5, 7, 8, 9] {
        fs::remove_file(archive.join(format!("{id:08X}.history")))?;
    }
    fs::remove_file(primary.data_dir()?.join("pg_wal/00000003.history"))?;
    // The restarted agent must archive the missing files again, ending with that of timeline 9.
    primary.signal_agent(Signal::SIGTERM)?;
    primary.start().await?;
    wait_for_value(
        primary.pg_address()?,
        "SELECT last_archived_wal FROM pg_stat_archiver",
        "00000009.history",
    )
    .await?;
    write_and_archive(&cluster, 3).await?;
    assert_eq!(recover(&mut copy, &restore_with_cp(&archive)).await?, "1,2,3");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restore_follows_the_promotion_of_a_standby_cluster() -> Result<()> {
    let lab = Lab::new()?;
    let archive = directory(&lab, "wal")?;
    // `west` is the standby cluster of `east`. Both use the same archive.
    let (east, west) = two_sites(&lab, |cluster| archive_with_cp(cluster, &archive)).await?;
    let mut copy = base_backup(&east).await?;
    write_and_archive(&east, 1).await?;
    // Swap the roles of the two clusters.
    east.pgctl_ok(&["site", "follow", &conninfo(&west), "--yes"])
        .await?;
    west.pgctl_ok(&["site", "promote", "--yes"]).await?;
    write_and_archive(&west, 2).await?;
    assert_eq!(recover(&mut copy, &restore_with_cp(&archive)).await?, "1,2");
    Ok(())
}

/// Returns the timeline of the primary at `server`.
async fn timeline(server: SocketAddr) -> Result<u32> {
    let name = sql::value(server, "SELECT left(pg_walfile_name(pg_current_wal_lsn()), 8)").await?;
    Ok(u32::from_str_radix(&name, 16)?)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_archive_fed_only_by_pg_receivewal_restores_across_promotions() -> Result<()> {
    let lab = Lab::new()?;
    let archive = directory(&lab, "wal")?;
    let mut cluster = Cluster::builder(&lab, "stream").timing("default").build()?;
    let (_, first) = start_in_sync(&mut cluster).await?;
    sql::query(
        first,
        "SELECT pg_create_physical_replication_slot('stream', true)",
    )
    .await?;
    let mut copy = base_backup(&cluster).await?;
    for node in cluster.data_nodes() {
        let has_slot = "SELECT count(*) FROM pg_replication_slots WHERE slot_name = 'stream'";
        wait_for_value(node.pg_address()?, has_slot, "1").await?;
    }
    for id in 1..=3 {
        let primary = cluster.wait_all_in_sync(RECOVERY_TIMEOUT).await?;
        match id {
            2 => drop(cluster.pgctl_ok(&["switchover", "--yes"]).await?),
            3 => drop(cluster.node_mut(&primary).power_off()?),
            _ => {}
        }
        let server = write_and_archive(&cluster, id).await?;
        assert_eq!(timeline(server).await?, id + 1);
        let doctor = run_pgctl(&cluster, &["doctor", &socket_conninfo(&cluster).await?]).await?;
        ensure!(
            id == 1 || doctor.stdout.contains("physical slot stream"),
            "{}",
            doctor.stdout
        );
        // `pg_receivewal` stops only once it has WAL beyond this position.
        let end = sql::value(server, "SELECT pg_current_wal_lsn()").await?;
        sql::query(server, "CHECKPOINT").await?;
        let (source, archive) = (socket_conninfo(&cluster).await?, archive.display().to_string());
        let args = ["-d", &source, "-D", &archive, "-S", "stream", "-n", "-E", &end];
        copy.run("pg_receivewal", &args)?;
    }
    assert_eq!(recover(&mut copy, &restore_with_cp(&archive)).await?, "1,2,3");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_promotion_skips_the_timeline_that_a_restored_copy_has_archived() -> Result<()> {
    let lab = Lab::new()?;
    let archive = directory(&lab, "wal")?;
    let mut cluster = archive_with_cp(
        Cluster::builder(&lab, "taken").data_nodes(2).witnesses(1),
        &archive,
    )
    .parameter("restore_command", &format!("cp {}/%f %p", archive.display()))
    .build()?;
    start_in_sync(&mut cluster).await?;
    let mut copy = base_backup(&cluster).await?;
    write_and_archive(&cluster, 1).await?;
    fs::write(
        archive.join("00000003.history"),
        "1\t0/1000000\tx\n2\t0/2000000\tx\n",
    )?;
    cluster.pgctl_ok(&["switchover", "--yes"]).await?;
    let server = write_and_archive(&cluster, 2).await?;
    assert_eq!(timeline(server).await?, 4);
    assert_eq!(recover(&mut copy, &restore_with_cp(&archive)).await?, "1,2");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_follower_of_a_manual_promotion_is_not_taken_for_one_of_the_granted_timeline() -> Result<()> {
    let lab = Lab::new()?;
    let mut cluster = Cluster::builder(&lab, "twins")
        .data_nodes(4)
        .witnesses(1)
        .repository(&directory(&lab, "repository")?)
        .build()?;
    let (primary, _) = start_in_sync(&mut cluster).await?;
    let standbys = cluster.data_nodes().map(|node| node.name().to_owned());
    let standbys: Vec<String> = standbys.filter(|name| *name != primary).collect();
    let [target, promoted, follower] = standbys.as_slice() else {
        anyhow::bail!("expected three standbys");
    };
    let (promoted_at, follower_at) = (
        cluster.node(promoted).pg_address()?,
        cluster.node(follower).pg_address()?,
    );
    cluster
        .pgctl_ok(&["member", "tag", follower, &format!("replicatefrom={promoted}")])
        .await?;
    cluster.pgctl_ok(&["config", "set", "sync_standbys=1"]).await?;
    let streams = "SELECT count(*) FROM pg_stat_replication WHERE state = 'streaming'";
    wait_for_value(promoted_at, streams, "1").await?;
    write_and_archive(&cluster, 1).await?;

    // Without their agents, one standby is promoted, and the other follows it onto timeline 3.
    for name in [promoted, follower] {
        cluster.node(name).signal_agent(Signal::SIGKILL)?;
    }
    sql::query(promoted_at, "SELECT pg_promote()").await?;
    sql::query(
        promoted_at,
        "SET synchronous_commit = local; INSERT INTO t VALUES (99)",
    )
    .await?;
    wait_for_value(follower_at, "SELECT max(id) FROM t", "99").await?;
    cluster.pgctl_ok(&["switchover", "--to", target, "--yes"]).await?;
    let server = write_and_archive(&cluster, 2).await?;
    assert_eq!(timeline(server).await?, 3);

    for name in [promoted, follower] {
        cluster.node_mut(name).start().await?;
    }
    write_and_archive(&cluster, 3).await?;
    for node in cluster.data_nodes() {
        let rows = "SELECT string_agg(id::text, ',' ORDER BY id) FROM t";
        wait_for_value(node.pg_address()?, rows, "1,2,3").await?;
    }
    wait_until("both nodes are reported", RECOVERY_TIMEOUT, || async {
        ensure!(events(&cluster, "promoted-outside-pgctl").await?.len() == 2);
        Ok(())
    })
    .await
}

/// Returns the names of the files of timeline 3 in a node's `pg_wal`.
fn files_of_third_timeline(node: &Node) -> Result<Vec<String>> {
    let mut names = Vec::new();
    for entry in fs::read_dir(node.data_dir()?.join("pg_wal"))? {
        names.push(entry?.file_name().to_string_lossy().into_owned());
    }
    names.retain(|name| name.starts_with("00000003"));
    Ok(names)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_rewind_leaves_no_wal_under_the_names_of_the_next_timeline() -> Result<()> {
    let lab = Lab::new()?;
    let mut cluster = Cluster::builder(&lab, "leftover")
        .timing("default")
        .repository(&directory(&lab, "repository")?)
        .build()?;
    let (primary, _) = start_in_sync(&mut cluster).await?;
    let standbys = cluster.data_nodes().map(|node| node.name().to_owned());
    let standbys: Vec<String> = standbys.filter(|name| *name != primary).collect();
    let [promoted, target] = standbys.as_slice() else {
        anyhow::bail!("expected two standbys");
    };
    let promoted_at = cluster.node(promoted).pg_address()?;
    let server = write_and_archive(&cluster, 1).await?;
    sql::query(server, "CHECKPOINT; INSERT INTO t VALUES (2)").await?;
    wait_for_value(promoted_at, "SELECT max(id) FROM t", "2").await?;

    cluster.node(promoted).signal_agent(Signal::SIGKILL)?;
    sql::query(promoted_at, "SELECT pg_promote()").await?;
    let insert = "SET synchronous_commit = local; INSERT INTO t VALUES (99)";
    sql::query(promoted_at, insert).await?;
    ensure!(!files_of_third_timeline(cluster.node(promoted))?.is_empty());
    cluster.node_mut(promoted).start().await?;
    wait_until("the node is rewound", RECOVERY_TIMEOUT, || async {
        ensure!(events(&cluster, "diverged-wal-kept").await?.len() == 1);
        Ok(())
    })
    .await?;
    cluster.wait_all_in_sync(RECOVERY_TIMEOUT).await?;
    assert_eq!(files_of_third_timeline(cluster.node(promoted))?, [""; 0]);

    // No agent remembers the manual promotion, so the cluster's timeline 3 begins in the same segment.
    cluster.node_mut(promoted).power_off()?;
    cluster.node_mut(promoted).start().await?;
    cluster.wait_all_in_sync(RECOVERY_TIMEOUT).await?;
    cluster
        .pgctl_ok(&["member", "tag", target, "failover_priority=9"])
        .await?;
    cluster.node_mut(&primary).power_off()?;
    let target_at = cluster.node(target).pg_address()?;
    wait_for_value(target_at, "SELECT pg_is_in_recovery()", "f").await?;
    assert_eq!(timeline(write_and_archive(&cluster, 3).await?).await?, 3);
    let rows = "SELECT string_agg(id::text, ',' ORDER BY id) FROM t";
    wait_for_value(promoted_at, rows, "1,2,3").await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_starting_standby_cluster_restarts_for_higher_limits_in_the_archive() -> Result<()> {
    let lab = Lab::new()?;
    let archive = directory(&lab, "wal")?;
    let (mut east, mut west) = two_sites(&lab, |cluster| {
        with_shared_archive(cluster, &archive).timing("default")
    })
    .await?;
    west.node_mut("n1").power_off()?;
    let node = east.node_mut("n1");
    node.power_off()?;
    let postgres = node.config.postgres.as_mut().context("a data node")?;
    postgres
        .parameters
        .insert("max_connections".to_owned(), "77".to_owned());
    node.start().await?;
    let source = write_and_archive(&east, 1).await?;
    assert_eq!(sql::value(source, "SHOW max_connections").await?, "77");
    wait_for_value(source, HISTORY_IS_ARCHIVED, "t").await?;
    west.node_mut("n1").start().await?;
    wait_for_value(west.node("n1").pg_address()?, "SELECT count(*) FROM t", "1").await
}
