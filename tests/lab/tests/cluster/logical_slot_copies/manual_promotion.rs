//! Tests the manual promotion of a standby whose version has no `synchronized_standby_slots`. A consumer that received
//! a commit there would resume beyond it on the primary, and skip that server's commits.

use super::{CHANGES, CREATE_SLOT};
use crate::bad_states::as_server;
use crate::cli_helpers::{events, run_pgctl};
use crate::fixture::{Fixture, RECOVERY_TIMEOUT, wait_for_value};
use crate::logical_slot_consumers::slot_status;
use anyhow::{Result, ensure};
use lab::{Cluster, Lab, binaries, sql, wait_until};
use nix::sys::signal::Signal;
use std::process::Stdio;

const START: &str = "pg_ctl start -l $PGDATA/manual.log";

/// On 16, a copy counts only once the consumer has passed its start.
async fn consume_until_copied(cluster: &Cluster) -> Result<()> {
    let primary = cluster.node("n1");
    wait_until("the slot is protected", RECOVERY_TIMEOUT, || async {
        primary.sql("CHECKPOINT").await?;
        primary.sql(CHANGES).await?;
        let slot = slot_status(cluster, "reader").await?;
        ensure!(slot["protected"] == true, "{slot}");
        Ok(())
    })
    .await?;
    cluster.wait_all_in_sync(RECOVERY_TIMEOUT).await.map(drop)
}

/// The operator has a `recovery_end_command` too.
async fn consumer_receives_no_commit(major: u32) -> Result<()> {
    let lab = Lab::new()?;
    let mut cluster = Cluster::builder(&lab, "manual")
        .timing("default")
        .postgres(binaries::postgres_version(major)?)
        .data_nodes(2)
        .witnesses(1)
        .parameter("wal_level", "logical")
        .build()?;
    cluster.start().await?;
    ensure!(cluster.wait_all_in_sync(RECOVERY_TIMEOUT).await? == "n1");
    cluster.node("n1").sql("CREATE TABLE noted (id int)").await?;
    cluster.node("n1").sql(CREATE_SLOT).await?;
    consume_until_copied(&cluster).await?;

    let output = run_pgctl(
        &cluster,
        &[
            "config",
            "set",
            "postgres.recovery_end_command=touch recovery.ended",
        ],
    )
    .await?;
    ensure!(
        output.code == 0 && !output.stderr.contains("overrid"),
        "{}",
        output.stderr
    );
    let standby = cluster.node("n2").pg_address()?;
    let has_own_command = "SELECT current_setting('recovery_end_command') LIKE '%recovery.ended'";
    wait_for_value(standby, has_own_command, "t").await?;
    cluster.node("n2").signal_agent(Signal::SIGKILL)?;
    let senders = "SELECT count(*) FROM pg_replication_slots WHERE slot_name = 'reader' AND active";
    let mut streaming =
        tokio::process::Command::new(binaries::postgres_version(major)?.join("pg_recvlogical"));
    let target = format!(
        "host={} port={} user=postgres dbname=postgres",
        standby.ip(),
        standby.port()
    );
    streaming.args([
        "--start",
        "--no-loop",
        "--slot=reader",
        "--file=-",
        "--dbname",
        &target,
    ]);
    let streaming = streaming.stdout(Stdio::piped()).kill_on_drop(true).spawn()?;
    if major >= 16 {
        wait_for_value(standby, senders, "1").await?;
    }
    sql::query(standby, "SELECT pg_promote()").await?;
    ensure!(cluster.node("n2").data_dir()?.join("recovery.ended").exists());
    let insert = "SET synchronous_commit = local; INSERT INTO noted VALUES (99)";
    sql::query(standby, insert).await?;
    let received = format!("{:?}", sql::value(standby, CHANGES).await);
    ensure!(received.contains("serves-no-consumer"), "{received}");
    let streamed = tokio::time::timeout(RECOVERY_TIMEOUT, streaming.wait_with_output()).await??;
    ensure!(!String::from_utf8(streamed.stdout)?.contains("noted"));

    cluster.node_mut("n2").start().await?;
    cluster.wait_all_in_sync(RECOVERY_TIMEOUT).await?;
    let reported = events(&cluster, "promoted-outside-pgctl").await?;
    ensure!(
        reported.iter().any(|text| text.ends_with("reader")),
        "{reported:?}"
    );
    consume_until_copied(&cluster).await?;
    cluster.node("n1").sql("INSERT INTO noted VALUES (1)").await?;
    cluster.pgctl_ok(&["switchover", "--yes", "--to", "n2"]).await?;
    assert_eq!(sql::value(standby, CHANGES).await?, "1");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_consumer_receives_no_commit_on_13() -> Result<()> {
    consumer_receives_no_commit(13).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_consumer_receives_no_commit_on_15() -> Result<()> {
    consumer_receives_no_commit(15).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_consumer_receives_no_commit_on_16() -> Result<()> {
    consumer_receives_no_commit(16).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_command_from_alter_system_follows_the_block() -> Result<()> {
    let lab = Lab::new()?;
    let (mut fixture, _, standby) = super::start(&lab, &binaries::postgres_version(15)?).await?;
    let name = fixture.standbys[0].clone();
    let ends_with = |own: &str| {
        format!("SELECT current_setting('recovery_end_command') LIKE '%serves-no-consumer%touch {own}'")
    };
    sql::query(standby, "ALTER SYSTEM SET recovery_end_command = 'touch first'").await?;
    sql::query(standby, "SELECT pg_reload_conf()").await?;
    wait_for_value(standby, &ends_with("first"), "t").await?;

    fixture.cluster.node(&name).signal_agent(Signal::SIGKILL)?;
    sql::query(standby, "ALTER SYSTEM SET recovery_end_command = 'touch second'").await?;
    fixture.cluster.node_mut(&name).power_off()?;
    fixture.cluster.node_mut(&name).start().await?;
    wait_for_value(standby, &ends_with("second"), "t").await
}

/// Starts a cluster on 15 whose standby has a copy of the slot, and kills that standby's agent.
async fn start_without_standby_agent(lab: &Lab) -> Result<(Fixture, String)> {
    let (fixture, primary, _) = super::start(lab, &binaries::postgres_version(15)?).await?;
    sql::query(primary, CREATE_SLOT).await?;
    consume_until_copied(&fixture.cluster).await?;
    let name = fixture.standbys[0].clone();
    fixture.cluster.node(&name).signal_agent(Signal::SIGKILL)?;
    Ok((fixture, name))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_promoted_server_starts_again_after_rmdir() -> Result<()> {
    let lab = Lab::new()?;
    let (fixture, name) = start_without_standby_agent(&lab).await?;
    let node = fixture.cluster.node(&name);
    as_server(node, "pg_ctl promote; pg_ctl stop")?;
    ensure!(as_server(node, START).is_err());
    as_server(node, "rmdir $PGDATA/pg_replslot/*/xid-pgctl-*")?;
    as_server(node, &format!("{START}; pg_ctl stop")).map(drop)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_slots_of_a_standby_that_was_started_as_a_primary_are_reported() -> Result<()> {
    let lab = Lab::new()?;
    let (mut fixture, name) = start_without_standby_agent(&lab).await?;
    let script = format!("pg_ctl stop; rm $PGDATA/standby.signal; {START}; pg_ctl stop");
    as_server(fixture.cluster.node(&name), &script)?;
    fixture.cluster.node_mut(&name).start().await?;
    wait_until("an event names the slot", RECOVERY_TIMEOUT, || async {
        let reported = events(&fixture.cluster, "promoted-outside-pgctl").await?;
        ensure!(
            reported.iter().any(|text| text.ends_with("reader")),
            "{reported:?}"
        );
        Ok(())
    })
    .await
}
