//! Pauses PgBouncer while the primary changes, so that its clients wait instead of receiving errors.
//!
//! A *pooler* is one PgBouncer instance, which the agent controls through its admin `Console`. This file has the
//! shared state. Pausing and resuming are separate, in the modules `pause` and `resume`:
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
mod pause;
mod resume;
mod selection;

pub use console::PoolerProbe;

use crate::lease::Lease;
use agent_core::cluster::{Command, PoolerDatabases, PoolerPause};
use agent_core::ids::{Epoch, NodeId};
use agent_ports::{Consensus, ProposeError};
use agent_upgrade::PoolerHold;
use console::{Console, ConsoleError};
use futures::future::BoxFuture;
use pg_client::Target;
use std::collections::{BTreeMap, BTreeSet};
use std::error::Error;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::{Mutex, MutexGuard, watch};

const RECORD_TIMEOUT: Duration = Duration::from_secs(5);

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

    /// Adds to `into` the databases that `pause`, recorded by node `owner`, may still keep paused.
    fn add_still_paused(&self, into: &mut PoolerDatabases, owner: NodeId, pause: &PoolerPause) {
        for console in &self.consoles {
            if let Some(names) = still_paused(console, pause, owner == self.consensus.node_id()) {
                into.entry(console.address.clone())
                    .or_default()
                    .extend(names.iter().cloned());
            }
        }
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

    fn report_health<'a>(&self, local: &mut LocalPauseState, errors: impl Iterator<Item = &'a ConsoleError>) {
        let errors: Vec<String> = errors.map(ToString::to_string).collect();
        local.failing = !errors.is_empty();
        (self.on_event)(PoolerEvent::Health(local.failing.then(|| errors.join("; "))));
    }
}

/// Returns the databases of `console` that `pause` may still keep paused. `is_own` says that this node recorded it.
///
/// Normally that is none once another agent has recorded that it resumed the pooler. But an address that is not shared,
/// such as a loopback address or a host name, may mean a different pooler on each machine. For such an address, the
/// node that recorded the pause ignores what other agents have resumed.
fn still_paused<'a>(console: &Console, pause: &'a PoolerPause, is_own: bool) -> Option<&'a BTreeSet<String>> {
    if is_own && !console.is_shared() {
        pause.databases.get(&console.address)
    } else {
        pause.pending(&console.address)
    }
}
