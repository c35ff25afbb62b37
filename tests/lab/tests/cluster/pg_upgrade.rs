//! Tests major upgrades that use `pg_upgrade`, including rollback and a second cutover.

use crate::scene::{RECOVERY, Scene};
use crate::upgrade_rig::{
    before_an_upgrade, clients_know, clients_of, led, logs, new_servers, start, status, two_versions,
    until_phase, writable,
};
use anyhow::{Context, Result, ensure};
use lab::{Lab, Mono, sql, verify, wait_until};
use nix::sys::signal::Signal;
use std::net::SocketAddr;
use std::time::Duration;

/// Objects that logical replication would not copy.
const CONTENT: &str = "
CREATE ROLE app LOGIN;
CREATE TABLE without_a_key (x int);
INSERT INTO without_a_key SELECT generate_series(1, 100);
CREATE MATERIALIZED VIEW counted AS SELECT count(*) FROM without_a_key;
SELECT lo_from_bytea(4711, 'a large object');
";
const SEEN: &str = "SELECT (SELECT count FROM counted) || ' ' || (SELECT count(*) FROM without_a_key)
    || ' ' || convert_from(lo_get(4711), 'UTF8') || ' ' || current_setting('work_mem')";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn clients_wait_for_pg_upgrade_and_can_go_back() -> Result<()> {
    let (old, new) = &two_versions()?;
    let lab = Lab::with_hosts()?;
    let mut scene = Scene::start(&lab, "link", |cluster| {
        cluster.postgres(old).data_nodes(2).witnesses(1).timing("default")
    })
    .await?;
    let olds = scene.cluster.pg_addresses();
    let news = new_servers(&olds);
    let all = [olds.clone(), news.clone()].concat();
    let first = scene.cluster.node(&scene.first).pg_address()?;
    sql::query(first, CONTENT).await?;
    sql::query(first, "ALTER SYSTEM SET work_mem = '7MB'").await?;
    sql::query(first, "SELECT pg_reload_conf()").await?;

    start(&scene, new, &["--pg-upgrade"]).await?;
    until_phase(&scene, "ready").await?;
    let before = clients_know(&mut scene, &all).await?;

    let cutover = ["upgrade", "cutover", "--yes"];
    let told = scene
        .cluster
        .pgctl_ok(&cutover)
        .await
        .with_context(|| logs(&scene))?;
    eprintln!("there: {told}");
    scene
        .writer
        .wait_for_ack_after(Mono::now(), RECOVERY)
        .await
        .with_context(|| logs(&scene))?;
    let second = writable(&all).await?;
    ensure!(news.contains(&second), "clients are still at {second}");
    let seen = sql::query(second, SEEN).await?;
    ensure!(
        seen[0][0].as_deref() == Some("100 100 a large object 7MB"),
        "{seen:?}"
    );
    // Every row acknowledged so far must be present in the new version.
    let kept = std::mem::replace(&mut scene.writer, clients_of(&all, 200))
        .stop()
        .await;
    for history in [&before, &kept] {
        let verdict = verify(second, history).await?;
        ensure!(
            verdict.lost.is_empty() && verdict.duplicates.is_empty(),
            "{verdict:?}"
        );
    }
    follows(second).await.with_context(|| logs(&scene))?;

    let refused = scene.cluster.pgctl(&["upgrade", "rollback", "--yes"]).await?;
    ensure!(
        !refused.status.success() && String::from_utf8_lossy(&refused.stderr).contains("--accept-data-loss"),
        "{refused:?}"
    );
    let back = ["upgrade", "rollback", "--yes", "--accept-data-loss"];
    scene
        .cluster
        .pgctl_ok(&back)
        .await
        .with_context(|| logs(&scene))?;
    scene.writer.wait_for_ack_after(Mono::now(), RECOVERY).await?;
    let third = writable(&all).await?;
    ensure!(olds.contains(&third), "clients are still at {third}");
    let verdict = verify(third, &before).await?;
    ensure!(verdict.lost.is_empty(), "{verdict:?}");
    let writer = clients_of(&all, 300);
    drop(std::mem::replace(&mut scene.writer, writer).stop().await);
    // The node whose files were shared by both versions is reinitialized.
    follows(third).await.with_context(|| logs(&scene))?;

    let again = || start(&scene, new, &["--pg-upgrade"]);
    wait_until("every node has removed the first attempt", RECOVERY, again).await?;
    until_phase(&scene, "ready").await?;
    an_agent_that_dies_at_work_costs_a_moment(&mut scene, &olds).await?;
    let told = scene
        .cluster
        .pgctl_ok(&cutover)
        .await
        .with_context(|| logs(&scene))?;
    eprintln!("there again: {told}");
    scene.cluster.pgctl_ok(&["upgrade", "finish", "--yes"]).await?;
    ensure!(status(&scene).await?["upgrade"]["phase"] == "finished");
    scene.writer.wait_for_ack_after(Mono::now(), RECOVERY).await?;
    let last = writable(&all).await?;
    ensure!(news.contains(&last), "clients are still at {last}");
    eprintln!("{}", scene.cluster.pgctl_ok(&["events"]).await?);
    let since = scene.writer.stop().await;
    for history in [&before, &since] {
        let verdict = verify(last, history).await?;
        ensure!(
            verdict.lost.is_empty() && verdict.duplicates.is_empty(),
            "{verdict:?}"
        );
    }
    Ok(())
}

/// Kills the agent while `pg_upgrade` is running. The restarted agent finds both servers down and the conversion
/// incomplete, and must restart the old version.
async fn an_agent_that_dies_at_work_costs_a_moment(scene: &mut Scene, olds: &[SocketAddr]) -> Result<()> {
    let primary = scene.cluster.wait_for_primary(RECOVERY).await?;
    let order = ["upgrade", "cutover", "--yes"];
    let killing = async {
        until_phase(scene, "converting").await?;
        let data = scene.cluster.node(&primary).data_dir()?;
        let beside = data.parent().context("it is in a folder")?;
        wait_until("pg_upgrade has the new server up", RECOVERY, || async {
            let mut entries = std::fs::read_dir(beside)?.flatten().map(|entry| entry.path());
            let place = entries.find(|path| path.extension().is_some_and(|ending| ending == "converting"));
            let place = place.context("it has not begun")?;
            ensure!(place.join("postmaster.pid").exists(), "not yet");
            Ok(())
        })
        .await?;
        scene.cluster.node(&primary).signal_agent(Signal::SIGKILL)
    };
    let (_, killed) = tokio::join!(
        tokio::time::timeout(Duration::from_secs(10), scene.cluster.pgctl(&order)),
        killing
    );
    killed.with_context(|| logs(scene))?;
    scene.cluster.node_mut(&primary).start().await?;
    scene
        .writer
        .wait_for_ack_after(Mono::now(), RECOVERY)
        .await
        .with_context(|| logs(scene))?;
    let server = writable(olds).await?;
    eprintln!(
        "{server} serves again: {}",
        status(scene).await?["upgrade"]["note"]
    );
    until_phase(scene, "ready").await
}

/// Waits until one standby is streaming.
async fn follows(primary: SocketAddr) -> Result<()> {
    wait_until("a standby follows", RECOVERY, || async {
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
const MORE: &str = "
CREATE TABLE goods (id int PRIMARY KEY, note text);
INSERT INTO goods SELECT n, 'x' || n FROM generate_series(1, 5000) n;
ALTER TABLE lab_writes REPLICA IDENTITY FULL;
CREATE EXTENSION pg_stat_statements;
";
const NEWEST: &str = "SELECT installed_version = default_version FROM pg_available_extensions WHERE name = 'pg_stat_statements'";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn files_are_copied_and_replication_goes_on_from_the_exact_point() -> Result<()> {
    let (old, new) = &two_versions()?;
    let lab = Lab::with_hosts()?;
    let mut scene = Scene::start(&lab, "files", |cluster| {
        before_an_upgrade(cluster, old)
            .parameter("max_prepared_transactions", "5")
            // Simulate a slow disk. An apply worker that waited for each flush could not keep up with the clients.
            .parameter("commit_delay", "10000")
            .parameter("commit_siblings", "0")
    })
    .await?;
    let olds = scene.cluster.pg_addresses();
    let news = new_servers(&olds);
    let all = [olds.clone(), news.clone()].concat();
    let first = scene.cluster.node(&scene.first).pg_address()?;
    sql::query(first, MORE).await?;
    sql::query(first, "CREATE DATABASE second").await?;
    clients_know(&mut scene, &all).await?;

    start(&scene, new, &["--copy-files"]).await?;
    // The clients write continuously. Every change after the copy must be replicated exactly once.
    until_phase(&scene, "following").await?;
    let both = || async { scene.cluster.pgctl_ok(&["upgrade", "compare"]).await };
    let compared = wait_until("both clusters can be compared", RECOVERY, both).await?;
    ensure!(
        compared.contains("goods, ") && !compared.contains("DIFFERS"),
        "{compared}"
    );

    let left = "BEGIN; INSERT INTO goods VALUES (-1, 'x'); PREPARE TRANSACTION 'left over'";
    sql::query(first, left).await?;
    let refused = scene.cluster.pgctl(&["upgrade", "cutover", "--yes"]).await?;
    let why = String::from_utf8_lossy(&refused.stderr);
    ensure!(
        !refused.status.success() && why.contains("could not start the cutover") && why.contains("left over"),
        "{refused:?}"
    );
    sql::query(first, "ROLLBACK PREPARED 'left over'").await?;

    let told = led(&scene, "cutover", "switched").await?;
    eprintln!("there: {told}");
    scene.writer.wait_for_ack_after(Mono::now(), RECOVERY).await?;
    let second = writable(&all).await?;
    ensure!(news.contains(&second), "clients are still at {second}");
    led(&scene, "rollback", "following").await?;
    scene.writer.wait_for_ack_after(Mono::now(), RECOVERY).await?;
    let back = writable(&all).await?;
    ensure!(olds.contains(&back), "clients are still at {back}");

    led(&scene, "cutover", "switched").await?;
    scene.cluster.pgctl_ok(&["upgrade", "finish", "--yes"]).await?;
    until_phase(&scene, "finished").await?;
    scene.writer.wait_for_ack_after(Mono::now(), RECOVERY).await?;
    let last = writable(&news).await?;
    ensure!(
        sql::value(last, NEWEST).await? == "t",
        "the extension is an old one"
    );
    let history = scene.writer.stop().await;
    let verdict = verify(last, &history).await?;
    ensure!(
        verdict.lost.is_empty() && verdict.duplicates.is_empty(),
        "{verdict:?}"
    );
    Ok(())
}

/// A table for a database with an ICU collation, and an extension that has a newer version after the upgrade.
const SORTED: &str = "
CREATE TABLE words (word text PRIMARY KEY);
INSERT INTO words VALUES ('Zebra'), ('Ähre'), ('apfel');
CREATE EXTENSION pg_stat_statements;
";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_single_server_goes_back_after_copies_and_stays_after_links() -> Result<()> {
    let (old, new) = &two_versions()?;
    let lab = Lab::with_hosts()?;
    let scene = Scene::start(&lab, "single", |cluster| {
        let cluster = cluster.postgres(old).data_nodes(1).timing("default");
        cluster
            .parameter("archive_mode", "on")
            .parameter("archive_command", "true")
    })
    .await?;
    let olds = scene.cluster.pg_addresses();
    let news = new_servers(&olds);
    let all = [olds.clone(), news.clone()].concat();
    let icu =
        "CREATE DATABASE sorted TEMPLATE template0 LOCALE_PROVIDER icu ICU_LOCALE 'de-AT' ENCODING 'UTF8'";
    sql::query(olds[0], icu).await?;
    sql::query_in(olds[0], "sorted", SORTED).await?;
    let subscription =
        "CREATE SUBSCRIPTION inbound CONNECTION 'host=/nonexistent' PUBLICATION p WITH (connect = false)";
    sql::query(olds[0], subscription).await?;

    let data_dir = scene.cluster.node("n1").data_dir()?;
    let to = lab::binaries::major_version(new);
    let rehearsal = std::path::PathBuf::from(format!("{}-{to}.rehearsal", data_dir.display()));
    std::fs::write(&rehearsal, "")?;
    let refused = start(&scene, new, &["--pg-upgrade=copy"])
        .await
        .err()
        .context("a refusal")?;
    ensure!(format!("{refused:?}").contains(".rehearsal"), "{refused:?}");
    std::fs::remove_file(rehearsal)?;

    // Whether the file system supports cloning must be reported before any downtime begins.
    start(&scene, new, &["--pg-upgrade=clone"]).await?;
    wait_until("it is known whether files can be cloned", RECOVERY, || async {
        let status = status(&scene).await?;
        let note = status["upgrade"]["note"].as_str().unwrap_or_default();
        let told = note.contains("could not clone") && note.contains("--pg-upgrade=copy");
        ensure!(status["upgrade"]["phase"] == "ready" || told, "{status}");
        Ok(())
    })
    .await?;
    scene.cluster.pgctl_ok(&["upgrade", "abort", "--yes"]).await?;

    wait_until("the first attempt is removed", RECOVERY, || {
        start(&scene, new, &["--pg-upgrade=copy"])
    })
    .await?;
    until_phase(&scene, "ready").await?;
    let refused = scene.cluster.pgctl(&["upgrade", "cutover", "--yes"]).await?;
    ensure!(
        String::from_utf8_lossy(&refused.stderr).contains("subscription:postgres:inbound"),
        "{refused:?}"
    );
    sql::query(olds[0], "ALTER SUBSCRIPTION inbound SET (slot_name = NONE)").await?;
    sql::query(olds[0], "DROP SUBSCRIPTION inbound").await?;
    // The postmaster waits for the archiver after its shutdown checkpoint, so it is killed and leaves its lock file.
    let archiver = "SELECT pid FROM pg_stat_activity WHERE backend_type = 'archiver'";
    let archiver = sql::value(olds[0], archiver).await?.parse()?;
    let archiver = scene.cluster.node("n1").host().outer_pid(archiver);
    lab::processes::signal(archiver.context("the archiver")?, Signal::SIGSTOP)?;
    scene.cluster.pgctl_ok(&["upgrade", "cutover", "--yes"]).await?;
    wait_until("the new version serves what was there", RECOVERY, || async {
        let server = writable(&all).await?;
        ensure!(news.contains(&server), "clients are still at {server}");
        let words = "SELECT string_agg(word, ' ' ORDER BY word) FROM words";
        let words = sql::query_in(server, "sorted", words).await?;
        ensure!(words[0][0].as_deref() == Some("Ähre apfel Zebra"), "{words:?}");
        let newest = sql::query_in(server, "sorted", NEWEST).await?;
        ensure!(
            newest[0][0].as_deref() == Some("t"),
            "the extension is an old one"
        );
        Ok(())
    })
    .await?;
    let back = ["upgrade", "rollback", "--yes", "--accept-data-loss"];
    scene.cluster.pgctl_ok(&back).await?;
    wait_until("the old version serves again", RECOVERY, || async {
        let server = writable(&all).await?;
        ensure!(olds.contains(&server), "clients are still at {server}");
        Ok(())
    })
    .await?;

    wait_until("the first attempt is removed", RECOVERY, || {
        start(&scene, new, &["--pg-upgrade=link"])
    })
    .await?;
    until_phase(&scene, "ready").await?;
    scene.cluster.pgctl_ok(&["upgrade", "cutover", "--yes"]).await?;
    let refused = scene.cluster.pgctl(&back).await?;
    let why = String::from_utf8_lossy(&refused.stderr);
    ensure!(
        !refused.status.success() && why.contains("cannot roll back") && why.contains("pgctl upgrade finish"),
        "{refused:?}"
    );
    scene.cluster.pgctl_ok(&["upgrade", "finish", "--yes"]).await?;
    let last = writable(&all).await?;
    ensure!(news.contains(&last), "clients are at {last}");
    Ok(())
}
