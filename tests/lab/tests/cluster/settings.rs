//! Tests changing cluster settings under load.
//!
//! The lease is the primary's time-limited permission to accept writes. After each renewal, the voters promise not to
//! support another primary for a fixed time. A timing profile sets these durations. The epoch rises with each new
//! lease, so an unchanged epoch means that the primary kept its lease.

use crate::cli_helpers::{epoch, expect_failure, json};
use crate::fixture::{Fixture, RECOVERY_TIMEOUT};
use anyhow::{Context, Result, ensure};
use lab::{DEADLINE, Lab, verify, wait_until};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lease_survives_timing_changes() -> Result<()> {
    let lab = Lab::new()?;
    let fixture = Fixture::start(&lab, "terms", |cluster| cluster.timing("lan-fast")).await?;
    let epoch_before = epoch(&fixture.cluster).await?;
    for profile in ["default", "wan", "lan-fast"] {
        fixture
            .cluster
            .pgctl_ok(&["config", "set", &format!("timing={profile}")])
            .await?;
        let config = fixture.cluster.pgctl_ok(&["config", "show"]).await?;
        ensure!(config.contains(profile), "{config}");
        fixture.writer.wait_for_acks(100, DEADLINE).await?;
    }
    ensure!(
        epoch(&fixture.cluster).await? == epoch_before,
        "a timing change ended the epoch"
    );
    // The voters' promise (`timing.promise_ms`) must outlast the primary's lease plus the time to fence it; see "Timing
    // constraint" in `docs/safety.md`. A shorter one is rejected, and the error shows both sides of the constraint.
    let set = ["config", "set", "timing.promise_ms=900"];
    expect_failure(
        &fixture.cluster,
        &set,
        1,
        &["899.100 ms", "800.801 ms", "150.000 ms", "950.801 ms"],
    )
    .await?;
    expect_failure(
        &fixture.cluster,
        &["config", "set", "timing.renew_ms=201"],
        1,
        &["201 ms", "800 ms", "at most 200 ms"],
    )
    .await?;
    expect_failure(
        &fixture.cluster,
        &["config", "set", "sync_standby=2"],
        1,
        &["did you mean sync_standbys"],
    )
    .await?;
    expect_failure(
        &fixture.cluster,
        &["config", "set", "max_lag_bytes=much"],
        1,
        &["max_lag_bytes", "bytes"],
    )
    .await?;
    ensure!(
        fixture.cluster.wait_for_primary(RECOVERY_TIMEOUT).await? == fixture.first_primary,
        "refused settings moved the primary"
    );
    fixture.finish().await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn async_failover_stays_within_loss_bound() -> Result<()> {
    let lab = Lab::new()?;
    let mut fixture = Fixture::start(&lab, "async", |cluster| cluster.timing("lan-fast")).await?;
    fixture
        .cluster
        .pgctl_ok(&["config", "set", "sync_mode=async", "failover_pause_ms=0"])
        .await?;
    wait_until(
        "commits no longer wait for standbys",
        RECOVERY_TIMEOUT,
        || async {
            let status = json(&fixture.cluster, &["status"]).await?;
            ensure!(
                status["sync"]["required"] == 0 && status["sync"]["changing"] == false,
                "{status}"
            );
            let names = fixture
                .cluster
                .node(&fixture.first_primary)
                .sql("SHOW synchronous_standby_names")
                .await?;
            ensure!(names == [[Some(String::new())]], "{names:?}");
            Ok(())
        },
    )
    .await?;
    fixture.writer.wait_for_acks(100, DEADLINE).await?;
    let old_primary = fixture.first_primary.clone();
    let powered_off_at = fixture.cluster.node_mut(&old_primary).power_off()?;
    let new_primary = fixture.writable_after(powered_off_at).await?;
    ensure!(
        new_primary != old_primary,
        "a node without power cannot be the primary"
    );
    let config = json(&fixture.cluster, &["config", "show"]).await?;
    let bound = max_lag_bytes(&config)?;
    let history = json(&fixture.cluster, &["history"]).await?;
    let epochs = history.as_array().context("a list of epochs")?;
    let possible_loss = epochs
        .iter()
        .filter_map(|entry| entry["may_have_lost_bytes"].as_u64())
        .max();
    ensure!(possible_loss.unwrap_or(0) <= bound, "{history}");

    fixture.cluster.node_mut(&old_primary).start().await?;
    fixture
        .cluster
        .pgctl_ok(&["config", "set", "sync_mode=quorum"])
        .await?;
    let primary = fixture.cluster.wait_all_in_sync(RECOVERY_TIMEOUT).await?;
    fixture.writer.wait_for_acks(100, DEADLINE).await?;
    let history = fixture.writer.stop().await;
    let verdict = verify(fixture.cluster.node(&primary).pg_address()?, &history).await?;
    ensure!(
        verdict.duplicates.is_empty() && verdict.never_sent.is_empty(),
        "{verdict:?}"
    );
    // A committed row of two numbers takes more than 64 bytes of WAL.
    ensure!(
        verdict.lost.len() as u64 * 64 <= bound,
        "{} acknowledged rows are lost, more than fit into {bound} bytes",
        verdict.lost.len()
    );
    // No row sent after the failure may be lost.
    let later_acks = history.acks.iter().filter(|ack| ack.sent >= powered_off_at);
    let lost: Vec<_> = later_acks.filter(|ack| verdict.lost.contains(&ack.id)).collect();
    ensure!(lost.is_empty(), "rows of the new primary are lost: {lost:?}");
    Ok(())
}

fn max_lag_bytes(settings: &serde_json::Value) -> Result<u64> {
    let all = settings["settings"].as_array().context("a list of settings")?;
    let bound = all.iter().find(|entry| entry["key"] == "max_lag_bytes");
    let bound = bound.and_then(|entry| entry["value"].as_str()?.parse().ok());
    bound.with_context(|| format!("max_lag_bytes in {settings}"))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn raft_takes_its_timeouts_from_the_cluster_settings() -> Result<()> {
    let lab = Lab::new()?;
    let mut fixture = Fixture::start(&lab, "raft", |cluster| cluster.timing("default")).await?;
    // The heartbeat interval of each start of Raft. Every change of the profile restarts Raft with a new one.
    let mut expected = vec!["200ms"];
    for (profile, heartbeat) in [("timing=wan", "500ms"), ("timing=default", "200ms")] {
        fixture.cluster.pgctl_ok(&["config", "set", profile]).await?;
        expected.push(heartbeat);
        for node in fixture.cluster.data_nodes() {
            wait_until("Raft has restarted", DEADLINE, || async {
                let log = std::fs::read_to_string(node.log_path())?;
                let starts: Vec<&str> = log
                    .lines()
                    .filter(|line| line.contains("starting Raft"))
                    .collect();
                let matches = starts.iter().zip(&expected).all(|(line, it)| line.contains(it));
                ensure!(matches && starts.len() == expected.len(), "{starts:?}");
                Ok(())
            })
            .await?;
        }
        assert_eq!(
            fixture.cluster.wait_all_in_sync(RECOVERY_TIMEOUT).await?,
            fixture.first_primary
        );
    }
    fixture.cluster.node_mut(&fixture.first_primary).power_off()?;
    fixture.cluster.wait_for_primary(RECOVERY_TIMEOUT).await?;
    fixture.cluster.node_mut(&fixture.first_primary).start().await?;
    fixture.finish().await?;
    Ok(())
}
