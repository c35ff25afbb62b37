//! Tests that no client reads a former primary's discarded commits, and that libpq gets past it to the primary.

use crate::fixture::{RECOVERY_TIMEOUT, start_with_goods, wait_for_value};
use anyhow::{Context, Result, ensure};
use lab::binaries::newest_postgres;
use lab::{Cluster, Lab, sql, wait_until};
use std::net::SocketAddr;
use std::time::Duration;

const DISCARDED: &str = "SELECT count(*) FROM goods WHERE id < 0";

/// Returns the number of discarded rows on the first of `servers` that libpq accepts.
async fn read_with_libpq(servers: [SocketAddr; 2], attributes: &str) -> Result<String> {
    let uri = format!(
        "postgresql://postgres@{},{}?connect_timeout=5&target_session_attrs={attributes}",
        servers[0], servers[1]
    );
    let mut psql = tokio::process::Command::new(newest_postgres()?.join("psql"));
    let output = psql.args(["-XAtc", DISCARDED, &uri]).output().await?;
    ensure!(output.status.success(), "{output:?}");
    Ok(String::from_utf8(output.stdout)?.trim().to_owned())
}

/// Returns a cluster whose primary has committed locally and lost power, that node, and its address before its successor's.
async fn fail_over(lab: &Lab, kernel_lease: Option<&str>) -> Result<(Cluster, String, [SocketAddr; 2])> {
    let mut cluster = Cluster::builder(lab, "admission").timing("default").build()?;
    for name in cluster.names() {
        let setting = kernel_lease.map(|it| ("kernel_lease".to_owned(), it.into()));
        cluster.node_mut(&name).config.fencing.extend(setting);
    }
    let (former, former_at) = start_with_goods(&mut cluster).await?;
    cluster.isolate_from_peers(&former)?;
    sql::query(
        former_at,
        "SET synchronous_commit = local; INSERT INTO goods (id) VALUES (-1)",
    )
    .await?;
    cluster.node_mut(&former).power_off()?;
    let primary = cluster.wait_for_primary(RECOVERY_TIMEOUT).await?;
    let servers = [former_at, cluster.node(&primary).pg_address()?];

    Ok((cluster, former, servers))
}

/// The former primary returns while it is cut off from the other nodes, but not from its clients.
async fn cut_off_the_primary(kernel_lease: Option<&str>) -> Result<()> {
    let lab = Lab::with_hosts()?;
    let (mut cluster, former, servers @ [former_at, _]) = fail_over(&lab, kernel_lease).await?;
    // The second start is that of an agent which finds what the first has left.
    for is_restart in [false, true] {
        if is_restart {
            let agent = cluster.node_mut(&former).agent().context("an agent")?;
            agent.signal(nix::sys::signal::Signal::SIGKILL)?;
            agent.wait().await?;
        }
        cluster.node_mut(&former).start().await?;
        cluster.isolate_from_peers(&former)?;
        if kernel_lease.is_none() {
            let runs = || async { cluster.node(&former).postmaster_pid().context("no server") };
            wait_until("the former primary has started", RECOVERY_TIMEOUT, runs).await?;
        }
        for attributes in ["any", "read-write"].repeat(15) {
            assert_eq!(read_with_libpq(servers, attributes).await?, "0");
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    }
    cluster.heal()?;
    let first_answer = wait_until("it serves reads", RECOVERY_TIMEOUT, || {
        sql::value(former_at, DISCARDED)
    })
    .await?;
    assert_eq!(first_answer, "0");
    wait_for_value(former_at, "SELECT sum(id) FROM goods", "500500").await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_former_primary_closes_its_port() -> Result<()> {
    cut_off_the_primary(None).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_former_primary_without_a_packet_filter_stays_stopped() -> Result<()> {
    cut_off_the_primary(Some("off")).await
}

/// The former primary reaches a majority, and compares its WAL, but a pause prevents its rewind.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_former_primary_without_a_packet_filter_waits_on_its_socket() -> Result<()> {
    let lab = Lab::with_hosts()?;
    let (mut cluster, former, servers @ [former_at, _]) = fail_over(&lab, Some("off")).await?;
    cluster.heal()?;
    cluster.pgctl_ok(&["pause", "--reason", "a test"]).await?;
    let data = cluster.node(&former).data_dir()?.to_owned();
    std::fs::write(data.join("standby.signal"), "")?;
    cluster.node_mut(&former).start().await?;
    // Until then, the agent takes itself for the lease holder, and fences any server.
    let endpoint = cluster.node(&former).peer_address().to_string();
    wait_until("the agent knows of its successor", RECOVERY_TIMEOUT, || async {
        let status = crate::cli_helpers::json(&cluster, &["status", "--endpoint", &endpoint]).await?;
        ensure!(status["epoch"].as_u64() > Some(1), "{status}");
        Ok(())
    })
    .await?;
    crate::bad_states::as_server(cluster.node(&former), "pg_ctl start -W -l $PGDATA/manual.log")?;
    wait_until("the agent has closed the port", RECOVERY_TIMEOUT, || async {
        ensure!(
            cluster
                .pgctl_ok(&["explain"])
                .await?
                .contains("former primary refuses clients")
        );
        let status = std::fs::read_to_string(data.join("postmaster.pid"))?;
        ensure!(
            status.contains("ready") && status.lines().nth(5) == Some(""),
            "{status}"
        );
        Ok(())
    })
    .await?;
    assert_eq!(read_with_libpq(servers, "any").await?, "0");

    wait_until("the health check names the cause", RECOVERY_TIMEOUT, || async {
        let response = cluster.node(&former).http("/replica").await?;
        assert_eq!(response.status, 503);
        ensure!(response.body.contains("former primary"), "{}", response.body);
        Ok(())
    })
    .await?;

    cluster.pgctl_ok(&["resume"]).await?;
    tokio::select! {
        result = keep_reading(servers) => result,
        result = wait_for_value(former_at, "SELECT sum(id) FROM goods", "500500") => result,
    }
}

async fn keep_reading(servers: [SocketAddr; 2]) -> Result<()> {
    loop {
        assert_eq!(read_with_libpq(servers, "any").await?, "0");
    }
}

/// A former primary that has not diverged needs no rewind, but a restart.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_former_primary_without_a_packet_filter_never_ends_a_host_list() -> Result<()> {
    let lab = Lab::with_hosts()?;
    let (mut cluster, mut former, mut servers) = fail_over(&lab, Some("off")).await?;
    cluster.heal()?;
    for has_diverged in [true, false] {
        if !has_diverged {
            former = cluster.wait_all_in_sync(RECOVERY_TIMEOUT).await?;
            cluster
                .node(&former)
                .sql("UPDATE goods SET id = id WHERE id = 1")
                .await?;
            cluster.node_mut(&former).power_off()?;
            let primary = cluster.wait_for_primary(RECOVERY_TIMEOUT).await?;
            servers = [servers[1], cluster.node(&primary).pg_address()?];
        }
        let rejoin = async {
            cluster.node_mut(&former).start().await?;
            wait_for_value(servers[0], "SELECT sum(id) FROM goods", "500500").await
        };
        tokio::select! {
            result = keep_reading(servers) => result?,
            result = rejoin => result?,
        }
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_standby_that_was_started_without_its_port_gets_it_after_the_pause() -> Result<()> {
    let lab = Lab::with_hosts()?;
    let mut cluster = Cluster::builder(&lab, "portless").build()?;
    ensure!(start_with_goods(&mut cluster).await?.0 == "n1");
    cluster.pgctl_ok(&["pause"]).await?;
    let standby = cluster.node("n2");
    crate::bad_states::as_server(
        standby,
        "pg_ctl stop; pg_ctl start -l $PGDATA/manual.log -o \"-h ''\"",
    )?;
    let postmaster = standby.postmaster_pid();
    wait_until("the health check names the cause", RECOVERY_TIMEOUT, || async {
        ensure!(standby.http("/replica").await?.body.contains("no open port"));
        Ok(())
    })
    .await?;
    assert_eq!(standby.postmaster_pid(), postmaster);
    cluster.pgctl_ok(&["resume"]).await?;
    wait_for_value(standby.pg_address()?, "SELECT sum(id) FROM goods", "500500").await
}
