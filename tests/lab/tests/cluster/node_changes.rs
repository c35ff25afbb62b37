//! Tests changes that an operator or an accident makes to one node while its server runs.

use crate::cli_helpers::expect_failure;
use crate::fixture::{Fixture, RECOVERY_TIMEOUT, start_in_sync, wait_for_value};
use anyhow::{Context, Result, ensure};
use lab::{Cluster, Lab, wait_until};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use std::path::PathBuf;
use std::time::{Duration, Instant};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_new_socket_directory_takes_effect_with_the_agents_restart() -> Result<()> {
    let lab = Lab::new()?;
    let mut fixture = Fixture::start(&lab, "socket", |cluster| cluster.timing("default")).await?;
    for name in [fixture.standbys[0].clone(), fixture.first_primary.clone()] {
        let node = fixture.cluster.node_mut(&name);
        let Some(postgres) = &mut node.config.postgres else {
            anyhow::bail!("{name} has no server");
        };
        postgres.socket_dir.set_extension("2");
        let directory = postgres.socket_dir.display().to_string();
        node.signal_agent(Signal::SIGTERM)?;
        node.start().await?;
        wait_for_value(node.pg_address()?, "SHOW unix_socket_directories", &directory).await?;
        fixture.cluster.wait_all_in_sync(RECOVERY_TIMEOUT).await?;
    }
    fixture.finish().await.map(drop)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_cluster_knows_a_standbys_new_port_before_its_server_listens_there() -> Result<()> {
    let lab = Lab::new()?;
    let mut fixture = Fixture::start(&lab, "port", |cluster| cluster.timing("wan")).await?;
    for name in fixture.standbys.clone() {
        let port = lab.port_for(6543)?;
        let node = fixture.cluster.node_mut(&name);
        let Some(postgres) = &mut node.config.postgres else {
            anyhow::bail!("{name} has no server");
        };
        postgres.listen.set_port(port);
        postgres.advertise.set_port(port);
        node.signal_agent(Signal::SIGTERM)?;
        node.start().await?;
        wait_for_value(node.pg_address()?, "SHOW port", &port.to_string()).await?;
        let dsn = fixture.cluster.pgctl_ok(&["dsn"]).await?;
        ensure!(dsn.contains(&port.to_string()), "{dsn}");
        fixture.cluster.wait_all_in_sync(RECOVERY_TIMEOUT).await?;
    }
    fixture.finish().await.map(drop)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_configuration_check_rejects_a_changed_node_name() -> Result<()> {
    let lab = Lab::new()?;
    let mut cluster = Cluster::builder(&lab, "renamed").data_nodes(1).build()?;
    let (name, _) = start_in_sync(&mut cluster).await?;
    let path = cluster.config_path(&name);
    let renamed = std::fs::read_to_string(&path)?.replace(&format!("name = \"{name}\""), "name = \"other\"");
    std::fs::write(&path, renamed)?;
    let mut agent = std::process::Command::new(lab::binaries::pgctl_binary("pgctl-agent")?);
    let checked = agent.args(["--check-config", "--config", &path]).output()?;
    let names_owner = String::from_utf8_lossy(&checked.stderr).contains("identity.json");
    ensure!(checked.status.code() == Some(64) && names_owner, "{checked:?}");
    Ok(())
}

/// Returns the `/proc` entries of the threads of the process's asynchronous runtime.
fn runtime_threads(pid: i32) -> Result<Vec<PathBuf>> {
    let threads = std::fs::read_dir(format!("/proc/{pid}/task"))?
        .flatten()
        .map(|it| it.path());
    let is_of_runtime = |thread: &PathBuf| {
        std::fs::read_to_string(thread.join("comm")).is_ok_and(|it| it.starts_with("tokio"))
    };
    Ok(threads.filter(is_of_runtime).collect())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stop_request_ends_an_agent_that_is_restarting_for_a_reload() -> Result<()> {
    let lab = Lab::new()?;
    let mut cluster = Cluster::builder(&lab, "restarting")
        .data_nodes(1)
        .timing("wan")
        .build()?;
    let (name, _) = start_in_sync(&mut cluster).await?;
    let path = cluster.config_path(&name);
    for stop in [Signal::SIGTERM, Signal::SIGINT].repeat(4) {
        let node = cluster.node_mut(&name);
        let pid = node.agent_pid().context("a running agent")?;
        std::fs::write(&path, std::fs::read_to_string(&path)? + "# changed\n")?;
        // The oldest thread is a worker, which ends only with the runtime. The agent then executes itself at once.
        let worker = runtime_threads(pid)?.into_iter().next().context("a runtime")?;
        let signaled = Instant::now();
        node.signal_agent(Signal::SIGHUP)?;
        while worker.exists() {
            ensure!(
                signaled.elapsed() < RECOVERY_TIMEOUT,
                "the agent does not restart"
            );
            std::thread::sleep(Duration::from_micros(20));
        }
        kill(Pid::from_raw(pid), stop)?;
        node.agent().context("an agent")?.wait().await?;
        node.start().await?;
        cluster.wait_for_primary(RECOVERY_TIMEOUT).await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn reinit_replaces_a_damaged_directory_but_not_an_unknown_one() -> Result<()> {
    let lab = Lab::new()?;
    let mut fixture = Fixture::start(&lab, "damaged", |cluster| cluster).await?;
    let name = fixture.standbys[0].clone();
    let node = fixture.cluster.node_mut(&name);
    let data_dir = node.data_dir()?.to_owned();
    node.power_off()?;
    std::fs::remove_file(data_dir.join("global/pg_control"))?;
    std::fs::rename(data_dir.join("PG_VERSION"), data_dir.join("version"))?;
    node.start().await?;
    let cluster = &fixture.cluster;
    wait_until("the directory is reported", RECOVERY_TIMEOUT, || async {
        ensure!(cluster.pgctl_ok(&["status"]).await?.contains("PG_VERSION"));
        Ok(())
    })
    .await?;
    expect_failure(cluster, &["reinit", &name, "--yes"], 1, &["PG_VERSION"]).await?;
    std::fs::rename(data_dir.join("version"), data_dir.join("PG_VERSION"))?;
    cluster.pgctl_ok(&["reinit", &name, "--yes"]).await?;
    fixture.finish().await.map(drop)
}
