//! Tests poolers, password rotation, pauses and standby clusters in combination with a change of primary.
//!
//! Each cluster begins with n1 as its primary. `start_with_goods` starts it and creates the table `goods` with the IDs
//! 1 to 1000. `wait_for_explanation` waits until `pgctl explain` reports the given checks for a node.

use crate::cli_helpers::{member, run_pgctl, wait_for_explanation};
use crate::fixture::{RECOVERY_TIMEOUT, start_with_goods, wait_for_value};
use crate::plain::PlainServer;
use anyhow::{Context, Result, ensure};
use lab::{Cluster, Haproxy, Lab, Node, Pgbouncer, sql, wait_until};
use nix::sys::signal::Signal;
use std::net::SocketAddr;
use tokio_postgres::{Client, NoTls, SimpleQueryMessage};

const COUNT_GOODS: &str = "SELECT count(*) FROM goods";
const INSERT: &str = "INSERT INTO goods VALUES (0)";

#[allow(clippy::disallowed_methods, reason = "an independent client")]
async fn connect(address: SocketAddr, user: &str, database: &str) -> Result<Client> {
    let mut config = sql::config(address);
    let (client, connection) = config.user(user).dbname(database).connect(NoTls).await?;
    tokio::spawn(connection);
    Ok(client)
}

/// Returns the names of the paused databases. `console` is a session on PgBouncer's admin console.
async fn paused_databases(console: &Client) -> Result<Vec<String>> {
    let messages = console.simple_query("SHOW DATABASES").await?;
    let paused = messages.iter().filter_map(|message| match message {
        SimpleQueryMessage::Row(row) if row.get("paused") == Some("1") => row.get("name"),
        _ => None,
    });
    Ok(paused.map(str::to_owned).collect())
}

async fn wait_for_paused_databases(console: &Client, expected: &[&str]) -> Result<()> {
    wait_until("the expected databases are paused", RECOVERY_TIMEOUT, || async {
        let paused = paused_databases(console).await?;
        ensure!(paused == expected, "{paused:?}");
        Ok(())
    })
    .await
}

/// Freezes the WAL senders to the standbys whose names match the regular expression `pattern`.
async fn stall_standbys(primary: &Node, pattern: &str) -> Result<()> {
    let query = format!(
        "SELECT string_agg(pid::text, ',') FROM pg_stat_replication WHERE application_name ~ '{pattern}'"
    );
    for pid in sql::value(primary.pg_address()?, &query).await?.split(',') {
        let pid = primary.host().outer_pid(pid.parse()?).context("a WAL sender")?;
        lab::processes::signal(pid, Signal::SIGSTOP)?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn switchover_pauses_only_own_pools_and_always_resumes_them() -> Result<()> {
    let lab = Lab::new()?;
    let mut cluster = Cluster::builder(&lab, "pools").timing("default").build()?;
    // The agents control two PgBouncers: one on `port`, and one on `closed_port`, where nothing listens.
    let (port, closed_port) = (lab::free_port()?, lab::free_port()?);
    let consoles = [port, closed_port].map(|port| format!("host=127.0.0.1 port={port} user=pgctl"));
    for name in cluster.names() {
        cluster.node_mut(&name).config.poolers = format!("pgbouncer = {consoles:?}").parse()?;
    }
    start_with_goods(&mut cluster).await?;
    // Clients connect through PgBouncer to HAProxy, which routes them to the primary.
    let proxy = Haproxy::in_front_of(&cluster).await?;
    let unrelated_server = PlainServer::new(&lab, "other").await?;
    let database_entry = |name: &str, to: SocketAddr| {
        format!(
            "{name} = host={} port={} dbname=postgres user=postgres\n",
            to.ip(),
            to.port()
        )
    };
    // PgBouncer gets two more databases: `foreign` leads to an unrelated server, and `held` is one that the operator
    // pauses. The agents must neither pause the first nor resume the second.
    let databases =
        database_entry("foreign", unrelated_server.address) + &database_entry("held", proxy.read_write);
    let pgbouncer_config = cluster.pgctl_ok(&["generate", "pgbouncer"]).await?;
    let pgbouncer_config = pgbouncer_config.replace("[databases]\n", &format!("[databases]\n{databases}"));
    // The unrelated server has no TLS, so the manual's adjustment applies.
    let pgbouncer_config =
        pgbouncer_config.replace("server_tls_sslmode = require", "server_tls_sslmode = prefer");
    let pooler = Pgbouncer::start(
        &lab,
        lab.host("pooler")?,
        port,
        proxy.read_write,
        &pgbouncer_config,
    )
    .await?;
    let console = connect(pooler.address, "pgctl", "pgbouncer").await?;
    console.batch_execute("PAUSE held").await?;
    let foreign = connect(pooler.address, "postgres", "foreign").await?;
    foreign.batch_execute("BEGIN").await?;
    let client = connect(pooler.address, "postgres", "postgres").await?;

    // Neither an open transaction on another server nor an unreachable pooler prevents the switchover.
    cluster.pgctl_ok(&["switchover", "--to", "n2", "--yes"]).await?;
    client.batch_execute(INSERT).await?;
    wait_for_paused_databases(&console, &["held"]).await?;
    wait_for_explanation(&cluster, "n1", &["poolers-respond"], RECOVERY_TIMEOUT).await?;
    wait_until(
        "status and the metrics show the pooler that is down",
        RECOVERY_TIMEOUT,
        || async {
            // The JSON field `ailments` lists a member's health problems. The metric is 1 for a failing check.
            let n1 = member(&cluster, "n1").await?.context("a member")?;
            ensure!(
                n1["ailments"].to_string().contains(&closed_port.to_string()),
                "{n1}"
            );
            let metrics = lab::http::get(cluster.node("n1").http_address(), "/metrics", lab::DEADLINE)
                .await?
                .body;
            ensure!(metrics.contains("check=\"poolers-respond\"} 1"), "{metrics}");
            Ok(())
        },
    )
    .await?;

    // An open transaction keeps the pause from completing.
    cluster.wait_all_in_sync(RECOVERY_TIMEOUT).await?;
    client.batch_execute("BEGIN").await?;
    // Cancel the switchover while it waits. It must fail, and resume the pool that it paused.
    let switchover = ["switchover", "--to", "n3", "--yes"];
    let cancel = async {
        wait_for_paused_databases(&console, &["held", "postgres"]).await?;
        cluster.pgctl_ok(&["switchover", "--cancel"]).await
    };
    let (canceled, _) = tokio::try_join!(cluster.pgctl(&switchover), cancel)?;
    ensure!(canceled.status.code() == Some(1), "{canceled:?}");
    wait_for_paused_databases(&console, &["held"]).await?;

    // The primary loses power while it has the pool paused. The surviving agents must resume the pool.
    tokio::select! {
        output = cluster.pgctl(&switchover) => anyhow::bail!("nothing was paused: {output:?}"),
        paused = wait_for_paused_databases(&console, &["held", "postgres"]) => paused?,
    }
    cluster.node_mut("n2").power_off()?;
    wait_for_paused_databases(&console, &["held"]).await?;
    wait_for_value(pooler.address, COUNT_GOODS, "1001").await?;
    foreign.batch_execute("COMMIT").await?;

    // The dead primary has recorded which databases it paused. That record must not cause an operator's pause to be
    // resumed, whether an agent restarts or performs a switchover.
    let primary = cluster.wait_for_primary(RECOVERY_TIMEOUT).await?;
    let standby = if primary == "n1" { "n3" } else { "n1" };
    // `postgres` matches the wildcard entry of the configuration, so PgBouncer lists it only while it has a client.
    let _idle = connect(pooler.address, "postgres", "postgres").await?;
    console.batch_execute("PAUSE postgres").await?;
    cluster.node_mut(standby).power_off()?;
    cluster.node_mut(standby).start().await?;
    let switchover = ["switchover", "--to", standby, "--yes"];
    wait_until("the restarted standby takes over", RECOVERY_TIMEOUT, || {
        cluster.pgctl_ok(&switchover)
    })
    .await?;
    cluster.node(standby).sql(INSERT).await?;
    let paused = paused_databases(&console).await?;
    let logs = [&primary, standby].map(|name| cluster.node(name).log_tail(25));
    ensure!(paused == ["held", "postgres"], "{paused:?}\n{}", logs.join("\n"));
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn strict_mode_survives_pause_and_failover_during_password_rotation() -> Result<()> {
    let lab = Lab::new()?;
    let builder = Cluster::builder(&lab, "strict").timing("default");
    let mut cluster = builder.parameter("wal_level", "logical").build()?;
    let (_, primary) = start_with_goods(&mut cluster).await?;
    cluster.pgctl_ok(&["config", "set", "sync_mode=strict"]).await?;
    cluster.pgctl_ok(&["pause", "--reason", "maintenance"]).await?;
    // Create a logical slot while automation is paused. The standby gets no copy, and its session `reader` must stay
    // open.
    let reader = connect(cluster.node("n2").pg_address()?, "postgres", "postgres").await?;
    sql::query(
        primary,
        "SELECT pg_create_logical_replication_slot('cdc', 'pgoutput')",
    )
    .await?;
    wait_until(
        "the slot is reported as unprotected",
        RECOVERY_TIMEOUT,
        || async {
            let slots = crate::cli_helpers::json(&cluster, &["status"]).await?["safety"]["slots"].take();
            ensure!(
                slots[0]["name"] == "cdc" && slots[0]["protected"] == false,
                "{slots}"
            );
            Ok(())
        },
    )
    .await?;
    reader.batch_execute(COUNT_GOODS).await?;
    sql::query(primary, "SELECT pg_drop_replication_slot('cdc')").await?;
    // A switchover is allowed during a pause, and the former primary must rejoin. `--lose-slots` lets it proceed even
    // if the target lacks a logical slot.
    cluster
        .pgctl_ok(&["switchover", "--to", "n3", "--yes", "--lose-slots"])
        .await?;
    assert_eq!(cluster.wait_all_in_sync(RECOVERY_TIMEOUT).await?, "n3");
    cluster.pgctl_ok(&["resume"]).await?;

    // Rotate the passwords while no standby receives WAL, then lose the primary. The new primary must still accept
    // writes. The pattern matches every node's name.
    stall_standbys(cluster.node("n3"), "^n").await?;
    let hash = "SELECT rolpassword FROM pg_authid WHERE rolname = 'pgctl_replication'";
    let old_hash = sql::value(cluster.node("n3").pg_address()?, hash).await?;
    // The frozen WAL senders cannot confirm a reload, so the command may report the outcome as unknown.
    let rotation = run_pgctl(&cluster, &["access", "passwords"]).await?;
    ensure!([0, 3].contains(&rotation.code), "{rotation:?}");
    ensure!(sql::value(cluster.node("n3").pg_address()?, hash).await? != old_hash);
    cluster.node_mut("n3").power_off()?;
    let primary = cluster.wait_for_primary(RECOVERY_TIMEOUT).await?;
    cluster.node(&primary).sql(INSERT).await.map(drop)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn standby_cluster_without_rewind_follows_failover_and_reinitializes() -> Result<()> {
    let lab = Lab::new()?;
    let builder = Cluster::builder(&lab, "source").data_nodes(2).witnesses(1);
    let mut source = builder.timing("default").build()?;
    let mut standby_cluster = Cluster::builder(&lab, "copy").data_nodes(1).build()?;
    for name in ["n1", "n2"] {
        let postgres = source
            .node_mut(name)
            .config
            .postgres
            .as_mut()
            .context("a data node")?;
        postgres
            .hba
            .push("host replication site all scram-sha-256".to_owned());
    }
    // The role `site` may replicate, but lacks the privileges that `pg_rewind` needs.
    let (_, old_primary) = start_with_goods(&mut source).await?;
    sql::query(
        old_primary,
        "CREATE ROLE site REPLICATION LOGIN PASSWORD 'secret'",
    )
    .await?;
    // The standby cluster lists both servers of the source cluster, so that it can follow a failover.
    let new_primary = source.node("n2").pg_address()?;
    standby_cluster.node_mut("n1").config.cluster.follows = format!(
        "host={},{} port={},{} user=site password=secret",
        old_primary.ip(),
        new_primary.ip(),
        old_primary.port(),
        new_primary.port()
    );
    standby_cluster.start().await?;
    let follower = standby_cluster.node("n1").pg_address()?;
    wait_for_value(follower, COUNT_GOODS, "1000").await?;

    // Stall replication to n2, so that only the standby cluster receives this commit.
    stall_standbys(source.node("n1"), "^n2").await?;
    sql::query(old_primary, &format!("SET synchronous_commit = local; {INSERT}")).await?;
    wait_for_value(follower, COUNT_GOODS, "1001").await?;
    // After the failover, the standby cluster has diverged from the new primary, and must follow it nevertheless.
    source.node_mut("n1").power_off()?;
    source.wait_for_primary(RECOVERY_TIMEOUT).await?;
    sql::query(new_primary, "DELETE FROM goods WHERE id > 10").await?;
    wait_for_value(follower, COUNT_GOODS, "10").await?;

    // The standby cluster must also keep replicating after a manual reinitialization.
    standby_cluster.pgctl_ok(&["reinit", "n1", "--yes"]).await?;
    sql::query(new_primary, INSERT).await?;
    wait_for_value(follower, COUNT_GOODS, "11").await
}
