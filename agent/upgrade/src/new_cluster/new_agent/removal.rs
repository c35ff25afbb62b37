//! Stops this node's part of a major upgrade's new cluster, and removes its files: after an abort, for a rollback, or
//! after a `pg_upgrade` run that was reverted.
//!
//! `to` is the new major version, and a `Successor` describes that version's directories.

use super::{EXIT_TIMEOUT, Supervision};
use crate::Upgrades;
use crate::new_cluster::error::NewAgentError;
use crate::new_cluster::leftovers::{remove_with_siblings, upgrade_state_dirs, was_removed};
use crate::new_cluster::node_file::new_cluster_name;
use agent_core::cluster::{ClusterState, TransferMode, Upgrade, UpgradeCommand, UpgradePhase};
use agent_fencing::kernel_lease::Redirects;
use agent_postgres::{Successor, TreeKiller};
use std::path::{Path, PathBuf};
use std::time::Duration;

impl Upgrades {
    /// Returns the new major version of each aborted upgrade that has left files on this node.
    pub(super) async fn aborted_upgrades_here(
        &self,
        state: &ClusterState,
    ) -> Result<Vec<u32>, NewAgentError> {
        if state.aborted_upgrades.is_empty() {
            return Ok(Vec::new());
        }
        let state_dir = self.file.config.node.state_dir.clone();
        let mut state_dirs = tokio::task::spawn_blocking(move || upgrade_state_dirs(&state_dir)).await?;
        state_dirs.retain(|(_, id)| state.aborted_upgrades.iter().any(|aborted| aborted.0 == *id));
        Ok(state_dirs.into_iter().map(|(to, _)| to).collect())
    }

    /// Kills the servers and removes the files of aborted upgrades. Returns `Idle` once nothing is left.
    ///
    /// An upgrade must be explicitly recorded as aborted. Its absence from the state proves nothing, because the state
    /// may be old. The new agent's child processes may write briefly after it has exited, so removal is repeated until
    /// a pass finds nothing.
    pub(super) async fn remove_aborted_upgrades(
        &self,
        state: &ClusterState,
    ) -> Result<Supervision, NewAgentError> {
        let mut next = Supervision::Idle;
        for to in self.aborted_upgrades_here(state).await? {
            let paths = self.file.paths(to);
            stop_forwarding(&paths.state_dir).await?;
            let found_data = match &paths.data_dir {
                Some(data_dir) => {
                    self.remove_new_server(state, to, data_dir, &paths.state_dir)
                        .await?
                }
                None => false,
            };
            if found_data {
                next = Supervision::Poll;
                continue;
            }
            // Remove the state directory last, because it records that the other files must be removed.
            let removal = tokio::fs::remove_dir_all(&paths.state_dir).await;
            was_removed(&paths.state_dir, removal)?;
            tracing::info!(
                version = to,
                "removed the files of the aborted upgrade from this node"
            );
        }
        Ok(next)
    }

    /// Kills the server of an aborted upgrade, and removes its data. Returns whether there was any.
    async fn remove_new_server(
        &self,
        state: &ClusterState,
        to: u32,
        data_dir: &Path,
        state_dir: &Path,
    ) -> Result<bool, NewAgentError> {
        self.kill_new_server(state, to, data_dir, state_dir).await?;
        self.record_abort(state, to, data_dir).await;
        if let (Some(server), Some(successor)) = (&self.server, self.successor(to)) {
            server.pg_upgrade().discard_successor(&successor).await?;
        }
        remove_with_siblings(data_dir).await
    }

    /// Cleans up after a `pg_upgrade` run that was reverted. Each node does this itself, because the current primary
    /// may be another node, which cannot see how far the run got here.
    pub(super) async fn clear_reverted_conversion(&self, upgrade: &Upgrade) -> Result<(), NewAgentError> {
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
    pub(super) async fn stop_new_cluster_here(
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
    pub(super) async fn kill_new_server(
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
