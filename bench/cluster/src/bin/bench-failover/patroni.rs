//! The [`System`] implementation for Patroni with etcd, configured as its documentation recommends.

use std::fs;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result};
use lab::{DEADLINE, Host, Lab, Mono, Program, http, processes, wait_until};
use nix::sys::signal::Signal;

use crate::system::{Setup, System, servers_in_sync};

/// Patroni's timing settings.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Timing {
    /// `ttl` 30, `loop_wait` 10, `retry_timeout` 10. A crashed server is restarted in place.
    Default,
    /// The smallest accepted values: `ttl` 20, `loop_wait` 1, `retry_timeout` 3. A crashed server triggers an immediate
    /// failover.
    Tightest,
}

/// The Patroni nodes and one etcd, each on its own host.
pub struct Patroni {
    lab: Lab,
    bin_dir: PathBuf,
    timing: Timing,
    etcd: Host,
    etcd_address: SocketAddr,
    etcd_peer: SocketAddr,
    nodes: Vec<PatroniNode>,
}

struct PatroniNode {
    host: Host,
    postgres: SocketAddr,
    rest: SocketAddr,
    config: PathBuf,
    /// The Patroni process, which the benchmark calls the agent. It is `None` while the node is powered off.
    agent: Option<Program>,
}

/// The cluster name, which Patroni calls `scope`.
const SCOPE: &str = "bench";

impl Patroni {
    /// Creates a stopped cluster.
    pub fn new(lab: &Lab, setup: &Setup, bin_dir: &Path, timing: Timing) -> Result<Patroni> {
        let etcd = lab.host("etcd")?;
        let (etcd_address, etcd_peer) = ((etcd.ip(), 2379).into(), (etcd.ip(), 2380).into());
        let mut nodes = Vec::new();
        for i in 1..=setup.data_nodes {
            let host = lab.host(&format!("p{i}"))?;
            let (pg, rest) = ((host.ip(), 5432).into(), (host.ip(), 8008).into());
            let config = host.dir().join("patroni.yml");
            let text = yaml(
                &format!("p{i}"),
                host.dir(),
                &setup.postgres,
                pg,
                rest,
                etcd_address,
                (timing, setup.wal_level),
            );
            fs::write(&config, text).with_context(|| format!("cannot write {}", config.display()))?;
            nodes.push(PatroniNode {
                host,
                postgres: pg,
                rest,
                config,
                agent: None,
            });
        }
        Ok(Patroni {
            lab: lab.clone(),
            bin_dir: bin_dir.to_owned(),
            timing,
            etcd,
            etcd_address,
            etcd_peer,
            nodes,
        })
    }

    async fn start_etcd(&mut self) -> Result<()> {
        self.etcd.power_on().await?;
        let data = self.etcd.dir().join("data").display().to_string();
        let (client, peer) = (
            format!("http://{}", self.etcd_address),
            format!("http://{}", self.etcd_peer),
        );
        let initial = format!("default={peer}");
        let args = [
            "--data-dir",
            &data,
            "--listen-client-urls",
            &client,
            "--advertise-client-urls",
            &client,
            "--listen-peer-urls",
            &peer,
            "--initial-advertise-peer-urls",
            &peer,
            "--initial-cluster",
            &initial,
        ];
        let log = self.lab.dir().join("etcd.log");
        let etcd = Path::new("/usr/bin/etcd");
        let _etcd_process = self.etcd.run(self.lab.servers_run_as(), &log, etcd, &args)?;
        wait_until("etcd is healthy", DEADLINE, || async {
            let response = http::get(self.etcd_address, "/health", Duration::from_secs(1)).await?;
            if response.body.contains("true") {
                Ok(())
            } else {
                anyhow::bail!("unexpected health response from etcd: {}", response.body)
            }
        })
        .await
        .with_context(|| format!("etcd's log: {}", tail(&log)))
    }

    fn start_agent(&mut self, node: usize) -> Result<()> {
        let log = self.log(node);
        let program = self.bin_dir.join("patroni");
        let node = &mut self.nodes[node];
        let config = node.config.display().to_string();
        node.agent = Some(
            node.host
                .run(self.lab.servers_run_as(), &log, &program, &[&config])?,
        );
        Ok(())
    }

    fn log(&self, node: usize) -> PathBuf {
        self.lab.dir().join(format!("p{}.log", node + 1))
    }

    fn agent(&self, node: usize) -> Result<&Program> {
        self.nodes[node]
            .agent
            .as_ref()
            .with_context(|| format!("p{} was not started", node + 1))
    }
}

impl System for Patroni {
    fn host(&self, node: usize) -> &Host {
        &self.nodes[node].host
    }

    fn period(&self) -> Duration {
        Duration::from_secs(if self.timing == Timing::Default { 10 } else { 1 })
    }

    async fn start(&mut self) -> Result<()> {
        self.start_etcd().await?;
        for node in 0..self.nodes.len() {
            self.power_on(node).await?;
        }
        Ok(())
    }

    async fn in_sync(&self) -> Result<usize> {
        let primary = servers_in_sync(&self.servers()).await?;
        let response = http::get(self.nodes[primary].rest, "/primary", Duration::from_secs(2)).await?;
        if response.status != 200 {
            anyhow::bail!(
                "the standbys are in sync, but the health endpoint of p{} does not report it as primary",
                primary + 1
            );
        }
        Ok(primary)
    }

    fn servers(&self) -> Vec<SocketAddr> {
        self.nodes.iter().map(|node| node.postgres).collect()
    }

    fn health(&self) -> Vec<SocketAddr> {
        self.nodes.iter().map(|node| node.rest).collect()
    }

    fn power_off(&mut self, node: usize) -> Result<Mono> {
        self.nodes[node].agent = None;
        self.nodes[node].host.power_off()
    }

    async fn power_on(&mut self, node: usize) -> Result<()> {
        self.nodes[node].host.power_on().await?;
        self.start_agent(node)
    }

    async fn kill_postmaster(&mut self, node: usize) -> Result<Mono> {
        let host = &self.nodes[node].host;
        let pid = host
            .postmaster_pid(&host.dir().join("data"))
            .context("PostgreSQL is not running on the node")?;
        let at = Mono::now();
        processes::signal(pid, Signal::SIGKILL)?;
        Ok(at)
    }

    fn signal_agent(&self, node: usize, signal: Signal) -> Result<Mono> {
        let at = Mono::now();
        self.agent(node)?.signal(signal)?;
        Ok(at)
    }

    async fn switchover(&mut self, node: usize) -> Result<()> {
        let leader = format!("p{}", node + 1);
        let mut command = tokio::process::Command::new(self.bin_dir.join("patronictl"));
        command.arg("-c").arg(&self.nodes[node].config).args([
            "switchover",
            SCOPE,
            "--leader",
            &leader,
            "--force",
        ]);
        let output = command.output().await.context("cannot run patronictl")?;
        let to_text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
        // Patroni stops waiting before a slow promotion completes. The caller waits for the new primary.
        let accepted = ["Successfully", "status unknown"]
            .iter()
            .any(|text| to_text(&output.stdout).contains(*text));
        if !output.status.success() || !accepted {
            anyhow::bail!(
                "patronictl switchover: {}{}",
                to_text(&output.stdout),
                to_text(&output.stderr)
            );
        }
        Ok(())
    }

    fn agent_pids(&self, node: usize) -> Vec<i32> {
        self.nodes[node]
            .agent
            .as_ref()
            .and_then(Program::pid)
            .into_iter()
            .collect()
    }

    fn store_pids(&self) -> Vec<i32> {
        let processes = self.etcd.processes().into_iter();
        processes
            .filter(|process| process.name == "etcd")
            .map(|process| process.pid)
            .collect()
    }

    fn server_logs(&self, node: usize) -> Vec<PathBuf> {
        vec![self.log(node)]
    }

    fn logs(&self) -> String {
        (0..self.nodes.len())
            .map(|node| format!("--- p{}\n{}\n", node + 1, tail(&self.log(node))))
            .collect()
    }
}

/// Returns the last 20 lines of a log file, or an empty string if the file cannot be read.
pub fn tail(log: &Path) -> String {
    let text = fs::read_to_string(log).unwrap_or_default();
    let lines: Vec<&str> = text.lines().collect();
    lines[lines.len().saturating_sub(20)..].join("\n")
}

/// Returns the contents of one node's `patroni.yml`.
fn yaml(
    name: &str,
    dir: &Path,
    bin_dir: &Path,
    postgres: SocketAddr,
    rest: SocketAddr,
    etcd: SocketAddr,
    (timing, wal_level): (Timing, &str),
) -> String {
    let timing = match timing {
        Timing::Default => "ttl: 30\n    loop_wait: 10\n    retry_timeout: 10",
        Timing::Tightest => "ttl: 20\n    loop_wait: 1\n    retry_timeout: 3\n    primary_start_timeout: 0",
    };
    let (dir, bin_dir) = (dir.display(), bin_dir.display());
    format!(
        r#"scope: {SCOPE}
namespace: /bench/
name: {name}
restapi:
  listen: {rest}
  connect_address: {rest}
etcd3:
  host: {etcd}
bootstrap:
  dcs:
    {timing}
    synchronous_mode: quorum
    synchronous_node_count: 1
    ignore_slots:
      - name: bench
    postgresql:
      use_pg_rewind: true
      use_slots: true
      parameters:
        shared_buffers: 32MB
        max_connections: 50
        max_wal_size: 256MB
        wal_level: {wal_level}
  initdb:
    - encoding: UTF8
    - locale: C.UTF-8
    - data-checksums
postgresql:
  listen: {postgres}
  connect_address: {postgres}
  data_dir: {dir}/data
  bin_dir: {bin_dir}
  pgpass: {dir}/pgpass
  authentication:
    superuser: {{username: postgres, password: bench}}
    replication: {{username: replicator, password: bench}}
    rewind: {{username: rewinder, password: bench}}
  parameters:
    unix_socket_directories: {dir}
  pg_hba:
    - local all all trust
    - host all all all trust
    - host replication all all trust
"#
    )
}
