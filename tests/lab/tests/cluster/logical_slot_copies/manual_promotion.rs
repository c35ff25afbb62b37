//! Tests the manual promotion of a standby whose version has no `synchronized_standby_slots`. A consumer that received
//! a commit there would resume beyond it on the primary, and skip that server's commits.

use super::{CHANGES, CREATE_SLOT};
use crate::cli_helpers::run_pgctl;
use crate::fixture::{RECOVERY_TIMEOUT, wait_for_value};
use crate::logical_slot_consumers::slot_status;
use anyhow::{Result, ensure};
use lab::{Cluster, Lab, binaries, sql, wait_until};
use nix::sys::signal::Signal;
use std::process::Stdio;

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
async fn a_command_from_alter_system_follows_the_block_after_a_restart() -> Result<()> {
    let lab = Lab::new()?;
    let (fixture, _, standby) = super::start(&lab, &binaries::postgres_version(15)?).await?;
    sql::query(standby, "ALTER SYSTEM SET recovery_end_command = 'touch own'").await?;
    fixture
        .cluster
        .pgctl_ok(&["restart", &fixture.standbys[0], "--yes"])
        .await?;
    let command = sql::value(standby, "SHOW recovery_end_command").await?;
    ensure!(
        command.contains("serves-no-consumer") && command.ends_with("touch own"),
        "{command}"
    );
    Ok(())
}
