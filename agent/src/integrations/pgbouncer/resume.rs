//! The task that resumes the paused PgBouncer instances (*poolers*) whenever clients can be served.
//!
//! It resumes the databases that this agent has paused, and those in a *record*. A record is the entry in the Raft log
//! with which a node, its *owner*, announces a pause in an epoch (the numbered period of one primary). This agent is
//! responsible for its own record and for those of former primaries.
//!
//! Clients can be served by this cluster or, after the *cutover* of a major upgrade, by the new one.

use super::console::{Console, ConsoleError, WHOLE_POOLER};
use super::{LocalPauseState, PoolerEvent, Poolers, RECORD_TIMEOUT};
use agent_core::cluster::{ClusterState, Command, POOLER_PAUSE_LEVEL, PoolerDatabases};
use agent_core::ids::Epoch;
use futures::future::join_all;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{MutexGuard, watch};

const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// After a cutover both servers accept connections, and one rejects the login. HAProxy needs this long to notice, and a
/// pooler that connects earlier waits a second before it retries.
const REROUTE_DELAY: Duration = Duration::from_millis(400);

impl Poolers {
    /// Resumes the poolers whenever the state allows it, until `stop`.
    pub async fn run(self: Arc<Self>, mut stop: watch::Receiver<bool>) {
        let mut states = self.consensus.watch();
        let mut cutovers = self.new_cluster_serves.subscribe();
        let mut history = ServiceHistory::default();
        loop {
            let mut local = self.local.lock().await;
            let state = states.borrow_and_update().clone();
            if may_see_obsolete_records(&local, &state) {
                self.catch_up_or_wait(local).await;
                if *stop.borrow() {
                    return;
                }
                continue;
            }
            let serving_sequence = *cutovers.borrow_and_update();
            if state.accepts_clients() || is_new_cluster_serving(&state, serving_sequence) {
                if history.record_service(state.epoch) {
                    self.note_pauses_of_older_agents(&mut local, &state);
                }
                let follows_rejection = std::mem::take(&mut history.has_rejected_clients);
                if follows_rejection && !self.pending_resumes(&local, &state).is_empty() {
                    drop(local);
                    tokio::time::sleep(REROUTE_DELAY).await;
                    continue;
                }
                self.resume(&mut local, &state).await;
            } else {
                history.record_outage(&state);
            }
            drop(local);
            // Start the next round after any change, or after `RETRY_INTERVAL` at the latest.
            tokio::select! {
                changed = states.changed() => if changed.is_err() { return },
                _ = cutovers.changed() => {}
                () = tokio::time::sleep(RETRY_INTERVAL) => {}
                _ = stop.wait_for(|stop| *stop) => return,
            }
        }
    }

    /// Makes one attempt to bring the cluster state up to date, and releases the lock. After a failure, waits until the
    /// next attempt is due.
    async fn catch_up_or_wait(&self, mut local: MutexGuard<'_, LocalPauseState>) {
        let next_attempt = tokio::time::Instant::now() + RETRY_INTERVAL;
        let is_current = self.catch_up(RETRY_INTERVAL).await.is_ok();
        local.is_current = is_current;
        drop(local);
        if !is_current {
            tokio::time::sleep_until(next_attempt).await;
        }
    }

    /// Marks every pooler as paused, so that it is resumed, while the cluster is at the protocol version (`level`) just
    /// before pause records. Agents of 0.2.0 pause whole poolers without a record, and rely on every agent to resume
    /// them in each epoch.
    fn note_pauses_of_older_agents(&self, local: &mut LocalPauseState, state: &ClusterState) {
        if state.level == POOLER_PAUSE_LEVEL - 1 {
            for console in &self.consoles {
                let databases = local.paused.entry(console.address.clone()).or_default();
                databases.insert(WHOLE_POOLER.to_owned());
            }
        }
    }

    /// Returns the databases that this agent still has to resume: those that it paused itself, and those in the records
    /// that it must end (`pooler_pauses_for`), which are its own and those of former primaries.
    fn pending_resumes(&self, local: &LocalPauseState, state: &ClusterState) -> PoolerDatabases {
        let mut pending_resumes = local.paused.clone();
        for (owner, pause) in state.pooler_pauses_for(self.consensus.node_id()) {
            if local.resumed.get(&owner) != Some(&pause.epoch) {
                self.add_still_paused(&mut pending_resumes, owner, pause);
            }
        }
        pending_resumes
    }

    /// Resumes every pending database, and then updates the records in the Raft log.
    async fn resume(&self, local: &mut LocalPauseState, state: &ClusterState) {
        let node = self.consensus.node_id();
        let results = self.resume_on_consoles(local, state).await;
        let mut failed: BTreeSet<&String> = BTreeSet::new();
        for (console, result) in self.consoles.iter().zip(&results) {
            if result.is_err() {
                failed.insert(&console.address);
            }
        }
        // The next round retries the failed poolers, and every record that lists one of them.
        local.paused.retain(|address, _| failed.contains(address));
        local.resumed.clear();
        for (owner, pause) in state.pooler_pauses_for(node) {
            let lists_failed_pooler = failed
                .iter()
                .any(|address| pause.databases.contains_key(*address));
            if !lists_failed_pooler {
                local.resumed.insert(owner, pause.epoch);
            }
        }
        self.report_health(local, results.iter().filter_map(|result| result.as_ref().err()));
        if let Some(since) = local.since.take() {
            (self.on_event)(PoolerEvent::Resumed(since.elapsed()));
        }
        self.record_resumes(state, &failed).await;
        let is_own_record_resumed = local.paused.is_empty() && local.resumed.contains_key(&node);
        if is_own_record_resumed && let Err(error) = self.set_own_pause_record(None).await {
            tracing::debug!(%error, "could not delete the record of a PgBouncer pause; retrying");
        }
    }

    /// Resumes the pending databases on all poolers concurrently, and returns one result per pooler. After an error, a
    /// pooler with nothing to resume is only inspected, to learn whether it is healthy.
    async fn resume_on_consoles(
        &self,
        local: &LocalPauseState,
        state: &ClusterState,
    ) -> Vec<Result<(), ConsoleError>> {
        let pending_resumes = self.pending_resumes(local, state);
        let should_probe = local.failing;
        let attempts = self.consoles.iter().map(|console| async {
            match pending_resumes.get(&console.address) {
                Some(names) => {
                    let results = join_all(names.iter().map(|name| console.resume(name))).await;
                    results.into_iter().collect::<Result<(), ConsoleError>>()
                }
                None if should_probe => console.inspect().await.map(drop),
                None => Ok(()),
            }
        });
        join_all(attempts).await
    }

    /// Records which poolers were resumed for former primaries. A failure is retried in the next round.
    async fn record_resumes(&self, state: &ClusterState, failed: &BTreeSet<&String>) {
        let node = self.consensus.node_id();
        for (owner, pause) in state.pooler_pauses_for(node).filter(|(owner, _)| *owner != node) {
            for Console { address, .. } in &self.consoles {
                // Skip a pooler that the record does not keep paused, or that could not be resumed.
                if pause.pending(address).is_none() || failed.contains(address) {
                    continue;
                }
                let (epoch, address) = (pause.epoch, address.clone());
                let command = Command::RecordPoolerResume {
                    owner,
                    epoch,
                    address,
                };
                if let Err(error) = self.consensus.propose(command, RECORD_TIMEOUT).await {
                    return tracing::debug!(%error, "could not record that PgBouncer was resumed; retrying");
                }
            }
        }
    }
}

/// What earlier rounds have seen of whether clients can be served.
#[derive(Default)]
struct ServiceHistory {
    /// The epoch of the previous round, if clients could be served in that round.
    served_epoch: Option<Epoch>,
    /// Set once clients are rejected, as in a cutover. The next resume then waits for `REROUTE_DELAY`.
    has_rejected_clients: bool,
}

impl ServiceHistory {
    /// Records a round in which clients can be served. Returns whether it is the first of `epoch`, or follows an
    /// outage.
    fn record_service(&mut self, epoch: Epoch) -> bool {
        self.served_epoch.replace(epoch) != Some(epoch)
    }

    /// Records a round in which clients cannot be served.
    fn record_outage(&mut self, state: &ClusterState) {
        self.has_rejected_clients |= state.clients.refused.is_some() || state.stopped_by_upgrade().is_some();
        self.served_epoch = None;
    }
}

/// Returns whether the records in `state` may be obsolete, because a restarted agent first sees an old state.
fn may_see_obsolete_records(local: &LocalPauseState, state: &ClusterState) -> bool {
    !local.is_current && local.paused.is_empty() && !state.pooler_pauses.is_empty()
}

/// Returns whether the new cluster of a major upgrade serves clients. It must be meant to admit them, and must have
/// been seen to do so (at `serving_sequence`) since the latest switch of clients.
fn is_new_cluster_serving(state: &ClusterState, serving_sequence: Option<u64>) -> bool {
    state.upgrade.as_ref().is_some_and(|upgrade| {
        upgrade.new_cluster_admission().refused.is_none()
            && serving_sequence == Some(upgrade.new_cluster_sequence)
    })
}
