//! The simulator's safety invariants, and its definition of a healthy (converged) cluster. See `docs/safety.md`,
//! sections 2 to 4.
//!
//! The simulator calls the `check_` methods as commits are acknowledged, servers are promoted and Raft entries are
//! applied. Together they verify that there are never two primaries, and that no commit that must survive is lost. The
//! first violation ends the run. `convergence_blocker` tells whether the cluster has fully recovered.
//!
//! A Raft entry called a grant starts a new epoch and names its lease holder, the only node that may be primary. When
//! the lease expires, the agent or a separate guard process must kill (fence) the server. A node is `unguarded` if
//! neither could have done so, which exempts it from the checks for two primaries.
//!
//! A `node: usize` is an index from 0. `id` and `index` convert it to and from a `NodeId`, which starts at 1, so
//! messages print `node + 1`. `self.raft.newest()` is the latest cluster state. `self.mutant` is set in runs with a
//! deliberate bug that the simulator must detect.

use crate::clock::{MS, Time};
use crate::losses::Losses;
use crate::postgres::{Commit, CommitOrigin, RunState};
use crate::raft::{id, index};
use crate::wal::WalPoint;
use crate::world::World;
use agent_core::cluster::{
    Cause, ClusterState, Command, FEATURE_LEVEL, MemberKind, Quorum, Replica, SyncMode, SyncSite,
};
use agent_core::ids::{Epoch, NodeId};
use agent_core::reason::Reason;
use pg_formats::Position;
use std::collections::{BTreeMap, BTreeSet};

/// The history of a run that the invariant checks need.
#[derive(Debug, Default)]
pub struct Checks {
    /// The first violation, which ends the run.
    pub violation: Option<String>,
    /// How many commits were acknowledged.
    pub acknowledged: u64,
    pub losses: Losses,
    /// The latest epoch with an acknowledged commit.
    newest_acknowledged: Epoch,
    /// The epoch of the latest promotion, and its branch: an index into the simulator's tree of WAL histories.
    pub newest: Option<(Epoch, usize)>,
    /// The data directory that was promoted onto each branch.
    pub writers: BTreeMap<usize, agent_core::ids::DataId>,
    /// Data directories that were rewound or set aside, each with its position before that.
    pub rewound: Vec<(Replica, WalPoint)>,
    /// The positions of the acknowledged commits that agents wrote, such as the first commit of an epoch.
    agent_commits: Vec<Position>,
    /// The timeline numbers that grants have reserved.
    timelines: BTreeSet<u32>,
    /// For each node, the time since which its server has been writable without a lease.
    pub lease_expired_since: BTreeMap<usize, Time>,
    /// The number of acknowledged commits when the cluster first converged. Later commits prove that it accepts writes.
    pub commits_at_convergence: Option<u64>,
}

/// IDs of the decision rules that may wait with neither an action nor a blocking reason. `holder` means the lease
/// holder, `holder-is-well` that it is healthy, and `not-founded` that the cluster is not bootstrapped.
const IDLE_RULES: [&str; 13] = [
    "follows-the-other-site",
    "streaming",
    "primary-serves",
    "holder-is-well",
    "server-starting",
    "server-not-free",
    "wait-for-the-first-epoch",
    "not-founded",
    "adopting",
    "no-rule",
    "holder-has-no-address",
    "start-failed",
    "no-data-node",
];

/// The time allowed for an agent to kill a manually promoted server: one observation and one fence.
pub fn manual_promotion_kill_timeout() -> Time {
    2_000 * MS
}

impl World {
    /// Records a violation, unless the run already has one.
    pub fn violation(&mut self, text: &str) {
        if self.checks.violation.is_none() {
            self.trace(|| format!("VIOLATION: {text}"));
            self.checks.violation = Some(format!("at {} ms: {text}", self.now / MS));
        }
    }

    /// Checks a commit at the moment that it is acknowledged to its session. A manually promoted server first becomes
    /// the epoch's primary if its timeline has since been granted to its node.
    pub fn check_acknowledged(&mut self, node: usize, commit: Commit) {
        self.adopt_if_timeline_granted(node);
        let epoch = self.nodes[node].server.epoch;
        if commit.origin != CommitOrigin::Client {
            self.checks.agent_commits.push(self.wal.position(commit.position));
        }
        self.checks.acknowledged += 1;
        if epoch < self.checks.newest_acknowledged && !self.nodes[node].unguarded {
            self.violation(&format!(
                "two primaries: n{} acknowledges a commit in epoch {epoch} after one was acknowledged in epoch {}",
                node + 1,
                self.checks.newest_acknowledged
            ));
        }
        self.checks.newest_acknowledged = self.checks.newest_acknowledged.max(epoch);
        self.check_commit_kept(node, commit.position);
        self.check_rule_recorded(node, commit.position);
    }

    /// Checks that a synchronous rule in the cluster state justifies acknowledging the commit: at least `k` of the
    /// rule's standbys must have it.
    fn check_rule_recorded(&mut self, node: usize, commit: WalPoint) {
        let state = self.raft.newest();
        if state.holder != Some(id(node)) {
            return;
        }
        let replicas_with_commit = self.replicas_with(commit);
        // A standby may have confirmed the commit before it was rewound, if the confirmation was in transit or the
        // primary was stalled.
        let had_commit = |member: &Replica| {
            let mut rewound = self.checks.rewound.iter();
            rewound.any(|(replica, point)| replica == member && self.wal.contains(*point, commit))
        };
        // A `Replica` is a node and the ID of its data directory. If the rule gives no ID, any directory of that node
        // counts.
        let has_commit = |member: &Replica| {
            let has_it_now = replicas_with_commit.iter().any(|replica_with_commit| {
                replica_with_commit.node == member.node
                    && (member.data.is_none() || member.data == replica_with_commit.data)
            });
            has_it_now || had_commit(member)
        };
        // While the rule changes, several quorums may be in effect. One of this primary's must be met.
        let is_justified = Quorum::possible(&state.sync).iter().any(|rule| {
            let have = rule.members.iter().filter(|member| has_commit(member)).count();
            rule.primary.is_some_and(|primary| primary.node == id(node)) && have >= rule.k as usize
        });
        if !is_justified {
            let rules = format!("{:?}", state.sync);
            self.violation(&format!(
                "n{} acknowledges {commit:?}, which only {replicas_with_commit:?} have; recorded: {rules}",
                node + 1
            ));
        }
    }

    /// Checks that a promotion in `epoch` at `point` creates no second primary and loses no commit that must survive.
    pub fn check_promotion(&mut self, node: usize, epoch: Epoch, point: WalPoint) {
        // A server is unguarded if neither a guard nor its agent is in a position to fence it. A guard needs a second
        // after its machine resumes, and an agent after it starts. `frozen` applies to the agent alone, and
        // `host_frozen` to the whole machine.
        let recently_started = self.now < self.nodes[node].agent_since + 1_000 * MS;
        let sim_node = &self.nodes[node];
        let recently_resumed = sim_node.resumed.is_some_and(|at| self.now < at + 1_000 * MS);
        let guarded = sim_node.guard.is_some() && !sim_node.host_frozen && !recently_resumed;
        if !guarded && (self.nodes[node].agent.is_none() || self.nodes[node].frozen || recently_started) {
            self.nodes[node].unguarded = true;
        }
        let unguarded = self.nodes[node].unguarded;
        // A node must not be promoted in an epoch that has ended, unless it also holds the current one.
        if !unguarded && epoch < self.raft.newest().epoch {
            let newest = self.raft.newest();
            if newest.holder != Some(id(node)) {
                self.violation(&format!(
                    "n{} is promoted in epoch {epoch}, which has ended",
                    node + 1
                ));
            }
        }
        // No other server may be writable, unless its guard has frozen it (`halted`) or it was promoted manually.
        for other in 0..self.nodes.len() {
            let sim_node = &self.nodes[other];
            let is_writable_by_grant = sim_node.server.writable()
                && !sim_node.server.is_resuming
                && sim_node.halted.is_none()
                && sim_node.server.manually_promoted_at.is_none();
            if other != node && is_writable_by_grant && !sim_node.unguarded && !unguarded {
                self.violation(&format!(
                    "two primaries: n{} is promoted while n{} is writable",
                    node + 1,
                    other + 1
                ));
            }
        }
        // The first promotion of a new epoch must keep the commits that have to survive.
        if self.checks.newest.is_none_or(|(newest, _)| newest < epoch) {
            self.checks.newest = Some((epoch, point.branch));
            self.check_nothing_lost(epoch, point);
        }
    }

    /// Checks a Raft log entry that changed the state from `before` to `after`, or was rejected.
    pub fn check_entry(
        &mut self,
        before: &ClusterState,
        command: &Command,
        after: &ClusterState,
        accepted: bool,
    ) {
        if after.epoch < before.epoch || after.epoch > before.epoch.next() {
            self.violation("the epoch decreases or skips a number");
        }
        if !accepted {
            return;
        }
        match command {
            Command::ChangeEpoch(change) => {
                if after.epoch != before.epoch.next() {
                    self.violation("a grant does not raise the epoch by one");
                }
                // Each grant reserves a new timeline. The exception is `PledgeRepair`, which only brings the epoch up
                // to date with a pledge (a node's durable commitment never to support an earlier epoch).
                if change.cause != Cause::PledgeRepair && !self.checks.timelines.insert(after.timeline.0) {
                    self.violation(&format!("timeline {} is reserved twice", after.timeline));
                }
                let operator_initiated = matches!(
                    change.cause,
                    Cause::PledgeRepair | Cause::Switchover | Cause::ManualFailover | Cause::Restore
                ) || (change.cause == Cause::Start && before.switchover.is_some());
                if before.promotion_pause().is_some() && !operator_initiated {
                    self.violation("a paused cluster changes its primary automatically");
                }
                if change.cause == Cause::Failover && !before.is_auto_promotable(change.to) {
                    self.violation("an automatic failover promotes a node that its tags exclude");
                }
                // Only the grant that completes an in-place restore may follow it. It discards the commits after the
                // target.
                let restore = before.restores.running.as_ref();
                if let Some(target) = restore.and_then(|running| self.recovery_target(&running.target)) {
                    if change.cause != Cause::Restore {
                        self.violation("a node is granted an epoch during a restore");
                    }
                    self.discard_commits_after(target);
                }
                self.checks.losses.granted(before, change);
                if change.cause != Cause::ManualFailover
                    && change
                        .may_lose_bytes
                        .is_some_and(|bytes| bytes > before.settings.max_lag_bytes)
                {
                    self.violation("an automatic failover loses more than max_lag_bytes");
                }
            }
            Command::OpenClientGate { timeline, lsn, .. } => {
                // Clients may be admitted only once the epoch's first commit is acknowledged.
                let position = Position {
                    timeline: *timeline,
                    lsn: *lsn,
                };
                if !self.checks.agent_commits.contains(&position) {
                    self.violation("the client gate opens before the epoch's first commit is acknowledged");
                }
            }
            // All other commands have no invariant of their own here.
            _ => {}
        }
    }

    /// Checks that applying the same command again changes nothing.
    pub fn check_idempotent(&mut self, command: &Command, state: &ClusterState) {
        if matches!(command, Command::Note { .. }) || self.mutant.is_some() {
            return;
        }
        // Apply the command to a copy, then reset the fields that are allowed to differ.
        let mut again = state.clone();
        let _ = again.apply(command);
        again.events.clone_from(&state.events);
        again.next_event = state.next_event;
        // The revision only forces a pending grant to be decided again.
        again.revision = state.revision;
        // A rollout's `intent` records the step that it is about to begin. It counts every attempt, but only for
        // display.
        let intent = |state: &ClusterState| state.rollouts.current.as_ref()?.intent;
        if let (Some(rollout), Some(first)) = (&mut again.rollouts.current, intent(state))
            && let Some(second) = &mut rollout.intent
        {
            second.attempt = first.attempt;
        }
        if again != *state {
            self.violation(&format!("a replayed command changes the state: {command:?}"));
        }
    }

    /// Checks that no server stays writable for longer than the fence time after its lease has expired.
    pub fn check_leases(&mut self) {
        for node in 0..self.nodes.len() {
            self.adopt_if_timeline_granted(node);
            self.check_manual_promotion_fenced(node);
            let reading = self.reading(node);
            let sim_node = &self.nodes[node];
            // The guard may still hold a deadline from the agent's previous run. `any_reached` is true once either of
            // the two lease clocks has reached a deadline.
            let guard_deadline_applies = sim_node
                .guard
                .and_then(|guard| guard.armed())
                .is_some_and(|(_, until)| !reading.any_reached(until));
            let lease_expired = sim_node.server.run == RunState::Primary
                && !sim_node.server.is_resuming
                && !sim_node.unguarded
                && sim_node.halted.is_none()
                // A server that the guard has frozen (`halted`) cannot write. One that was promoted manually, or that
                // keeps serving after a kill (`serves_until`), has its own time limit.
                && sim_node.server.manually_promoted_at.is_none()
                && sim_node.server.serves_until.is_none()
                && !guard_deadline_applies
                && sim_node.agent.as_ref().is_some_and(|agent| {
                    // The previous epoch's deadline may still apply until a majority confirms the new epoch.
                    let old_deadline_applies = agent
                        .old_deadline
                        .is_some_and(|deadline| !reading.any_reached(deadline));
                    !old_deadline_applies && agent.holder.as_ref().is_none_or(|holder| !holder.is_valid(reading))
                });
            if !lease_expired {
                self.checks.lease_expired_since.remove(&node);
                continue;
            }
            let since = *self.checks.lease_expired_since.entry(node).or_insert(self.now);
            if self.now.saturating_sub(since) > self.plan.settings.timing.fence_ms * MS + MS {
                self.violation(&format!(
                    "n{} is writable although its lease has expired",
                    node + 1
                ));
            }
        }
    }

    /// Checks that a decision that waits also reports a reason. `actions` is its number of actions, and `wakes` whether
    /// it has set a timer. `rule` is the ID of the decision rule that matched.
    pub fn check_explained(
        &mut self,
        node: usize,
        rule: &str,
        actions: usize,
        reasons: &[Reason],
        wakes: bool,
    ) {
        // A reason that is not `open` is a failed check, which explains the wait.
        if actions == 0 && !wakes && !reasons.iter().any(|reason| !reason.open) && !IDLE_RULES.contains(&rule)
        {
            self.violation(&format!(
                "n{} waits ({rule}) without reporting a reason",
                node + 1
            ));
        }
    }

    /// Returns why the cluster has not converged yet, or an empty string if it has.
    pub fn convergence_blocker(&self) -> String {
        let state = self.raft.newest();
        // The primary must have a valid lease and serve clients. `promotion` is set once it accepts writes.
        let Some(holder) = state.holder else {
            return self.with_reasons("there is no lease holder");
        };
        let primary = index(holder);
        let reading = self.reading(primary);
        let sim_node = &self.nodes[primary];
        let has_valid_lease = sim_node.agent.as_ref().is_some_and(|a| {
            a.holder
                .as_ref()
                .is_some_and(|h| h.epoch() == state.epoch && h.is_valid(reading))
        });
        if !has_valid_lease {
            return self.with_reasons("the primary has no valid lease");
        }
        if sim_node.server.run != RunState::Primary || state.promotion.is_none() {
            return self.with_reasons("the lease holder does not serve clients");
        }
        // The agent must also have opened the client gate, which admits clients after the epoch's first commit.
        if sim_node
            .agent
            .as_ref()
            .is_some_and(|agent| agent.memory.client_gate_epoch != Some(state.epoch))
        {
            return self.with_reasons("the client gate is closed");
        }
        let primary_point = sim_node.server.position().expect("a primary has data");
        // Every standby must be streaming. Collect those that commits could wait for.
        let mut sync_candidates = Vec::new();
        for node in state
            .members
            .keys()
            .map(|node| index(*node))
            .filter(|node| *node != primary)
        {
            if self.nodes[node].disk.pledge > state.epoch {
                return self.with_reasons("a node has pledged to an epoch that was not granted");
            }
            if self.nodes[node].kind == MemberKind::Witness {
                continue;
            }
            let server = &self.nodes[node].server;
            // It must stream from the primary or from its assigned upstream, under the expected `application_name`.
            let streams = server.run == RunState::Standby
                && server.receiver.as_ref().is_some_and(|receiver| {
                    let is_assigned_upstream = state.streams_from(id(node)) == Some(id(receiver.upstream));
                    (receiver.upstream == primary || is_assigned_upstream)
                        && (receiver.name
                            == state.application_name(id(node), state.epoch, self.data_of(node))
                            || self.mutant.is_some())
                });
            if !streams
                || !server
                    .position()
                    .is_some_and(|standby_point| self.wal.contains(primary_point, standby_point))
            {
                return self.with_reasons(&format!("n{} is not streaming", node + 1));
            }
            let streams_from_primary = server
                .receiver
                .as_ref()
                .is_some_and(|receiver| receiver.upstream == primary);
            if streams_from_primary && state.may_be_synchronous(id(node)) {
                sync_candidates.push(id(node));
            }
        }
        // The synchronous set must be stable and complete. Each commit waits for `k` of the rule's `members`.
        // `has_old_sets` means that a change of the voters is unfinished.
        let rule = state.sync_rule().expect("a lease holder has a synchronous rule");
        if state.has_multiple_sync_rules() || state.voters.has_old_sets() {
            return self.with_reasons("a change of the synchronous set is in progress");
        }
        // A rewound or copied standby counts again once the rule lists its new data ID.
        let is_listed_correctly = |node: usize| {
            let replica = Replica {
                node: id(node),
                data: self.data_of(node),
            };
            !rule.members.contains(&replica.node) || !rule.has_data_ids() || rule.lists(replica)
        };
        // Narrow the expected synchronous set to other sites and to promotable nodes, as long as enough standbys
        // remain.
        let wanted = state.required_standbys() as usize;
        let in_other_site = |node: &NodeId| state.in_different_sites(holder, *node);
        if state.settings.sync_site == SyncSite::Other
            && sync_candidates.iter().filter(|node| in_other_site(node)).count() >= wanted
        {
            sync_candidates.retain(in_other_site);
        }
        if sync_candidates
            .iter()
            .filter(|node| state.is_auto_promotable(**node))
            .count()
            >= wanted
        {
            sync_candidates.retain(|node| state.is_auto_promotable(*node));
        }
        let is_sync_set_full = state.settings.sync_mode == SyncMode::Async
            || (rule.members.len() == sync_candidates.len()
                && (0..self.nodes.len()).all(is_listed_correctly)
                && rule.k as usize == sync_candidates.len().min(wanted));
        if !is_sync_set_full {
            return self.with_reasons("the synchronous set is not full");
        }
        // No other change may be pending. `level` is the protocol version that all agents understand.
        if state.level < FEATURE_LEVEL || !state.uses_data_ids() {
            return self.with_reasons("the feature level has not been raised");
        }
        if state.switchover.is_some() || state.manual_failover.is_some() {
            let requests = format!("{:?} {:?}", state.switchover, state.manual_failover);
            return self.with_reasons(&format!(
                "a switchover or manual failover is still pending: {requests}"
            ));
        }
        // Runs with a mutant end without this check, so that their known seeds stay valid.
        match self.unfinished_procedure().filter(|_| self.mutant.is_none()) {
            Some(unfinished) => self.with_reasons(&unfinished),
            None => String::new(),
        }
    }

    /// Returns whether more commits than there are nodes were acknowledged since the cluster first converged. The first
    /// call records that starting point.
    pub fn acknowledges_commits(&mut self) -> bool {
        let acknowledged = self.checks.acknowledged;
        acknowledged
            > *self.checks.commits_at_convergence.get_or_insert(acknowledged) + self.nodes.len() as u64
    }

    /// Appends the failed checks (those that are not `open`) of every running agent to `what`. The Raft leader also
    /// adds those of its cluster-wide decisions.
    fn with_reasons(&self, what: &str) -> String {
        let mut text = what.to_owned();
        for node in 0..self.nodes.len() {
            if let Some(agent) = &self.nodes[node].agent {
                let coordinator = agent
                    .coordinator_reasons
                    .iter()
                    .filter(|_| self.raft.leader == Some(node));
                for reason in agent
                    .explain
                    .iter()
                    .chain(coordinator)
                    .filter(|reason| !reason.open)
                {
                    text.push_str(&format!("; n{}: {} ({})", node + 1, reason.id, reason.found));
                }
            }
        }
        text
    }
}
