//! Tests servers that are running but hung, out of connections, or crashing repeatedly.
//!
//! `pgctl explain --node` names a node's failing checks by the condition that should hold, such as `server-works`. The
//! epoch rises with each promotion, so an unchanged epoch means that there was no failover.

use crate::cli_helpers::{epoch, wait_for_explanation};
use crate::disks::wait_for_new_primary;
use crate::fixture::{Fixture, RECOVERY_TIMEOUT, check_history, stop_writer};
use anyhow::{Context, Result, ensure};
use lab::{DEADLINE, Lab, Mono, sql, wait_until};
use nix::sys::signal::Signal;
use std::io::Write;
use std::time::Duration;
use tokio_postgres::NoTls;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn hung_postmaster_is_replaced_after_sessions_close() -> Result<()> {
    let lab = Lab::new()?;
    let fixture = Fixture::start(&lab, "hang", |cluster| cluster.timing("lan-fast")).await?;
    let (first_primary, epoch_before) = (fixture.first_primary.clone(), epoch(&fixture.cluster).await?);
    fixture
        .cluster
        .node(&first_primary)
        .signal_postmaster(Signal::SIGSTOP)?;
    // Existing sessions keep committing. Only new connections notice the hang.
    fixture.writer.wait_for_acks(20, DEADLINE).await?;
    wait_for_explanation(
        &fixture.cluster,
        &first_primary,
        &["server-works", "a new session"],
        RECOVERY_TIMEOUT,
    )
    .await?;
    // Wait longer than `hang_after_ms`.
    tokio::time::sleep(Duration::from_secs(7)).await;
    ensure!(
        epoch(&fixture.cluster).await? == epoch_before,
        "a primary that commits was replaced"
    );
    // Once the clients' sessions are closed, nothing shows that the server works, and it must be replaced.
    let history = stop_writer(fixture.writer).await?;
    wait_for_new_primary(&fixture.cluster, &first_primary).await?;
    let new_primary = fixture.cluster.wait_all_in_sync(RECOVERY_TIMEOUT).await?;
    check_history(&fixture.cluster, &new_primary, &history).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[allow(clippy::disallowed_methods, reason = "an independent client")]
async fn connection_exhaustion_causes_no_failover() -> Result<()> {
    // Several times `hang_after_ms`.
    const OBSERVATION_TIME: Duration = Duration::from_secs(4);
    let lab = Lab::new()?;
    let fixture = Fixture::start(&lab, "crowd", |cluster| cluster.timing("lan-fast")).await?;
    fixture
        .cluster
        .pgctl_ok(&["config", "set", "hang_after_ms=1000"])
        .await?;
    let epoch_before = epoch(&fixture.cluster).await?;
    let address = fixture.cluster.node(&fixture.first_primary).pg_address()?;
    let mut connections = Vec::new();
    // These superuser connections also use up the reserved slots.
    while let Ok((client, connection)) = sql::config(address).connect(NoTls).await {
        connections.push((client, tokio::spawn(connection)));
        ensure!(connections.len() < 200, "the server never rejects a connection");
    }
    wait_for_explanation(
        &fixture.cluster,
        &fixture.first_primary,
        &["connections-are-free"],
        RECOVERY_TIMEOUT,
    )
    .await?;
    tokio::time::sleep(OBSERVATION_TIME).await;
    ensure!(
        sql::config(address).connect(NoTls).await.is_err(),
        "a connection slot was still free, so the test is inconclusive"
    );
    fixture.writer.wait_for_acks(20, DEADLINE).await?;
    ensure!(
        fixture.cluster.primary().await? == fixture.first_primary,
        "the primary moved"
    );
    ensure!(
        epoch(&fixture.cluster).await? == epoch_before,
        "connection exhaustion caused a new epoch"
    );
    let explanation = fixture
        .cluster
        .pgctl_ok(&["explain", "--node", &fixture.first_primary])
        .await?;
    ensure!(
        !explanation.contains("server-works"),
        "the server counts as hung: {explanation}"
    );
    drop(connections);
    wait_until("connections are available again", RECOVERY_TIMEOUT, || async {
        let explanation = fixture
            .cluster
            .pgctl_ok(&["explain", "--node", &fixture.first_primary])
            .await?;
        ensure!(!explanation.contains("connections-are-free"), "{explanation}");
        Ok(())
    })
    .await?;
    fixture.finish().await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn killed_backend_loses_no_commit() -> Result<()> {
    let lab = Lab::new()?;
    let fixture = Fixture::start(&lab, "backend", |cluster| cluster.timing("lan-fast")).await?;
    let primary = fixture.cluster.node(&fixture.first_primary);
    let clients = "SELECT pid FROM pg_stat_activity WHERE backend_type = 'client backend' AND pid <> pg_backend_pid() \
                   AND application_name NOT LIKE 'pgctl%'";
    let rows = primary.sql(clients).await?;
    let backend = rows.into_iter().flatten().flatten().next();
    let backend: i32 = backend.context("no client is connected")?.parse()?;
    let backend = primary
        .host()
        .outer_pid(backend)
        .context("the backend is not running")?;
    let killed = Mono::now();
    lab::processes::signal(backend, Signal::SIGKILL)?;
    fixture.writable_after(killed).await?;
    fixture.cluster.wait_all_in_sync(RECOVERY_TIMEOUT).await?;
    fixture.finish().await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn crashing_primary_is_replaced_and_restarted_with_backoff() -> Result<()> {
    let lab = Lab::new()?;
    let mut fixture = Fixture::start(&lab, "loop", |cluster| cluster.timing("lan-fast")).await?;
    let victim = fixture.standbys[0].clone();
    // The server keeps running, but its next start fails. Edit the file directly, because the agent would revert a
    // setting that it wrote itself.
    let postgres = fixture.cluster.node(&victim).config.postgres.as_ref();
    let conf_path = postgres.context("a data node")?.data_dir.join("postgresql.conf");
    let original_conf = std::fs::read_to_string(&conf_path)?;
    let mut file = std::fs::OpenOptions::new().append(true).open(&conf_path)?;
    writeln!(file, "\nshared_preload_libraries = 'no_such_library'")?;
    fixture
        .cluster
        .pgctl_ok(&["switchover", "--to", &victim, "--yes"])
        .await?;
    fixture.cluster.wait_all_in_sync(RECOVERY_TIMEOUT).await?;
    fixture.cluster.node(&victim).signal_postmaster(Signal::SIGKILL)?;
    // The backends outlive the postmaster briefly and may still acknowledge writes, so wait for the new primary first.
    wait_for_new_primary(&fixture.cluster, &victim).await?;
    fixture
        .writer
        .wait_for_ack_after(Mono::now(), RECOVERY_TIMEOUT)
        .await?;
    wait_for_explanation(&fixture.cluster, &victim, &["server-stays-up"], RECOVERY_TIMEOUT).await?;
    let starts = |fixture: &Fixture| {
        let log = fixture.cluster.node(&victim).log_tail(100_000);
        log.matches("started PostgreSQL").count()
    };
    let before = starts(&fixture);
    // Without the backoff, there would be several starts per second.
    tokio::time::sleep(Duration::from_secs(5)).await;
    let new_starts = starts(&fixture) - before;
    ensure!(new_starts <= 2, "{new_starts} starts within five seconds");
    std::fs::write(&conf_path, original_conf)?;
    restart_agent(&mut fixture, &victim).await?;
    fixture.finish().await?;
    Ok(())
}

async fn restart_agent(fixture: &mut Fixture, name: &str) -> Result<()> {
    fixture.cluster.node(name).signal_agent(Signal::SIGTERM)?;
    wait_until("the agent has exited", RECOVERY_TIMEOUT, || async {
        ensure!(
            fixture.cluster.node(name).agent_pid().is_none(),
            "the agent is still running"
        );
        Ok(())
    })
    .await?;
    fixture.cluster.node_mut(name).start().await
}
