//! One node of a test cluster: a host with an agent and its server.

use std::fs;
use std::net::SocketAddr;
use std::os::unix::fs::{DirBuilderExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use nix::sys::signal::Signal;

use crate::clock::Mono;
use crate::condition::wait_until;
use crate::host::Host;
use crate::http::{self, Response};
use crate::node_config::NodeConfig;
use crate::os_user::OsUser;
use crate::program::Program;
use crate::{binaries, processes, sql};

/// The timeout for a health endpoint request.
const HTTP_TIMEOUT: Duration = Duration::from_secs(2);

/// How long a killed agent may take to exit.
const EXIT_TIMEOUT: Duration = Duration::from_secs(10);

/// A test node. Dropping it powers it off.
#[derive(Debug)]
pub struct Node {
    host: Host,
    /// Written to `node.toml` at each start, so a test can change it between starts.
    pub config: NodeConfig,
    /// If set, this file is copied to `node.toml` at each start instead of `config`.
    pub config_file: Option<PathBuf>,
    /// Environment variables for the agent, applied at each start.
    pub agent_env: Vec<(String, String)>,
    /// A directory with another version of the agent, to use instead of the one that [`binaries::pgctl_binary`] finds.
    pub pgctl_bin_dir: Option<PathBuf>,
    agent: Option<Program>,
}

impl Node {
    pub(crate) fn new(host: Host, config: NodeConfig) -> Node {
        Node {
            host,
            config,
            config_file: None,
            agent_env: Vec::new(),
            pgctl_bin_dir: None,
            agent: None,
        }
    }

    /// Returns the node's name, such as `n1`.
    pub fn name(&self) -> &str {
        &self.config.node.name
    }

    /// Returns the host that the node runs on.
    pub fn host(&self) -> &Host {
        &self.host
    }

    pub fn is_witness(&self) -> bool {
        self.config.postgres.is_none()
    }

    /// Returns the server's client address.
    ///
    /// # Errors
    ///
    /// Fails on a witness.
    pub fn pg_address(&self) -> Result<SocketAddr> {
        let postgres = self.config.postgres.as_ref();
        Ok(postgres
            .with_context(|| format!("{} is a witness", self.name()))?
            .advertise)
    }

    /// Returns the agent's address for peers and `pgctl`.
    pub fn peer_address(&self) -> SocketAddr {
        self.config.peer.listen
    }

    /// Returns the address of the health endpoints.
    pub fn http_address(&self) -> SocketAddr {
        self.config.http.listen
    }

    /// Returns the data directory.
    ///
    /// # Errors
    ///
    /// Fails on a witness.
    pub fn data_dir(&self) -> Result<&Path> {
        let postgres = self.config.postgres.as_ref();
        Ok(&postgres
            .with_context(|| format!("{} is a witness", self.name()))?
            .data_dir)
    }

    /// Returns the path of the agent's log, which accumulates across restarts.
    pub fn log_path(&self) -> PathBuf {
        self.host.dir().join("agent.log")
    }

    /// Returns the last lines of the agent's log, for failure messages.
    pub fn log_tail(&self, lines: usize) -> String {
        tail(&self.log_path(), lines)
    }

    /// Returns the last lines of the server's newest log in the default directory, for failure messages.
    pub fn server_log_tail(&self, lines: usize) -> String {
        let logs = fs::read_dir(self.host.dir().join("data.log"))
            .into_iter()
            .flatten()
            .flatten();
        let newest = logs.max_by_key(|log| log.metadata().and_then(|it| it.modified()).ok());
        newest.map_or_else(String::new, |log| tail(&log.path(), lines))
    }

    /// Powers the host on without starting the agent, so that a test can prepare its disk.
    pub async fn power_on(&mut self) -> Result<()> {
        self.host.power_on().await
    }

    /// Writes `node.toml`, powers the host on if necessary, and starts the agent. Does not wait for the agent to become
    /// ready.
    ///
    /// # Errors
    ///
    /// Fails if the agent is already running or is not built.
    pub async fn start(&mut self) -> Result<()> {
        // An agent that was just killed may not have exited yet.
        wait_until("the previous agent has exited", EXIT_TIMEOUT, || async {
            ensure!(
                self.agent_pid().is_none(),
                "the agent of {} is already running",
                self.name()
            );
            Ok(())
        })
        .await?;
        let config = self.host.dir().join("node.toml");
        match &self.config_file {
            Some(file) => fs::copy(file, &config).map(drop),
            None => fs::write(&config, self.config.to_toml()?),
        }
        .with_context(|| format!("cannot write {}", config.display()))?;
        // The modes that `make install` and the systemd unit set. The owner is the agent's account.
        fs::set_permissions(&config, fs::Permissions::from_mode(0o640))?;
        fs::DirBuilder::new()
            .recursive(true)
            .mode(0o750)
            .create(&self.config.node.state_dir)?;
        self.host.power_on().await?;
        let agent = match &self.pgctl_bin_dir {
            Some(dir) => dir.join("pgctl-agent"),
            None => binaries::pgctl_binary("pgctl-agent")?,
        };
        let variables = self
            .agent_env
            .iter()
            .map(|(name, value)| format!("{name}={value}"))
            .chain([format!("PGCTL_FAILPOINTS={}", self.host.dir().display())]);
        let args: Vec<String> = variables
            .chain([agent, "--config".into(), config].map(|arg| arg.display().to_string()))
            .collect();
        let args: Vec<&str> = args.iter().map(String::as_str).collect();
        // `env` execs the agent, so there is no extra process.
        let started = self.host.run(
            &OsUser::current()?,
            &self.log_path(),
            Path::new("/usr/bin/env"),
            &args,
        )?;
        self.agent = Some(started);
        Ok(())
    }

    /// Cuts the power to the node, killing its agent and server at once. Returns the time just before the cut.
    pub fn power_off(&mut self) -> Result<Mono> {
        let at = self.host.power_off()?;
        self.agent = None;
        Ok(at)
    }

    /// Returns the agent's PID, or `None` if it is not running.
    pub fn agent_pid(&self) -> Option<i32> {
        self.agent.as_ref()?.pid()
    }

    /// Returns the agent process, for example to read its exit status.
    pub fn agent(&mut self) -> Option<&mut Program> {
        self.agent.as_mut()
    }

    /// Sends a signal to the agent only, not to its server. Returns the time just before.
    pub fn signal_agent(&self, signal: Signal) -> Result<Mono> {
        let at = Mono::now();
        let agent = self
            .agent
            .as_ref()
            .with_context(|| format!("the agent of {} was not started", self.name()))?;
        agent.signal(signal)?;
        Ok(at)
    }

    /// Makes the agent die by `SIGKILL` when it next reaches the failpoint `name`, a named crash point in its code.
    /// Only debug builds have failpoints. A file of that name arms the failpoint, and disappears when it fires.
    pub fn arm_failpoint(&self, name: &str) -> Result<()> {
        Ok(fs::write(self.host.dir().join(name), "")?)
    }

    /// Waits up to [`crate::DEADLINE`] until the agent has died at the armed failpoint `name`.
    pub async fn wait_for_failpoint(&self, name: &str) -> Result<()> {
        wait_until(&format!("the agent dies at {name}"), crate::DEADLINE, || async {
            ensure!(
                !self.host.dir().join(name).exists() && self.agent_pid().is_none(),
                "{}",
                self.log_tail(10)
            );
            Ok(())
        })
        .await
    }

    /// Returns the PID of `pgctl-guard`, which kills the server when the lease expires, or `None` if it is not running.
    pub fn guard_pid(&self) -> Option<i32> {
        self.host
            .processes()
            .into_iter()
            .find(|process| process.name == "pgctl-guard" && process.alive())
            .map(|process| process.pid)
    }

    /// Returns the postmaster's PID, or `None` if it is not running.
    pub fn postmaster_pid(&self) -> Option<i32> {
        self.host.postmaster_pid(self.data_dir().ok()?)
    }

    /// Sends a signal to the postmaster only. Returns the time just before.
    pub fn signal_postmaster(&self, signal: Signal) -> Result<Mono> {
        let pid = self
            .postmaster_pid()
            .with_context(|| format!("no server runs on {}", self.name()))?;
        let at = Mono::now();
        processes::signal(pid, signal)?;
        Ok(at)
    }

    /// Requests one of the node's health endpoints.
    pub async fn http(&self, path: &str) -> Result<Response> {
        http::get(self.http_address(), path, HTTP_TIMEOUT).await
    }

    /// Returns whether a health endpoint responds with 200.
    pub async fn endpoint_is_ok(&self, path: &str) -> bool {
        self.http(path).await.is_ok_and(|response| response.status == 200)
    }

    /// Runs SQL on the node's server over TCP, and returns the rows as text.
    pub async fn sql(&self, query: &str) -> Result<Vec<Vec<Option<String>>>> {
        sql::query(self.pg_address()?, query).await
    }
}

fn tail(log: &Path, lines: usize) -> String {
    let text = fs::read(log).unwrap_or_default();
    let text = String::from_utf8_lossy(&text);
    let all: Vec<&str> = text.lines().collect();
    all[all.len().saturating_sub(lines)..].join("\n")
}
