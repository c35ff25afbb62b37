//! Pauses PgBouncer while the primary changes, so that its clients wait instead of receiving errors.
//!
//! A *pooler* is one PgBouncer instance, which the agent controls through its admin `Console`. Pausing and resuming are
//! separate:
//!
//! * A switchover, or the cutover of a major upgrade, calls `Poolers::pause` and keeps the returned [`Hold`] until the
//!   cluster state shows that clients cannot be served. It never resumes the poolers itself.
//! * One task per agent, `Poolers::run`, resumes them whenever the cluster state says that clients can be served and no
//!   `Hold` exists on this node. So no error path, cancellation or crash can leave a pooler paused.
//!
//! A pause is first recorded in the Raft log, so that other agents can resume the poolers if this node fails. The
//! record names the pausing node (its *owner*), the databases, and the epoch (the numbered period of one primary).
//! Records require `state.level`, the protocol version that all agents understand, to be at least `POOLER_PAUSE_LEVEL`.

mod console;
mod selection;

pub use console::PoolerProbe;

use crate::lease::Lease;
use agent_core::cluster::{ClusterState, Command, POOLER_PAUSE_LEVEL, PoolerDatabases, PoolerPause};
use agent_core::ids::{Epoch, NodeId};
use agent_ports::{Consensus, ProposeError};
use agent_upgrade::PoolerHold;
use console::{Console, ConsoleError, WHOLE_POOLER};
use futures::future::BoxFuture;
use futures::future::join_all;
use pg_client::Target;
use selection::{Identity, Selected};
use std::collections::{BTreeMap, BTreeSet};
use std::error::Error;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::{Mutex, MutexGuard, watch};

/// How long transactions may take to end. After that, the procedure is aborted.
const PAUSE_TIMEOUT: Duration = Duration::from_secs(5);
/// How long the clients of a session pool may take to disconnect. After that, they lose their connection.
const SESSION_GRACE: Duration = Duration::from_millis(500);
const RECORD_TIMEOUT: Duration = Duration::from_secs(5);
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// After a cutover both servers accept connections, and one rejects the login. HAProxy needs this long to notice, and a
/// pooler that connects earlier waits a second before it retries.
const REROUTE_DELAY: Duration = Duration::from_millis(400);

#[derive(Debug, thiserror::Error)]
pub enum PauseError {
    #[error(transparent)]
    Console(#[from] ConsoleError),
    #[error("could not record the pause: {0}")]
    Record(#[from] ProposeError),
    #[error("the lease expired while the pause was being recorded")]
    LeaseExpired,
}

/// An event that the PgBouncer task reports.
pub enum PoolerEvent {
    /// The poolers were resumed after clients had waited this long.
    Resumed(Duration),
    /// The current error, if there is one.
    Health(Option<String>),
}

/// The pauses and resumes that this agent has performed since it started.
#[derive(Default)]
struct LocalPauseState {
    /// The databases that this agent must resume, by the address of their pooler.
    paused: PoolerDatabases,
    /// When the current pause began, for reporting how long clients waited.
    since: Option<Instant>,
    /// For each node that has recorded a pause, the epoch of the record that this agent has resumed.
    resumed: BTreeMap<NodeId, Epoch>,
    /// Whether a pooler had an error in the last attempt.
    failing: bool,
    /// Whether this agent's cluster state is known not to be stale, because the agent has applied a Raft entry that was
    /// committed after its start.
    is_current: bool,
}

/// Keeps the poolers paused until the cluster state records the reason for the pause.
pub struct Hold<'a> {
    /// The task that resumes the poolers needs this lock.
    _local: MutexGuard<'a, LocalPauseState>,
}

/// The configured poolers.
pub struct Poolers {
    consoles: Vec<Console>,
    consensus: Arc<dyn Consensus>,
    lease: Lease,
    local: Mutex<LocalPauseState>,
    /// A major upgrade numbers its decisions on whether the new cluster accepts clients (`new_cluster_sequence`). This
    /// is the number of the latest decision after which the new cluster was seen to accept them.
    new_cluster_serves: watch::Sender<Option<u64>>,
    on_event: Box<dyn Fn(PoolerEvent) + Send + Sync>,
}

impl agent_upgrade::Poolers for Poolers {
    fn pause(
        &self,
        backends: BTreeSet<i32>,
    ) -> BoxFuture<'_, Result<PoolerHold<'_>, Box<dyn Error + Send + Sync>>> {
        Box::pin(async { Ok(Box::new(Poolers::pause(self, backends).await?) as PoolerHold<'_>) })
    }

    fn new_cluster_serves(&self, sequence: u64) {
        self.new_cluster_serves.send_replace(Some(sequence));
    }
}

impl Poolers {
    #[must_use]
    pub fn new(
        consoles: Vec<Target>,
        consensus: Arc<dyn Consensus>,
        lease: Lease,
        on_event: impl Fn(PoolerEvent) + Send + Sync + 'static,
    ) -> Poolers {
        Poolers {
            consoles: consoles.into_iter().map(Console::new).collect(),
            consensus,
            lease,
            local: Mutex::default(),
            new_cluster_serves: watch::channel(None).0,
            on_event: Box::new(on_event),
        }
    }

    /// Pauses this cluster's databases, and waits for their transactions. `backends` are the process IDs of the server
    /// that clients write to. An unreachable pooler only raises an alert.
    ///
    /// # Errors
    /// A pooler refuses, or a transaction does not end in time. The databases are then resumed.
    pub async fn pause(&self, backends: BTreeSet<i32>) -> Result<Hold<'_>, PauseError> {
        let mut local = self.local.lock().await;
        // A restarted agent's state may lack its own earlier record. It would attribute that pause to an operator, and
        // replace the record with one that resumes nothing.
        if !local.is_current && self.consensus.state().level >= POOLER_PAUSE_LEVEL {
            self.catch_up(RECORD_TIMEOUT).await?;
            local.is_current = true;
        }
        let (state, node) = (self.consensus.state(), self.consensus.node_id());
        // Ask each pooler which of its databases lead to this cluster.
        let identity = cluster_identity(&state, backends);
        let databases_by_pooler = self
            .consoles
            .iter()
            .map(|console| databases_to_pause(console, &state, node, &identity));
        let databases_by_pooler = self.reachable(&mut local, join_all(databases_by_pooler).await)?;
        // Note the databases before pausing them. The new record replaces this node's earlier one, so it must include
        // what that one may still keep paused.
        if let Some(earlier) = state.pooler_pauses.get(&node) {
            self.add_still_paused(&mut local.paused, node, earlier);
        }
        for (console, databases) in &databases_by_pooler {
            let names = databases.iter().map(|database| database.name.clone());
            local
                .paused
                .entry(console.address.clone())
                .or_default()
                .extend(names);
        }
        // Record the pause in the Raft log, if all agents understand such records.
        if state.level >= POOLER_PAUSE_LEVEL {
            self.record_pause(&state, local.paused.clone()).await?;
        }
        local.resumed.remove(&node);
        // Pause all poolers concurrently.
        let begun = Instant::now();
        let pausing = databases_by_pooler
            .iter()
            .map(|(console, databases)| pause_all(console, databases));
        self.reachable(&mut local, join_all(pausing).await)?;
        local.since = Some(begun).filter(|_| !databases_by_pooler.is_empty());
        Ok(Hold { _local: local })
    }

    /// Resumes the poolers whenever the state allows it, until `stop`.
    pub async fn run(self: Arc<Self>, mut stop: watch::Receiver<bool>) {
        let mut states = self.consensus.watch();
        let mut cutovers = self.new_cluster_serves.subscribe();
        // Set once clients are rejected, as in a cutover. The next resume then waits first.
        let mut needs_reroute_delay = false;
        // The epoch of the previous round, if clients could be served in that round.
        let mut last_served_epoch = None;
        loop {
            let mut local = self.local.lock().await;
            let state = states.borrow_and_update().clone();
            // A restarted agent first sees an old state, whose records may be obsolete.
            if !local.is_current && local.paused.is_empty() && !state.pooler_pauses.is_empty() {
                self.catch_up_or_wait(local).await;
                if *stop.borrow() {
                    return;
                }
                continue;
            }
            let serving_sequence = *cutovers.borrow_and_update();
            // Resume if either cluster serves clients. Otherwise leave the poolers paused.
            if state.accepts_clients() || is_new_cluster_serving(&state, serving_sequence) {
                self.resume_for_older_agents(&mut local, &state, &mut last_served_epoch);
                let must_delay = needs_reroute_delay && !self.pending_resumes(&local, &state).is_empty();
                needs_reroute_delay = false;
                if must_delay {
                    drop(local);
                    tokio::time::sleep(REROUTE_DELAY).await;
                    continue;
                }
                self.resume(&mut local, &state).await;
            } else {
                needs_reroute_delay |=
                    state.clients.refused.is_some() || state.stopped_by_upgrade().is_some();
                last_served_epoch = None;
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

    /// Marks every pooler as paused once per epoch, so that it is resumed, while the cluster is at the protocol level
    /// just before pause records. Agents of 0.2.0 pause whole poolers without a record, and rely on every agent to
    /// resume them in each epoch.
    fn resume_for_older_agents(
        &self,
        local: &mut LocalPauseState,
        state: &ClusterState,
        last_served_epoch: &mut Option<Epoch>,
    ) {
        let is_new_epoch = last_served_epoch.replace(state.epoch) != Some(state.epoch);
        if is_new_epoch && state.level == POOLER_PAUSE_LEVEL - 1 {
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

    /// Adds to `into` the databases that `pause`, recorded by node `owner`, may still keep paused.
    fn add_still_paused(&self, into: &mut PoolerDatabases, owner: NodeId, pause: &PoolerPause) {
        for console in &self.consoles {
            if let Some(names) = pending(console, pause, owner == self.consensus.node_id()) {
                into.entry(console.address.clone())
                    .or_default()
                    .extend(names.iter().cloned());
            }
        }
    }

    /// Resumes every pending database, and checks poolers that had an error. Then updates the records in the Raft log.
    async fn resume(&self, local: &mut LocalPauseState, state: &ClusterState) {
        // Resume on all poolers concurrently. After an error, a pooler with nothing to resume is only inspected, to
        // learn whether it is healthy.
        let node = self.consensus.node_id();
        let pending_resumes = self.pending_resumes(local, state);
        let should_probe = local.failing;
        let attempts = self.consoles.iter().map(|console| async {
            match pending_resumes.get(&console.address) {
                Some(names) => join_all(names.iter().map(|name| console.resume(name)))
                    .await
                    .into_iter()
                    .collect(),
                None if should_probe => console.inspect().await.map(drop),
                None => Ok(()),
            }
        });
        let results: Vec<Result<(), ConsoleError>> = join_all(attempts).await;
        // Remember the poolers that failed, for the next round.
        let failed = self
            .consoles
            .iter()
            .zip(&results)
            .filter(|(_, result)| result.is_err());
        let failed: BTreeSet<&String> = failed.map(|(console, _)| &console.address).collect();
        local.paused.retain(|address, _| failed.contains(address));
        // Mark a record as resumed unless it lists a failed pooler. Unmarked records are retried in the next round.
        let resumed_pauses = state.pooler_pauses_for(node).filter(|(_, pause)| {
            !failed
                .iter()
                .any(|address| pause.databases.contains_key(*address))
        });
        local.resumed = resumed_pauses
            .map(|(owner, pause)| (owner, pause.epoch))
            .collect();
        self.report_health(local, results.iter().filter_map(|result| result.as_ref().err()));
        if let Some(since) = local.since.take() {
            (self.on_event)(PoolerEvent::Resumed(since.elapsed()));
        }
        self.record_resumes(state, &failed).await;
        // Delete this node's own record once everything in it is resumed.
        if local.paused.is_empty()
            && local.resumed.contains_key(&node)
            && let Err(error) = self.set_own_pause_record(None).await
        {
            tracing::debug!(%error, "could not delete the record of a PgBouncer pause; retrying");
        }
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

    /// Records in the Raft log that this node is about to pause `databases`, and checks that it still may.
    async fn record_pause(&self, state: &ClusterState, databases: PoolerDatabases) -> Result<(), PauseError> {
        self.set_own_pause_record(Some(PoolerPause::new(state.epoch, databases)))
            .await?;
        // After a failover, another agent may already have resumed the poolers for this record. So this node must still
        // hold the lease (the permission to be primary), unless an upgrade has stopped the cluster, which rules out a
        // failover.
        let lease = self.lease.status();
        let holds_lease = lease.valid() && lease.epoch == state.epoch;
        if state.stopped_by_upgrade().is_none() && !holds_lease {
            return Err(PauseError::LeaseExpired);
        }
        Ok(())
    }

    /// Brings the local cluster state up to date by committing an entry that changes nothing (no pause has epoch 0).
    async fn catch_up(&self, timeout: Duration) -> Result<(), ProposeError> {
        let command = Command::RecordPoolerResume {
            owner: self.consensus.node_id(),
            epoch: Epoch(0),
            address: String::new(),
        };
        self.consensus.propose(command, timeout).await.map(drop)
    }

    /// Replaces this node's pause record in the Raft log. `None` deletes it.
    async fn set_own_pause_record(&self, pause: Option<PoolerPause>) -> Result<(), ProposeError> {
        let node = self.consensus.node_id();
        let command = Command::RecordPoolerPause { node, pause };
        self.consensus.propose(command, RECORD_TIMEOUT).await.map(drop)
    }

    /// Returns the results of the reachable poolers, or the first error of such a pooler. Also reports all errors,
    /// including those of unreachable poolers, as a `Health` event.
    fn reachable<T>(
        &self,
        local: &mut LocalPauseState,
        mut results: Vec<Result<T, ConsoleError>>,
    ) -> Result<Vec<T>, ConsoleError> {
        if results.iter().any(Result::is_err) {
            self.report_health(local, results.iter().filter_map(|result| result.as_ref().err()));
        }
        results.retain(|result| !matches!(result, Err(ConsoleError::Unreachable { .. })));
        results.into_iter().collect()
    }

    fn report_health<'a>(&self, local: &mut LocalPauseState, errors: impl Iterator<Item = &'a ConsoleError>) {
        let errors: Vec<String> = errors.map(ToString::to_string).collect();
        local.failing = !errors.is_empty();
        (self.on_event)(PoolerEvent::Health(local.failing.then(|| errors.join("; "))));
    }
}

/// Describes the cluster's servers, so that the pooler databases which lead to them can be recognized.
fn cluster_identity(state: &ClusterState, backends: BTreeSet<i32>) -> Identity {
    let addresses = state.members.values().filter_map(|member| member.server());
    Identity {
        addresses: addresses.map(|(host, port)| (host.to_owned(), port)).collect(),
        backends,
    }
}

/// Returns whether the new cluster of a major upgrade serves clients. It must be meant to admit them, and must have
/// been seen to do so (at `serving_sequence`) since the latest switch of clients.
fn is_new_cluster_serving(state: &ClusterState, serving_sequence: Option<u64>) -> bool {
    state.upgrade.as_ref().is_some_and(|upgrade| {
        upgrade.new_cluster_admission().refused.is_none()
            && serving_sequence == Some(upgrade.new_cluster_sequence)
    })
}

/// Returns the databases to pause on one pooler. A database that is already paused although no agent has recorded that
/// was paused by an operator, and is left alone.
async fn databases_to_pause<'a>(
    console: &'a Console,
    state: &ClusterState,
    node: NodeId,
    identity: &Identity,
) -> Result<(&'a Console, Vec<Selected>), ConsoleError> {
    let mut databases = console.inspect().await?.select(identity);
    let is_paused_by_an_agent = |name: &String| {
        let mut pauses = state.pooler_pauses.iter();
        pauses.any(|(owner, pause)| {
            pending(console, pause, *owner == node).is_some_and(|names| names.contains(name))
        })
    };
    databases.retain(|database| !database.already_paused || is_paused_by_an_agent(&database.name));
    if state.level < POOLER_PAUSE_LEVEL {
        // If this node fails, the other agents resume only whole poolers.
        databases = vec![Selected {
            name: WHOLE_POOLER.to_owned(),
            already_paused: false,
            session_pooling: false,
        }];
    }
    Ok((console, databases))
}

/// Pauses `databases` on one pooler. A timeout is an error, except for session pools.
async fn pause_all(console: &Console, databases: &[Selected]) -> Result<(), ConsoleError> {
    // A PAUSE waits for every paused database, so session pools come last.
    for (session_pooling, timeout) in [(false, PAUSE_TIMEOUT), (true, SESSION_GRACE)] {
        let group = databases
            .iter()
            .filter(|database| database.session_pooling == session_pooling);
        for result in join_all(group.map(|database| console.pause(&database.name, timeout))).await {
            match result {
                Err(ConsoleError::Timeout { .. }) if session_pooling => {}
                result => result?,
            }
        }
    }
    Ok(())
}

/// Returns the databases of `console` that `pause` may still keep paused. `is_own` says that this node recorded it.
///
/// Normally that is none once another agent has recorded that it resumed the pooler. But an address that is not shared,
/// such as a loopback address or a host name, may mean a different pooler on each machine. For such an address, the
/// node that recorded the pause ignores what other agents have resumed.
fn pending<'a>(console: &Console, pause: &'a PoolerPause, is_own: bool) -> Option<&'a BTreeSet<String>> {
    if is_own && !console.is_shared() {
        pause.databases.get(&console.address)
    } else {
        pause.pending(&console.address)
    }
}
