//! The agent's handle to Raft. It implements the [`Consensus`] trait, through which the rest of the agent reads the
//! replicated cluster state and proposes changes. Proposals are forwarded to the current Raft leader.
//!
//! A *recovery* (`pgctl recover`) forms a new cluster from the survivors of a lost majority. The *core* is openraft's
//! main task.

use super::change::Change;
use super::channels::CallError;
use super::clone_check::{self, CloneError};
use super::context::RpcContext;
use super::node::SightingSource;
use super::node::{Node, ProposalFailure};
use super::recovery::{self, Recovered};
use super::rpc::{address_of, apply_as_leader};
use super::store::DiskJobs;
use super::supervisor::RaftHealth;
use super::version_check::TooOld;
use super::wire;
use agent_core::cluster::{Applied, ClusterState, Command, Member, Membership};
use agent_core::ids::{NodeId, RequestId};
use agent_core::log_latency::LogWriteLatency;
use agent_ports::{Consensus, ProposeError};
use futures::FutureExt;
use futures::future::BoxFuture;
use proto::peer;
use proto::peer::forward_reply::Outcome;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::Instant;
use units::HumanDuration;

/// The timeout of a membership change.
const MEMBER_CHANGE_TIMEOUT: Duration = Duration::from_secs(15);
/// How long to wait for one node before trying the next.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(2);
/// With less time left, no retry is made. It could only time out, which would turn a definite failure into an unknown
/// outcome.
const MIN_ATTEMPT_TIME: Duration = Duration::from_millis(100);
/// How long a reply is delayed for the local state to include the change.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(1);
const CATCH_UP_POLL: Duration = Duration::from_millis(2);
/// The delay between attempts to reach the Raft leader.
const RETRY_DELAY: Duration = Duration::from_millis(20);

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

    /// Applies `change` on the Raft leader, retrying for `timeout`. After an attempt with an unknown outcome, only
    /// an idempotent change is sent again.
    async fn submit_to_leader(&self, change: Change, timeout: Duration) -> Result<Applied, ProposeError> {
        let until = Instant::now() + timeout;
        let mut last_error = "no Raft leader is known".to_owned();
        let mut last_unknown: Option<String> = None;
        let mut has_attempted = false;
        let mut guesses = self.leader_guesses(&change).into_iter().cycle();
        // Do not cut a removal short, because the leader would have to start it over.
        let attempt_timeout = match change {
            Change::RemoveMember { .. } => timeout,
            Change::Propose(_) | Change::AddMember { .. } => ATTEMPT_TIMEOUT,
        };
        loop {
            let remaining = until.saturating_duration_since(Instant::now());
            if remaining.is_zero() || (has_attempted && remaining < MIN_ATTEMPT_TIME) {
                return Err(match last_unknown {
                    Some(detail) => ProposeError::Unknown { detail },
                    None => ProposeError::NoLeader {
                        waited: timeout,
                        detail: last_error,
                    },
                });
            }
            // The first attempt goes to the known leader, and retries to the guesses, if there are any.
            let guess = guesses.next().filter(|_| has_attempted);
            has_attempted = true;
            let target = guess.or(self.node.raft_leader());
            // Without another node to ask, try to apply the change locally, which fails unless this node leads.
            let outcome = match target {
                Some(leader) if leader != self.node.id() => {
                    self.forward(leader, &change, remaining.min(attempt_timeout))
                        .await
                }
                _ => apply_as_leader(&self.node, change.clone(), remaining).await,
            };
            match outcome {
                Ok(applied) => return Ok(applied),
                Err(ProposalFailure::Rejected(rejected)) => return Err(ProposeError::Rejected(rejected)),
                Err(ProposalFailure::Stopped { detail }) => return Err(ProposeError::Stopped { detail }),
                Err(ProposalFailure::NotLeader { detail, .. }) => last_error = detail,
                Err(ProposalFailure::Unknown { detail }) if change.is_idempotent() => {
                    last_unknown = Some(detail)
                }
                Err(ProposalFailure::Unknown { detail }) => return Err(ProposeError::Unknown { detail }),
            }
            tokio::time::sleep(RETRY_DELAY.min(remaining)).await;
        }
    }

    /// Returns the nodes to which retries of `change` go in turn, in place of the known leader.
    ///
    /// A node announces a new address with `AnnounceMember`. Until then the leader cannot reach it, so the node may not
    /// know the leader. Any other change has no guesses.
    fn leader_guesses(&self, change: &Change) -> Vec<NodeId> {
        match change {
            Change::Propose(command) if matches!(**command, Command::AnnounceMember { .. }) => {
                self.node.view.state().members.keys().copied().collect()
            }
            _ => Vec::new(),
        }
    }

    /// Waits briefly until this node has applied its log up to `index`, so that the caller can see its change locally.
    /// The change is committed either way.
    async fn wait_until_applied(&self, index: u64) {
        let until = Instant::now() + CATCH_UP_TIMEOUT;
        // A node that lags for longer serves its older state, and reports its applied index.
        while self.node.view.applied_index() < index && Instant::now() < until {
            tokio::time::sleep(CATCH_UP_POLL).await;
        }
    }

    /// Sends `change` to `leader` once. A failure that certainly changed nothing becomes `NotLeader`, so that it is
    /// retried.
    async fn forward(
        &self,
        leader: NodeId,
        change: &Change,
        timeout: Duration,
    ) -> Result<Applied, ProposalFailure> {
        let Some(address) = address_of(&self.node, leader) else {
            return Err(not_leader(format!(
                "the address of the Raft leader, node {leader}, is not known"
            )));
        };
        let identity = &self.node.identity;
        let request = peer::ForwardRequest {
            route: Some(wire::route(&identity.cluster_id, identity.node_id.0, leader.0)),
            deadline_ms: u64::try_from(timeout.as_millis()).unwrap_or(u64::MAX),
            change: Some(change.to_message()),
        };
        let reply = self
            .node
            .channels
            .call(&address, timeout, |mut peer| async move {
                peer.forward(request).await
            })
            .await;
        match reply {
            Ok(reply) => self.read_forward_reply(leader, reply).await,
            Err(error @ (CallError::Unreachable { .. } | CallError::Refused { .. })) => {
                Err(not_leader(error.to_string()))
            }
            Err(error @ (CallError::Timeout { .. } | CallError::Broken { .. })) => {
                Err(unknown_outcome(error))
            }
        }
    }

    /// Decodes the reply of `leader`. After a success, first waits briefly for the local state to include the change.
    async fn read_forward_reply(
        &self,
        leader: NodeId,
        reply: peer::ForwardReply,
    ) -> Result<Applied, ProposalFailure> {
        match reply.outcome {
            Some(Outcome::Applied(json)) => {
                self.wait_until_applied(reply.applied_index).await;
                wire::from_json(&json, "answer").map_err(unknown_outcome)
            }
            Some(Outcome::Rejected(json)) => {
                let rejected = wire::from_json(&json, "refusal").map_err(unknown_outcome)?;
                Err(ProposalFailure::Rejected(rejected))
            }
            Some(Outcome::NotLeader(redirect)) => Err(not_leader(redirect.detail)),
            Some(Outcome::Stopped(detail)) => Err(not_leader(detail)),
            Some(Outcome::Unknown(detail)) => Err(ProposalFailure::Unknown { detail }),
            None => Err(unknown_outcome(format!(
                "unrecognized response from node {leader}"
            ))),
        }
    }
}

fn not_leader(detail: String) -> ProposalFailure {
    ProposalFailure::NotLeader { leader: None, detail }
}

fn unknown_outcome(cause: impl ToString) -> ProposalFailure {
    ProposalFailure::Unknown {
        detail: cause.to_string(),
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
                tokio::time::sleep(RETRY_DELAY).await;
            }
        };
        tokio::time::timeout(ATTEMPT_TIMEOUT, transfer).map(drop).boxed()
    }

    fn applied_index(&self) -> u64 {
        self.node.view.applied_index()
    }

    fn propose(&self, command: Command, deadline: Duration) -> BoxFuture<'_, Result<Applied, ProposeError>> {
        self.submit_to_leader(Change::Propose(Box::new(command)), deadline)
            .boxed()
    }

    fn add_member(&self, request: RequestId, member: Member) -> BoxFuture<'_, Result<NodeId, ProposeError>> {
        async move {
            match self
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
            self.submit_to_leader(Change::RemoveMember { request, node }, MEMBER_CHANGE_TIMEOUT)
                .await
                .map(drop)
        }
        .boxed()
    }
}
