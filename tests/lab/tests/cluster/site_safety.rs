//! Tests that a source cluster and its standby cluster never both accept writes, and that promoting the standby cluster
//! requires every commit.
//!
//! Commands and error IDs call each of the two clusters a site. `east` starts as the source and `west` as its standby
//! cluster. `site follow` turns a source into a standby cluster, and `site promote` does the reverse.

use crate::cli_helpers::{expect_error_id, json, wait_for_problem};
use crate::fixture::{RECOVERY_TIMEOUT, start_with_goods, wait_for_value};
use crate::plain::PlainServer;
use anyhow::{Context, Result, ensure};
use lab::{Cluster, ClusterBuilder, Lab, binaries, sql, wait_until};
use nix::sys::signal::Signal;
use std::net::SocketAddr;
use std::time::Duration;

const COUNT: &str = "SELECT count(*) FROM goods";
const PROMOTE: [&str; 3] = ["site", "promote", "--yes"];

fn server(cluster: &Cluster) -> SocketAddr {
    cluster.pg_addresses()[0]
}

pub fn conninfo(cluster: &Cluster) -> String {
    let server = server(cluster);
    format!(
        "host={} port={} user=site password=first sslmode=require",
        server.ip(),
        server.port()
    )
}

/// Returns a one-node cluster with 1,000 rows, and its standby cluster.
pub async fn two_sites(
    lab: &Lab,
    configure: impl Fn(ClusterBuilder) -> ClusterBuilder,
) -> Result<(Cluster, Cluster)> {
    let build = |name| -> Result<Cluster> {
        let mut cluster = configure(Cluster::builder(lab, name).data_nodes(1)).build()?;
        let postgres = cluster
            .node_mut("n1")
            .config
            .postgres
            .as_mut()
            .context("a data node")?;
        postgres
            .hba
            .push("hostssl replication site all scram-sha-256".to_owned());
        Ok(cluster)
    };
    let (mut east, mut west) = (build("east")?, build("west")?);
    start_with_goods(&mut east).await?;
    sql::query(
        server(&east),
        "CREATE ROLE site REPLICATION LOGIN PASSWORD 'first'",
    )
    .await?;
    west.node_mut("n1").config.cluster.follows = conninfo(&east);
    west.start().await?;
    wait_for_value(
        server(&west),
        "SELECT status FROM pg_stat_wal_receiver",
        "streaming",
    )
    .await?;
    Ok((east, west))
}

/// Sends `signal` to the startup process of a standby.
async fn signal_startup_process(standby: SocketAddr, signal: &str) -> Result<()> {
    let pid = "SELECT pid FROM pg_stat_activity WHERE backend_type = 'startup'";
    sql::query(
        standby,
        &format!("COPY ({pid}) TO PROGRAM 'kill -{signal} $(cat)'"),
    )
    .await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_handover_completes_after_a_network_cut_during_the_shutdown() -> Result<()> {
    let lab = Lab::with_hosts()?;
    let (east, west) = two_sites(&lab, |cluster| cluster).await?;
    let follow = ["site", "follow", &conninfo(&west), "--yes"];
    lab.network()?.cut(
        east.node("n1").host().endpoint()?,
        west.node("n1").host().endpoint()?,
    )?;
    // Once the WAL sender is gone, TCP cannot deliver later WAL by retransmission.
    wait_for_value(server(&east), "SELECT count(*) FROM pg_stat_replication", "0").await?;
    sql::query(server(&east), "INSERT INTO goods VALUES (1001)").await?;
    // `--force` skips the check before the shutdown, which a cut that begins a moment later would pass.
    east.pgctl_ok(&[&follow[..], &["--force"]].concat()).await?;
    wait_for_value(server(&east), "SELECT pg_is_in_recovery()", "t").await?;
    assert_eq!(sql::value(server(&west), COUNT).await?, "1000");

    lab.network()?.heal()?;
    // Repeating the command verifies that `west` has all WAL.
    east.pgctl_ok(&follow).await?;
    west.pgctl_ok(&PROMOTE).await?;
    sql::query(server(&west), "INSERT INTO goods VALUES (1002)").await?;
    wait_for_value(server(&east), COUNT, "1002").await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn writes_do_not_move_to_a_site_that_lacks_commits() -> Result<()> {
    let lab = Lab::new()?;
    let (mut east, mut west) = two_sites(&lab, |cluster| cluster).await?;
    let follow = ["site", "follow", &conninfo(&west), "--yes"];
    // While `west` is down, `east` refuses to step down. Force it to, after a commit that `west` lacks.
    west.node_mut("n1").power_off()?;
    expect_error_id(&east, &follow, "other-site-not-ready", &[]).await?;
    sql::query(server(&east), "INSERT INTO goods VALUES (1001)").await?;

    east.pgctl_ok(&[&follow[..], &["--force"]].concat()).await?;
    // The former primary is the only server with the last row, and it is between a stop and a start.
    east.node_mut("n1").power_off()?;
    west.start().await?;
    wait_for_value(server(&west), COUNT, "1000").await?;
    wait_until("the agent knows the end of WAL", RECOVERY_TIMEOUT, || async {
        let status = json(&west, &["site", "status"]).await?;
        ensure!(
            status["lsn"].as_str().is_some_and(|lsn| !lsn.is_empty()),
            "{status}"
        );
        Ok(())
    })
    .await?;
    // Keep `west` from fetching that row when `east` returns.
    signal_startup_process(server(&west), "STOP").await?;
    let restart = async {
        tokio::time::sleep(Duration::from_secs(1)).await;
        east.start().await
    };
    tokio::try_join!(expect_error_id(&west, &PROMOTE, "site-lacks-wal", &[]), restart)?;

    // Follow the error's hint: promote `east` again, let `west` catch up, and repeat the handover.
    east.pgctl_ok(&PROMOTE).await?;
    signal_startup_process(server(&west), "CONT").await?;
    wait_for_value(server(&west), COUNT, "1001").await?;
    east.pgctl_ok(&follow).await?;
    west.pgctl_ok(&PROMOTE).await?;
    sql::query(server(&west), "INSERT INTO goods VALUES (1002)").await?;
    wait_for_value(server(&east), COUNT, "1002").await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_broken_stream_does_not_allow_a_promotion_while_the_primary_answers() -> Result<()> {
    let lab = Lab::new()?;
    let (mut east, west) = two_sites(&lab, |cluster| cluster).await?;
    let disconnect = "SELECT pg_terminate_backend(pid) FROM pg_stat_replication";
    // Break the stream in two ways: first the primary looks read-only, so the WAL receiver skips it, and then the
    // password changes. The source is still running (`other-site-serves`), so the promotion must be refused.
    east.pgctl_ok(&["config", "set", "postgres.default_transaction_read_only=on"])
        .await?;
    sql::query(server(&east), disconnect).await?;
    expect_error_id(&west, &PROMOTE, "other-site-serves", &[]).await?;

    sql::query(
        server(&east),
        "BEGIN READ WRITE; ALTER ROLE site PASSWORD 'second'; COMMIT",
    )
    .await?;
    expect_error_id(&west, &PROMOTE, "other-site-serves", &[]).await?;

    east.node_mut("n1").power_off()?;
    west.pgctl_ok(&PROMOTE).await?;
    assert_eq!(sql::value(server(&west), COUNT).await?, "1000");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn diverged_sites_that_follow_each_other_keep_their_data_until_one_is_promoted() -> Result<()> {
    let lab = Lab::new()?;
    let (east, west) = two_sites(&lab, |cluster| cluster).await?;
    // A standby cluster is refused as a new source. This cluster's own server is one.
    let follow_standby = ["site", "follow", &conninfo(&west), "--yes"];
    expect_error_id(&west, &follow_standby, "source-is-standby", &[]).await?;

    west.pgctl_ok(&[&PROMOTE[..], &["--force"]].concat()).await?;
    sql::query(server(&east), "INSERT INTO goods VALUES (-1)").await?;
    sql::query(server(&west), "INSERT INTO goods VALUES (1001), (1002)").await?;
    let (from_east, from_west) = (conninfo(&east), conninfo(&west));
    let follow_east = ["site", "follow", &from_east, "--yes", "--force"];
    let follow_west = ["site", "follow", &from_west, "--yes", "--force"];
    tokio::try_join!(east.pgctl_ok(&follow_west), west.pgctl_ok(&follow_east))?;
    // This outlasts the delay before a rewind.
    tokio::time::sleep(Duration::from_secs(20)).await;
    for (cluster, rows) in [(&east, "1001"), (&west, "1002")] {
        wait_for_value(server(cluster), COUNT, rows).await?;
        wait_until("the status names the divergence", RECOVERY_TIMEOUT, || async {
            let status = cluster.pgctl(&["status", "-o", "json"]).await?;
            let text = String::from_utf8_lossy(&status.stdout);
            ensure!(
                text.contains("has diverged") && text.contains("pgctl site promote"),
                "{status:?}"
            );
            Ok(())
        })
        .await?;
    }
    west.pgctl_ok(&PROMOTE).await?;
    wait_for_value(server(&east), COUNT, "1002").await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cluster_does_not_bootstrap_from_the_standby_of_an_external_primary() -> Result<()> {
    let lab = Lab::new()?;
    let primary = PlainServer::new(&lab, "external").await?;
    std::fs::write(
        primary.data_dir().join("pg_hba.conf"),
        "host all,replication all all trust\n",
    )?;
    sql::query(primary.address, "SELECT pg_reload_conf()").await?;
    let mut cluster = Cluster::builder(&lab, "alone").data_nodes(1).build()?;
    let data = cluster.node("n1").data_dir()?.to_owned();
    let source = format!(
        "host={} port={} user=postgres",
        primary.address.ip(),
        primary.address.port()
    );
    primary.run(
        "pg_basebackup",
        &[
            "-d",
            &source,
            "-RN",
            "-c",
            "fast",
            "-D",
            &data.display().to_string(),
        ],
    )?;
    cluster.start().await?;
    wait_until("the agent explains why it waits", RECOVERY_TIMEOUT, || async {
        let explained = cluster.pgctl(&["explain", "-o", "json"]).await?;
        ensure!(
            String::from_utf8_lossy(&explained.stdout).contains("primary-is-a-member"),
            "{explained:?}"
        );
        Ok(())
    })
    .await?;
    ensure!(
        !data.join("pgctl.conf").exists(),
        "the agent has taken over the data directory"
    );
    // The operator declares that the copy is no longer a standby.
    std::fs::remove_file(data.join("standby.signal"))?;
    cluster.wait_for_primary(RECOVERY_TIMEOUT).await.map(drop)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_standby_without_a_free_wal_sender_streams_but_is_not_verified() -> Result<()> {
    let lab = Lab::new()?;
    let (_east, mut west) = two_sites(&lab, |cluster| cluster).await?;
    let senders = sql::value(server(&west), "SHOW max_wal_senders").await?;
    let mut psql = tokio::process::Command::new(binaries::newest_postgres()?.join("psql"));
    psql.args(["-X", &format!("{} replication=true", conninfo(&west))])
        .stdin(std::process::Stdio::piped())
        .kill_on_drop(true);
    // The agent needs a sender until it has verified the timeline once.
    wait_until("the agent has observed the stream", RECOVERY_TIMEOUT, || async {
        let list = west.pgctl_ok(&["list"]).await?;
        ensure!(list.contains("  streaming  "), "{list}");
        Ok(())
    })
    .await?;
    let clients = (0..senders.parse::<u32>()?)
        .map(|_| psql.spawn())
        .collect::<Result<Vec<_>, _>>()?;
    wait_for_value(
        server(&west),
        "SELECT count(*) FROM pg_stat_replication",
        &senders,
    )
    .await?;

    west.node("n1").signal_agent(Signal::SIGTERM)?;
    west.node_mut("n1").start().await?;
    wait_until(
        "status reports the unknown timeline",
        RECOVERY_TIMEOUT,
        || async {
            let status = json(&west, &["status"]).await?;
            let problems = status["safety"]["problems"].to_string();
            ensure!(
                problems.contains("needs a free WAL sender") && !problems.contains("not-streaming"),
                "{problems}"
            );
            Ok(())
        },
    )
    .await?;
    drop(clients);
    wait_for_problem(&west, "takeover-unknown", false).await
}
