//! Tests major upgrades that use `pg_upgrade`, including rollback and a second cutover (the switch of clients to the
//! new version).
//!
//! With `--pg-upgrade`, the upgrade waits in the phase `ready`, and the cutover converts the data directory
//! (`converting`). With `--copy-files`, a converted copy catches up through logical replication (`following`) until the
//! cutover (`switched`).
//!
//! The fixture's *writer* is a group of clients that insert rows continuously. Stopping it returns its history of
//! acknowledged rows, which `verify` compares with a server. `switch_writer` replaces the writer with one for the given
//! servers, and returns the old one's history. `switch_clusters` runs a cutover or a rollback, which must reach the
//! given phase. `new_servers` returns the addresses of the new version's servers.

use crate::cli_helpers::expect_error_id;
use crate::fixture::{Fixture, RECOVERY_TIMEOUT};
use crate::upgrade_fixture::{
    logs, new_servers, start_upgrade, start_writer, switch_clusters, switch_writer, two_versions,
    upgradable_cluster, upgrade_status, wait_for_phase, writable_server,
};
use anyhow::{Context, Result, ensure};
use lab::{Lab, Mono, sql, verify, wait_until};
use nix::sys::signal::Signal;
use std::net::SocketAddr;
use std::time::Duration;

/// Objects that logical replication would not copy.
const UNREPLICATED_OBJECTS: &str = "
CREATE ROLE app LOGIN;
CREATE TABLE without_a_key (x int);
INSERT INTO without_a_key SELECT generate_series(1, 100);
CREATE MATERIALIZED VIEW counted AS SELECT count(*) FROM without_a_key;
SELECT lo_from_bytea(4711, 'a large object');
CREATE TABLE days (day int) PARTITION BY LIST (day);
CREATE TABLE other_days PARTITION OF days DEFAULT;
INSERT INTO days SELECT generate_series(1, 100);
";
const CONTENT_DIGEST: &str =
    "SELECT (SELECT count FROM counted) || ' ' || (SELECT count(*) FROM without_a_key)
    || ' ' || convert_from(lo_get(4711), 'UTF8') || ' ' || current_setting('work_mem')";

/// The first client numbers of the later writers, which keep their rows apart from those of the other writers.
const FIRST_CLIENT_AFTER_CUTOVER: u32 = 200;
const FIRST_CLIENT_AFTER_ROLLBACK: u32 = 300;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pg_upgrade_cuts_over_and_rolls_back() -> Result<()> {
    let (old_bin_dir, new_bin_dir) = &two_versions()?;
    let lab = Lab::with_hosts()?;
    let mut fixture = Fixture::start(&lab, "link", |cluster| {
        cluster
            .postgres(old_bin_dir)
            .data_nodes(2)
            .witnesses(1)
            .timing("default")
    })
    .await?;
    let old_servers = fixture.cluster.pg_addresses();
    let new_addresses = new_servers(&old_servers);
    let all_servers = [old_servers.clone(), new_addresses.clone()].concat();
    let old_primary = fixture.cluster.node(&fixture.first_primary).pg_address()?;
    sql::query(old_primary, UNREPLICATED_OBJECTS).await?;
    sql::query(old_primary, "ALTER SYSTEM SET work_mem = '7MB'").await?;
    sql::query(old_primary, "SELECT pg_reload_conf()").await?;

    start_upgrade(&fixture, new_bin_dir, &["--pg-upgrade"]).await?;
    wait_for_phase(&fixture, "ready").await?;
    // Replace the writer with one that knows the servers of both versions, and cut over.
    let early_history = switch_writer(&mut fixture, &all_servers).await?;

    let cutover = ["upgrade", "cutover", "--yes"];
    let output = fixture
        .cluster
        .pgctl_ok(&cutover)
        .await
        .with_context(|| logs(&fixture))?;
    eprintln!("cutover: {output}");
    fixture
        .writer
        .wait_for_ack_after(Mono::now(), RECOVERY_TIMEOUT)
        .await
        .with_context(|| logs(&fixture))?;
    let new_primary = writable_server(&all_servers).await?;
    ensure!(
        new_addresses.contains(&new_primary),
        "clients are still at {new_primary}"
    );
    let digest = sql::query(new_primary, CONTENT_DIGEST).await?;
    ensure!(
        digest[0][0].as_deref() == Some("100 100 a large object 7MB"),
        "{digest:?}"
    );
    let parent_statistics = "SELECT count(*) FROM pg_stats WHERE tablename = 'days'";
    crate::fixture::wait_for_value(new_primary, parent_statistics, "1").await?;
    // Every row acknowledged so far must be present in the new version.
    let cutover_history = std::mem::replace(
        &mut fixture.writer,
        start_writer(&all_servers, FIRST_CLIENT_AFTER_CUTOVER),
    )
    .stop()
    .await;
    for history in [&early_history, &cutover_history] {
        let verdict = verify(new_primary, history).await?;
        ensure!(
            verdict.lost.is_empty() && verdict.duplicates.is_empty(),
            "{verdict:?}"
        );
    }
    wait_for_streaming_standby(new_primary)
        .await
        .with_context(|| logs(&fixture))?;

    // A rollback discards what was written to the new version, so it needs explicit consent.
    let rollback = ["upgrade", "rollback", "--yes"];
    expect_error_id(&fixture.cluster, &rollback, "loses-data", &["--accept-data-loss"]).await?;
    let confirmed_rollback = ["upgrade", "rollback", "--yes", "--accept-data-loss"];
    fixture
        .cluster
        .pgctl_ok(&confirmed_rollback)
        .await
        .with_context(|| logs(&fixture))?;
    fixture
        .writer
        .wait_for_ack_after(Mono::now(), RECOVERY_TIMEOUT)
        .await?;
    let primary_after_rollback = writable_server(&all_servers).await?;
    ensure!(
        old_servers.contains(&primary_after_rollback),
        "clients are still at {primary_after_rollback}"
    );
    let verdict = verify(primary_after_rollback, &early_history).await?;
    ensure!(verdict.lost.is_empty(), "{verdict:?}");
    // The rollback discarded some of the current writer's rows, so replace it and ignore its history.
    let writer = start_writer(&all_servers, FIRST_CLIENT_AFTER_ROLLBACK);
    drop(std::mem::replace(&mut fixture.writer, writer).stop().await);
    // The former primary's files were hard-linked into the new version, so the old version cannot use them any more.
    // Wait until that node has been reinitialized as a standby.
    wait_for_streaming_standby(primary_after_rollback)
        .await
        .with_context(|| logs(&fixture))?;

    // Upgrade again. The first cutover is interrupted by a crash, and the second one completes.
    let restart_upgrade = || start_upgrade(&fixture, new_bin_dir, &["--pg-upgrade"]);
    wait_until(
        "every node has removed the first attempt",
        RECOVERY_TIMEOUT,
        restart_upgrade,
    )
    .await?;
    wait_for_phase(&fixture, "ready").await?;
    crash_agent_during_conversion(&mut fixture, &old_servers).await?;
    let output = fixture
        .cluster
        .pgctl_ok(&cutover)
        .await
        .with_context(|| logs(&fixture))?;
    eprintln!("second cutover: {output}");
    fixture.cluster.pgctl_ok(&["upgrade", "finish", "--yes"]).await?;
    ensure!(upgrade_status(&fixture).await?["upgrade"]["phase"] == "finished");
    fixture
        .writer
        .wait_for_ack_after(Mono::now(), RECOVERY_TIMEOUT)
        .await?;
    let final_primary = writable_server(&all_servers).await?;
    ensure!(
        new_addresses.contains(&final_primary),
        "clients are still at {final_primary}"
    );
    eprintln!("{}", fixture.cluster.pgctl_ok(&["events"]).await?);
    let later_history = fixture.writer.stop().await;
    for history in [&early_history, &later_history] {
        let verdict = verify(final_primary, history).await?;
        ensure!(
            verdict.lost.is_empty() && verdict.duplicates.is_empty(),
            "{verdict:?}"
        );
    }
    Ok(())
}

/// Kills the agent while `pg_upgrade` is running. The restarted agent finds both servers down and the conversion
/// incomplete, and must restart the old version.
async fn crash_agent_during_conversion(fixture: &mut Fixture, old_servers: &[SocketAddr]) -> Result<()> {
    let primary = fixture.cluster.wait_for_primary(RECOVERY_TIMEOUT).await?;
    let cutover_args = ["upgrade", "cutover", "--yes"];
    let killing = async {
        wait_for_phase(fixture, "converting").await?;
        let data = fixture.cluster.node(&primary).data_dir()?;
        let parent_dir = data.parent().context("the data directory has no parent")?;
        wait_until(
            "pg_upgrade has started the new server",
            RECOVERY_TIMEOUT,
            || async {
                // During the conversion, the new data directory has the extension `converting`.
                let mut entries = std::fs::read_dir(parent_dir)?.flatten().map(|entry| entry.path());
                let converting_dir = entries.find(|path| {
                    path.extension()
                        .is_some_and(|extension| extension == "converting")
                });
                let converting_dir = converting_dir.context("the conversion has not started")?;
                ensure!(
                    converting_dir.join("postmaster.pid").exists(),
                    "the new server is not running yet"
                );
                Ok(())
            },
        )
        .await?;
        fixture.cluster.node(&primary).signal_agent(Signal::SIGKILL)
    };
    // The cutover's result is ignored, because its agent is killed.
    let (_, killed) = tokio::join!(
        tokio::time::timeout(Duration::from_secs(10), fixture.cluster.pgctl(&cutover_args)),
        killing
    );
    killed.with_context(|| logs(fixture))?;
    fixture.cluster.node_mut(&primary).start().await?;
    fixture
        .writer
        .wait_for_ack_after(Mono::now(), RECOVERY_TIMEOUT)
        .await
        .with_context(|| logs(fixture))?;
    let server = writable_server(old_servers).await?;
    eprintln!(
        "{server} serves again: {}",
        upgrade_status(fixture).await?["upgrade"]["note"]
    );
    wait_for_phase(fixture, "ready").await
}

/// Waits until one standby is streaming.
async fn wait_for_streaming_standby(primary: SocketAddr) -> Result<()> {
    wait_until("a standby is streaming", RECOVERY_TIMEOUT, || async {
        let rows = sql::query(
            primary,
            "SELECT count(*) FROM pg_stat_replication WHERE state = 'streaming'",
        )
        .await?;
        ensure!(rows[0][0].as_deref() == Some("1"), "{rows:?}");
        Ok(())
    })
    .await
}

/// A table with an index, which a logical copy would have to rebuild, and an extension.
const INDEXED_TABLE: &str = "
CREATE TABLE goods (id int PRIMARY KEY, note text);
INSERT INTO goods SELECT n, 'x' || n FROM generate_series(1, 5000) n;
ALTER TABLE lab_writes REPLICA IDENTITY FULL;
CREATE EXTENSION pg_stat_statements;
";
const EXTENSION_IS_CURRENT: &str = "SELECT installed_version = default_version FROM pg_available_extensions WHERE name = 'pg_stat_statements'";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn copy_files_upgrade_replicates_from_exact_lsn() -> Result<()> {
    let (old_bin_dir, new_bin_dir) = &two_versions()?;
    let lab = Lab::with_hosts()?;
    let mut fixture = Fixture::start(&lab, "files", |cluster| {
        upgradable_cluster(cluster, old_bin_dir)
            .parameter("max_prepared_transactions", "5")
            // Simulate a slow disk. An apply worker that waited for each flush could not keep up with the clients.
            .parameter("commit_delay", "10000")
            .parameter("commit_siblings", "0")
    })
    .await?;
    let old_servers = fixture.cluster.pg_addresses();
    let new_addresses = new_servers(&old_servers);
    let all_servers = [old_servers.clone(), new_addresses.clone()].concat();
    let old_primary = fixture.cluster.node(&fixture.first_primary).pg_address()?;
    sql::query(old_primary, INDEXED_TABLE).await?;
    sql::query(old_primary, AUDIT_TRIGGER).await?;
    sql::query(old_primary, "CREATE DATABASE second").await?;
    switch_writer(&mut fixture, &all_servers).await?;

    start_upgrade(&fixture, new_bin_dir, &["--copy-files"]).await?;
    // The clients write continuously. Every change after the copy must be replicated exactly once.
    wait_for_phase(&fixture, "following").await?;
    let compare = || async { fixture.cluster.pgctl_ok(&["upgrade", "compare"]).await };
    let compared = wait_until("both clusters can be compared", RECOVERY_TIMEOUT, compare).await?;
    ensure!(
        compared.contains("goods, ") && !compared.contains("DIFFERS"),
        "{compared}"
    );

    // A prepared transaction blocks the cutover.
    let prepare_transaction = "BEGIN; INSERT INTO goods VALUES (-1, 'x'); PREPARE TRANSACTION 'left over'";
    sql::query(old_primary, prepare_transaction).await?;
    let refused = fixture.cluster.pgctl(&["upgrade", "cutover", "--yes"]).await?;
    let stderr = String::from_utf8_lossy(&refused.stderr);
    ensure!(
        !refused.status.success()
            && stderr.contains("could not start the cutover")
            && stderr.contains("left over"),
        "{refused:?}"
    );
    sql::query(old_primary, "ROLLBACK PREPARED 'left over'").await?;

    // Cut over, roll back, and cut over again, without losing a row.
    let output = switch_clusters(&fixture, "cutover", "switched").await?;
    eprintln!("cutover: {output}");
    fixture
        .writer
        .wait_for_ack_after(Mono::now(), RECOVERY_TIMEOUT)
        .await?;
    let new_primary = writable_server(&all_servers).await?;
    ensure!(
        new_addresses.contains(&new_primary),
        "clients are still at {new_primary}"
    );
    switch_clusters(&fixture, "rollback", "following").await?;
    fixture
        .writer
        .wait_for_ack_after(Mono::now(), RECOVERY_TIMEOUT)
        .await?;
    let primary_after_rollback = writable_server(&all_servers).await?;
    ensure!(
        old_servers.contains(&primary_after_rollback),
        "clients are still at {primary_after_rollback}"
    );
    // The old cluster has been a subscriber meanwhile.
    fixture.cluster.pgctl_ok(&["upgrade", "compare"]).await?;

    switch_clusters(&fixture, "cutover", "switched").await?;
    fixture.cluster.pgctl_ok(&["upgrade", "finish", "--yes"]).await?;
    wait_for_phase(&fixture, "finished").await?;
    fixture
        .writer
        .wait_for_ack_after(Mono::now(), RECOVERY_TIMEOUT)
        .await?;
    let final_primary = writable_server(&new_addresses).await?;
    ensure!(
        sql::value(final_primary, EXTENSION_IS_CURRENT).await? == "t",
        "the extension was not updated"
    );
    let history = fixture.writer.stop().await;
    let verdict = verify(final_primary, &history).await?;
    ensure!(
        verdict.lost.is_empty() && verdict.duplicates.is_empty(),
        "{verdict:?}"
    );
    Ok(())
}

/// The upgrade's own schema changes must not add rows to the table of only one cluster.
const AUDIT_TRIGGER: &str = "
CREATE TABLE ddl_log (id serial PRIMARY KEY, tag text);
CREATE FUNCTION log_ddl() RETURNS event_trigger LANGUAGE plpgsql SECURITY DEFINER
    AS $$BEGIN INSERT INTO public.ddl_log (tag) VALUES (tg_tag); END$$;
CREATE EVENT TRIGGER log_ddl ON ddl_command_end EXECUTE FUNCTION log_ddl();
";

/// A table for a database with an ICU collation, and an extension that has a newer version after the upgrade.
const ICU_TABLE: &str = "
CREATE TABLE words (word text PRIMARY KEY);
INSERT INTO words VALUES ('Zebra'), ('Ähre'), ('apfel');
CREATE EXTENSION pg_stat_statements;
";

/// Tries the three ways in which `pg_upgrade` transfers files: `clone` is aborted, `copy` is rolled back after its
/// cutover, and `link` is finished.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn single_server_rolls_back_after_copy_but_not_link() -> Result<()> {
    let (old_bin_dir, new_bin_dir) = &two_versions()?;
    let lab = Lab::with_hosts()?;
    let fixture = Fixture::start(&lab, "single", |cluster| {
        let cluster = cluster.postgres(old_bin_dir).data_nodes(1).timing("default");
        cluster
            .parameter("archive_mode", "on")
            .parameter("archive_command", "true")
    })
    .await?;
    let old_servers = fixture.cluster.pg_addresses();
    let new_addresses = new_servers(&old_servers);
    let all_servers = [old_servers.clone(), new_addresses.clone()].concat();
    let icu =
        "CREATE DATABASE sorted TEMPLATE template0 LOCALE_PROVIDER icu ICU_LOCALE 'de-AT' ENCODING 'UTF8'";
    sql::query(old_servers[0], icu).await?;
    sql::query_in(old_servers[0], "sorted", ICU_TABLE).await?;
    // This subscription blocks the first cutover below, until it is dropped.
    let subscription =
        "CREATE SUBSCRIPTION inbound CONNECTION 'host=/nonexistent' PUBLICATION p WITH (connect = false)";
    sql::query(old_servers[0], subscription).await?;

    let data_dir = fixture.cluster.node("n1").data_dir()?;
    let new_version = lab::binaries::major_version(new_bin_dir);
    // A leftover file at a path that the upgrade needs must prevent its start.
    let rehearsal = std::path::PathBuf::from(format!("{}-{new_version}.rehearsal", data_dir.display()));
    std::fs::write(&rehearsal, "")?;
    let refused = start_upgrade(&fixture, new_bin_dir, &["--pg-upgrade=copy"])
        .await
        .err()
        .context("the upgrade was not refused")?;
    ensure!(format!("{refused:?}").contains(".rehearsal"), "{refused:?}");
    std::fs::remove_file(rehearsal)?;

    // Whether the file system supports cloning must be reported before any downtime begins.
    start_upgrade(&fixture, new_bin_dir, &["--pg-upgrade=clone"]).await?;
    wait_until(
        "the status reports whether files can be cloned",
        RECOVERY_TIMEOUT,
        || async {
            let status = upgrade_status(&fixture).await?;
            let note = status["upgrade"]["note"].as_str().unwrap_or_default();
            let reported = note.contains("could not clone") && note.contains("--pg-upgrade=copy");
            ensure!(status["upgrade"]["phase"] == "ready" || reported, "{status}");
            Ok(())
        },
    )
    .await?;
    fixture.cluster.pgctl_ok(&["upgrade", "abort", "--yes"]).await?;

    // Upgrade with copies of the files. The start is refused until the aborted attempt has been cleaned up.
    wait_until("the first attempt is removed", RECOVERY_TIMEOUT, || {
        start_upgrade(&fixture, new_bin_dir, &["--pg-upgrade=copy"])
    })
    .await?;
    wait_for_phase(&fixture, "ready").await?;
    let refused = fixture.cluster.pgctl(&["upgrade", "cutover", "--yes"]).await?;
    ensure!(
        String::from_utf8_lossy(&refused.stderr).contains("subscription:postgres:inbound"),
        "{refused:?}"
    );
    sql::query(
        old_servers[0],
        "ALTER SUBSCRIPTION inbound SET (slot_name = NONE)",
    )
    .await?;
    sql::query(old_servers[0], "DROP SUBSCRIPTION inbound").await?;
    // Cut over with a frozen archiver. The postmaster waits for it after the shutdown checkpoint, so the postmaster is
    // killed and leaves its lock file. `outer_pid` translates the process ID from the node's namespace.
    let archiver = "SELECT pid FROM pg_stat_activity WHERE backend_type = 'archiver'";
    let archiver = sql::value(old_servers[0], archiver).await?.parse()?;
    let archiver = fixture.cluster.node("n1").host().outer_pid(archiver);
    lab::processes::signal(archiver.context("the archiver")?, Signal::SIGSTOP)?;
    fixture.cluster.pgctl_ok(&["upgrade", "cutover", "--yes"]).await?;
    lab::wait_for_rows(
        "the new version serves the existing data",
        RECOVERY_TIMEOUT,
        || async {
            let server = writable_server(&all_servers).await?;
            ensure!(new_addresses.contains(&server), "clients are still at {server}");
            let words = "SELECT string_agg(word, ' ' ORDER BY word) FROM words";
            let words = sql::query_in(server, "sorted", words).await?;
            ensure!(words[0][0].as_deref() == Some("Ähre apfel Zebra"), "{words:?}");
            let newest = sql::query_in(server, "sorted", EXTENSION_IS_CURRENT).await?;
            ensure!(
                newest[0][0].as_deref() == Some("t"),
                "the extension was not updated"
            );
            Ok(())
        },
    )
    .await?;
    // The old files were only copied, so a rollback works even without a standby.
    let rollback = ["upgrade", "rollback", "--yes", "--accept-data-loss"];
    fixture.cluster.pgctl_ok(&rollback).await?;
    wait_until("the old version serves again", RECOVERY_TIMEOUT, || async {
        let server = writable_server(&all_servers).await?;
        ensure!(old_servers.contains(&server), "clients are still at {server}");
        Ok(())
    })
    .await?;

    // Upgrade once more, with hard links.
    wait_until("the first attempt is removed", RECOVERY_TIMEOUT, || {
        start_upgrade(&fixture, new_bin_dir, &["--pg-upgrade=link"])
    })
    .await?;
    wait_for_phase(&fixture, "ready").await?;
    fixture.cluster.pgctl_ok(&["upgrade", "cutover", "--yes"]).await?;
    // With hard links and no standby, no copy of the old version remains, so a rollback is refused (`no-way-back`).
    expect_error_id(
        &fixture.cluster,
        &rollback,
        "no-way-back",
        &["pgctl upgrade finish"],
    )
    .await?;
    fixture.cluster.pgctl_ok(&["upgrade", "finish", "--yes"]).await?;
    let final_primary = writable_server(&all_servers).await?;
    ensure!(
        new_addresses.contains(&final_primary),
        "clients are at {final_primary}"
    );
    Ok(())
}
