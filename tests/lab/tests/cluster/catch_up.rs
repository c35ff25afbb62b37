//! Tests failovers whose target must first fetch WAL from another node.

use crate::cli_helpers::events;
use crate::fixture::{Fixture, RECOVERY_TIMEOUT, wait_for_value};
use anyhow::{Result, ensure};
use lab::{Lab, Mono, sql, wait_until};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn standby_catches_up_from_a_delayed_one() -> Result<()> {
    let lab = Lab::new()?;
    let mut fixture = Fixture::start(&lab, "catchup", |cluster| cluster.timing("default")).await?;
    let primary = fixture.first_primary.clone();
    let (eligible, delayed) = (fixture.standbys[0].clone(), fixture.standbys[1].clone());
    // Without the eligible standby, only the delayed one confirms commits, and it does not replay them.
    fixture.cluster.node_mut(&eligible).power_off()?;
    fixture
        .cluster
        .pgctl_ok(&["member", "tag", &delayed, "delay=1h"])
        .await?;
    let delay = "SHOW recovery_min_apply_delay";
    wait_for_value(fixture.cluster.node(&delayed).pg_address()?, delay, "1h").await?;
    // Nor does it replay this change, so it accepts only the former password.
    fixture.cluster.pgctl_ok(&["access", "passwords"]).await?;
    fixture.writer.wait_for_acks(100, RECOVERY_TIMEOUT).await?;

    let powered_off_at = fixture.cluster.node_mut(&primary).power_off()?;
    fixture.cluster.node_mut(&eligible).start().await?;
    ensure!(fixture.writable_after(powered_off_at).await? == eligible);
    wait_until("the catch-up is recorded", RECOVERY_TIMEOUT, || async {
        ensure!(!events(&fixture.cluster, "caught-up").await?.is_empty());
        Ok(())
    })
    .await?;
    fixture
        .cluster
        .pgctl_ok(&["member", "tag", &delayed, "--unset", "delay"])
        .await?;
    fixture.cluster.node_mut(&primary).start().await?;
    fixture.finish().await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn manual_failover_to_a_paused_standby_loses_nothing() -> Result<()> {
    let lab = Lab::new()?;
    let fixture = Fixture::start(&lab, "manual", |cluster| cluster).await?;
    let target = fixture.standbys[0].clone();
    sql::query(
        fixture.cluster.node(&target).pg_address()?,
        "SELECT pg_wal_replay_pause()",
    )
    .await?;
    fixture.writer.wait_for_acks(50, RECOVERY_TIMEOUT).await?;
    fixture
        .cluster
        .pgctl_ok(&["failover", "--to", &target, "--yes"])
        .await?;
    ensure!(fixture.writable_after(Mono::now()).await? == target);
    fixture.finish().await?;
    Ok(())
}

/// Commits wait for either standby, so the failover needs the positions of both.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn standby_that_ignores_reloads_does_not_block_a_failover() -> Result<()> {
    let lab = Lab::new()?;
    let mut fixture = Fixture::start(&lab, "noreload", |cluster| cluster.timing("default")).await?;
    let primary = fixture.first_primary.clone();
    let (healthy, damaged) = (fixture.standbys[0].clone(), fixture.standbys[1].clone());
    let path = fixture.cluster.node(&damaged).data_dir()?.join("postgresql.conf");
    let intact = std::fs::read_to_string(&path)?;
    std::fs::write(&path, format!("include 'missing.conf'\n{intact}"))?;
    wait_until("the damage is noticed", RECOVERY_TIMEOUT, || async {
        ensure!(
            fixture
                .cluster
                .pgctl_ok(&["explain"])
                .await?
                .contains("missing.conf")
        );
        Ok(())
    })
    .await?;

    let powered_off_at = fixture.cluster.node_mut(&primary).power_off()?;
    ensure!(fixture.writable_after(powered_off_at).await? == healthy);
    std::fs::write(&path, intact)?;
    fixture.cluster.node_mut(&primary).start().await?;
    fixture.finish().await?;
    Ok(())
}
