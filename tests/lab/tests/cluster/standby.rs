//! Tests faults of a single process: a standby's server crashes, its agent restarts, or the primary's postmaster hangs.
//!
//! The cluster's epoch rises with each promotion, so an unchanged epoch means that the primary was not affected.

use crate::cli_helpers::epoch;
use crate::fixture::{Fixture, RECOVERY_TIMEOUT};
use anyhow::{Context, Result, ensure};
use lab::{DEADLINE, Lab, wait_until};
use nix::sys::signal::Signal;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn standby_crashes_do_not_affect_primary() -> Result<()> {
    let lab = Lab::new()?;
    let mut fixture = Fixture::start(&lab, "standby", |cluster| cluster).await?;
    let epoch_before = epoch(&fixture.cluster).await?;
    let standby = fixture.standbys[0].clone();
    let postmaster = |fixture: &Fixture| fixture.cluster.node(&standby).postmaster_pid();
    // The agent restarts a server that was killed.
    let old = postmaster(&fixture).context("a running standby")?;
    fixture
        .cluster
        .node(&standby)
        .signal_postmaster(Signal::SIGKILL)?;
    wait_until("the server runs again", RECOVERY_TIMEOUT, || async {
        let new = postmaster(&fixture).context("no server")?;
        ensure!(new != old, "the postmaster has not been replaced");
        Ok(())
    })
    .await?;
    fixture.cluster.wait_all_in_sync(RECOVERY_TIMEOUT).await?;

    // The server keeps running while its agent stops and starts again.
    let running = postmaster(&fixture).context("a running standby")?;
    fixture.cluster.node(&standby).signal_agent(Signal::SIGTERM)?;
    wait_until("the agent has exited", RECOVERY_TIMEOUT, || async {
        ensure!(
            fixture.cluster.node(&standby).agent_pid().is_none(),
            "the agent is still running"
        );
        Ok(())
    })
    .await?;
    ensure!(
        postmaster(&fixture) == Some(running),
        "the server stopped with its agent"
    );
    fixture.cluster.node_mut(&standby).start().await?;
    wait_until("the agent is back", RECOVERY_TIMEOUT, || async {
        ensure!(
            fixture.cluster.node(&standby).endpoint_is_ok("/replica").await,
            "/replica is not 200"
        );
        Ok(())
    })
    .await?;
    fixture.cluster.wait_all_in_sync(RECOVERY_TIMEOUT).await?;
    ensure!(
        postmaster(&fixture) == Some(running),
        "the server of the standby was restarted"
    );
    ensure!(
        epoch(&fixture.cluster).await? == epoch_before,
        "a standby fault changed the epoch"
    );
    fixture.finish().await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn health_check_fails_when_postmaster_is_stopped() -> Result<()> {
    let lab = Lab::new()?;
    let fixture = Fixture::start(&lab, "hung", |cluster| cluster.timing("lan-fast")).await?;
    let primary = fixture.cluster.node(&fixture.first_primary);
    primary.signal_postmaster(Signal::SIGSTOP)?;
    wait_until("/primary fails while connections hang", DEADLINE, || async {
        let response = primary.http("/primary").await?;
        ensure!(response.status == 503, "{response:?}");
        Ok(())
    })
    .await?;
    // The server may have been killed meanwhile, if another node took over.
    let _ = primary.signal_postmaster(Signal::SIGCONT);
    fixture.finish().await?;
    Ok(())
}
