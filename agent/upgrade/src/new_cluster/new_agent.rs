//! Supervises the new cluster's agent on each node during a major upgrade. In a loop, it derives a `Task` from
//! the cluster state and performs it.
//!
//! The new agent is this same program with its own configuration, and exits with its parent. As usual, its server keeps
//! running and the next agent adopts it. At the end of an upgrade with `--replace`, each node in turn *moves*: its new
//! agent replaces the old one for good, on the old ports.
//!
//! `upgrade.transfer` is set if the upgrade runs `pg_upgrade` offline instead of using logical replication.
//! `upgrade.to` is the new major version.

mod process;
mod removal;
mod state_dir;

use super::error::NewAgentError;
use crate::finish::cleanup;
use crate::{Replaced, Upgrades};
use agent_core::cluster::{ClusterState, Upgrade, UpgradePhase};
use agent_ports::SqlSession;
use agent_postgres::{Session, upgrade_role_sql};
use process::{forward_request, spawn_agent, stop_agent, stop_agent_and_server};
use state_dir::prepare_state_dir;
use std::sync::Arc;
use std::time::Duration;
use tokio::process::Child;
use tokio::sync::{mpsc, oneshot, watch};

/// How often the new agent and the upgrade's role are checked.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// How long an agent or a killed server may take to exit.
const EXIT_TIMEOUT: Duration = Duration::from_secs(15);
/// The new agent's configuration, in its state directory.
pub(crate) const CONFIG_FILE: &str = "node.toml";
/// The file with the ID of the upgrade that owns the directories. Only what an upgrade has created is ever removed.
pub(crate) const OWNER_FILE: &str = "upgrade.id";

/// A request that must also reach the new agent, whose cluster may be serving clients.
pub enum NewAgentRequest {
    Reload,
    /// Switch over and stop the server, then reply. The new agent is not started again.
    Shutdown(oneshot::Sender<()>),
}

/// What the cluster state requires of this node. The new agent runs only during `Run`.
#[derive(Clone, Copy)]
enum Task<'a> {
    Run(&'a Upgrade),
    /// A rollback after `pg_upgrade` needs the new cluster to stop on every node.
    StopForRollback(&'a Upgrade),
    /// The upgrade is being aborted, but the new data directory may still be the only copy.
    KeepFiles,
    /// No upgrade is active, so the files of aborted ones can be removed.
    RemoveFiles,
    /// The next upgrade has begun before this node removed the files of an aborted one.
    RemoveEarlierFiles,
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

    /// Decides what the cluster state requires of this node. The first matching case applies.
    async fn next_task<'a>(&self, state: &'a ClusterState) -> Result<Task<'a>, NewAgentError> {
        let active_upgrade = state
            .upgrade
            .as_ref()
            .filter(|upgrade| upgrade.phase != UpgradePhase::Aborting);
        let Some(upgrade) = active_upgrade else {
            if rollback_is_pending(state) {
                return Ok(Task::KeepFiles);
            }
            return Ok(Task::RemoveFiles);
        };
        if upgrade.transfer.is_some() && upgrade.phase == UpgradePhase::RollingBack {
            return Ok(Task::StopForRollback(upgrade));
        }
        if !self.aborted_upgrades_here(state).await?.is_empty() {
            return Ok(Task::RemoveEarlierFiles);
        }
        Ok(Task::Run(upgrade))
    }

    /// Brings the new agent into the state that the upgrade requires.
    async fn manage_new_agent(
        &self,
        state: &ClusterState,
        agent: &mut Option<Child>,
    ) -> Result<Supervision, NewAgentError> {
        let task = self.next_task(state).await?;
        if !matches!(task, Task::Run(_)) {
            stop_agent(agent.take()).await;
        }
        match task {
            Task::Run(upgrade) => return self.run_or_move(state, upgrade, agent).await,
            Task::RemoveFiles => return self.remove_aborted_upgrades(state).await,
            Task::RemoveEarlierFiles => {
                self.remove_aborted_upgrades(state).await?;
            }
            Task::StopForRollback(upgrade) => self.stop_new_cluster_here(state, upgrade).await?,
            Task::KeepFiles => {}
        }
        Ok(Supervision::Poll)
    }

    /// Keeps the new agent running, until it is this node's turn to move.
    async fn run_or_move(
        &self,
        state: &ClusterState,
        upgrade: &Upgrade,
        agent: &mut Option<Child>,
    ) -> Result<Supervision, NewAgentError> {
        self.ensure_new_agent(state, upgrade, agent).await?;
        if !self.is_next_to_move(state, upgrade).await {
            return Ok(Supervision::Poll);
        }
        self.stop_for_move(state, upgrade, agent.take()).await?;
        self.record_move(upgrade)
            .await
            .map_err(NewAgentError::RecordMove)?;
        Ok(Supervision::Moved)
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
}

/// Returns whether a rollback after `pg_upgrade` is still in progress. The new data directory is kept until the old
/// version serves again, because it may be the only copy.
fn rollback_is_pending(state: &ClusterState) -> bool {
    let upgrade = state.upgrade.as_ref();
    // `ended` lists the nodes that have stopped their part of the new cluster for the rollback.
    upgrade.is_some_and(|upgrade| upgrade.transfer.is_some() && !upgrade.ended.is_empty())
}
