//! The agent's handle to Raft. It implements the [`Consensus`] trait, through which the rest of the agent reads the
//! replicated cluster state and proposes changes. `submit` forwards proposals to the current Raft leader.
//!
//! A *recovery* (`pgctl recover`) forms a new cluster from the survivors of a lost majority. The *core* is openraft's
//! main task.

use super::change::Change;
use super::clone_check::{self, CloneError};
use super::context::RpcContext;
use super::node::{Node, SightingSource};
use super::recovery::{self, Recovered};
use super::store::DiskJobs;
use super::supervisor::RaftHealth;
use super::version_check::TooOld;
use agent_core::cluster::{Applied, ClusterState, Command, Member, Membership};
use agent_core::ids::{NodeId, RequestId};
use agent_core::log_latency::LogWriteLatency;
use agent_ports::{Consensus, ProposeError};
use futures::FutureExt;
use futures::future::BoxFuture;
use proto::peer;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::sync::watch;
use units::HumanDuration;

/// The timeout of a membership change.
const MEMBER_CHANGE_TIMEOUT: Duration = Duration::from_secs(15);
/// How long to wait for a transfer of the Raft leadership.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(2);
const TRANSFER_POLL: Duration = Duration::from_millis(20);

/// The agent's handle to the consensus layer. Clones share the same Raft node.
#[derive(Clone)]
pub struct ConsensusHandle {
    context: Arc<RpcContext>,
    node: Arc<Node>,
    /// The queue of pending writes to the state directory.
    disk: DiskJobs,
    health: watch::Receiver<RaftHealth>,
}

impl ConsensusHandle {
    pub(super) fn new(
        context: Arc<RpcContext>,
        node: Arc<Node>,
        disk: DiskJobs,
        health: watch::Receiver<RaftHealth>,
    ) -> ConsensusHandle {
        ConsensusHandle {
            context,
            node,
            disk,
            health,
        }
    }

    /// Sets the source of this agent's observations of the other members. A starting agent compares them with its own
    /// state to detect that its state directory is a copy. Only the first call has an effect.
    pub fn share_sightings(&self, source: SightingSource) {
        self.node.sightings.get_or_init(|| source);
    }

    /// Completes if a copy of this node's state directory has taken its place in the cluster. The agent must then exit.
    /// `incarnation` is the sequence number of this start of the agent.
    pub async fn displaced(&self, incarnation: u64) -> CloneError {
        clone_check::watch(&self.context, &self.node, incarnation).await
    }

    /// Returns the identity of whichever agent is at `member`'s address, or `None` if several attempts get no reply.
    pub async fn greet(&self, member: &Member) -> Option<peer::HelloReply> {
        const ATTEMPTS: u32 = 3;
        for _ in 0..ATTEMPTS {
            if let Some(reply) = super::membership::greet(&self.node, member).await {
                return Some(reply);
            }
        }
        None
    }

    /// Durably commits this node to the cluster that begins with `successor` after a lost majority.
    ///
    /// # Errors
    /// Fails if the state cannot be written, or this node has committed to another recovery.
    pub async fn commit_recovery(&self, successor: &ClusterState) -> std::io::Result<()> {
        recovery::commit(&self.context, successor).await
    }

    /// Completes once this node has committed to a recovery. The agent must then restart.
    pub async fn recovered(&self) -> Recovered {
        /// The time for the reply to reach `pgctl recover`.
        const REPLY_TIME: Duration = Duration::from_millis(500);
        // The sender lives as long as `self`.
        drop(self.context.recovered.subscribe().wait_for(|it| *it).await);
        tokio::time::sleep(REPLY_TIME).await;
        Recovered
    }

    /// Returns the health of Raft on this node. `RaftHealth::Stopped` is a reason to fence (kill) the local PostgreSQL
    /// server.
    #[must_use]
    pub fn health(&self) -> watch::Receiver<RaftHealth> {
        self.health.clone()
    }

    /// Returns the data that this agent received but is too old to understand, if any. The agent can then no longer
    /// follow the cluster, and must exit.
    #[must_use]
    pub fn too_old(&self) -> Option<TooOld> {
        self.node.too_old.get().cloned()
    }

    /// Returns the cluster's UUID.
    #[must_use]
    pub fn cluster_id(&self) -> &str {
        &self.node.identity.cluster_id
    }

    /// Transfers Raft leadership to another voter if this node is the leader. Call it before a planned shutdown.
    pub async fn transfer_leadership(&self) {
        let metrics = self.node.metrics();
        if metrics.current_leader == Some(self.node.id().0)
            // The core may be waiting for a write that keeps failing.
            && self.node.disk.write_error().is_none()
            && let Some(successor) = super::membership::best_successor(&metrics, self.node.id())
        {
            // A failed transfer only costs an election.
            drop(self.node.raft().trigger().transfer_leader(successor.0).await);
        }
    }

    /// Stops Raft on this node, flushes pending writes, and unlocks the state directory.
    pub async fn shutdown(&self) {
        self.node.shutting_down.store(true, Ordering::SeqCst);
        self.node.disk.stop_retrying();
        // An error means that the core has already stopped, along with its tasks.
        drop(self.node.raft().shutdown().await);
        self.disk.close().await;
    }
}

/// A Raft core that has not responded for this long is considered dead.
const MAX_CORE_SILENCE: Duration = Duration::from_secs(10);

impl Consensus for ConsensusHandle {
    /// Completes with the reason once Raft has stopped on this node, or has not responded for `MAX_CORE_SILENCE`.
    fn failed(&self) -> BoxFuture<'_, String> {
        let mut health = self.health.clone();
        Box::pin(async move {
            loop {
                match &*health.borrow_and_update() {
                    RaftHealth::Running => {}
                    RaftHealth::Silent { since: silent_for } if *silent_for < MAX_CORE_SILENCE => {}
                    RaftHealth::Silent { since: silent_for } => {
                        return format!("Raft has not responded for {}", HumanDuration(*silent_for));
                    }
                    RaftHealth::Stopped { detail } => return detail.clone(),
                }
                if health.changed().await.is_err() {
                    return "the Raft supervisor task exited".to_owned();
                }
            }
        })
    }

    fn state(&self) -> Arc<ClusterState> {
        self.node.view.state()
    }

    fn watch(&self) -> watch::Receiver<Arc<ClusterState>> {
        self.node.view.watch()
    }

    fn node_id(&self) -> NodeId {
        self.node.id()
    }

    /// Returns what this node knows about its own membership in the cluster.
    fn membership(&self) -> Membership {
        *self.node.own_membership.borrow()
    }

    fn raft_leader(&self) -> Option<NodeId> {
        self.node.raft_leader()
    }

    /// Returns the latency of this node's writes to the Raft log.
    fn log_writes(&self) -> Option<LogWriteLatency> {
        self.node.disk.writes()
    }

    fn is_in_contact(&self) -> bool {
        self.node.is_in_contact()
    }

    fn write_error(&self) -> Option<String> {
        self.node.disk.write_error()
    }

    fn leads(&self) -> bool {
        self.node.leads()
    }

    fn transfer_leadership_to(&self, to: NodeId) -> BoxFuture<'_, ()> {
        let transfer = async move {
            // A failed transfer only costs an election.
            drop(self.node.raft().trigger().transfer_leader(to.0).await);
            while self.node.leads() {
                tokio::time::sleep(TRANSFER_POLL).await;
            }
        };
        tokio::time::timeout(TRANSFER_TIMEOUT, transfer).map(drop).boxed()
    }

    fn applied_index(&self) -> u64 {
        self.node.view.applied_index()
    }

    fn propose(&self, command: Command, deadline: Duration) -> BoxFuture<'_, Result<Applied, ProposeError>> {
        self.node
            .submit_to_leader(Change::Propose(Box::new(command)), deadline)
            .boxed()
    }

    fn add_member(&self, request: RequestId, member: Member) -> BoxFuture<'_, Result<NodeId, ProposeError>> {
        async move {
            match self
                .node
                .submit_to_leader(Change::AddMember { request, member }, MEMBER_CHANGE_TIMEOUT)
                .await?
            {
                Applied::Member { node } => Ok(node),
                _ => Err(ProposeError::Unknown {
                    detail: "the response contains no node ID".to_owned(),
                }),
            }
        }
        .boxed()
    }

    fn remove_member(&self, request: RequestId, node: NodeId) -> BoxFuture<'_, Result<(), ProposeError>> {
        async move {
            self.node
                .submit_to_leader(Change::RemoveMember { request, node }, MEMBER_CHANGE_TIMEOUT)
                .await
                .map(drop)
        }
        .boxed()
    }
}
