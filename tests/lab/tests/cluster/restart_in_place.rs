//! Tests that a primary which is restarted in place keeps its timeline and its unlogged tables, and stays fenced.

use crate::cli_helpers::{epoch, run_pgctl};
use crate::disks::wait_for_new_primary;
use crate::fixture::{Fixture, RECOVERY_TIMEOUT, start_with_goods, wait_for_value};
use crate::rejoin::nft;
use anyhow::{Result, ensure};
use lab::{Cluster, Lab, Mono, sql, wait_until};
use nix::sys::signal::Signal;
use std::time::Duration;

const TIMELINE_AND_ROWS: &str =
    "SELECT left(pg_walfile_name(pg_current_wal_lsn()), 8) || ' ' || count(*) FROM scratch";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn keeps_the_timeline_and_unlogged_rows_whether_or_not_the_new_settings_work() -> Result<()> {
    let lab = Lab::new()?;
    let fixture = Fixture::start(&lab, "stay", |cluster| cluster).await?;
    let (cluster, name) = (&fixture.cluster, fixture.first_primary.as_str());
    let primary = cluster.node(name);
    primary
        .sql("CREATE UNLOGGED TABLE scratch AS SELECT generate_series(1, 100)")
        .await?;
    // This library disappears after the setting was checked.
    let library = lab.dir().join("vanishing.so");
    let bin_dir = &primary.config.postgres.as_ref().expect("a data node").bin_dir;
    std::fs::copy(bin_dir.join("../lib/auto_explain.so"), &library)?;
    let preload = format!("postgres.shared_preload_libraries={}", library.display());
    for (setting, code) in [
        ("postgres.max_prepared_transactions=9", 0),
        ("postgres.max_prepared_transactions=3", 0),
        (preload.as_str(), 1),
    ] {
        let before = primary.postmaster_pid();
        cluster.pgctl_ok(&["config", "set", setting]).await?;
        if code != 0 {
            std::fs::remove_file(&library)?;
        }
        let restart = run_pgctl(cluster, &["restart", "--in-place", "--yes"]).await?;
        ensure!(restart.code == code, "{setting}: {}", restart.stderr);
        ensure!(cluster.wait_all_in_sync(RECOVERY_TIMEOUT).await? == name);
        ensure!(
            code != 0 || primary.postmaster_pid() != before,
            "{setting}: no restart"
        );
        let found = sql::value(primary.pg_address()?, TIMELINE_AND_ROWS).await?;
        assert_eq!(found, "00000002 100", "{setting}");
    }
    for node in cluster.data_nodes() {
        wait_for_value(node.pg_address()?, "SHOW max_prepared_transactions", "3").await?;
    }
    fixture.finish().await.map(drop)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_restarted_server_is_fenced_when_its_agent_hangs() -> Result<()> {
    let lab = Lab::new()?;
    let fixture = Fixture::start(&lab, "hang", |cluster| cluster.timing("default")).await?;
    let (cluster, name) = (&fixture.cluster, fixture.first_primary.as_str());
    cluster
        .pgctl_ok(&["restart", name, "--in-place", "--yes"])
        .await?;
    cluster.wait_all_in_sync(RECOVERY_TIMEOUT).await?;
    let primary = cluster.node(name);
    primary.signal_agent(Signal::SIGSTOP)?;
    wait_until(
        "the guard has killed the new server",
        RECOVERY_TIMEOUT,
        || async {
            ensure!(primary.postmaster_pid().is_none());
            Ok(())
        },
    )
    .await?;
    ensure!(fixture.writable_after(Mono::now()).await? != name);
    primary.signal_agent(Signal::SIGCONT)?;
    fixture.finish().await.map(drop)
}

/// The voters only report it, so its own agent must give up.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_strict_primary_that_its_standbys_cannot_reach_again_is_replaced() -> Result<()> {
    restart_with_closed_port("strict", "alert", "first commit").await
}

/// It must not drop its standbys before the voters have measured it.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_quorum_primary_that_its_standbys_cannot_reach_again_is_replaced() -> Result<()> {
    restart_with_closed_port("quorum", "on", "other nodes could not commit on it").await
}

/// Restarts a primary that accepts no new connection from other nodes, and expects a failover for `reason`. A reader
/// keeps the server busy meanwhile.
async fn restart_with_closed_port(mode: &str, service_failover: &str, reason: &str) -> Result<()> {
    let lab = Lab::with_hosts()?;
    let builder = Cluster::builder(&lab, "unreached").sync_mode(mode);
    let mut cluster = builder.timing("default").build()?;
    let (first, _) = start_with_goods(&mut cluster).await?;
    let epoch_before = epoch(&cluster).await?;
    let setting = format!("service_failover={service_failover}");
    cluster.pgctl_ok(&["config", "set", &setting]).await?;
    let server = cluster.node(&first).pg_address()?;
    let nodes = Vec::from_iter(cluster.pg_addresses().iter().map(|it| it.ip().to_string())).join(", ");
    let rules = format!(
        "table inet closed {{ chain i {{ type filter hook input priority 0; \
         iif != lo ip saddr {{ {nodes} }} tcp dport {} tcp flags syn drop; }}; }}",
        server.port()
    );
    nft(cluster.node(&first), &[&rules])?;
    let reader = tokio::spawn(async move {
        loop {
            let _ = sql::query(server, "SELECT pg_sleep(1)").await;
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    });
    let mut restart = tokio::process::Command::from(cluster.pgctl_command()?);
    restart.args(["restart", &first, "--in-place", "--yes"]);
    let _client = restart.kill_on_drop(true).spawn()?;
    let second = wait_for_new_primary(&cluster, &first).await;
    reader.abort();
    let second = cluster.node(&second?);
    second.sql("INSERT INTO goods VALUES (0)").await?;
    assert_eq!(
        sql::value(second.pg_address()?, "SELECT count(*) FROM goods").await?,
        "1001"
    );
    let history = cluster.pgctl_ok(&["history", "-o", "json"]).await?;
    ensure!(history.contains(reason), "{history}");
    assert_eq!(epoch(&cluster).await?, epoch_before + 1, "{history}");
    Ok(())
}

/// A standby connects again only once it has replayed its WAL.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_query_that_blocks_the_only_standbys_replay_causes_no_failover() -> Result<()> {
    let lab = Lab::new()?;
    let builder = Cluster::builder(&lab, "query").data_nodes(2).witnesses(1);
    let builder = builder.parameter("max_standby_streaming_delay", "-1");
    let mut cluster = builder.sync_mode("strict").timing("default").build()?;
    let (first, _) = start_with_goods(&mut cluster).await?;
    let primary = cluster.node(&first);
    let standby = cluster
        .node(if first == "n1" { "n2" } else { "n1" })
        .pg_address()?;
    wait_for_value(standby, "SELECT count(*) FROM goods", "1000").await?;
    let reader = sql::connect(standby).await?;
    reader.batch_execute("BEGIN; SELECT FROM goods").await?;
    primary.sql("ALTER TABLE goods ADD note text").await?;
    primary
        .sql("CREATE UNLOGGED TABLE scratch AS SELECT generate_series(1, 100)")
        .await?;
    cluster
        .pgctl_ok(&["restart", &first, "--in-place", "--yes"])
        .await?;
    assert_eq!(
        sql::value(primary.pg_address()?, TIMELINE_AND_ROWS).await?,
        "00000002 100"
    );
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_only_standby_gets_time_to_connect_when_it_returns() -> Result<()> {
    let lab = Lab::with_hosts()?;
    let builder = Cluster::builder(&lab, "return").data_nodes(2).witnesses(1);
    let mut cluster = builder.sync_mode("strict").timing("default").build()?;
    ensure!(start_with_goods(&mut cluster).await?.0 == "n1");
    let primary = cluster.node("n1");
    primary
        .sql("CREATE UNLOGGED TABLE scratch AS SELECT generate_series(1, 100)")
        .await?;
    let (server, postmaster) = (primary.pg_address()?, primary.postmaster_pid());
    let rules = format!(
        "table inet closed {{ chain o {{ type filter hook output priority 0; \
         ip daddr {} tcp dport {} tcp flags syn drop; }}; }}",
        server.ip(),
        server.port()
    );
    nft(cluster.node("n2"), &[&rules])?;
    let mut restart = tokio::process::Command::from(cluster.pgctl_command()?);
    restart.args(["restart", "n1", "--in-place", "--yes"]);
    let _client = restart.kill_on_drop(true).spawn()?;
    wait_until("the primary has restarted", RECOVERY_TIMEOUT, || async {
        ensure!(
            primary
                .postmaster_pid()
                .is_some_and(|pid| Some(pid) != postmaster)
        );
        Ok(())
    })
    .await?;
    cluster.cut("n2", "n1")?;
    cluster.cut("n2", "w1")?;
    // Outlast the limit of the first commit.
    tokio::time::sleep(Duration::from_secs(22)).await;
    cluster.heal()?;
    tokio::time::sleep(Duration::from_secs(2)).await;
    nft(cluster.node("n2"), &["delete table inet closed"])?;
    ensure!(cluster.wait_all_in_sync(RECOVERY_TIMEOUT).await? == "n1");
    assert_eq!(sql::value(server, TIMELINE_AND_ROWS).await?, "00000002 100");
    Ok(())
}
