//! Updates what the coordinator (the Raft leader's decision logic) remembers from the nodes' status reports:
//!
//! * Where the primary's WAL ends, which limits the data loss of a failover. The primary's node is the *lease holder*:
//!   it keeps renewing a time-limited permission to accept writes with the voters.
//! * When the last network outage ended, that is, when a majority of the voters became reachable again.
//! * The progress of a failover, in which the nodes *pledge*: they abandon the current *epoch* (a numbered period with
//!   at most one primary) and report their WAL positions.

use super::scheduled_jobs::is_reported;
use super::{CatchUpProgress, CoordinatorMemory, ReleaseRound};
use agent_core::cluster::{CatchUp, Cause, ClusterState};
use agent_core::ids::{Epoch, NodeId};
use agent_core::time::MonoTime;
use agent_core::view::{ClusterView, NodeReport, PgObservation, REPORT_MAX_AGE, Server};
use pg_formats::{ControlState, Position};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::time::Duration;

/// The reported end of WAL is trusted only if the last renewal came at most this long after the report. The lease
/// holder reports several times in that period.
const MAX_UNREPORTED_TIME: Duration = Duration::from_millis(1_000);
/// A voter that reported or answered within this time is in contact.
const IN_CONTACT: Duration = Duration::from_millis(500);
/// A longer loss of contact is an outage. The election of a Raft leader takes less.
const OUTAGE: Duration = Duration::from_millis(1_250);

/// The known end of the lease holder's WAL, and the age of that information.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct PrimaryWalEstimate {
    /// The highest end that the lease holder or a streaming standby has reported. This is a lower bound.
    pub end: Option<Position>,
    /// When the lease holder itself last reported its end. A standby knows only what it has received.
    pub reported_at: Option<MonoTime>,
    /// When the lease holder last renewed its lease, according to the voters' reports.
    pub renewed_at: Option<MonoTime>,
}

/// A node's [`PrimaryWalEstimate`] as it accompanies a pledge: with ages, because nodes share no clock.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PrimaryWalReport {
    end: Option<Position>,
    reported_ms_ago: Option<u64>,
    renewed_ms_ago: Option<u64>,
}

impl PrimaryWalEstimate {
    /// Returns this estimate for another node.
    #[must_use]
    pub fn report(&self, now: MonoTime) -> PrimaryWalReport {
        let age = |at: MonoTime| now.0.saturating_sub(at.0);
        PrimaryWalReport {
            end: self.end,
            reported_ms_ago: self.reported_at.map(age),
            renewed_ms_ago: self.renewed_at.map(age),
        }
    }

    /// Adds what another node knows about the same epoch. A new Raft leader may have missed the last reports.
    pub fn merge(&mut self, other: PrimaryWalReport, now: MonoTime) {
        let time = |age: u64| MonoTime(now.0.saturating_sub(age));
        self.end = self.end.max(other.end);
        self.reported_at = self.reported_at.max(other.reported_ms_ago.map(time));
        self.renewed_at = self.renewed_at.max(other.renewed_ms_ago.map(time));
    }

    /// Adds what a node's `report`, which arrived at `report_time`, shows about the lease holder's WAL and renewals.
    fn record_report(&mut self, state: &ClusterState, report: &NodeReport, report_time: MonoTime) {
        let position = report.pg.as_ref().and_then(PgObservation::position);
        // Ignore the lease holder's position if its data directory was replaced by an older copy.
        let data_identity = report.pg.as_ref().and_then(|pg| pg.data);
        let is_holder_data = state.holder == Some(report.node) && state.was_granted_with(data_identity);
        if is_holder_data && position.is_some() {
            // Before its promotion, the lease holder is a standby with a position from an earlier epoch.
            self.end = self.end.max(position);
            self.reported_at = self.reported_at.max(Some(report_time));
        } else if let Some(Server::Standby(standby)) = report.pg.as_ref().map(|pg| &pg.server)
            && let Some(receiver) = &standby.receiver
            && let Some(position) = position.filter(|position| position.timeline == state.timeline)
        {
            // A standby on the current timeline knows the end of WAL that its upstream announced last.
            let lsn = position.lsn.max(receiver.latest_end);
            self.end = self.end.max(Some(Position { lsn, ..position }));
        }
        // `silent_for` is how long ago this voter last received a lease renewal from the current primary.
        if report.voter.epoch == state.epoch
            && let Some(since_renewal) = report.voter.silent_for
        {
            let ms_since_renewal = u64::try_from(since_renewal.as_millis()).unwrap_or(u64::MAX);
            let renewed = MonoTime(report_time.0.saturating_sub(ms_since_renewal));
            self.renewed_at = self.renewed_at.max(Some(renewed));
        }
    }

    /// Returns the end of the lease holder's WAL; `None` if it may have written much more since its last report.
    #[must_use]
    pub fn known_end(&self) -> Option<Position> {
        let reported_at = self.reported_at?;
        let unreported_time = self
            .renewed_at
            .map_or(Duration::ZERO, |last_renewal| last_renewal.since(reported_at));
        self.end.filter(|_| unreported_time <= MAX_UNREPORTED_TIME)
    }
}

impl CoordinatorMemory {
    /// Updates the memory on any node, leader or not. Call it before each decision.
    pub fn observe(&mut self, me: NodeId, state: &ClusterState, reports: &ClusterView, now: MonoTime) {
        if self.epoch != state.epoch || self.epoch_since.is_none() {
            self.begin_epoch(state, now);
        }
        let switchover = state.switchover.as_ref().map(|it| (it.request.clone(), it.phase));
        if self.switchover != switchover {
            self.switchover_since = switchover.is_some().then_some(now);
            self.switchover = switchover;
        }
        self.record_reports(state, reports);
        self.track_contact(me, state, reports, now);
        self.track_cluster_stop(state, reports, now);
        self.track_withheld_lease(state, reports);
        self.track_unreported_jobs(state, reports, now);

        // Keep the lease holder's fence receipt (its confirmation that the server has stopped), even if later reports
        // lack it.
        self.receipt = latest_reports(reports)
            .filter_map(|report| report.holder.as_ref()?.fenced)
            .find(|receipt| receipt.epoch == state.epoch && Some(receipt.node) == state.holder)
            .or(self.receipt);

        // A pledge is orphaned if it is for an epoch that has not begun, as after an interrupted failover.
        let has_orphaned_pledge = latest_reports(reports).any(|report| report.pledge > state.epoch);
        self.orphaned_pledge_since = has_orphaned_pledge.then(|| self.orphaned_pledge_since.unwrap_or(now));
    }

    /// Updates `was_stopped`. After a pause, it keeps its value until the primary runs again.
    fn track_cluster_stop(&mut self, state: &ClusterState, reports: &ClusterView, now: MonoTime) {
        let observation = |node| reports.fresh(node, now, REPORT_MAX_AGE)?.pg.as_ref();
        let Some(primary) = state.holder.and_then(observation) else {
            return;
        };
        if state.pause.is_some() || matches!(primary.server, Server::Primary(_)) {
            let was_shut_down = primary
                .control
                .is_some_and(|control| control.state == ControlState::ShutDown);
            let mut observations = state.data_members().filter_map(|(node, _)| observation(node));
            self.was_stopped = was_shut_down && observations.all(|pg| pg.server == Server::Down);
        }
    }

    /// Updates `lease_was_withheld`, which stays set for as long as any node doubts that the primary serves.
    fn track_withheld_lease(&mut self, state: &ClusterState, reports: &ClusterView) {
        let was_withheld = self.lease_was_withheld;
        self.lease_was_withheld = latest_reports(reports)
            .filter_map(|report| report.service.as_ref())
            .filter(|service| service.timeline == state.timeline)
            .any(|service| service.withholds_lease || (was_withheld && service.has_doubts));
    }

    fn track_unreported_jobs(&mut self, state: &ClusterState, reports: &ClusterView, now: MonoTime) {
        self.job_unreported_since
            .retain(|kind, _| state.jobs.running.contains_key(kind));
        for (kind, job) in &state.jobs.running {
            let report = reports
                .fresh(job.node, now, REPORT_MAX_AGE)
                .map(|report| &**report);
            if is_reported(job, report) {
                self.job_unreported_since.remove(kind);
            } else {
                self.job_unreported_since.entry(*kind).or_insert(now);
            }
        }
    }

    /// Resets the memory, except for the count of failovers in quick succession.
    fn begin_epoch(&mut self, state: &ClusterState, now: MonoTime) {
        let failover_pause = Duration::from_millis(state.settings.failover_pause_ms);
        let was_short = self.epoch > Epoch(0)
            && self
                .epoch_since
                .is_some_and(|since| now.since(since) < failover_pause);
        // A change that an operator requested is no sign of an unstable network.
        let was_failover = state
            .history
            .back()
            .is_some_and(|last| last.cause == Cause::Failover);
        *self = CoordinatorMemory {
            epoch: state.epoch,
            epoch_since: Some(now),
            short_epochs: if was_short && was_failover {
                self.short_epochs + 1
            } else {
                0
            },
            ..CoordinatorMemory::default()
        };
    }

    /// Records a request to all members to pledge to `epoch`. Returns whether it starts a round. A repeated request
    /// keeps the releases received so far.
    pub fn record_release_request(
        &mut self,
        state: &ClusterState,
        epoch: Epoch,
        catch_up: Option<CatchUp>,
        now: MonoTime,
    ) -> bool {
        self.catch_up.record_request(catch_up, now);
        let earlier = self.round.take().filter(|round| round.epoch == epoch);
        let is_new = earlier.is_none();
        let (started, released) =
            earlier.map_or((now, BTreeMap::new()), |round| (round.started, round.released));
        self.round = Some(ReleaseRound {
            epoch,
            started,
            asked: now,
            released,
            pending: state.members.keys().copied().collect(),
        });
        is_new
    }

    /// Call this while the node is not the Raft leader.
    pub fn discard_failover_progress(&mut self) {
        (self.round, self.stonith) = (None, None);
        self.catch_up = CatchUpProgress::default();
        self.bound.clear();
    }

    /// Updates `contact`, the time of the last contact with a majority of the voters. If that contact ends an outage,
    /// also sets `reconnected`. Call it before each decision.
    pub fn track_contact(&mut self, me: NodeId, state: &ClusterState, reports: &ClusterView, now: MonoTime) {
        let reported = reports.reports.iter().map(|(node, (at, _))| (*node, *at));
        // `bound` holds each voter's latest reply to the coordinator's poll about the lease.
        let answered = self.bound.iter().map(|(node, (at, _))| (*node, *at));
        let recently_heard = reported
            .chain(answered)
            .filter(|(_, at)| now.since(*at) <= IN_CONTACT);
        let in_contact = recently_heard.map(|(node, _)| node).chain([me]).collect();
        if !state.voters.is_majority(&in_contact) {
            return;
        }
        let previous_contact = self.contact.replace(now);
        if previous_contact.is_some_and(|at| now.since(at) > OUTAGE) {
            self.reconnected = Some(now);
        }
    }

    /// Records that this node has become the coordinator after `previous`, which may be itself. If `previous` was the
    /// primary on another node, its failure explains the change. Any other change is treated as the end of a network
    /// outage.
    pub fn on_leader_change(&mut self, previous: NodeId, state: &ClusterState, me: NodeId, now: MonoTime) {
        let primary_has_failed = state.holder == Some(previous) && previous != me;
        if state.holder.is_some() && !primary_has_failed {
            self.reconnected = Some(now);
        }
    }

    /// Updates the memory from the latest reports.
    pub fn record_reports(&mut self, state: &ClusterState, reports: &ClusterView) {
        self.catch_up.record_reports(state, reports);
        for (report_time, report) in reports.reports.values() {
            self.primary_wal.record_report(state, report, *report_time);
            // Track since when each agent has supported a higher feature level (protocol version) than the cluster
            // uses.
            if report.level > state.level {
                self.higher_level_since.entry(report.node).or_insert(*report_time);
            } else {
                self.higher_level_since.remove(&report.node);
            }
        }
    }
}

fn latest_reports(view: &ClusterView) -> impl Iterator<Item = &NodeReport> {
    view.reports.values().map(|(_, report)| &**report)
}
