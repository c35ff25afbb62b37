//! Tests switchovers, including scheduled and impossible ones, and pausing the cluster.

use crate::cli_helpers::json;
use crate::fixture::{Fixture, RECOVERY_TIMEOUT, wait_for_value};
use anyhow::{Result, ensure};
use lab::{Lab, Mono, Trace, wait_until};
use nix::sys::signal::Signal;
use std::process::Command;
use std::time::Duration;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn switchover_moves_primary_without_data_loss() -> Result<()> {
    let lab = Lab::new()?;
    let fixture = Fixture::start(&lab, "switch", |cluster| cluster).await?;
    let to = fixture.standbys[0].clone();
    fixture
        .cluster
        .pgctl_ok(&["switchover", "--to", &to, "--yes"])
        .await?;
    ensure!(
        fixture.cluster.wait_for_primary(RECOVERY_TIMEOUT).await? == to,
        "{to} is not the primary"
    );
    fixture.cluster.wait_all_in_sync(RECOVERY_TIMEOUT).await?;
    // Without a target, the cluster chooses one.
    fixture.cluster.pgctl_ok(&["switchover", "--yes"]).await?;
    ensure!(
        fixture.cluster.wait_for_primary(RECOVERY_TIMEOUT).await? != to,
        "{to} is still the primary"
    );
    check_scheduled_switchover(&fixture).await?;
    check_generated_haproxy_config(&fixture).await?;
    fixture.finish().await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_change_of_primary_logs_its_steps() -> Result<()> {
    let lab = Lab::new()?;
    let fixture = Fixture::start(&lab, "trace", |cluster| cluster.timing("default")).await?;
    let (cluster, old, new) = (&fixture.cluster, &fixture.first_primary, &fixture.standbys[0]);
    let began = Mono::now();
    cluster.pgctl_ok(&["switchover", "--to", new, "--yes"]).await?;
    let trace = Trace::wait_for(cluster, began, "first commit").await?;
    let steps = [
        (old, "shut down the primary"),
        (new, "pledge"),
        (new, "end recovery"),
        (new, "first commit"),
    ];
    ensure!(trace.has_in_order(&steps), "{trace}");

    cluster.wait_all_in_sync(RECOVERY_TIMEOUT).await?;
    let began = Mono::now();
    cluster.node(new).signal_postmaster(Signal::SIGKILL)?;
    let trace = Trace::wait_for(cluster, began, "first commit").await?;
    let last = &cluster.wait_for_primary(RECOVERY_TIMEOUT).await?;
    ensure!(
        trace.has_in_order(&[(last, "end recovery"), (last, "first commit")]),
        "{trace}"
    );
    fixture.finish().await?;
    Ok(())
}

/// Schedules a switchover, cancels it, schedules it again, and waits for it to happen.
async fn check_scheduled_switchover(fixture: &Fixture) -> Result<()> {
    let old_primary = fixture.cluster.wait_all_in_sync(RECOVERY_TIMEOUT).await?;
    let soon = Command::new("date")
        .args(["-u", "-d", "+8 seconds", "+%Y-%m-%d %H:%M:%S+00"])
        .output()?;
    let soon = String::from_utf8(soon.stdout)?;
    let at = ["switchover", "--at", soon.trim()];
    fixture.cluster.pgctl_ok(&at).await?;
    fixture.cluster.pgctl_ok(&["switchover", "--cancel"]).await?;
    fixture.cluster.pgctl_ok(&at).await?;
    let status = fixture.cluster.pgctl_ok(&["status"]).await?;
    ensure!(status.contains("switchover to the best candidate"), "{status}");
    wait_until(
        "the planned switchover has happened",
        RECOVERY_TIMEOUT,
        || async {
            let primary = fixture.cluster.primary().await?;
            ensure!(primary != old_primary, "{primary} is still the primary");
            Ok(())
        },
    )
    .await?;
    let status = fixture.cluster.pgctl_ok(&["status"]).await?;
    ensure!(!status.contains("the best candidate"), "{status}");
    Ok(())
}

async fn check_generated_haproxy_config(fixture: &Fixture) -> Result<()> {
    let text = fixture.cluster.pgctl_ok(&["generate", "haproxy"]).await?;
    let file = fixture.cluster.lab().dir().join("haproxy.cfg");
    std::fs::write(&file, &text)?;
    let checked = Command::new("haproxy").arg("-c").arg("-f").arg(&file).output()?;
    let output = String::from_utf8_lossy(&checked.stderr);
    ensure!(checked.status.success(), "{output}\n{text}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn switchover_to_unusable_target_keeps_the_primary() -> Result<()> {
    let lab = Lab::new()?;
    let mut fixture = Fixture::start(&lab, "refuse", |cluster| cluster.timing("default")).await?;
    let first_primary = fixture.first_primary.clone();
    // Neither an unknown node nor the current primary is a valid target.
    for target in ["n9", first_primary.as_str()] {
        let result = fixture
            .cluster
            .pgctl(&["switchover", "--to", target, "--yes"])
            .await?;
        ensure!(!result.status.success(), "a switchover to {target} was accepted");
        let stderr = String::from_utf8_lossy(&result.stderr);
        ensure!(stderr.contains("pgctl: "), "no error message: {stderr}");
        ensure!(stderr.contains("unlogged"), "no warning: {stderr}");
    }
    let offline_node = fixture.standbys[1].clone();
    fixture.cluster.node_mut(&offline_node).power_off()?;
    fixture.cluster.wait_in_sync(1, RECOVERY_TIMEOUT).await?;
    fixture
        .cluster
        .pgctl_ok(&["config", "set", "switchover_deadline_ms=2000"])
        .await?;
    let result = fixture
        .cluster
        .pgctl(&["switchover", "--to", &offline_node, "--yes"])
        .await?;
    ensure!(
        !result.status.success(),
        "a switchover to a node without power succeeded"
    );
    ensure!(
        fixture.cluster.wait_for_primary(RECOVERY_TIMEOUT).await? == first_primary,
        "{first_primary} should still be the primary"
    );
    fixture.cluster.node_mut(&offline_node).start().await?;
    fixture.finish().await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_paused_cluster_changes_nothing_until_it_is_resumed() -> Result<()> {
    let lab = Lab::new()?;
    let mut fixture = Fixture::start(&lab, "pause", |cluster| cluster.timing("lan-fast")).await?;
    fixture.cluster.pgctl_ok(&["pause"]).await?;
    let first_primary = fixture.first_primary.clone();
    let powered_off_at = fixture.cluster.node_mut(&first_primary).power_off()?;
    // `automation-is-on` is the check that fails while the cluster is paused.
    let explained = lab::wait_until("explain names the pause", RECOVERY_TIMEOUT, || async {
        let output = fixture.cluster.pgctl_ok(&["explain"]).await?;
        ensure!(output.contains("automation-is-on"), "{output}");
        Ok(())
    });
    explained.await?;
    ensure!(
        fixture.cluster.primary().await.is_err(),
        "a paused cluster has failed over"
    );
    fixture.cluster.pgctl_ok(&["resume"]).await?;
    fixture.writable_after(powered_off_at).await?;
    fixture.cluster.node_mut(&first_primary).start().await?;
    fixture.finish().await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_physical_slot_that_was_just_created_survives() -> Result<()> {
    let lab = Lab::new()?;
    let fixture = Fixture::start(&lab, "receiver", |cluster| cluster).await?;
    let (cluster, mut primary) = (&fixture.cluster, &fixture.first_primary);
    for (count, target) in (1..).zip(&fixture.standbys) {
        let create = format!("SELECT pg_create_physical_replication_slot('pg_receiver_{count}', true)");
        cluster.node(primary).sql(&create).await?;
        cluster.pgctl_ok(&["switchover", "--yes", "--to", target]).await?;
        primary = target;
        let kept = "SELECT count(*) FROM pg_replication_slots WHERE slot_name LIKE 'pg_receiver%'";
        assert_eq!(
            lab::sql::value(cluster.node(primary).pg_address()?, kept).await?,
            count.to_string()
        );
    }
    fixture.finish().await.map(drop)
}

/// A copy that starts after the receiver's position would leave a gap in the receiver's WAL.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_slot_copy_counts_only_with_the_wal_that_its_receiver_needs() -> Result<()> {
    let lab = Lab::new()?;
    let fixture = Fixture::start(&lab, "behind", |cluster| cluster).await?;
    let (cluster, standby) = (&fixture.cluster, &fixture.standbys[0]);
    let (primary, copy) = (cluster.node(&fixture.first_primary), cluster.node(standby));
    let advance = async || {
        for _ in 0..3 {
            primary
                .sql("SELECT pg_create_restore_point('a'), pg_switch_wal()")
                .await?;
        }
        primary.sql("CHECKPOINT").await?;
        let end = lab::sql::value(primary.pg_address()?, "SELECT pg_current_wal_flush_lsn()").await?;
        let replayed = format!("SELECT pg_last_wal_replay_lsn() >= '{end}'");
        wait_for_value(copy.pg_address()?, &replayed, "t").await?;
        copy.sql("CHECKPOINT").await.map(drop)
    };
    let wait_for_warning = async |is_expected: bool| {
        wait_until(
            "the status tells whether the copy counts",
            RECOVERY_TIMEOUT,
            || async {
                let safety = json(cluster, &["status"]).await?["safety"].to_string();
                ensure!(
                    safety.contains("receivers need (receiver)") == is_expected,
                    "{safety}"
                );
                Ok(())
            },
        )
        .await
    };
    let catch_up = "SELECT pg_replication_slot_advance('receiver', pg_current_wal_flush_lsn())";
    let reserved =
        "SELECT count(*) FROM pg_replication_slots WHERE slot_name = 'receiver' AND wal_status <> 'lost'";
    primary
        .sql("SELECT pg_create_physical_replication_slot('receiver', true)")
        .await?;
    wait_for_value(copy.pg_address()?, reserved, "1").await?;

    // A rebuilt standby starts at a later checkpoint.
    advance().await?;
    cluster.pgctl_ok(&["reinit", standby, "--yes"]).await?;
    cluster.wait_all_in_sync(RECOVERY_TIMEOUT).await?;
    wait_for_value(copy.pg_address()?, reserved, "1").await?;
    // A report from before the copy was made would also cause the warning.
    tokio::time::sleep(Duration::from_secs(5)).await;
    wait_for_warning(true).await?;
    primary.sql(catch_up).await?;
    wait_for_warning(false).await?;

    // Only the copy is invalidated, because no agent advances it.
    cluster
        .pgctl_ok(&["config", "set", "slot_budget_bytes=128MB"])
        .await?;
    wait_for_value(copy.pg_address()?, "SHOW max_slot_wal_keep_size", "128MB").await?;
    copy.signal_agent(Signal::SIGSTOP)?;
    for _ in 0..7 {
        advance().await?;
        primary.sql(catch_up).await?;
    }
    wait_for_value(copy.pg_address()?, reserved, "0").await?;
    copy.signal_agent(Signal::SIGCONT)?;
    wait_for_value(copy.pg_address()?, reserved, "1").await?;
    primary.sql(catch_up).await?;
    wait_for_warning(false).await?;
    fixture.finish().await.map(drop)
}
