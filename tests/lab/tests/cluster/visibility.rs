//! Tests that a command returns only when the next command can see its effect, at any agent. These tests must not wait
//! or retry.

use crate::cli_helpers::expect_error_id;
use crate::fixture::start_in_sync;
use anyhow::{Context, Result};
use lab::{Cluster, Lab, sql};
use nix::sys::signal::Signal;
use serde_json::{Value, json};
use std::io::Write;

/// The command that restarts the servers on which a changed parameter is waiting for a restart.
const RESTART_PENDING: [&str; 3] = ["restart", "--pending", "--yes"];

/// Asserts that each agent's JSON status has the value `expected` at the JSON pointer `pointer`.
async fn every_agent_reports(cluster: &Cluster, pointer: &str, expected: Value) -> Result<()> {
    for node in cluster.nodes() {
        let endpoint = node.peer_address().to_string();
        let status: Value = serde_json::from_str(
            &cluster
                .pgctl_ok(&["status", "-o", "json", "--endpoint", &endpoint])
                .await?,
        )?;
        assert_eq!(status.pointer(pointer), Some(&expected), "{pointer}: {status}");
    }
    Ok(())
}

async fn every_server_has(cluster: &Cluster, setting: &str, expected: &str) -> Result<()> {
    for server in cluster.pg_addresses() {
        assert_eq!(
            sql::value(server, &format!("SHOW {setting}")).await?,
            expected,
            "{server}"
        );
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_script_needs_no_wait_between_commands() -> Result<()> {
    let lab = Lab::new()?;
    let mut cluster = Cluster::builder(&lab, "script").build()?;
    start_in_sync(&mut cluster).await?;
    // A parameter that needs only a reload is in effect at once.
    cluster
        .pgctl_ok(&["config", "set", "postgres.work_mem=7MB"])
        .await?;
    every_server_has(&cluster, "work_mem", "7MB").await?;

    // A parameter that needs a restart is reported as pending at once (member 2 is n3), and the restart applies it.
    cluster
        .pgctl_ok(&["config", "set", "postgres.wal_buffers=2MB"])
        .await?;
    every_agent_reports(&cluster, "/members/2/pending_restart", json!(["wal_buffers"])).await?;
    cluster.pgctl_ok(&RESTART_PENDING).await?;
    every_server_has(&cluster, "wal_buffers", "2MB").await?;

    // The lab sets this parameter in every `node.toml`, which overrides the cluster's value. Both commands report that.
    let set = ["config", "set", "postgres.shared_buffers=48MB"];
    expect_error_id(&cluster, &set, "setting-overridden", &[]).await?;
    expect_error_id(&cluster, &RESTART_PENDING, "setting-overridden", &[]).await?;

    // After each switchover, the new primary is writable at once.
    for target in ["n1", "n2", "n1"] {
        cluster.pgctl_ok(&["switchover", "--to", target, "--yes"]).await?;
        every_agent_reports(&cluster, "/writable", json!(true)).await?;
        assert_eq!(cluster.primary().await?, target);
    }

    // After a manual edit on n2 (member 1), `pgctl reload` makes the pending restart visible at once.
    let file = cluster.node("n2").data_dir()?.join("postgresql.auto.conf");
    writeln!(
        std::fs::File::options().append(true).open(file)?,
        "max_files_per_process = 900"
    )?;
    cluster.pgctl_ok(&["reload", "n2"]).await?;
    every_agent_reports(
        &cluster,
        "/members/1/pending_restart",
        json!(["max_files_per_process"]),
    )
    .await?;

    // Change a parameter in `node.toml` and restart the agent. The command must see the pending restart, although the
    // previous agent's last report shows none.
    let node = cluster.node_mut("n3");
    let parameters = &mut node.config.postgres.as_mut().context("a data node")?.parameters;
    parameters.insert("max_files_per_process".to_owned(), "800".to_owned());
    node.signal_agent(Signal::SIGKILL)?;
    node.start().await?;
    let server = node.pg_address()?;
    cluster
        .pgctl_ok(&[&RESTART_PENDING[..], &["n3"]].concat())
        .await?;
    assert_eq!(sql::value(server, "SHOW max_files_per_process").await?, "800");

    // A server whose agent is down keeps running with the old value.
    cluster.node("n3").signal_agent(Signal::SIGKILL)?;
    cluster
        .pgctl_ok(&["config", "set", "postgres.wal_buffers=3MB"])
        .await?;
    expect_error_id(
        &cluster,
        &[&RESTART_PENDING[..], &["n3"]].concat(),
        "settings-not-applied",
        &[],
    )
    .await
}
