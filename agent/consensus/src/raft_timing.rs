//! Keeps Raft's timeouts in line with the primary lease timing in the cluster settings. Raft's timeouts affect only
//! availability, so nodes may temporarily use different ones.
//!
//! openraft cannot change its timeouts while it runs, so a change restarts Raft within the agent. Peers see an ordinary
//! restart. The new instance assumes that the log is durable, so it starts only after the old one's writes are flushed.
//! The primary's lease, the state machine and its watchers are not affected.

use super::config::RaftTiming;
use super::membership::best_successor;
use super::network::Network;
use super::node::{Node, RaftInstance};
use super::start_error::StartError;
use super::state_machine::{StateMachine, StateView};
use super::store::{LogContent, LogStore};
use super::types::{Payload, PgctlRaftTypes, Raft};
use agent_core::cluster::ClusterState;
use agent_core::ids::NodeId;
use openraft::ServerState;
use openraft::async_runtime::WatchReceiver;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::time::Instant;

/// The delay before a timing change applies, because a starting node passes through old settings while it applies its
/// log.
const RESTART_DELAY: Duration = Duration::from_secs(2);
/// A leader waits longer, and first transfers leadership to a follower, which has restarted by then.
const LEADER_RESTART_DELAY: Duration = Duration::from_secs(3);
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(1);

/// Returns the state after the snapshot and the whole log, or `None` on a node that has received neither. It may
/// include uncommitted entries.
pub(super) fn stored_state(snapshot: &StateView, log: &LogContent) -> Option<ClusterState> {
    let mut state = ClusterState::clone(&snapshot.state());
    let mut has_state = snapshot.applied_index() > 0;
    for (_, entry) in log.entries.range(snapshot.applied_index() + 1..) {
        if let Payload::Normal(proposal) = &entry.payload {
            has_state |= state.apply(&proposal.0).is_ok();
        }
    }
    has_state.then_some(state)
}

/// Starts a pre-vote if no leader or candidate has contacted this node within `lease` after the start of `raft`.
///
/// openraft assumes that a follower has heard from its leader just before it starts. It would therefore wait for the
/// leader lease and then for an election timeout, which doubles the time to elect a leader after all agents restart.
/// Only the lease is needed for safety.
pub async fn campaign_after_start<C: PgctlRaftTypes>(raft: openraft::Raft<C, StateMachine>, lease: Duration) {
    // The core answers only once it has started, so its lease ends before the sleep does.
    let Ok(stored_vote) = raft.with_raft_state(|state| *state.vote_ref()).await else {
        return;
    };
    // A node without a committed vote assumes no lease.
    if !stored_vote.committed {
        return;
    }
    tokio::time::sleep(lease).await;
    let metrics = raft.metrics().borrow_watched().clone();
    if metrics.vote == stored_vote && metrics.last_leader_contact.is_none() {
        // An error means that Raft has stopped, which the supervisor reports.
        drop(raft.trigger().elect(true).await);
    }
}

/// The components needed to start Raft on this node.
pub(super) struct Launcher {
    pub id: NodeId,
    pub cluster_name: String,
    pub network: Network,
    pub store: LogStore,
    /// Whether the timing is fixed instead of following the cluster's settings.
    pub is_fixed: bool,
}

/// Keeps the running Raft's timing in line with the cluster's settings.
pub(super) struct TimingUpdater {
    launcher: Launcher,
    running: RaftTiming,
    /// Yields the state machine when the running Raft instance drops it.
    machine: oneshot::Receiver<StateMachine>,
    /// When the running timing was first found to differ from the settings.
    outdated_since: Option<Instant>,
}

impl Launcher {
    pub async fn start(
        self,
        timing: RaftTiming,
        mut machine: StateMachine,
    ) -> Result<(RaftInstance, TimingUpdater), StartError> {
        tracing::info!(heartbeat = ?timing.heartbeat, "starting Raft");
        let staggered = timing.staggered_for(self.id);
        let config = Arc::new(staggered.raft_config(&self.cluster_name)?);
        let reclaimed = machine.reclaim();
        let raft = Raft::new(
            self.id.0,
            config,
            self.network.clone(),
            self.store.clone(),
            machine,
        )
        .await
        .map_err(|fatal| StartError::Raft(fatal.into()))?;
        tokio::spawn(campaign_after_start(raft.clone(), staggered.election_max));
        let instance = RaftInstance {
            raft,
            lease: staggered.election_max,
            is_restarting: false,
        };
        let updater = TimingUpdater {
            launcher: self,
            running: timing,
            machine: reclaimed,
            outdated_since: None,
        };
        Ok((instance, updater))
    }
}

impl TimingUpdater {
    /// Returns the timing to restart with, once a restart is due. Call it regularly.
    pub async fn due(&mut self, node: &Node) -> Option<RaftTiming> {
        let state = node.view.state();
        let wanted = RaftTiming::for_lease(&state.settings.timing);
        if self.launcher.is_fixed || state.cluster_id.is_empty() || wanted == self.running {
            self.outdated_since = None;
            return None;
        }
        let outdated_for = self.outdated_since.get_or_insert_with(Instant::now).elapsed();
        let metrics = node.metrics();
        if metrics.state != ServerState::Leader {
            return (outdated_for > RESTART_DELAY).then_some(wanted);
        }
        if outdated_for > LEADER_RESTART_DELAY + TRANSFER_TIMEOUT {
            return Some(wanted);
        }
        if let Some(to) = best_successor(&metrics, node.id()).filter(|_| outdated_for > LEADER_RESTART_DELAY)
        {
            // If this fails, the restart costs an election.
            drop(tokio::time::timeout(TRANSFER_TIMEOUT, node.raft().trigger().transfer_leader(to.0)).await);
        }
        None
    }

    /// Replaces the node's Raft instance. After an error or cancellation, the node has no running instance.
    pub async fn restart(self, node: &Node, timing: RaftTiming) -> Result<TimingUpdater, StartError> {
        node.instance().is_restarting = true;
        drop(node.raft().shutdown().await);
        let machine = self
            .machine
            .await
            .map_err(|_| StartError::Raft("the state machine was lost".into()))?;
        let flushed = self.launcher.store.flush().await;
        flushed.map_err(|error| StartError::Raft(error.into()))?;
        let (instance, updater) = self.launcher.start(timing, machine).await?;
        let old = std::mem::replace(&mut *node.instance(), instance);
        drop(old);
        if node.shutting_down.load(Ordering::SeqCst) {
            drop(node.raft().shutdown().await);
        }
        Ok(updater)
    }
}
