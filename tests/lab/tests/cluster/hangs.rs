//! Tests servers that are running but hung, out of connections, or crashing repeatedly.

use crate::disks::moved_from;
use crate::orders::{epoch, wait_explained};
use crate::scene::{RECOVERY, Scene, check, written};
use anyhow::{Context, Result, ensure};
use lab::{DEADLINE, Lab, Mono, sql, wait_until};
use nix::sys::signal::Signal;
use std::io::Write;
use std::time::Duration;
use tokio_postgres::NoTls;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stopped_postmaster_is_replaced_once_its_open_sessions_are_gone() -> Result<()> {
    let lab = Lab::new()?;
    let scene = Scene::start(&lab, "hang", |cluster| cluster.timing("lan-fast")).await?;
    let (first, before) = (scene.first.clone(), epoch(&scene.cluster).await?);
    scene.cluster.node(&first).signal_postmaster(Signal::SIGSTOP)?;
    // Existing sessions keep committing. Only new connections notice the hang.
    scene.writer.wait_for_acks(20, DEADLINE).await?;
    wait_explained(
        &scene.cluster,
        &first,
        &["server-works", "a new session"],
        RECOVERY,
    )
    .await?;
    // Wait longer than `hang_after_ms`.
    tokio::time::sleep(Duration::from_secs(7)).await;
    ensure!(
        epoch(&scene.cluster).await? == before,
        "a primary that commits was replaced"
    );
    let history = written(scene.writer).await?;
    moved_from(&scene.cluster, &first).await?;
    let second = scene.cluster.wait_all_in_sync(RECOVERY).await?;
    check(&scene.cluster, &second, &history).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[allow(clippy::disallowed_methods, reason = "an independent client")]
async fn a_primary_without_a_free_connection_is_left_alone() -> Result<()> {
    // Several times `hang_after_ms`.
    const LONG_ENOUGH: Duration = Duration::from_secs(4);
    let lab = Lab::new()?;
    let scene = Scene::start(&lab, "crowd", |cluster| cluster.timing("lan-fast")).await?;
    scene
        .cluster
        .pgctl_ok(&["config", "set", "hang_after_ms=1000"])
        .await?;
    let before = epoch(&scene.cluster).await?;
    let address = scene.cluster.node(&scene.first).pg_address()?;
    let mut crowd = Vec::new();
    // These superuser connections also use up the reserved slots.
    while let Ok((client, connection)) = sql::config(address).connect(NoTls).await {
        crowd.push((client, tokio::spawn(connection)));
        ensure!(crowd.len() < 200, "the server never rejects a connection");
    }
    wait_explained(&scene.cluster, &scene.first, &["connections-are-free"], RECOVERY).await?;
    tokio::time::sleep(LONG_ENOUGH).await;
    ensure!(
        sql::config(address).connect(NoTls).await.is_err(),
        "a connection slot was still free, so the test is inconclusive"
    );
    scene.writer.wait_for_acks(20, DEADLINE).await?;
    ensure!(scene.cluster.primary().await? == scene.first, "the primary moved");
    ensure!(
        epoch(&scene.cluster).await? == before,
        "connection exhaustion caused a new epoch"
    );
    let said = scene
        .cluster
        .pgctl_ok(&["explain", "--node", &scene.first])
        .await?;
    ensure!(
        !said.contains("server-works"),
        "the server counts as hung: {said}"
    );
    drop(crowd);
    wait_until("connections are available again", RECOVERY, || async {
        let said = scene
            .cluster
            .pgctl_ok(&["explain", "--node", &scene.first])
            .await?;
        ensure!(!said.contains("connections-are-free"), "{said}");
        Ok(())
    })
    .await?;
    scene.end().await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_backend_that_is_killed_takes_no_commit_with_it() -> Result<()> {
    let lab = Lab::new()?;
    let scene = Scene::start(&lab, "backend", |cluster| cluster.timing("lan-fast")).await?;
    let first = scene.cluster.node(&scene.first);
    let clients = "SELECT pid FROM pg_stat_activity WHERE backend_type = 'client backend' AND pid <> pg_backend_pid() \
                   AND application_name NOT LIKE 'pgctl%'";
    let rows = first.sql(clients).await?;
    let backend = rows.into_iter().flatten().flatten().next();
    let backend: i32 = backend.context("a client is connected")?.parse()?;
    let backend = first.host().outer_pid(backend).context("it runs")?;
    let killed = Mono::now();
    lab::processes::signal(backend, Signal::SIGKILL)?;
    scene.writable_after(killed).await?;
    scene.cluster.wait_all_in_sync(RECOVERY).await?;
    scene.end().await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_primary_that_does_not_stay_up_is_replaced_and_started_with_pauses() -> Result<()> {
    let lab = Lab::new()?;
    let mut scene = Scene::start(&lab, "loop", |cluster| cluster.timing("lan-fast")).await?;
    let victim = scene.others[0].clone();
    // The server keeps running, but its next start fails. Edit the file directly, because the agent would revert a
    // setting that it wrote itself.
    let postgres = scene.cluster.node(&victim).config.postgres.as_ref();
    let by_hand = postgres.context("a data node")?.data_dir.join("postgresql.conf");
    let before_that = std::fs::read_to_string(&by_hand)?;
    let mut file = std::fs::OpenOptions::new().append(true).open(&by_hand)?;
    writeln!(file, "\nshared_preload_libraries = 'no_such_library'")?;
    scene
        .cluster
        .pgctl_ok(&["switchover", "--to", &victim, "--yes"])
        .await?;
    scene.cluster.wait_all_in_sync(RECOVERY).await?;
    scene.cluster.node(&victim).signal_postmaster(Signal::SIGKILL)?;
    // The backends outlive the postmaster briefly and may still acknowledge writes, so wait for the new primary first.
    moved_from(&scene.cluster, &victim).await?;
    scene.writer.wait_for_ack_after(Mono::now(), RECOVERY).await?;
    wait_explained(&scene.cluster, &victim, &["server-stays-up"], RECOVERY).await?;
    let starts = |scene: &Scene| {
        let log = scene.cluster.node(&victim).log_tail(100_000);
        log.matches("started PostgreSQL").count()
    };
    let before = starts(&scene);
    // Without the backoff, there would be several starts per second.
    tokio::time::sleep(Duration::from_secs(5)).await;
    let meanwhile = starts(&scene) - before;
    ensure!(meanwhile <= 2, "{meanwhile} starts within five seconds");
    std::fs::write(&by_hand, before_that)?;
    restart_agent(&mut scene, &victim).await?;
    scene.end().await?;
    Ok(())
}

async fn restart_agent(scene: &mut Scene, name: &str) -> Result<()> {
    scene.cluster.node(name).signal_agent(Signal::SIGTERM)?;
    wait_until("the agent has ended", RECOVERY, || async {
        ensure!(scene.cluster.node(name).agent_pid().is_none(), "it still runs");
        Ok(())
    })
    .await?;
    scene.cluster.node_mut(name).start().await
}
