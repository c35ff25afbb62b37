//! Tests that a switchover and a restart need no login, and that `restart --pending` acts on fresh evidence.

use crate::fixture::{Fixture, RECOVERY_TIMEOUT, wait_for_value};
use anyhow::{Context, Result, ensure};
use lab::{Lab, Node};

/// Deletes the server's Unix socket and terminates the agent's sessions, which leaves the agent without any.
async fn lock_agent_out(node: &Node) -> Result<()> {
    let socket =
        "SELECT current_setting('unix_socket_directories') || '/.s.PGSQL.' || current_setting('port')";
    std::fs::remove_file(lab::sql::value(node.pg_address()?, socket).await?)?;
    let terminate =
        "SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE application_name = 'pgctl-agent'";
    node.sql(terminate).await.map(drop)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn switchover_and_restart_work_without_a_session() -> Result<()> {
    let lab = Lab::new()?;
    let fixture = Fixture::start(&lab, "nologin", |cluster| cluster).await?;
    let cluster = &fixture.cluster;
    lock_agent_out(cluster.node(&fixture.first_primary)).await?;
    cluster.pgctl_ok(&["switchover", "--yes"]).await?;
    let primary = cluster.wait_all_in_sync(RECOVERY_TIMEOUT).await?;
    ensure!(primary != fixture.first_primary, "{primary} is still the primary");

    for (name, options) in [
        (&primary, &["--in-place", "--yes"][..]),
        (&fixture.first_primary, &["--yes"]),
    ] {
        let node = cluster.node(name);
        let before = node.postmaster_pid().context("no server")?;
        lock_agent_out(node).await?;
        cluster
            .pgctl_ok(&[&["restart", name.as_str()][..], options].concat())
            .await?;
        ensure!(
            node.postmaster_pid().is_some_and(|pid| pid != before),
            "{name} was not restarted"
        );
        ensure!(
            cluster.wait_all_in_sync(RECOVERY_TIMEOUT).await? == primary,
            "the primary has changed"
        );
    }
    fixture.finish().await.map(drop)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restart_sees_a_change_that_was_not_reloaded() -> Result<()> {
    let lab = Lab::new()?;
    let fixture = Fixture::start(&lab, "unloaded", |cluster| cluster).await?;
    let standby = fixture.cluster.node(&fixture.standbys[0]);
    let path = standby.data_dir()?.join("postgresql.auto.conf");
    let text = std::fs::read_to_string(&path)?;
    std::fs::write(&path, text + "max_files_per_process = 800\n")?;
    fixture
        .cluster
        .pgctl_ok(&["restart", "--pending", "--yes"])
        .await?;
    wait_for_value(standby.pg_address()?, "SHOW max_files_per_process", "800").await?;
    fixture.finish().await.map(drop)
}
