//! Tests `pgctl leave`. The systemd scenario `departure` covers packages, reboots and a second adoption.

use crate::adoption::patroni_yml;
use crate::cli_helpers::expect_error_id;
use crate::fixture::{Fixture, RECOVERY_TIMEOUT, check_history, stop_writer, wait_for_value};
use anyhow::{Context, Result, ensure};
use lab::{Cluster, Lab, Node, binaries, wait_until};
use nix::sys::signal::Signal;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};

const LEAVE: &[&str] = &["leave", "--yes"];
/// Sets `HOME`, where libpq looks for certificates.
const ENV: &str = "/usr/bin/env";
const STREAMING: &str = "SELECT count(*) FROM pg_stat_replication WHERE state = 'streaming'";

/// Runs `pg_ctl` on the node's server, as its operator would.
fn pg_ctl(cluster: &Cluster, node: &Node, action: &str) -> Result<String> {
    let config = node.config.postgres.as_ref().context("a data node")?;
    let directory = config.data_dir.display().to_string();
    let log = format!("{directory}/manual.log");
    let program = config.bin_dir.join("pg_ctl").display().to_string();
    let arguments = [
        &format!("HOME={directory}"),
        &program,
        "-D",
        &directory,
        "-l",
        &log,
        action,
    ];
    node.host()
        .output(cluster.lab().servers_run_as(), Path::new(ENV), &arguments)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_servers_keep_their_rows_roles_and_settings_and_need_nothing_of_pgctl() -> Result<()> {
    let lab = Lab::new()?;
    let repository = lab.dir().join("repository");
    lab.servers_run_as().make_dir(&repository)?;
    let Fixture {
        mut cluster,
        writer,
        first_primary,
        standbys,
    } = Fixture::start(&lab, "leave", |it| it.repository(&repository)).await?;
    cluster
        .pgctl_ok(&["config", "set", "postgres.work_mem=77MB"])
        .await?;
    let postmasters = |cluster: &Cluster| Vec::from_iter(cluster.data_nodes().map(Node::postmaster_pid));
    let before = postmasters(&cluster);

    let output = cluster.pgctl_ok(LEAVE).await?;
    ensure!(
        output.contains("automatic failover") && output.contains("systemctl enable"),
        "{output}"
    );
    ensure!(cluster.pgctl_ok(LEAVE).await? == output);
    for node in cluster.nodes() {
        node.signal_agent(Signal::SIGKILL)?;
    }
    writer.wait_for_acks(200, RECOVERY_TIMEOUT).await?;
    ensure!(postmasters(&cluster) == before, "a server has restarted");
    let history = stop_writer(writer).await?;

    for name in cluster.names() {
        cluster.node_mut(&name).power_off()?;
        cluster.node_mut(&name).power_on().await?;
        std::fs::remove_file(cluster.node(&name).data_dir()?.join("postmaster.pid"))?;
        pg_ctl(&cluster, cluster.node(&name), "start")?;
    }
    let primary = cluster.node(&first_primary);
    wait_for_value(primary.pg_address()?, STREAMING, "2").await?;
    primary.sql("CREATE TABLE afterward AS SELECT 1 AS id").await?;
    let leftovers =
        "SELECT count(*) FROM pg_settings WHERE setting ~ 'pgctl-wal' OR sourcefile ~ 'pgctl[.a-z]*conf$'";
    for node in cluster.data_nodes() {
        let server = node.pg_address()?;
        wait_for_value(server, "SELECT id FROM afterward", "1").await?;
        wait_for_value(server, "SHOW work_mem", "77MB").await?;
        wait_for_value(server, "SHOW archive_mode", "off").await?;
        wait_for_value(server, leftovers, "0").await?;
        wait_for_value(
            server,
            "SELECT count(*) FROM pg_replication_slots WHERE NOT active",
            "0",
        )
        .await?;
        check_history(&cluster, node.name(), &history).await?;
    }
    // Commits wait for no standby.
    for name in &standbys {
        pg_ctl(&cluster, cluster.node(name), "stop")?;
    }
    primary.sql("INSERT INTO afterward VALUES (2)").await.map(drop)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_interrupted_departure_is_completed_and_no_agent_promotes_afterward() -> Result<()> {
    let lab = Lab::new()?;
    let Fixture {
        mut cluster,
        writer,
        first_primary,
        standbys,
    } = Fixture::start(&lab, "cut", |it| it).await?;
    cluster.node_mut(&standbys[0]).power_off()?;
    crate::cli_helpers::wait_for_problem(&cluster, "not-responding", true).await?;
    expect_error_id(&cluster, LEAVE, "member-not-ready", &[&standbys[0]]).await?;
    cluster.node_mut(&standbys[0]).start().await?;
    cluster.wait_all_in_sync(RECOVERY_TIMEOUT).await?;

    // The agent's last report is still current, but it misses the decision.
    cluster.node(&standbys[0]).signal_agent(Signal::SIGKILL)?;
    let output = crate::cli_helpers::run_pgctl(&cluster, &["leave", "--yes", "--wait", "5s"]).await?;
    ensure!(
        output.code != 0 && output.stderr.contains(&standbys[0]),
        "{output:?}"
    );
    cluster.node_mut(&standbys[0]).start().await?;
    cluster.pgctl_ok(LEAVE).await?;
    let history = stop_writer(writer).await?;
    check_history(&cluster, &first_primary, &history).await?;

    cluster.node_mut(&first_primary).power_off()?;
    for name in &standbys {
        cluster.node(name).signal_agent(Signal::SIGKILL)?;
        cluster.node_mut(name).start().await?;
    }
    expect_error_id(
        &cluster,
        &["failover", "--yes", "--to", &standbys[0]],
        "left",
        &[],
    )
    .await?;
    for name in &standbys {
        wait_for_value(
            cluster.node(name).pg_address()?,
            "SELECT pg_is_in_recovery()",
            "t",
        )
        .await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn patroni_takes_over_what_is_left() -> Result<()> {
    let Some(programs) = std::env::var_os("PGCTL_TEST_PATRONI").map(PathBuf::from) else {
        lab::skip("PGCTL_TEST_PATRONI", "the variable is not set");
        return Ok(());
    };
    let lab = Lab::new()?;
    let bin_dir = binaries::postgres_bin_dirs()?.remove(0);
    let Fixture {
        cluster,
        writer,
        first_primary,
        standbys,
    } = Fixture::start(&lab, "back", |it| it.data_nodes(2).witnesses(1).postgres(bin_dir)).await?;
    cluster.pgctl_ok(LEAVE).await?;
    for node in cluster.nodes() {
        node.signal_agent(Signal::SIGTERM)?;
    }
    cluster
        .node(&first_primary)
        .sql("CREATE ROLE replicator LOGIN REPLICATION PASSWORD 'x'")
        .await?;
    let history = stop_writer(writer).await?;

    let (old, new) = (first_primary.as_str(), standbys[0].as_str());
    let address = |name: &str| {
        anyhow::Ok(SocketAddr::new(
            cluster.node(name).host().ip().into(),
            lab.port_for(0)?,
        ))
    };
    let (raft, rest) = (
        [(old, address(old)?), (new, address(new)?)],
        [(old, address(old)?), (new, address(new)?)],
    );
    let mut patronis = Vec::new();
    for (name, rest) in rest {
        let (host, log) = (
            cluster.node(name).host(),
            lab.dir().join(format!("{name}-patroni.log")),
        );
        let file = host.dir().join("patroni.yml");
        // The primary's Patroni must get the leader lock, but Raft needs both to run.
        let tags = format!("tags: {{nofailover: {}}}\n", name == new);
        std::fs::write(&file, patroni_yml(&cluster, name, rest, &raft)? + &tags)?;
        let (home, program) = (
            host.dir().display(),
            programs.join("patroni").display().to_string(),
        );
        let arguments: [&str; 3] = [&format!("HOME={home}"), &program, &file.display().to_string()];
        patronis.push(host.run(lab.servers_run_as(), &log, Path::new(ENV), &arguments)?);
    }
    let (request, url) = (
        format!("{{\"leader\": \"{old}\", \"candidate\": \"{new}\"}}"),
        format!("http://{}/switchover", rest[0].1),
    );
    let server = cluster.node(old).pg_address()?;
    wait_for_value(
        server,
        "SELECT count(*) FROM pg_stat_replication WHERE usename = 'replicator'",
        "1",
    )
    .await?;
    let file = cluster.node(new).host().dir().join("patroni.yml");
    std::fs::write(file, patroni_yml(&cluster, new, rest[1].1, &raft)?)?;
    patronis[1].signal(Signal::SIGHUP)?;
    wait_until("Patroni switches over", RECOVERY_TIMEOUT, || async {
        cluster.node(old).host().output(
            lab.servers_run_as(),
            Path::new("/usr/bin/curl"),
            &["-sf", "-d", &request, &url],
        )
    })
    .await?;
    wait_for_value(cluster.node(new).pg_address()?, "SELECT pg_is_in_recovery()", "f").await?;
    cluster
        .node(new)
        .sql("CREATE TABLE afterward AS SELECT 1 AS id")
        .await?;
    wait_for_value(server, "SELECT id FROM afterward", "1").await?;
    check_history(&cluster, new, &history).await
}
