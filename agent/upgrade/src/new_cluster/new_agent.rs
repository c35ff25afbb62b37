//! Supervises the new cluster's agent on each node during a major upgrade, and cleans up after an abort.
//!
//! The new agent is this same program with its own configuration, and exits with its parent. As usual, its server keeps
//! running and the next agent adopts it. At the end of an upgrade with `--replace`, each node in turn *moves*: its new
//! agent replaces the old one for good, on the old ports.
//!
//! `upgrade.transfer` is set if the upgrade runs `pg_upgrade` offline instead of using logical replication. `to` is the
//! new major version, and a `Successor` describes that version's directories.

use crate::finish::cleanup;
use crate::new_cluster::error::NewAgentError;
use crate::new_cluster::leftovers::{remove_with_siblings, upgrade_state_dirs, was_removed};
use crate::new_cluster::node_file::{NodeFile, new_cluster_name};
use crate::{Replaced, Upgrades};
use agent_core::cluster::{ClusterState, TransferMode, Upgrade, UpgradeCommand, UpgradePhase};
use agent_fencing::kernel_lease::Redirects;
use agent_ports::SqlSession;
use agent_ports::durable;
use agent_postgres::{Session, Successor, TreeKiller, find_binaries, upgrade_role_sql};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use std::io;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::AsyncWriteExt;
use tokio::process::{Child, Command};
use tokio::sync::{mpsc, oneshot, watch};

/// How often the new agent and the upgrade's role are checked.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// How long an agent or a killed server may take to exit.
const EXIT_TIMEOUT: Duration = Duration::from_secs(15);
/// The new agent's configuration, in its state directory.
pub(crate) const CONFIG_FILE: &str = "node.toml";
/// The file with the ID of the upgrade that owns the directories. Only what an upgrade has created is ever removed.
pub(crate) const OWNER_FILE: &str = "upgrade.id";
/// Environment variables that are meant for this agent only.
const UNINHERITED_VARIABLES: [&str; 5] = [
    "STATE_DIRECTORY",
    "NOTIFY_SOCKET",
    "WATCHDOG_USEC",
    "RUNTIME_DIRECTORY",
    agent_ports::service_manager::SUPERVISED,
];

/// A request that must also reach the new agent, whose cluster may be serving clients.
pub enum NewAgentRequest {
    Reload,
    /// Switch over and stop the server, then reply. The new agent is not started again.
    Shutdown(oneshot::Sender<()>),
}

/// The result of one attempt to bring the new agent into the state that the upgrade requires.
enum Supervision {
    /// The attempt must be repeated periodically.
    Poll,
    /// There is nothing to do until the cluster state changes.
    Idle,
    /// The new agent must replace this one.
    Moved,
}

impl Upgrades {
    /// Keeps the new cluster's agent running on this node during an upgrade, and removes the files of aborted upgrades.
    ///
    /// # Errors
    ///
    /// Returns [`Replaced`] when the new agent must replace this one.
    pub async fn supervise_new_agent(
        self: Arc<Self>,
        mut requests: mpsc::UnboundedReceiver<NewAgentRequest>,
        mut stop: watch::Receiver<bool>,
    ) -> Result<(), Replaced> {
        let mut states = self.consensus.watch();
        let mut agent: Option<Child> = None;
        let stop_for_requests = stop.clone();
        loop {
            let state = states.borrow_and_update().clone();
            let result = tokio::select! {
                result = self.manage_new_agent(&state, &mut agent) => result,
                () = async { drop(stop.wait_for(|stop| *stop).await) } => break,
            };
            let is_idle = match result {
                Ok(Supervision::Moved) => return Err(Replaced),
                Ok(Supervision::Idle) => true,
                Ok(Supervision::Poll) => false,
                Err(why) => {
                    tracing::warn!(
                        why = why.to_string(),
                        "could not manage the new cluster's agent on this node"
                    );
                    false
                }
            };
            // Wait for a state change, the next poll, a request for the new agent, or the signal to stop.
            let keep_running = tokio::select! {
                changed = states.changed() => changed.is_ok(),
                () = tokio::time::sleep(POLL_INTERVAL), if !is_idle => true,
                Some(request) = requests.recv() => forward_request(request, &mut agent, stop_for_requests.clone()).await,
                () = async { drop(stop.wait_for(|stop| *stop).await) } => false,
            };
            if !keep_running {
                break;
            }
        }
        stop_agent(agent).await;
        Ok(())
    }

    /// Brings the new agent into the state that the upgrade requires.
    async fn manage_new_agent(
        &self,
        state: &ClusterState,
        agent: &mut Option<Child>,
    ) -> Result<Supervision, NewAgentError> {
        let active_upgrade = state
            .upgrade
            .as_ref()
            .filter(|upgrade| upgrade.phase != UpgradePhase::Aborting);
        let Some(upgrade) = active_upgrade else {
            stop_agent(agent.take()).await;
            return match rollback_is_pending(state) {
                true => Ok(Supervision::Poll),
                false => self.remove_aborted_upgrades(state).await,
            };
        };
        if upgrade.transfer.is_some() && upgrade.phase == UpgradePhase::RollingBack {
            // A rollback after `pg_upgrade` needs the new cluster to stop on every node.
            stop_agent(agent.take()).await;
            self.stop_new_cluster_here(state, upgrade).await?;
        } else if !self.aborted_upgrades_here(state).await?.is_empty() {
            // The next upgrade may begin before this node has seen the end of the last one.
            stop_agent(agent.take()).await;
            self.remove_aborted_upgrades(state).await?;
        } else {
            self.ensure_new_agent(state, upgrade, agent).await?;
            if self.is_next_to_move(state, upgrade).await {
                self.stop_for_move(state, upgrade, agent.take()).await?;
                self.record_move(upgrade)
                    .await
                    .map_err(NewAgentError::RecordMove)?;
                return Ok(Supervision::Moved);
            }
        }
        Ok(Supervision::Poll)
    }

    /// Stops the new agent and its server before that agent replaces this one. It shuts the server down as for a
    /// reboot: after a switchover, if it is the primary.
    async fn stop_for_move(
        &self,
        state: &ClusterState,
        upgrade: &Upgrade,
        agent: Option<Child>,
    ) -> Result<(), NewAgentError> {
        tracing::info!("restarting this node's part of the new cluster on the old ports");
        stop_agent_and_server(agent)
            .await
            .map_err(NewAgentError::Process)?;
        let paths = self.file.paths(upgrade.to);
        match paths.data_dir {
            Some(data_dir) => {
                self.kill_new_server(state, upgrade.to, &data_dir, &paths.state_dir)
                    .await
            }
            None => Ok(()),
        }
    }

    /// Writes the new agent's configuration and starts it, unless it is running. Then maintains the upgrade's role, and
    /// cleans up after a reverted `pg_upgrade` run.
    async fn ensure_new_agent(
        &self,
        state: &ClusterState,
        upgrade: &Upgrade,
        agent: &mut Option<Child>,
    ) -> Result<(), NewAgentError> {
        let is_running = match agent {
            Some(child) => child.try_wait().map_err(NewAgentError::Process)?.is_none(),
            None => false,
        };
        if !is_running {
            let (node_file, state, upgrade_copy) = (self.file.clone(), state.clone(), upgrade.clone());
            let prepare = move || prepare_state_dir(&node_file, &state, &upgrade_copy);
            let dir = tokio::task::spawn_blocking(prepare).await??;
            *agent = Some(spawn_agent(&dir.join(CONFIG_FILE)).map_err(NewAgentError::Process)?);
            tracing::info!(
                version = upgrade.to,
                "started the new cluster's agent on this node"
            );
        }
        // Only logical replication needs the role. `pg_upgrade` runs in the offline method, and also converts the
        // initial copy if that is a file copy.
        if upgrade.transfer.is_none() {
            self.maintain_upgrade_role(upgrade).await;
        }
        if upgrade.transfer.is_some() || upgrade.copies_files {
            self.clear_reverted_conversion(upgrade).await?;
        }
        Ok(())
    }

    /// Cleans up after a `pg_upgrade` run that was reverted. Each node does this itself, because the current primary
    /// may be another node, which cannot see how far the run got here.
    async fn clear_reverted_conversion(&self, upgrade: &Upgrade) -> Result<(), NewAgentError> {
        // `Building` and `Ready` precede the cutover, so traces of `pg_upgrade` (`is_begun`) stem from a reverted run.
        // The exception is the primary (the writable node) during a file copy, which may be using the directories now.
        let is_copying = upgrade.copies_files && (self.writable)().is_some();
        let is_reverted =
            matches!(upgrade.phase, UpgradePhase::Building | UpgradePhase::Ready) && !is_copying;
        let successor = self.successor(upgrade.to);
        match (&self.server, successor) {
            (Some(server), Some(successor)) if is_reverted && successor.is_begun() => {
                Ok(server.pg_upgrade().clear_successor(&successor).await?)
            }
            _ => Ok(()),
        }
    }

    /// Describes the target directories of `pg_upgrade`, for cleanup only. `bin_dir` and `transfer` are placeholders.
    fn successor(&self, to: u32) -> Option<Successor> {
        let paths = self.file.paths(to);
        Some(Successor {
            major: to,
            bin_dir: PathBuf::new(),
            data_dir: paths.data_dir?,
            state_dir: paths.state_dir,
            transfer: TransferMode::Copy,
        })
    }

    /// Kills this node's new server. Then waits until every lease renewal (time-limited permission to be primary) that
    /// this node has granted in the new cluster has expired, and reports that.
    async fn stop_new_cluster_here(
        &self,
        state: &ClusterState,
        upgrade: &Upgrade,
    ) -> Result<(), NewAgentError> {
        let me = self.consensus.node_id();
        // `ended` lists the nodes that have already reported this.
        if upgrade.ended.contains(&me) {
            return Ok(());
        }
        let paths = self.file.paths(upgrade.to);
        if let Some(data_dir) = paths.data_dir {
            self.kill_new_server(state, upgrade.to, &data_dir, &paths.state_dir)
                .await?;
        }
        // A granted renewal is binding for `promise_ms`. Wait a tenth longer, as a margin.
        let promise = Duration::from_millis(state.settings.timing.promise_ms);
        tokio::time::sleep(promise + promise / 10).await;
        let command = UpgradeCommand::Ended {
            id: upgrade.id.clone(),
            node: me,
        };
        Ok(self.propose(None, command).await?)
    }

    /// Kills all processes of this node's server of the new major version `to`.
    async fn kill_new_server(
        &self,
        state: &ClusterState,
        to: u32,
        data_dir: &Path,
        state_dir: &Path,
    ) -> Result<(), NewAgentError> {
        // The new cluster's name depends on `--replace`. The state no longer records that option for an aborted
        // upgrade, so try both names.
        for replaces in [false, true] {
            let (cluster, node) = (
                new_cluster_name(state, to, replaces),
                self.file.config.node.name.clone(),
            );
            let (server_dir, state_dir) = (data_dir.to_owned(), state_dir.to_owned());
            kill_server(move || TreeKiller::for_server(&cluster, &node, &server_dir, &state_dir)).await?;
        }
        Ok(())
    }

    /// On the new cluster's primary, creates the upgrade's role at the start and drops it at the end.
    async fn maintain_upgrade_role(&self, upgrade: &Upgrade) {
        let Some((dir, port)) = self.file.socket(upgrade) else {
            return;
        };
        let superuser = self
            .server
            .as_ref()
            .map_or("postgres", |server| server.superuser());
        let target = pg_client::Target::socket(dir, port, superuser)
            .with("dbname", "postgres")
            .with("application_name", "pgctl-upgrade");
        // The new server may not be running yet.
        let Ok(session) = Session::open(&target, "the new server".to_owned(), POLL_INTERVAL).await else {
            return;
        };
        let session: &dyn SqlSession = &session;
        let work = async {
            let is_standby: bool = session.rows("SELECT pg_is_in_recovery()").await?.value()?;
            match upgrade.phase {
                _ if is_standby => Ok(()),
                UpgradePhase::Finished => cleanup::drop_role(session).await,
                UpgradePhase::Building => {
                    session.rows(&upgrade_role_sql(upgrade.password.expose())).await?;
                    Ok(())
                }
                _ => Ok(()),
            }
        };
        if let Err(why) = work.await {
            tracing::warn!(
                why = why.to_string(),
                "could not configure the upgrade's role on the new server"
            );
        }
    }

    /// Returns the version and ID of each aborted upgrade that has left files on this node.
    async fn aborted_upgrades_here(&self, state: &ClusterState) -> Result<Vec<(u32, String)>, NewAgentError> {
        if state.aborted_upgrades.is_empty() {
            return Ok(Vec::new());
        }
        let state_dir = self.file.config.node.state_dir.clone();
        let aborted = state.aborted_upgrades.clone();
        let found = tokio::task::spawn_blocking(move || {
            let mut state_dirs = upgrade_state_dirs(&state_dir);
            state_dirs.retain(|(_, id)| aborted.iter().any(|aborted| aborted.0 == *id));
            state_dirs
        });
        Ok(found.await?)
    }

    /// Kills the servers and removes the files of aborted upgrades. Returns `Idle` once nothing is left.
    ///
    /// An upgrade must be explicitly recorded as aborted. Its absence from the state proves nothing, because the state
    /// may be old. The new agent's child processes may write briefly after it has exited, so removal is repeated until
    /// a pass finds nothing.
    async fn remove_aborted_upgrades(&self, state: &ClusterState) -> Result<Supervision, NewAgentError> {
        let mut next = Supervision::Idle;
        for (to, _) in self.aborted_upgrades_here(state).await? {
            let paths = self.file.paths(to);
            stop_forwarding(&paths.state_dir).await?;
            if let Some(data_dir) = paths.data_dir {
                self.kill_new_server(state, to, &data_dir, &paths.state_dir)
                    .await?;
                self.record_abort(state, to, &data_dir).await;
                if let (Some(server), Some(successor)) = (&self.server, self.successor(to)) {
                    server.pg_upgrade().discard_successor(&successor).await?;
                }
                if remove_with_siblings(&data_dir).await? {
                    next = Supervision::Poll;
                    continue;
                }
            }
            // Remove the state directory last, because it records that the other files must be removed.
            was_removed(
                &paths.state_dir,
                tokio::fs::remove_dir_all(&paths.state_dir).await,
            )?;
            tracing::info!(
                version = to,
                "removed the files of the aborted upgrade from this node"
            );
        }
        Ok(next)
    }
}

/// Returns whether a rollback after `pg_upgrade` is still in progress. The new data directory is kept until the old
/// version serves again, because it may be the only copy.
fn rollback_is_pending(state: &ClusterState) -> bool {
    let upgrade = state.upgrade.as_ref();
    // `ended` lists the nodes that have stopped their part of the new cluster for the rollback.
    upgrade.is_some_and(|upgrade| upgrade.transfer.is_some() && !upgrade.ended.is_empty())
}

/// Kills all remaining processes of a server, whether or not its `postmaster.pid` still exists.
async fn kill_server(killer: impl FnOnce() -> TreeKiller + Send + 'static) -> Result<(), NewAgentError> {
    tokio::task::spawn_blocking(move || killer().kill(EXIT_TIMEOUT)).await??;
    Ok(())
}

/// Removes redirects that were left by an agent that did not see the abort.
async fn stop_forwarding(state_dir: &Path) -> Result<(), NewAgentError> {
    let table = Redirects::for_agent(state_dir);
    let removed = tokio::task::spawn_blocking(move || table.set(&[])).await?;
    removed.map_err(NewAgentError::StopForwarding)
}

/// Checks the new cluster's directories, and writes the new agent's files. Returns its state directory. This accesses
/// files and runs binaries, so it needs a blocking thread.
fn prepare_state_dir(
    node_file: &NodeFile,
    state: &ClusterState,
    upgrade: &Upgrade,
) -> Result<PathBuf, NewAgentError> {
    let bin_dir = match node_file.config.postgres {
        Some(_) => Some(find_binaries(
            upgrade.bin_dir.as_deref().map(Path::new),
            upgrade.to,
        )?),
        None => None,
    };
    let config_text = node_file.new_agent_config(state, upgrade, bin_dir.as_deref())?;
    let paths = node_file.paths(upgrade.to);
    // Refuse to adopt files that no upgrade has created, because an abort would delete them.
    if let Some(path) = paths.foreign_files().first() {
        return Err(NewAgentError::ForeignFile { path: path.clone() });
    }
    // An upgrade that already has data here must continue, even if an earlier release chose the volume.
    if paths.owner().is_none() {
        node_file.check_volume(upgrade.to)?;
    }
    let dir = paths.state_dir;
    write_state_dir(&dir, &upgrade.id.0, &config_text)
        .and_then(|()| node_file.write_predecessor_info(state, upgrade))
        .map_err(|error| NewAgentError::file(&dir, error))?;
    Ok(dir)
}

/// Creates the new agent's state directory, marks it as owned by this upgrade, and writes the configuration. Fails if
/// another upgrade owns the directory.
fn write_state_dir(dir: &Path, upgrade_id: &str, config_text: &str) -> io::Result<()> {
    use std::os::unix::fs::DirBuilderExt;
    std::fs::DirBuilder::new()
        .recursive(true)
        .mode(0o700)
        .create(dir)?;
    // The new agent has not seen the node's volumes yet. Its state directory is inside this agent's.
    if let Some(parent) = dir.parent() {
        mounts::Record::in_state_dir(parent).copy_to(&mounts::Record::in_state_dir(dir))?;
    }
    let owner_file = dir.join(OWNER_FILE);
    match std::fs::read_to_string(&owner_file) {
        Ok(owner) if owner == upgrade_id => {}
        Ok(_) => {
            return Err(io::Error::other(
                "the state of an earlier upgrade still exists; the agent removes it after learning that the upgrade was aborted",
            ));
        }
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            durable::replace(&owner_file, upgrade_id.as_bytes())?
        }
        Err(error) => return Err(error),
    }
    durable::replace(&dir.join(CONFIG_FILE), config_text.as_bytes())
}

/// Starts the new agent with the configuration `file`. Its standard input is the pipe through which it is stopped.
fn spawn_agent(file: &Path) -> io::Result<Child> {
    // `--beside` tells the new agent that it runs next to the old cluster's agent.
    let mut command = Command::new("/proc/self/exe");
    command
        .arg("--beside")
        .arg("--config")
        .arg(file)
        .stdin(Stdio::piped());
    for (name, _) in std::env::vars_os() {
        let text = name.to_string_lossy();
        // Configuration overrides (`PGCTL_SECTION__KEY`) are already included in the new agent's file.
        if UNINHERITED_VARIABLES.contains(&&*text) || (text.starts_with("PGCTL_") && text.contains("__")) {
            command.env_remove(&name);
        }
    }
    command.spawn()
}

/// Passes `request` on to the new agent. Returns whether that agent should keep running.
async fn forward_request(
    request: NewAgentRequest,
    agent: &mut Option<Child>,
    mut stop: watch::Receiver<bool>,
) -> bool {
    match request {
        NewAgentRequest::Reload => {
            if let Some(pid) = agent.as_ref().and_then(Child::id) {
                // The agent may have just exited.
                let _ = kill(Pid::from_raw(pid.cast_signed()), Signal::SIGHUP);
            }
            true
        }
        NewAgentRequest::Shutdown(done) => {
            if let Err(error) = stop_agent_and_server(agent.take()).await {
                tracing::warn!(%error, "could not wait for the new cluster's agent");
            }
            let _ = done.send(());
            drop(stop.wait_for(|stop| *stop).await);
            false
        }
    }
}

/// Asks the agent to stop its server, after a switchover if it is the primary. There is no timeout, because a shutdown
/// checkpoint can take arbitrarily long.
async fn stop_agent_and_server(agent: Option<Child>) -> io::Result<()> {
    let Some(mut agent) = agent else { return Ok(()) };
    if let Some(mut input) = agent.stdin.take() {
        drop(input.write_all(b"stop").await);
    }
    agent.wait().await.map(drop)
}

/// Stops the agent by closing its standard input, and kills it after a timeout.
async fn stop_agent(agent: Option<Child>) {
    let Some(mut agent) = agent else { return };
    drop(agent.stdin.take());
    if tokio::time::timeout(EXIT_TIMEOUT, agent.wait()).await.is_err() {
        // If its server is a primary, the separate guard process kills it when its lease expires.
        let _ = agent.kill().await;
    }
}
