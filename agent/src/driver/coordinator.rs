//! The cluster-wide control loop. It runs on every node, but makes decisions only on the Raft leader. Each iteration
//! updates the coordinator's memory from the nodes' reports. The leader then calls the pure function `decide`, and
//! executes the actions that it returns.
//!
//! Most actions belong to a failover, which ends an epoch, the numbered period in which one node (the `holder`) holds
//! the lease and may be primary (see "The lease" in `docs/safety.md`):
//!
//! * With each lease renewal, a voter promises to support no new primary for a fixed time. The coordinator first asks
//!   how long each voter is still bound by that promise (`AskBound`). In names, `bound` is this remaining time. A fence
//!   receipt, which confirms that the old primary has stopped, ends the promise early.
//! * It then asks the members to release the old epoch (`AskRelease`). Each first records a pledge on disk that it will
//!   never support that epoch again, and replies with a `Release` that has its WAL position. A `ReleaseRound` collects
//!   these replies in `released`, and lists the members that have yet to answer in `pending`.

use super::node::Node;
use super::peers::{PeerError, Peers, call_with_timeout, envelope};
use super::retry_log::warn_if;
use super::supervision::release::{PledgeRequest, ReleaseError, ReleaseOutcome, release};
use agent_core::cluster::{ClusterState, Release};
use agent_core::ids::{DataId, Epoch, NodeId};
use agent_core::reason::Reason;
use agent_core::view::FenceReceipt;
use agent_decide::cluster::{
    Blocker, ClusterAction, CoordinatorMemory, CoordinatorView, Memory, OutageLog, PRIMARY_HEALTHY_RULE,
    PrimaryWalReport, blocker, decide,
};
use agent_ports::trace::Traced;
use agent_ports::wall_time::stamp as wall;
use agent_ports::{Consensus, ProposeError};
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use parking_lot::{Mutex, MutexGuard};
use pg_formats::{Lsn, Position, TimelineId};
use proto::supervision::{BoundRequest, ReleaseRequest, release_reply};
use std::borrow::Cow;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use units::HumanDuration;

/// How often a follower checks whether it has become the leader, if a failover may be near.
const FOLLOWER_INTERVAL: Duration = Duration::from_millis(100);
/// The leader's poll interval, and the longer one used while the lease holder is healthy.
const LEADER_INTERVAL: Duration = Duration::from_millis(50);
const HEALTHY_INTERVAL: Duration = Duration::from_millis(250);
/// How long a voter may take to report the remaining time of its promise.
const BOUND_TIMEOUT: Duration = Duration::from_millis(300);
/// How long a member may take to pledge and disconnect its standby.
const RELEASE_TIMEOUT: Duration = Duration::from_millis(3_000);
/// The timeout of one Raft proposal.
const PROPOSAL_TIMEOUT: Duration = Duration::from_secs(5);
/// Without a primary for this long, the blocking check is logged as a warning.
const LONG_OUTAGE: Duration = Duration::from_secs(5);

/// Runs `cluster::decide` and executes its actions.
pub struct Coordinator {
    pub(super) node: Arc<Node>,
    peers: Peers,
    inner: Mutex<CoordinatorState>,
}

/// State that the coordinator keeps between decisions.
#[derive(Default)]
pub(super) struct CoordinatorState {
    /// What `decide` needs to know about the past, such as since when a condition has held.
    pub(super) memory: Memory,
    /// The checks that the last decision evaluated.
    reasons: Vec<Reason>,
    /// The ID of the rule that made the last decision.
    rule: String,
    outage_log: OutageLog,
}

impl Coordinator {
    #[must_use]
    pub fn new(node: Arc<Node>) -> Arc<Coordinator> {
        Arc::new(Coordinator {
            peers: Peers::new(&node.connector),
            node,
            inner: Mutex::default(),
        })
    }

    /// Returns the checks that the last decision evaluated.
    #[must_use]
    pub fn reasons(&self) -> Vec<Reason> {
        self.lock_inner().reasons.clone()
    }

    /// Returns what this node knows about the WAL of the primary that `epoch` replaces.
    pub(super) fn primary_wal_before(&self, epoch: Epoch) -> Option<PrimaryWalReport> {
        let inner = self.lock_inner();
        (inner.memory.epoch.next() == epoch).then(|| inner.memory.primary_wal.report(self.node.clock.now()))
    }

    pub(super) fn lock_inner(&self) -> MutexGuard<'_, CoordinatorState> {
        self.inner.lock()
    }

    fn consensus(&self) -> &dyn Consensus {
        self.node.consensus.as_ref()
    }

    /// Runs until shutdown.
    pub async fn run(self: Arc<Self>, mut stop: watch::Receiver<bool>) {
        let mut state = self.consensus().watch();
        let mut reports = self.node.reports.watch();
        // The last known Raft leader is needed when this node takes over from it.
        let (me, mut was_leader, mut last_known_leader) = (self.node.id(), false, None);
        loop {
            let current = state.borrow_and_update().clone();
            reports.borrow_and_update();
            self.update_memory(&current);
            let is_leader = self.consensus().leads();
            if is_leader {
                // Record this node as the leader. If it has just taken over, tell the memory from whom.
                if let Some(previous) = last_known_leader.replace(me).filter(|_| !was_leader) {
                    self.lock_inner()
                        .memory
                        .on_leader_change(previous, &current, me, self.node.clock.now());
                }
                self.decide_and_execute(&current).await;
            } else {
                last_known_leader = self
                    .consensus()
                    .raft_leader()
                    .filter(|node| *node != me)
                    .or(last_known_leader);
                self.discard_failover_progress();
                self.log_outage(self.blocker_on_follower(&current));
            }
            was_leader = is_leader;
            let pause = match is_leader {
                true => self.sleep_duration(&current),
                false => self.follower_sleep_duration(&current),
            };
            tokio::select! {
                () = tokio::time::sleep(pause) => {}
                _ = reports.changed() => {}
                changed = state.changed() => if changed.is_err() { return },
                _ = stop.wait_for(|stop| *stop) => return,
            }
        }
    }

    /// Returns how long a follower sleeps unless a report wakes it. While another node leads, there is no hurry until
    /// this node's promise runs out: a failover before that needs a fence receipt, which arrives in a report.
    fn follower_sleep_duration(&self, state: &ClusterState) -> Duration {
        let has_other_leader = self
            .consensus()
            .raft_leader()
            .is_some_and(|leader| leader != self.node.id());
        if !has_other_leader || state.switchover.is_some() {
            return FOLLOWER_INTERVAL;
        }
        (self.node.lease.bound_for(state.epoch.next(), None) / 2).max(FOLLOWER_INTERVAL)
    }

    /// Returns how long the leader sleeps. The loop wakes no later than the expiration of this node's own promise.
    fn sleep_duration(&self, state: &ClusterState) -> Duration {
        let longest = if self.lock_inner().rule == PRIMARY_HEALTHY_RULE {
            HEALTHY_INTERVAL
        } else {
            LEADER_INTERVAL
        };
        // The promise is evaluated without a fence receipt (`None`). Zero means that it has expired.
        let promise_remaining = self.node.lease.bound_for(state.epoch.next(), None);
        if promise_remaining.is_zero() {
            LEADER_INTERVAL
        } else {
            promise_remaining.clamp(Duration::from_millis(1), longest)
        }
    }

    /// Updates the memory that every node keeps, leader or not, such as the age of the current epoch and the fence
    /// receipt.
    fn update_memory(&self, state: &ClusterState) {
        let (node, reports) = (&self.node, self.node.reports.view());
        self.lock_inner()
            .memory
            .observe(node.id(), state, &reports, node.clock.now());
    }

    /// Discards the progress of a failover (the releases, the attempts to power off the old primary and the voters'
    /// remaining promises), because this node is not the Raft leader.
    fn discard_failover_progress(&self) {
        let mut inner = self.lock_inner();
        inner.memory.discard_failover_progress();
        inner.reasons.clear();
    }

    /// Returns why there is no primary, if no Raft leader can log that.
    fn blocker_on_follower(&self, state: &ClusterState) -> Option<Blocker> {
        let has_leader = self
            .consensus()
            .raft_leader()
            .is_some_and(|leader| leader != self.node.id());
        let is_bound = !self.node.lease.bound_for(state.epoch.next(), None).is_zero();
        let expects_primary = state.holder.is_some() && state.voters.votes(self.node.id());
        (expects_primary && !has_leader && !is_bound).then(Blocker::no_raft_leader)
    }

    /// Logs the check that keeps the cluster from having a primary, when it changes and periodically.
    fn log_outage(&self, blocker: Option<Blocker>) {
        let now = self.node.clock.now();
        let outage = self.lock_inner().outage_log.record(blocker.as_ref(), now);
        let Some((outage, Blocker { check, remaining })) = outage.zip(blocker) else {
            return;
        };
        let until = remaining.map_or_else(
            || "until its cause is resolved".to_owned(),
            |remaining| format!("for another {}", HumanDuration(remaining)),
        );
        warn_if!(
            outage >= LONG_OUTAGE,
            hint = check.next,
            "no primary for {} s: check \"{}\" blocks {until}: {}",
            outage.as_secs(),
            check.id,
            check.found
        );
    }

    async fn decide_and_execute(self: &Arc<Self>, state: &ClusterState) {
        // Refresh the local report, so that the decision does not use an outdated one.
        self.node.reports.record_own(super::reporter::report(&self.node));
        let (decision, blocker) = {
            let view = CoordinatorView {
                me: self.node.id(),
                state: Cow::Borrowed(state),
                reports: self.node.reports.view().as_ref().clone(),
                now: self.node.clock.now(),
                wall: wall(),
                memory: CoordinatorMemory::clone(&self.lock_inner().memory),
            };
            let decision = decide(&view);
            let blocker = blocker(&view, &decision);
            (decision, blocker)
        };
        self.log_outage(blocker);
        {
            let mut inner = self.lock_inner();
            inner.reasons.clone_from(&decision.reasons);
            if inner.rule != decision.rule {
                tracing::debug!(rule = decision.rule, "coordinating");
                inner.rule.clone_from(&decision.rule);
            }
        }
        for action in decision.actions {
            match action {
                ClusterAction::Propose(command) => {
                    let json = serde_json::to_value(&command).unwrap_or_default();
                    // In a command's stored format, the JSON field `do` holds its kind.
                    let command_name = json.get("do").and_then(serde_json::Value::as_str);
                    if let Err(error) = self
                        .consensus()
                        .propose(command, PROPOSAL_TIMEOUT)
                        .detail("commit a decision")
                        .await
                    {
                        // The state changed after the decision, or the agent is stopping.
                        let routine =
                            matches!(error, ProposeError::Rejected(_) | ProposeError::Stopped { .. });
                        warn_if!(!routine, %error, command = command_name, "could not commit a decision");
                    }
                }
                ClusterAction::AskBound { next, receipt } => self.query_promises(state, next, receipt).await,
                ClusterAction::AskRelease {
                    epoch,
                    receipt,
                    wait_for,
                    catch_up,
                } => {
                    let request = PledgeRequest {
                        epoch,
                        receipt,
                        wait_for,
                        catch_up,
                    };
                    self.request_releases(state, request);
                }
                ClusterAction::TurnOff { node, epoch } => self.power_off(state, node, epoch),
                ClusterAction::TransferLeadership { to } => {
                    let why = decision.reasons.first().map(|reason| reason.found.as_str());
                    tracing::warn!(to = state.name_of(to), why, "transferring Raft leadership");
                    self.consensus().transfer_leadership_to(to).await;
                }
            }
        }
    }

    /// Asks the voters how long their promises still keep them from supporting epoch `next`.
    async fn query_promises(
        self: &Arc<Self>,
        state: &ClusterState,
        next: Epoch,
        receipt: Option<FenceReceipt>,
    ) {
        let own_remaining = self.node.lease.bound_for(next, receipt.as_ref());
        self.record_promise(self.node.id(), next, own_remaining);
        let others = state
            .voters
            .all()
            .into_iter()
            .filter(|node| *node != self.node.id());
        let mut queries: FuturesUnordered<_> = others
            .map(|node| self.query_promise(state, node, next, receipt))
            .collect();
        // A dead voter never answers, so stop as soon as a majority is no longer bound by a promise.
        let mut unbound_voters: BTreeSet<NodeId> = own_remaining
            .is_zero()
            .then(|| self.node.id())
            .into_iter()
            .collect();
        while !state.voters.is_majority(&unbound_voters)
            && let Some(answer) = queries.next().await
        {
            unbound_voters.extend(answer);
        }
        // Wake the loop to evaluate the replies immediately.
        self.node.reports.notify_watchers();
    }

    /// Asks the voter `node` how long its promise still lasts, and records the answer. Returns `node` if the promise
    /// has ended.
    async fn query_promise(
        &self,
        state: &ClusterState,
        node: NodeId,
        next: Epoch,
        receipt: Option<FenceReceipt>,
    ) -> Option<NodeId> {
        let mut client = self.peers.client(state, node)?;
        let request = BoundRequest {
            envelope: Some(envelope(state, self.node.id(), node)),
            next_epoch: next.0,
            receipt: encode_json(receipt),
        };
        let reply = call_with_timeout(BOUND_TIMEOUT, client.bound(request)).await;
        let reply = reply.inspect_err(|error| {
            tracing::debug!(%node, error = error.to_string(), "could not query the remaining time of the voter's promise");
        });
        let remaining = Duration::from_nanos(reply.ok()?.bound_ns);
        self.record_promise(node, next, remaining);
        remaining.is_zero().then_some(node)
    }

    fn record_promise(&self, node: NodeId, next: Epoch, remaining: Duration) {
        let now = self.node.clock.now();
        self.lock_inner()
            .memory
            .record_promise(node, next, remaining, now);
    }

    /// Asks every member to release the old epoch, by pledging to the new one.
    ///
    /// Replies are recorded asynchronously. A repeated request for the same epoch continues the round, and keeps the
    /// releases received so far.
    fn request_releases(self: &Arc<Self>, state: &ClusterState, request: PledgeRequest) {
        let epoch = request.epoch;
        let now = self.node.clock.now();
        let members: Vec<NodeId> = state.members.keys().copied().collect();
        if self
            .lock_inner()
            .memory
            .record_release_request(state, epoch, request.catch_up, now)
        {
            let receipt = request.receipt.is_some();
            tracing::info!(%epoch, receipt, "asking the members to release the old epoch");
        }
        for member in members {
            let coordinator = self.clone();
            let state = state.clone();
            tokio::spawn(async move {
                let answer = coordinator.request_release(&state, member, request).await;
                coordinator.record_release(member, epoch, answer);
            });
        }
    }

    /// Asks one member to release the old epoch: this node directly, and any other through an RPC.
    async fn request_release(
        &self,
        state: &ClusterState,
        node: NodeId,
        request: PledgeRequest,
    ) -> Result<ReleaseOutcome, ReleaseError> {
        if node == self.node.id() {
            return release(&self.node, request).await;
        }
        let PledgeRequest {
            epoch,
            receipt,
            wait_for,
            catch_up,
        } = request;
        let mut client = self.peers.client(state, node).ok_or(PeerError::UnknownAddress)?;
        let request = ReleaseRequest {
            envelope: Some(envelope(state, self.node.id(), node)),
            epoch: epoch.0,
            receipt: encode_json(receipt),
            // On the wire, 0 means that there is no LSN to wait for.
            wait_for_lsn: wait_for.map_or(0, |lsn| lsn.0),
            catch_up: encode_json(catch_up.filter(|catch_up| catch_up.target == node)),
        };
        let reply = call_with_timeout(RELEASE_TIMEOUT, client.release(request)).await?;
        match reply.answer {
            Some(release_reply::Answer::Pledged(pledged)) => {
                // Older agents send no bytes.
                if let Ok(primary_wal) = serde_json::from_slice(&pledged.primary_wal) {
                    self.record_primary_wal(epoch, primary_wal);
                }
                let position = pledged.position.map(|position| Position {
                    timeline: TimelineId(position.timeline),
                    lsn: Lsn(position.lsn),
                });
                // `data` identifies the data directory from which the position was read.
                Ok(ReleaseOutcome::Pledged(Release {
                    data: pledged.data.map(DataId),
                    newest_timeline: pledged.newest_timeline.map(TimelineId),
                    ..Release::at(position)
                }))
            }
            // The member has not pledged, because its promise lasts for this many more nanoseconds.
            Some(release_reply::Answer::BoundNs(bound)) => {
                Ok(ReleaseOutcome::Bound(Duration::from_nanos(bound)))
            }
            Some(release_reply::Answer::Failed(message)) => Err(PeerError::Reported(message).into()),
            None => Err(PeerError::EmptyReply.into()),
        }
    }

    fn record_primary_wal(&self, next: Epoch, report: PrimaryWalReport) {
        let now = self.node.clock.now();
        self.lock_inner().memory.record_primary_wal(next, report, now);
    }

    fn record_release(&self, node: NodeId, epoch: Epoch, answer: Result<ReleaseOutcome, ReleaseError>) {
        let release = match &answer {
            Ok(ReleaseOutcome::Pledged(release)) => Some(*release),
            Ok(ReleaseOutcome::Bound(_)) | Err(_) => None,
        };
        if !self.lock_inner().memory.record_release(node, epoch, release) {
            return;
        }
        match answer {
            Ok(ReleaseOutcome::Pledged(_)) => {}
            Ok(ReleaseOutcome::Bound(bound)) => {
                tracing::debug!(%node, ?bound, "voter is still bound by its promise")
            }
            Err(error) => {
                tracing::debug!(%node, error = error.to_string(), "could not obtain a pledge from the voter")
            }
        }
        self.node.reports.notify_watchers();
    }
}

/// Encodes a value as JSON, or as no bytes if there is none.
pub(super) fn encode_json(value: Option<impl serde::Serialize>) -> Vec<u8> {
    value
        .and_then(|value| serde_json::to_vec(&value).ok())
        .unwrap_or_default()
}
