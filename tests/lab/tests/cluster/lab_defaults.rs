//! Checks that the lab's default cluster matches the installation that the README describes.

use crate::fixture::Fixture;
use anyhow::{Context, Result, ensure};
use lab::{Lab, sql};
use nix::sys::signal::Signal;
use std::os::unix::fs::MetadataExt;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::{Duration, Instant};

/// How long a problem must last before an agent logs it.
const PROBLEM_SETTLING_TIME: Duration = Duration::from_secs(3);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn default_cluster_is_secured_and_detects_failovers() -> Result<()> {
    let lab = Lab::new()?;
    let mut fixture = Fixture::start(&lab, "defaults", |cluster| cluster).await?;
    // Taking the secret away from the test's `pgctl` must lock it out. The secret and `node.toml` must not be
    // world-readable.
    let secret = fixture
        .cluster
        .secret
        .take()
        .context("the cluster has no secret")?;
    ensure!(!fixture.cluster.pgctl(&["list"]).await?.status.success());
    ensure!(secret.metadata()?.mode() & 0o777 == 0o600);
    ensure!(std::fs::metadata(fixture.cluster.config_path("n1"))?.mode() & 0o777 == 0o640);

    let primary = fixture.cluster.node(&fixture.first_primary);
    let encrypted = "SELECT bool_and(ssl) FROM pg_stat_ssl JOIN pg_stat_activity USING (pid) WHERE query LIKE 'INSERT%lab_writes%'";
    ensure!(sql::value(primary.pg_address()?, encrypted).await? == "t");

    // Cause a failover that the test has not declared. Dropping the cluster must then panic, which is how the lab
    // catches unexpected failovers in other tests.
    primary.signal_postmaster(Signal::SIGKILL)?;
    lab::wait_until("another node is primary", lab::DEADLINE, || async {
        ensure!(fixture.cluster.primary().await? != fixture.first_primary);
        Ok(())
    })
    .await?;
    ensure!(
        catch_unwind(AssertUnwindSafe(|| drop(fixture))).is_err(),
        "the failover went unnoticed"
    );
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_clean_start_and_stop_log_no_warning() -> Result<()> {
    let lab = Lab::new()?;
    let mut cluster = lab::Cluster::builder(&lab, "quiet").build()?;
    let began = Instant::now();
    crate::fixture::start_in_sync(&mut cluster).await?;
    // On a slow machine, the standbys are missing for long enough that the agents rightly report it.
    let mut slow_start = String::new();
    if began.elapsed() >= PROBLEM_SETTLING_TIME {
        for node in cluster.nodes() {
            slow_start += &std::fs::read_to_string(node.log_path())?;
        }
    }
    let reports_slow_start = |line: &str| {
        let is_missing_standby = |id| line.contains(&format!("problem=\"{id}\""));
        slow_start.contains(line)
            && ["not-streaming", "sync-degraded", "loss-is-fatal"]
                .into_iter()
                .any(is_missing_standby)
    };
    for name in cluster.names() {
        cluster.node(&name).signal_agent(Signal::SIGTERM)?;
        lab::wait_until("the agent exits", lab::DEADLINE, || async {
            ensure!(cluster.node(&name).agent_pid().is_none());
            Ok(())
        })
        .await?;
        crate::fixture::start_in_sync(&mut cluster).await?;
    }
    for node in cluster.nodes() {
        let log = std::fs::read_to_string(node.log_path())?;
        ensure!(log.contains(" INFO "), "{log}");
        // The warning about a kernel without nf_tables is legitimate.
        let unexpected = |line: &&str| {
            (line.contains(" WARN ") || line.contains(" ERROR "))
                && !line.contains("kernel lease")
                && !reports_slow_start(line)
        };
        assert_eq!(log.lines().filter(unexpected).collect::<Vec<_>>(), [""; 0]);
    }
    Ok(())
}
