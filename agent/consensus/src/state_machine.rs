//! The in-memory Raft state machine. It applies committed entries and publishes each new state.
//!
//! Applying is a pure function of the entries. It reads no clock or file, so every node reaches the same state.
//! [`ClusterState::apply`] rejects an invalid command, which never stops a node.

use super::store::DiskJobs;
use super::types::{ApplyResult, LogId, Payload, PgctlRaftTypes, Snapshot, SnapshotMeta, StoredMembership};
use super::wire;
use agent_core::cluster::ClusterState;
use futures::{Stream, StreamExt};
use openraft::storage::{EntryResponder, RaftSnapshotBuilder, RaftStateMachine};
use parking_lot::Mutex;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use tokio::sync::{oneshot, watch};

/// The replicated state of one node.
pub struct StateMachine {
    state: Arc<ClusterState>,
    applied: Option<LogId>,
    membership: StoredMembership,
    snapshots: Snapshots,
    published: watch::Sender<Arc<ClusterState>>,
    applied_index: Arc<AtomicU64>,
    /// Receives the state machine when Raft drops it.
    return_to: Option<oneshot::Sender<StateMachine>>,
}

impl Drop for StateMachine {
    fn drop(&mut self) {
        if let Some(return_to) = self.return_to.take() {
            drop(return_to.send(StateMachine {
                state: Arc::clone(&self.state),
                applied: self.applied,
                membership: self.membership.clone(),
                snapshots: self.snapshots.clone(),
                published: self.published.clone(),
                applied_index: Arc::clone(&self.applied_index),
                return_to: None,
            }));
        }
    }
}

/// The newest snapshot, in memory and on disk.
#[derive(Clone)]
struct Snapshots {
    newest: Arc<Mutex<Option<Snapshot>>>,
    disk: DiskJobs,
}

/// A read-only view of the state that a [`StateMachine`] has applied.
#[derive(Clone)]
pub struct StateView {
    state: watch::Receiver<Arc<ClusterState>>,
    applied_index: Arc<AtomicU64>,
}

impl StateView {
    /// Returns the newest state.
    #[must_use]
    pub fn state(&self) -> Arc<ClusterState> {
        Arc::clone(&self.state.borrow())
    }

    /// Returns a channel that receives each new state.
    #[must_use]
    pub fn watch(&self) -> watch::Receiver<Arc<ClusterState>> {
        self.state.clone()
    }

    /// Returns the index of the last applied entry, or zero if there is none. It is never ahead of
    /// [`StateView::state`].
    #[must_use]
    pub fn applied_index(&self) -> u64 {
        self.applied_index.load(Ordering::Acquire)
    }
}

impl StateMachine {
    /// Creates a state machine from `snapshot`, or an empty one.
    ///
    /// # Errors
    /// Fails if the state in the snapshot cannot be decoded.
    pub fn new(
        snapshot: Option<Snapshot>,
        disk: DiskJobs,
    ) -> Result<(StateMachine, StateView), wire::WireError> {
        let (state, meta) = match &snapshot {
            Some(snapshot) => (
                Arc::new(wire::decode_state(&snapshot.snapshot)?),
                snapshot.meta.clone(),
            ),
            None => (Arc::default(), SnapshotMeta::default()),
        };
        let (published, watch) = watch::channel(Arc::clone(&state));
        let applied_index = Arc::new(AtomicU64::new(index(meta.last_log_id)));
        let view = StateView {
            state: watch,
            applied_index: Arc::clone(&applied_index),
        };
        let machine = StateMachine {
            state,
            applied: meta.last_log_id,
            membership: meta.last_membership,
            snapshots: Snapshots {
                newest: Arc::new(Mutex::new(snapshot)),
                disk,
            },
            published,
            applied_index,
            return_to: None,
        };
        Ok((machine, view))
    }

    /// Returns a channel that yields this state machine once Raft has dropped it.
    pub(super) fn reclaim(&mut self) -> oneshot::Receiver<StateMachine> {
        let (return_to, machine) = oneshot::channel();
        self.return_to = Some(return_to);
        machine
    }

    fn publish(&self) {
        self.published.send_replace(Arc::clone(&self.state));
        self.applied_index.store(index(self.applied), Ordering::Release);
    }
}

fn index(applied: Option<LogId>) -> u64 {
    applied.map(|id| id.index).unwrap_or_default()
}

impl Snapshots {
    async fn store(&self, snapshot: Snapshot) -> io::Result<()> {
        self.disk.store_snapshot(snapshot.clone()).await?;
        let mut newest = self.newest.lock();
        if newest
            .as_ref()
            .is_none_or(|current| current.meta.last_log_id <= snapshot.meta.last_log_id)
        {
            *newest = Some(snapshot);
        }
        Ok(())
    }
}

impl<C: PgctlRaftTypes> RaftStateMachine<C> for StateMachine {
    type SnapshotData = Vec<u8>;
    type SnapshotBuilder = SnapshotBuilder;

    async fn applied_state(&mut self) -> io::Result<(Option<LogId>, StoredMembership)> {
        Ok((self.applied, self.membership.clone()))
    }

    async fn apply<S>(&mut self, mut entries: S) -> io::Result<()>
    where
        S: Stream<Item = io::Result<EntryResponder<C>>> + Unpin + Send,
    {
        // The agent acts on each published state. If the commit index were not durable yet, the next agent could start
        // from an older state and undo those actions, for example by disabling synchronous replication.
        self.snapshots.disk.flush().await?;
        while let Some(item) = entries.next().await {
            let (entry, responder) = item?;
            let answer = match entry.payload {
                Payload::Blank => ApplyResult(None),
                Payload::Normal(proposal) => {
                    ApplyResult(Some(Arc::make_mut(&mut self.state).apply(&proposal.0)))
                }
                Payload::Membership(membership) => {
                    let sets: Vec<_> = membership
                        .get_joint_config()
                        .iter()
                        .map(|set| set.iter().copied().map(agent_core::ids::NodeId).collect())
                        .collect();
                    Arc::make_mut(&mut self.state).apply_voters(entry.log_id.index, &sets);
                    self.membership = StoredMembership::new(Some(entry.log_id), membership);
                    ApplyResult(None)
                }
            };
            self.applied = Some(entry.log_id);
            // Publish before replying, so that the proposer finds the resulting state.
            self.publish();
            if let Some(responder) = responder {
                responder.send(answer);
            }
        }
        Ok(())
    }

    async fn get_snapshot_builder(&mut self) -> SnapshotBuilder {
        SnapshotBuilder {
            state: Arc::clone(&self.state),
            meta: SnapshotMeta {
                last_log_id: self.applied,
                last_membership: self.membership.clone(),
            },
            snapshots: self.snapshots.clone(),
        }
    }

    async fn install_snapshot(&mut self, meta: &SnapshotMeta, snapshot: Vec<u8>) -> io::Result<()> {
        let state = wire::decode_state(&snapshot)
            .map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))?;
        self.snapshots
            .store(Snapshot {
                meta: meta.clone(),
                snapshot,
            })
            .await?;
        self.state = Arc::new(state);
        self.applied = meta.last_log_id;
        self.membership = meta.last_membership.clone();
        self.publish();
        Ok(())
    }

    async fn get_current_snapshot(&mut self) -> io::Result<Option<Snapshot>> {
        Ok(self.snapshots.newest.lock().clone())
    }
}

/// Serializes the state as of one log entry.
pub struct SnapshotBuilder {
    state: Arc<ClusterState>,
    meta: SnapshotMeta,
    snapshots: Snapshots,
}

impl<C: PgctlRaftTypes> RaftSnapshotBuilder<C> for SnapshotBuilder {
    type SnapshotData = Vec<u8>;

    async fn build_snapshot(&mut self) -> io::Result<Snapshot> {
        let snapshot = Snapshot {
            meta: self.meta.clone(),
            snapshot: wire::to_json(&*self.state),
        };
        self.snapshots.store(snapshot.clone()).await?;
        Ok(snapshot)
    }
}
