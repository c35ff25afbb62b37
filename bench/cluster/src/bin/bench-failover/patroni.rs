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

/// The Patroni nodes and three etcd members, each on its own host.
pub struct Patroni {
    lab: Lab,
    bin_dir: PathBuf,
    timing: Timing,
    etcd: Vec<Host>,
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
        let etcd: Vec<Host> = (1..=3)
            .map(|i| lab.host(&format!("etcd{i}")))
            .collect::<Result<_>>()?;
        let etcd_hosts: Vec<String> = etcd.iter().map(|host| format!("{}:2379", host.ip())).collect();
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
                &etcd_hosts.join(","),
                (timing, setup),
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
            nodes,
        })
    }

    async fn start_etcd(&mut self) -> Result<()> {
        let url = |host: &Host, port: u16| format!("http://{}:{port}", host.ip());
        let members = self
            .etcd
            .iter()
            .map(|host| format!("{}={}", host.name(), url(host, 2380)));
        let members = members.collect::<Vec<_>>().join(",");
        let log = self.lab.dir().join("etcd.log");
        for host in &mut self.etcd {
            host.power_on().await?;
            let (client, peer) = (url(host, 2379), url(host, 2380));
            let args = [
                format!("--name={}", host.name()),
                format!("--data-dir={}", host.dir().join("data").display()),
                format!("--listen-client-urls={client}"),
                format!("--advertise-client-urls={client}"),
                format!("--listen-peer-urls={peer}"),
                format!("--initial-advertise-peer-urls={peer}"),
                format!("--initial-cluster={members}"),
            ];
            let args = args.each_ref().map(String::as_str);
            let _process = host.run(self.lab.servers_run_as(), &log, Path::new("/usr/bin/etcd"), &args)?;
        }
        wait_until("etcd is healthy", DEADLINE, || async {
            for host in &self.etcd {
                let response = http::get((host.ip(), 2379).into(), "/health", Duration::from_secs(1)).await?;
                anyhow::ensure!(
                    response.body.contains("true"),
                    "{}: {}",
                    host.name(),
                    response.body
                );
            }
            Ok(())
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
        let processes = self.etcd.iter().flat_map(Host::processes);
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
    etcd: &str,
    (timing, setup): (Timing, &Setup),
) -> String {
    let Setup {
        wal_level,
        shared_buffers,
        max_wal_size,
        ..
    } = setup;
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
  hosts: {etcd}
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
        shared_buffers: {shared_buffers}
        max_connections: 50
        max_wal_size: {max_wal_size}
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
