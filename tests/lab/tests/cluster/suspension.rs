//! Tests suspension: an expired lease freezes the primary, which resumes with its sessions unless another node has
//! taken over.
//!
//! The lease is the primary's time-limited permission to accept writes, which a majority of the agents must keep
//! renewing. When it expires, a packet filter blocks the server's traffic and the guard, a separate process, freezes
//! the server. An unchanged `pgctl history` shows that there was no failover.

use crate::fixture::{Fixture, RECOVERY_TIMEOUT};
use crate::partition::lab_with_network;
use anyhow::{Context, Result, ensure};
use lab::{Backend, Haproxy, Node, sql, wait_until};
use nix::sys::signal::Signal;
use std::time::{Duration, Instant};
use tokio_postgres::Client;

async fn connect(node: &Node) -> Result<Client> {
    sql::connect(node.pg_address()?).await
}

/// Leaves a transaction open whose commit would not wait for standbys, so that only the suspension can hold it back.
async fn open_transaction(node: &Node) -> Result<Client> {
    let client = connect(node).await?;
    client
        .batch_execute("BEGIN; SET LOCAL synchronous_commit = local; CREATE TABLE kept ()")
        .await?;
    Ok(client)
}

async fn wait_for_log(node: &Node, text: &str) -> Result<()> {
    wait_until(text, RECOVERY_TIMEOUT, || async {
        let log = node.log_tail(200);
        ensure!(log.contains(text), "{log}");
        Ok(())
    })
    .await
}

async fn history(fixture: &Fixture) -> Result<String> {
    fixture.cluster.pgctl_ok(&["history", "--steps"]).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_outage_between_all_agents_loses_no_session() -> Result<()> {
    let Some(lab) = lab_with_network() else {
        return Ok(());
    };
    let fixture = Fixture::start(&lab, "outage", |cluster| cluster.timing("default")).await?;
    let (primary, history_before) = (
        fixture.cluster.node(&fixture.first_primary),
        history(&fixture).await?,
    );
    let session = open_transaction(primary).await?;
    let backend = Backend {
        name: fixture.first_primary.clone(),
        postgres: primary.pg_address()?,
        http: primary.http_address(),
    };
    let proxy = Haproxy::start(&lab, &[backend]).await?;
    // Open idle sessions through HAProxy, which must survive too. They are a second apart, so that HAProxy's keepalive
    // probes for them begin at different moments of the outage.
    let mut idle = Vec::new();
    for _ in 0..5 {
        idle.push(sql::connect(proxy.read_write).await?);
        tokio::time::sleep(Duration::from_secs(1)).await;
    }
    for name in fixture.cluster.names() {
        fixture.cluster.isolate_from_peers(&name)?;
    }
    wait_for_log(primary, "suspended the server").await?;
    let mut commit = Box::pin(session.batch_execute("COMMIT"));
    // The commit must stay unanswered. With the time that the lease took to expire, this makes an outage of 8 s. That
    // is longer than `hang_after_ms`, after which an unresponsive server would normally count as hung.
    let early = tokio::time::timeout(Duration::from_secs(6), &mut commit).await;
    ensure!(early.is_err(), "a suspended server replied: {early:?}");
    ensure!(
        !primary.endpoint_is_ok("/primary").await,
        "a suspended server passes the health check"
    );
    fixture.cluster.heal()?;
    tokio::time::timeout(RECOVERY_TIMEOUT, commit)
        .await?
        .with_context(|| primary.log_tail(40))?;
    fixture.cluster.wait_all_in_sync(RECOVERY_TIMEOUT).await?;
    ensure!(
        history(&fixture).await? == history_before,
        "{}",
        primary.log_tail(40)
    );
    for client in idle {
        client.batch_execute("SELECT 1").await?;
    }
    // The metrics must show how long the other agents were unreachable.
    let metrics = primary.http("/metrics").await?.body;
    let silence = metrics
        .lines()
        .filter(|line| line.starts_with("pgctl_peer_longest_silence_seconds"));
    let mut seconds = silence.filter_map(|line| line.rsplit(' ').next()?.parse::<f64>().ok());
    ensure!(seconds.any(|seconds| seconds >= 6.0), "{metrics}");
    fixture.finish().await.map(drop)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_suspended_primary_never_resumes_after_a_failover() -> Result<()> {
    let Some(lab) = lab_with_network() else {
        return Ok(());
    };
    let fixture = Fixture::start(&lab, "replaced", |cluster| cluster.timing("default")).await?;
    let old = fixture.cluster.node(&fixture.first_primary);
    let session = open_transaction(old).await?;
    // This session receives replies continuously, so one is held back when the packet filter closes.
    let busy = connect(old).await?;
    let last_reply = tokio::spawn(async move {
        let mut last = Instant::now();
        while busy.batch_execute("SELECT pg_sleep(0.1)").await.is_ok() {
            last = Instant::now();
        }
        last
    });
    fixture.cluster.isolate_from_peers(&fixture.first_primary)?;
    wait_for_log(old, "suspended the server").await?;
    let commit = tokio::spawn(async move { session.batch_execute("COMMIT").await });
    fixture.cluster.wait_for_primary(RECOVERY_TIMEOUT).await?;
    let promoted = Instant::now();
    fixture.cluster.heal()?;
    // Neither session may get a reply from the old primary, although the network works again.
    let last_reply = tokio::time::timeout(RECOVERY_TIMEOUT, last_reply).await??;
    ensure!(
        last_reply < promoted,
        "the old primary replied after the failover"
    );
    let outcome = tokio::time::timeout(RECOVERY_TIMEOUT, commit).await??;
    ensure!(outcome.is_err(), "{}", old.log_tail(40));
    fixture.cluster.wait_all_in_sync(RECOVERY_TIMEOUT).await?;
    // The history lists the steps of the failover. In `pledges`, the nodes commit never to support the old primary
    // again.
    let steps = history(&fixture).await?;
    ensure!(
        ["pledges ", "promotion "].iter().all(|step| steps.contains(step)),
        "{steps}"
    );
    fixture.finish().await.map(drop)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restart_that_outlasts_the_lease_loses_no_session() -> Result<()> {
    let Some(lab) = lab_with_network() else {
        return Ok(());
    };
    let mut fixture = Fixture::start(&lab, "restart", |cluster| cluster.timing("default")).await?;
    let (name, history_before) = (fixture.first_primary.clone(), history(&fixture).await?);
    let session = open_transaction(fixture.cluster.node(&name)).await?;
    let agent = fixture.cluster.node_mut(&name).agent().context("no agent")?;
    agent.signal(Signal::SIGTERM)?;
    agent.wait().await?;
    wait_for_log(fixture.cluster.node(&name), "suspended the server").await?;
    // With each lease renewal, the other agents promise to support no other primary for a fixed time. Wait until those
    // promises have expired too, so that a failover would be allowed.
    tokio::time::sleep(Duration::from_secs(1)).await;
    fixture.cluster.node_mut(&name).start().await?;
    let commit = tokio::time::timeout(RECOVERY_TIMEOUT, session.batch_execute("COMMIT")).await?;
    commit.with_context(|| fixture.cluster.node(&name).log_tail(40))?;
    fixture.cluster.wait_all_in_sync(RECOVERY_TIMEOUT).await?;
    ensure!(
        history(&fixture).await? == history_before,
        "{}",
        fixture.cluster.node(&name).log_tail(40)
    );
    fixture.finish().await.map(drop)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_suspended_server_is_killed_if_its_guard_dies() -> Result<()> {
    let Some(lab) = lab_with_network() else {
        return Ok(());
    };
    let fixture = Fixture::start(&lab, "unguarded", |cluster| cluster.timing("default")).await?;
    let primary = fixture.cluster.node(&fixture.first_primary);
    for name in fixture.cluster.names() {
        fixture.cluster.isolate_from_peers(&name)?;
    }
    wait_for_log(primary, "suspended the server").await?;
    let guard = nix::unistd::Pid::from_raw(primary.guard_pid().context("no guard")?);
    nix::sys::signal::kill(guard, Signal::SIGKILL)?;
    wait_for_log(primary, "the server was fenced").await?;
    fixture.cluster.heal()?;
    fixture.finish().await.map(drop)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn fast_profile_resumes_after_brief_outages() -> Result<()> {
    let Some(lab) = lab_with_network() else {
        return Ok(());
    };
    let fixture = Fixture::start(&lab, "brief", |cluster| cluster.timing("lan-fast")).await?;
    let cluster = &fixture.cluster;
    wait_until("a standby is the Raft leader", RECOVERY_TIMEOUT, || async {
        let status: serde_json::Value =
            serde_json::from_str(&cluster.pgctl_ok(&["status", "-o", "json"]).await?)?;
        let leader = status["raft_leader"].as_str().unwrap_or_default();
        ensure!(fixture.standbys.iter().any(|name| name == leader), "{status}");
        Ok(())
    })
    .await?;
    let (primary, history_before) = (cluster.node(&fixture.first_primary), history(&fixture).await?);
    let session = open_transaction(primary).await?;
    for outage_ms in [900, 1_200, 1_500] {
        for name in cluster.names() {
            cluster.isolate_from_peers(&name)?;
        }
        tokio::time::sleep(Duration::from_millis(outage_ms)).await;
        cluster.heal()?;
        session
            .batch_execute("SELECT 1")
            .await
            .with_context(|| primary.log_tail(40))?;
        cluster.wait_all_in_sync(RECOVERY_TIMEOUT).await?;
    }
    session.batch_execute("COMMIT").await?;
    ensure!(
        history(&fixture).await? == history_before,
        "{}",
        primary.log_tail(40)
    );
    fixture.finish().await.map(drop)
}
