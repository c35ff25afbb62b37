//! Tests that agents adopt running servers without a restart and without closing any session.
//!
//! Those tests set up a primary and a standby without pgctl, either with Patroni or by hand. They record a `Baseline`,
//! start the agents, and verify that the baseline is unchanged. One more test covers the port of a stopped server.

use crate::fixture::RECOVERY_TIMEOUT;
use crate::setup_fixture::{boot, config_file, set_up};
use anyhow::{Context, Result, bail, ensure};
use lab::{Cluster, DEADLINE, Lab, Node, Program, binaries, http, sql, wait_until};
use nix::sys::signal::Signal;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

const START_TIME: &str = "SELECT pg_postmaster_start_time()::text";
/// `pg_hba.conf` as Patroni writes it, with entries for itself and for the standbys.
const HBA_ENTRIES: &str = "local all all trust\nhost all all all trust\nhost replication all all trust\n";

/// Starts a node's server as Patroni does, with the important settings on the command line.
fn start_server(lab: &Lab, node: &Node, bin_dir: &Path) -> Result<Program> {
    let config = node.config.postgres.as_ref().context("a data node")?;
    let data = config.data_dir.display();
    let (address, socket) = (config.listen, config.socket_dir.display());
    let args = [
        "-D".to_owned(),
        data.to_string(),
        format!("--config_file={data}/postgresql.conf"),
        format!("--listen_addresses={}", address.ip()),
        format!("--port={}", address.port()),
        format!("--unix_socket_directories={socket}"),
        "--cluster_name=patroni".to_owned(),
        "--wal_level=replica".to_owned(),
        "--hot_standby=on".to_owned(),
        "--max_connections=100".to_owned(),
        "--max_wal_senders=10".to_owned(),
        "--max_replication_slots=10".to_owned(),
    ];
    let args: Vec<&str> = args.iter().map(String::as_str).collect();
    let log = lab.dir().join(format!("{}-server.log", node.name()));
    node.host()
        .run(lab.servers_run_as(), &log, &bin_dir.join("postgres"), &args)
}

/// Waits until the node's server accepts connections, and returns the time at which it started.
async fn wait_for_start_time(node: &Node) -> Result<String> {
    let address = node.pg_address()?;
    wait_until("the server answers", DEADLINE, || sql::value(address, START_TIME)).await
}

/// Returns a cluster whose data nodes are powered on and configured for adoption, with no agents running.
async fn cluster_for_adoption(lab: &Lab, name: &str) -> Result<Cluster> {
    let mut cluster = Cluster::builder(lab, name).data_nodes(2).witnesses(1).build()?;
    for name in ["n1", "n2"] {
        let node = cluster.node_mut(name);
        let postgres = node.config.postgres.as_mut();
        postgres.context("a data node")?.adopt_running = true;
        node.power_on().await?;
    }
    Ok(cluster)
}

/// The state that adoption must preserve: the servers' start times and an open session on the primary.
struct Baseline {
    /// Each data node's name and the start time of its server.
    started: Vec<(String, String)>,
    session: tokio_postgres::Client,
}

impl Baseline {
    /// Creates the empty table `goods`, records the start times, and opens a session on `primary`.
    #[allow(clippy::disallowed_methods, reason = "an independent client")]
    async fn capture(cluster: &Cluster, primary: &str) -> Result<Baseline> {
        let address = cluster.node(primary).pg_address()?;
        sql::query(address, "CREATE TABLE goods (id int)").await?;
        let mut started = Vec::new();
        for node in cluster.data_nodes() {
            started.push((node.name().to_owned(), wait_for_start_time(node).await?));
        }
        let (session, connection) = sql::config(address).connect(tokio_postgres::NoTls).await?;
        tokio::spawn(connection);
        Ok(Baseline { started, session })
    }

    /// Checks that the session can still insert a row into `goods`, and that no server has restarted.
    async fn verify_unchanged(self, cluster: &Cluster) -> Result<()> {
        let written = self.session.batch_execute("INSERT INTO goods VALUES (1)").await;
        written.context("the session that was opened before the adoption was closed")?;
        for (name, started) in self.started {
            let now = sql::value(cluster.node(&name).pg_address()?, START_TIME).await?;
            ensure!(
                now == started,
                "the server of {name} was started at {started}, and again at {now}"
            );
        }
        Ok(())
    }
}

fn agent_logs(cluster: &Cluster) -> String {
    let nodes = cluster.nodes().iter();
    let agent_logs = nodes.map(|node| format!("--- {}\n{}", node.name(), node.log_tail(40)));
    agent_logs.collect::<Vec<_>>().join("\n")
}

/// Returns a node's Patroni configuration, which uses Patroni's built-in Raft as its store. `rest` is the address of
/// this node's REST API, and `raft` lists the Raft address of every node.
pub fn patroni_yml(
    cluster: &Cluster,
    name: &str,
    rest: SocketAddr,
    raft: &[(&str, SocketAddr)],
) -> Result<String> {
    let node = cluster.node(name);
    let config = node.config.postgres.as_ref().context("a data node")?;
    let self_address = raft
        .iter()
        .find(|(node_name, _)| *node_name == name)
        .context("every node has a Raft address")?
        .1;
    let partners = raft.iter().filter(|(node_name, _)| *node_name != name);
    let partners: Vec<String> = partners.map(|(_, address)| format!("'{address}'")).collect();
    let (dir, listen) = (node.host().dir().display(), config.listen);
    Ok(format!(
        "scope: shop\nname: {name}\nrestapi: {{listen: '{rest}', connect_address: '{rest}'}}\n\
         raft: {{data_dir: '{dir}/run/raft', self_addr: '{self_address}', partner_addrs: [{}]}}\n\
         bootstrap:\n  dcs: {{ttl: 20, loop_wait: 1, retry_timeout: 3}}\n  initdb: [encoding: UTF8, locale: C.UTF-8, data-checksums]\n\
         postgresql:\n  listen: '{listen}'\n  connect_address: '{listen}'\n  data_dir: '{}'\n  bin_dir: '{}'\n  pgpass: '{dir}/run/pgpass'\n\
         \x20 authentication:\n    superuser: {{username: postgres, password: x}}\n    replication: {{username: replicator, password: x}}\n\
         \x20 parameters: {{unix_socket_directories: '{}', shared_buffers: 32MB}}\n\
         \x20 pg_hba: ['local all all trust', 'host all all all trust', 'host replication all all trust']\n",
        partners.join(", "),
        config.data_dir.display(),
        config.bin_dir.display(),
        config.socket_dir.display(),
    ))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn adopts_patroni_cluster_without_restart() -> Result<()> {
    let Some(patroni_dir) = std::env::var_os("PGCTL_TEST_PATRONI").map(PathBuf::from) else {
        lab::skip("PGCTL_TEST_PATRONI", "the variable is not set");
        return Ok(());
    };
    let lab = Lab::new()?;
    let mut cluster = cluster_for_adoption(&lab, "patroni").await?;
    // Start Patroni on both data nodes, and let it create the servers.
    let address = |name: &str| -> Result<SocketAddr> {
        Ok(SocketAddr::new(
            cluster.node(name).host().ip().into(),
            lab.port_for(0)?,
        ))
    };
    // Each Patroni needs two addresses: one for its Raft and one for its REST API.
    let raft = [("n1", address("n1")?), ("n2", address("n2")?)];
    let rest = [("n1", address("n1")?), ("n2", address("n2")?)];
    let start_patroni = |host: &lab::Host, name: &str| {
        let log = lab.dir().join(format!("{name}-patroni.log"));
        let file = host.dir().join("patroni.yml").display().to_string();
        host.run(lab.servers_run_as(), &log, &patroni_dir.join("patroni"), &[&file])
    };
    let mut patronis = Vec::new();
    for (name, rest) in rest {
        let host = cluster.node(name).host();
        std::fs::write(
            host.dir().join("patroni.yml"),
            patroni_yml(&cluster, name, rest, &raft)?,
        )?;
        patronis.push(start_patroni(host, name)?);
    }
    let patroni_logs = || {
        let agent_logs = ["n1", "n2"].map(|name| lab.dir().join(format!("{name}-patroni.log")));
        agent_logs
            .map(|log| std::fs::read_to_string(log).unwrap_or_default())
            .join("\n---\n")
    };
    let first_primary = wait_for_patroni_primary(&cluster)
        .await
        .with_context(patroni_logs)?;
    let before = Baseline::capture(&cluster, first_primary).await?;

    // Pause Patroni first, as its documentation recommends before leaving servers unmanaged.
    let url = format!("http://{}/config", rest[0].1);
    let patch_config = |host: &lab::Host, settings: &str| {
        let patch = ["-sf", "-X", "PATCH", "-d", settings, &url];
        host.output(lab.servers_run_as(), Path::new("/usr/bin/curl"), &patch)
    };
    patch_config(cluster.node("n1").host(), "{\"pause\": true}")?;
    for (_, rest) in rest {
        let paused = wait_until("Patroni is paused", DEADLINE, || async {
            let response = http::get(rest, "/patroni", Duration::from_secs(2)).await?;
            ensure!(response.body.contains("\"pause\": true"), "{}", response.body);
            Ok(())
        });
        paused.await?;
    }
    for mut patroni in patronis {
        patroni.signal(Signal::SIGTERM)?;
        patroni.wait().await?;
    }
    // The agents adopt the running servers and keep the primary.
    cluster.start().await?;
    let primary = cluster.wait_all_in_sync(RECOVERY_TIMEOUT).await;
    ensure!(primary.with_context(|| agent_logs(&cluster))? == first_primary);
    before.verify_unchanged(&cluster).await?;

    // Roll back to Patroni. It must run the servers again, with the row that was written under pgctl.
    stop_agents_and_servers(&mut cluster).await?;
    let mut patronis = Vec::new();
    for name in ["n1", "n2"] {
        patronis.push(start_patroni(cluster.node(name).host(), name)?);
    }
    // Patroni's store replays its log at startup, and may reapply the pause after it was cleared, so retry.
    wait_until("Patroni has resumed", RECOVERY_TIMEOUT, || async {
        patch_config(cluster.node("n1").host(), "{\"pause\": null}")?;
        for (_, rest) in rest {
            let response = http::get(rest, "/patroni", Duration::from_secs(2)).await?;
            ensure!(!response.body.contains("\"pause\": true"), "{}", response.body);
        }
        Ok(())
    })
    .await
    .with_context(patroni_logs)?;
    let primary_after_rollback = wait_for_patroni_primary(&cluster)
        .await
        .with_context(patroni_logs)?;
    // The primary must accept a write. The subquery does not see the new row, so it counts only the row that
    // `verify_unchanged` inserted.
    let address = cluster.node(primary_after_rollback).pg_address()?;
    ensure!(
        sql::value(
            address,
            "INSERT INTO goods VALUES (2) RETURNING (SELECT count(*) FROM goods)"
        )
        .await?
            == "1"
    );
    Ok(())
}

/// Waits until one of the servers is a primary with a streaming standby, and returns the name of its node.
async fn wait_for_patroni_primary(cluster: &Cluster) -> Result<&'static str> {
    let standbys =
        "SELECT count(*) FROM pg_stat_replication WHERE state = 'streaming' AND NOT pg_is_in_recovery()";
    wait_until(
        "Patroni has a primary and a standby",
        RECOVERY_TIMEOUT,
        || async {
            for name in ["n1", "n2"] {
                let address = cluster.node(name).pg_address()?;
                if sql::value(address, standbys)
                    .await
                    .is_ok_and(|count| count == "1")
                {
                    return Ok(name);
                }
            }
            bail!("no server has a streaming standby")
        },
    )
    .await
}

/// Performs the rollback procedure from `docs/existing-server.md`: stops the agents and servers, and removes the line
/// that includes pgctl's settings from `postgresql.conf`.
async fn stop_agents_and_servers(cluster: &mut Cluster) -> Result<()> {
    let names: Vec<String> = cluster.names();
    for name in &names {
        let agent = cluster
            .node_mut(name)
            .agent()
            .context("the agent is not running")?;
        agent.signal(Signal::SIGTERM)?;
        agent.wait().await?;
    }
    let (bin_dir, user) = (binaries::newest_postgres()?, cluster.lab().servers_run_as());
    for node in cluster.data_nodes() {
        let data = node.data_dir()?;
        // The guard (`pgctl-guard`) has already killed the primary, because its lease expired when the agents stopped.
        let stop = ["-D", &data.display().to_string(), "-m", "fast", "stop"].map(str::to_owned);
        let stop: Vec<&str> = stop.iter().map(String::as_str).collect();
        let _ = node.host().output(user, &bin_dir.join("pg_ctl"), &stop);
        let file = data.join("postgresql.conf");
        let text = std::fs::read_to_string(&file)?;
        let remaining_lines = text
            .lines()
            .filter(|line| !line.starts_with("include 'pgctl.conf'"));
        std::fs::write(
            &file,
            remaining_lines.flat_map(|line| [line, "\n"]).collect::<String>(),
        )?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn adopts_primary_and_standby_without_restart() -> Result<()> {
    let lab = Lab::new()?;
    let mut cluster = Cluster::builder(&lab, "running")
        .data_nodes(2)
        .witnesses(1)
        .timing("default")
        .build()?;
    for name in ["n1", "n2"] {
        let node = cluster.node_mut(name);
        node.config
            .postgres
            .as_mut()
            .context("a data node")?
            .adopt_running = true;
        node.power_on().await?;
    }
    let (bin_dir, user) = (binaries::newest_postgres()?, lab.servers_run_as());
    // Set up a primary and a streaming standby manually, before any agent runs.
    let [first, second] = ["n1", "n2"].map(|name| cluster.node(name));
    let data = first.data_dir()?.display().to_string();
    let initdb_args = [
        "-D",
        &data,
        "-U",
        "postgres",
        "-A",
        "trust",
        "-N",
        "--data-checksums",
    ];
    first.host().output(user, &bin_dir.join("initdb"), &initdb_args)?;
    std::fs::write(first.data_dir()?.join("pg_hba.conf"), HBA_ENTRIES)?;
    let _primary = start_server(&lab, first, &bin_dir)?;
    wait_for_start_time(first).await?;
    // Clone the primary. `-R` configures the copy as a standby.
    let (address, data) = (first.pg_address()?, second.data_dir()?.display().to_string());
    let from = format!("host={} port={} user=postgres", address.ip(), address.port());
    let basebackup_args = ["-D", &data, "-R", "-c", "fast", "-d", &from];
    second
        .host()
        .output(user, &bin_dir.join("pg_basebackup"), &basebackup_args)?;
    let _standby = start_server(&lab, second, &bin_dir)?;
    wait_for_start_time(second).await?;
    // The agents adopt the running servers and keep the primary.
    let before = Baseline::capture(&cluster, "n1").await?;

    cluster.start().await?;
    let primary = cluster.wait_all_in_sync(RECOVERY_TIMEOUT).await;
    ensure!(primary.with_context(|| agent_logs(&cluster))? == "n1");
    before.verify_unchanged(&cluster).await?;

    // From now on, the cluster fails over like any other.
    cluster.node_mut("n1").power_off()?;
    ensure!(cluster.wait_for_primary(RECOVERY_TIMEOUT).await? == "n2");
    cluster.node_mut("n1").start().await?;
    let primary = cluster.wait_all_in_sync(RECOVERY_TIMEOUT).await?;
    let rows = sql::value(cluster.node(&primary).pg_address()?, "SELECT count(*) FROM goods").await?;
    ensure!(rows == "1", "{rows}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stopped_server_keeps_the_port_of_an_included_file() -> Result<()> {
    let lab = Lab::with_hosts()?;
    let mut cluster = Cluster::builder(&lab, "stopped").data_nodes(1).build()?;
    boot(&mut cluster).await?;
    let node = cluster.node("n1");
    let postgres = node.config.postgres.as_ref().context("a data node")?;
    let (user, data) = (lab.servers_run_as(), postgres.data_dir.display().to_string());
    let initdb_args = ["-D", &data, "-U", "postgres", "-A", "trust", "-N"];
    node.host()
        .output(user, &postgres.bin_dir.join("initdb"), &initdb_args)?;
    let configure = format!(
        "cd {data:?}; mkdir conf.d; echo 'port = 5440' > conf.d/port.conf; \
         printf '%s\\n' 'port = 5439' \"include_dir 'conf.d'\" >> postgresql.conf"
    );
    node.host()
        .output(user, Path::new("/bin/sh"), &["-ec", &configure])?;

    set_up(&mut cluster, "n1", "init")?;
    let written = std::fs::read_to_string(config_file(cluster.node("n1")))?;
    ensure!(written.contains("listen = \"0.0.0.0:5440\""), "{written}");
    Ok(())
}
