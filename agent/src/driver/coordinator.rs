//! The cluster-wide control loop. It runs on every node, but makes decisions only on the Raft leader. Each iteration
//! updates the coordinator's memory from the nodes' reports. The leader then calls the pure function `decide`, and
//! executes the actions that it returns.
//!
//! Most actions belong to a failover, which ends an epoch, the numbered period in which one node holds the lease and
//! may be primary (see "The lease" in `docs/safety.md`). A failover first waits for the voters' `promises` to end, and
//! then collects the members' `releases` of the old epoch.

mod promises;
mod releases;

use super::node::Node;
use super::peers::Peers;
use super::retry_log::warn_if;
use super::supervision::release::PledgeRequest;
use agent_core::cluster::{ClusterState, Command};
use agent_core::ids::{Epoch, NodeId};
use agent_core::reason::Reason;
use agent_decide::cluster::{
    Blocker, ClusterAction, CoordinatorMemory, CoordinatorView, Memory, OutageLog, PRIMARY_HEALTHY_RULE,
    PrimaryWalReport, blocker, decide,
};
use agent_ports::trace::Traced;
use agent_ports::wall_time::stamp as wall;
use agent_ports::{Consensus, ProposeError};
use parking_lot::{Mutex, MutexGuard};
use std::borrow::Cow;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use units::HumanDuration;

/// How often a follower checks whether it has become the leader, if a failover may be near.
const FOLLOWER_INTERVAL: Duration = Duration::from_millis(100);
/// The leader's poll interval, and the longer one used while the lease holder is healthy.
const LEADER_INTERVAL: Duration = Duration::from_millis(50);
const HEALTHY_INTERVAL: Duration = Duration::from_millis(250);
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

/// What the loop's previous iteration knew about the Raft leader.
#[derive(Default)]
struct Leadership {
    was_leader: bool,
    last_known_leader: Option<NodeId>,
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
        let mut leadership = Leadership::default();
        loop {
            let current = state.borrow_and_update().clone();
            reports.borrow_and_update();
            self.update_memory(&current);
            let pause = if self.consensus().leads() {
                self.lead(&current, &mut leadership).await;
                self.leader_sleep_duration(&current)
            } else {
                self.follow(&current, &mut leadership);
                self.follower_sleep_duration(&current)
            };
            tokio::select! {
                () = tokio::time::sleep(pause) => {}
                _ = reports.changed() => {}
                changed = state.changed() => if changed.is_err() { return },
                _ = stop.wait_for(|stop| *stop) => return,
            }
        }
    }

    /// One iteration on the Raft leader.
    async fn lead(self: &Arc<Self>, state: &ClusterState, leadership: &mut Leadership) {
        let me = self.node.id();
        if let Some(previous) = leadership.last_known_leader.filter(|_| !leadership.was_leader) {
            let now = self.node.clock.now();
            self.lock_inner()
                .memory
                .on_leader_change(previous, state, me, now);
        }
        *leadership = Leadership {
            was_leader: true,
            last_known_leader: Some(me),
        };
        self.decide_and_execute(state).await;
    }

    /// One iteration on any other node.
    fn follow(&self, state: &ClusterState, leadership: &mut Leadership) {
        leadership.was_leader = false;
        leadership.last_known_leader = self.other_leader().or(leadership.last_known_leader);
        self.discard_failover_progress();
        self.log_outage(self.blocker_on_follower(state));
    }

    /// Returns the Raft leader, if it is known and another node.
    fn other_leader(&self) -> Option<NodeId> {
        let leader = self.consensus().raft_leader();
        leader.filter(|leader| *leader != self.node.id())
    }

    /// Returns for how long this node's promise keeps it from supporting a new primary, without a fence receipt.
    fn promise_remaining(&self, state: &ClusterState) -> Duration {
        self.node.lease.bound_for(state.epoch.next(), None)
    }

    /// Returns how long a follower sleeps unless a report wakes it. While another node leads, there is no hurry until
    /// this node's promise runs out: a failover before that needs a fence receipt, which arrives in a report.
    fn follower_sleep_duration(&self, state: &ClusterState) -> Duration {
        if self.other_leader().is_none() || state.switchover.is_some() {
            return FOLLOWER_INTERVAL;
        }
        (self.promise_remaining(state) / 2).max(FOLLOWER_INTERVAL)
    }

    /// Returns how long the leader sleeps. The loop wakes no later than the expiration of this node's own promise.
    fn leader_sleep_duration(&self, state: &ClusterState) -> Duration {
        let longest = if self.lock_inner().rule == PRIMARY_HEALTHY_RULE {
            HEALTHY_INTERVAL
        } else {
            LEADER_INTERVAL
        };
        let promise_remaining = self.promise_remaining(state);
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
        let has_leader = self.other_leader().is_some();
        let is_bound = !self.promise_remaining(state).is_zero();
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
        self.node
            .reports
            .record_own(super::node_report::report(&self.node));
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
                ClusterAction::Propose(command) => self.propose(command).await,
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

    async fn propose(&self, command: Command) {
        let json = serde_json::to_value(&command).unwrap_or_default();
        // In a command's stored format, the JSON field `do` holds its kind.
        let command_name = json.get("do").and_then(serde_json::Value::as_str);
        let proposal = self.consensus().propose(command, PROPOSAL_TIMEOUT);
        if let Err(error) = proposal.detail("commit a decision").await {
            // The state changed after the decision, or the agent is stopping.
            let routine = matches!(error, ProposeError::Rejected(_) | ProposeError::Stopped { .. });
            warn_if!(!routine, %error, command = command_name, "could not commit a decision");
        }
    }
}

/// Encodes a value as JSON, or as no bytes if there is none.
pub(super) fn encode_json(value: Option<impl serde::Serialize>) -> Vec<u8> {
    value
        .and_then(|value| serde_json::to_vec(&value).ok())
        .unwrap_or_default()
}
