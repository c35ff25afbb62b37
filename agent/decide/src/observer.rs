//! One node's measurement of the primary's service, and its decision to stop renewing the lease.
//!
//! The agent runs the probes and passes their outcomes to an [`Observer`]. `agent_core::service` judges the reports of
//! all observers. See "A primary that cannot serve" in `docs/safety.md`.
//!
//! Invariant: a decision here can only withhold a renewal, which the lease already tolerates as a lost datagram.
//!
//! The *lease* is the primary's time-limited permission to write, which a majority of the *voters* keeps renewing. An
//! observer has *doubts* for a few seconds after a slow response. Meanwhile it also tests logins, and queries a standby
//! as a *control* of its own network.
//!
//! A probe checks that the primary's commits advance, and commits by itself if they do not. The primary is judged over
//! a *window* of `service_window_ms`. A voter that finds it unable to serve *withholds* the lease: it ignores renewals
//! until its last *promise* to support no other primary has expired. `state.holder` is the primary.

use agent_core::cluster::{
    Candidates, Cause, ClusterState, EpochRecord, NoSuccessor, SwitchoverPhase, SyncMode,
};
use agent_core::ids::{Epoch, NodeId};
use agent_core::probe_results::LATE_MS;
use agent_core::readiness::{Check, Readiness};
use agent_core::service::{
    CommitProgress, Service, ServiceFailover, ServiceReport, judge, majority_finds, measurements,
    too_few_standbys,
};
use agent_core::stopwatch::Stopwatch;
use agent_core::time::MonoTime;
use agent_core::view::{ClusterView, NodeReport, REPORT_MAX_AGE, Server};
use pg_formats::TimelineId;
use std::time::Duration;

/// A login and a query take fewer round trips than this.
const ROUND_TRIPS: u64 = 12;
/// A response is overdue after this long, however distant the primary is.
const MAX_LIMIT_MS: u64 = 5_000;
/// TCP repeats a lost connection request after this long, so a quicker connection has lost no packet.
pub const CONNECT_RETRANSMISSION: Duration = Duration::from_secs(1);
/// How long a measured round trip counts.
const ROUND_TRIP_MAX_AGE: Duration = Duration::from_secs(30);
/// How long doubts last after their cause.
const DOUBT_DURATION: Duration = Duration::from_secs(5);
/// The observer commits by itself if it has seen no commit for this long. The primary's agent makes one per second.
const COMMIT_AFTER: Duration = Duration::from_millis(1_500);
/// The probe fails if it has seen no commit for this long, plus three times `wal_writer_delay`.
const STALLED_AFTER: Duration = Duration::from_secs(3);
/// How often logins are tested while only other nodes' reports give cause for that.
const LOGIN_INTERVAL: Duration = Duration::from_secs(3);
/// How much longer than a promise a voter withholds the lease, so that the failover can begin.
const WITHHOLD_MARGIN: Duration = Duration::from_secs(3);
/// How long the successor of a primary that could not serve must serve before it can be replaced for that reason.
const PROBATION_MS: u64 = 600_000;
const MAX_PROBATION_DOUBLINGS: usize = 8;

/// The outcome of one probe.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Response {
    /// `query_ms` excludes the login.
    Answered {
        progress: CommitProgress,
        query_ms: u64,
        wal_writer_delay: Duration,
    },
    /// The server has sent an error that says nothing about other clients, such as a wrong password.
    Rejected(String),
    Failed(String),
}

/// What the next probe of the primary does.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Probe {
    /// Whether it must use a new session.
    pub logs_in: bool,
    pub commits: bool,
}

/// Why a primary is not replaced.
#[derive(Debug, thiserror::Error)]
enum Obstacle {
    #[error("\"service_failover\" is not \"on\"")]
    Disabled,
    #[error("the cluster is paused, or the node is in maintenance")]
    Paused,
    #[error("the previous primary was replaced for the same reason, so the cause may follow the role")]
    Probation,
    #[error(transparent)]
    NoSuccessor(NoSuccessor),
}

/// The measurement of one promotion of a primary.
#[derive(Debug, Clone, Default)]
pub struct Observer {
    timeline: TimelineId,
    /// How long the primary and the control have not responded.
    primary: Stopwatch,
    control: Stopwatch,
    /// When the control last responded during the current doubts.
    control_answered: Option<MonoTime>,
    /// The quickest query so far, which estimates the round-trip time.
    fastest_ms: Option<u64>,
    /// The recent TCP connections, quickest first.
    round_trips: Vec<RoundTrip>,
    doubts_until: MonoTime,
    /// The probe that is running, or ran last.
    probe: Probe,
    /// Whether a report suggests that logins fail, and when they were last tested.
    suspects_logins: bool,
    last_login: MonoTime,
    last_commit: Option<SeenCommit>,
    /// Whether commits have ceased, so that this observer must make one.
    needs_commit: bool,
    /// Whether this observer has made a commit since the last one that it saw.
    has_committed: bool,
    rejection: Option<Rejection>,
    /// How long the primary has served without doubts.
    served_ms: u64,
    /// Since when a `strict` primary has had too few streaming standbys.
    lacks_standbys_since: Option<MonoTime>,
    last_tick: Option<MonoTime>,
    withholding: Option<Withholding>,
}

/// A TCP connection to the primary.
#[derive(Debug, Clone, Copy)]
struct RoundTrip {
    at: MonoTime,
    took_ms: u64,
}

/// The primary's progress when it was last seen to commit.
#[derive(Debug, Clone, Copy)]
struct SeenCommit {
    progress: CommitProgress,
    at: MonoTime,
}

/// An uninterrupted series of rejected probes, with its latest error.
#[derive(Debug, Clone)]
struct Rejection {
    since: MonoTime,
    why: String,
}

/// This voter's refusal to renew the lease of `epoch`.
#[derive(Debug, Clone, Copy)]
struct Withholding {
    epoch: Epoch,
    until: MonoTime,
}

/// Returns the primary that `me` must measure, with the timeline that identifies its promotion. Besides the voters, the
/// standbys of a `strict` primary measure it.
#[must_use]
pub fn subject(state: &ClusterState, me: NodeId) -> Option<(NodeId, TimelineId)> {
    let is_stopping = state
        .switchover
        .as_ref()
        .is_some_and(|it| it.phase == SwitchoverPhase::Stopping);
    let must_serve = state.promotion.is_some() && state.clients.refused.is_none() && !is_stopping;
    let is_enabled = state.settings.service_failover != ServiceFailover::Off;
    let is_observer = state.voters.votes(me) || is_strict_standby(state, me);
    let holder = state.holder.filter(|holder| *holder != me)?;
    (must_serve && is_enabled && is_observer).then_some((holder, state.timeline))
}

/// Returns whether `node` streams directly from a `strict` primary, and could confirm its commits. Only such standbys
/// know whether the primary is cut off from them, and they need not be voters.
fn is_strict_standby(state: &ClusterState, node: NodeId) -> bool {
    state.settings.sync_mode == SyncMode::Strict
        && state.confirms_after_promotion(node)
        && state.data_members().any(|(member, _)| member == node)
        && state
            .streams_from(node)
            .is_none_or(|upstream| state.holder == Some(upstream))
}

/// Returns the reports that an observer relies on. The primary's counts for a whole window, because its network may be
/// at fault.
#[must_use]
pub fn relevant_reports<'a>(
    state: &ClusterState,
    view: &'a ClusterView,
    now: MonoTime,
) -> Vec<&'a NodeReport> {
    let window = Duration::from_millis(state.settings.service_window_ms());
    let max_age = |sender| {
        if state.holder == Some(sender) {
            window
        } else {
            REPORT_MAX_AGE
        }
    };
    let fresh = |sender: &NodeId| view.fresh(*sender, now, max_age(*sender)).map(|report| &**report);
    view.reports.keys().filter_map(fresh).collect()
}

/// Returns the standby that serves as the control: another node if possible, since that tests the network.
#[must_use]
pub fn control(state: &ClusterState, me: NodeId, reports: &[&NodeReport]) -> Option<NodeId> {
    let standbys = reports
        .iter()
        .filter(|report| is_standby_with_logins(state, report));
    // The nodes that have failed to connect to `standby`.
    let failing_clients = |standby: NodeId| -> Vec<NodeId> {
        let failing = reports
            .iter()
            .filter(|report| report.connection_error(standby).is_some());
        failing.map(|report| report.node).collect()
    };
    // If only the primary cannot connect to a standby, its own network may be at fault.
    let is_reachable = |standby: &NodeId| {
        failing_clients(*standby)
            .iter()
            .all(|client| state.holder == Some(*client))
    };
    standbys
        .map(|report| report.node)
        .filter(is_reachable)
        .min_by_key(|standby| (failing_clients(*standby).len(), *standby == me))
}

/// Returns whether `report` is from a standby on which new sessions (the probe `fresh`) start on time.
fn is_standby_with_logins(state: &ClusterState, report: &NodeReport) -> bool {
    let pg = report.pg.as_ref().filter(|_| state.holder != Some(report.node));
    pg.is_some_and(|pg| matches!(pg.server, Server::Standby(_)) && !pg.probes.fresh.is_late())
}

impl Observer {
    #[must_use]
    pub fn new(timeline: TimelineId) -> Observer {
        Observer {
            timeline,
            ..Observer::default()
        }
    }

    /// Returns whether logins and the control must be tested.
    #[must_use]
    pub fn has_doubts(&self, now: MonoTime) -> bool {
        now < self.doubts_until
    }

    /// Starts a probe of the primary. `has_session` is whether the last one has left a session open.
    pub fn begin(&mut self, has_session: bool, now: MonoTime) -> Probe {
        self.primary.start(now);
        let login_test_is_due = self.suspects_logins && now.since(self.last_login) >= LOGIN_INTERVAL;
        self.probe = Probe {
            logs_in: !has_session || self.has_doubts(now) || login_test_is_due,
            commits: self.needs_commit && !self.has_committed,
        };
        if self.probe.logs_in {
            self.last_login = now;
        }
        self.probe
    }

    /// Records the outcome of the probe that [`Observer::begin`] has started.
    pub fn end(&mut self, response: Response, now: MonoTime) {
        match response {
            Response::Failed(why) => return self.primary.failed(why),
            Response::Rejected(why) => {
                let since = self.rejection.as_ref().map_or(now, |earlier| earlier.since);
                self.rejection = Some(Rejection { since, why });
                self.last_commit = None;
                self.needs_commit = false;
            }
            Response::Answered {
                progress,
                query_ms,
                wal_writer_delay,
            } => {
                self.fastest_ms = Some(self.fastest_ms.map_or(query_ms, |fastest| fastest.min(query_ms)));
                self.rejection = None;
                let without_commit = self.track_commits(progress, now);
                // An earlier probe has committed, but the primary's progress still does not show that.
                let earlier_commit_is_missing = self.has_committed && !self.probe.commits;
                if earlier_commit_is_missing && without_commit >= STALLED_AFTER + 3 * wal_writer_delay {
                    return self.primary.failed("no commit reaches the disk".to_owned());
                }
            }
        }
        let took_ms = self.primary.succeeded(now);
        self.note_wait(took_ms, now);
    }

    /// Records the primary's `progress`, and returns the time since it was last seen to commit.
    fn track_commits(&mut self, progress: CommitProgress, now: MonoTime) -> Duration {
        self.has_committed |= self.probe.commits;
        let without_commit = match self.last_commit {
            Some(last) if !progress.is_beyond(last.progress) => now.since(last.at),
            _ => {
                self.last_commit = Some(SeenCommit { progress, at: now });
                self.has_committed = false;
                Duration::ZERO
            }
        };
        self.needs_commit = without_commit >= COMMIT_AFTER;
        without_commit
    }

    /// Records the time of a TCP connection to the primary. A queue on a busy link prolongs it, but neither packet loss nor
    /// a slow server does.
    pub fn connected(&mut self, started: MonoTime, now: MonoTime) {
        if now.since(started) < CONNECT_RETRANSMISSION {
            self.round_trips.push(RoundTrip {
                at: now,
                took_ms: now.0.saturating_sub(started.0),
            });
            self.round_trips.sort_by_key(|trip| trip.took_ms);
        }
    }

    pub fn begin_control(&mut self, now: MonoTime) {
        self.control.start(now);
    }

    pub fn control_answered(&mut self, now: MonoTime) {
        self.control.succeeded(now);
        self.control_answered = Some(now);
    }

    /// Updates the measurement from the recent `reports` of all nodes, and returns it. `is_bound` is whether this voter
    /// still renews the lease. Call it several times a second.
    pub fn tick(
        &mut self,
        state: &ClusterState,
        reports: &[&NodeReport],
        is_bound: bool,
        now: MonoTime,
    ) -> ServiceReport {
        self.round_trips
            .retain(|trip| now.since(trip.at) < ROUND_TRIP_MAX_AGE);
        let probe = self.primary.tick(now);
        self.note_wait(probe.silent_ms, now);
        self.suspects_logins = state
            .holder
            .is_some_and(|holder| reports.iter().any(|it| suggests_failing_logins(it, holder)));
        self.advance_clocks(now);
        self.lacks_standbys_since =
            too_few_standbys(state, reports).map(|_| self.lacks_standbys_since.unwrap_or(now));
        let obstacle = self.judge_primary(state, reports, is_bound, now);

        let (limit_ms, window_ms) = (self.limit_ms(), state.settings.service_window_ms());
        let lasting_rejection = self
            .rejection
            .as_ref()
            .filter(|rejection| rejection.since.0 + window_ms <= now.0);
        ServiceReport {
            timeline: self.timeline,
            overdue_ms: self.primary.overdue_ms(limit_ms, window_ms),
            is_overdue: probe.silent_ms > limit_ms,
            probe,
            has_doubts: self.has_doubts(now),
            control_works: self.control_works(limit_ms, window_ms),
            served_ms: self.served_ms,
            lacks_standbys_ms: self
                .lacks_standbys_since
                .map_or(0, |since| now.0.saturating_sub(since.0)),
            rejection: lasting_rejection.map(|rejection| rejection.why.clone()),
            withholds_lease: self.withholding.is_some(),
            obstacle: obstacle.map(|obstacle| obstacle.to_string()),
        }
    }

    /// Returns whether the control has responded, and was overdue for at most a fifth of the window.
    fn control_works(&self, limit_ms: u64, window_ms: u64) -> bool {
        self.control_answered.is_some() && self.control.overdue_ms(limit_ms, window_ms) <= window_ms / 5
    }

    /// Without doubts, counts the time since the last tick as served, and discards the measurement of the control.
    fn advance_clocks(&mut self, now: MonoTime) {
        let previous_tick = self.last_tick.replace(now).unwrap_or(now);
        if !self.has_doubts(now) {
            let elapsed_ms = u64::try_from(now.since(previous_tick).as_millis()).unwrap_or(0);
            // A long interval means that this agent was paused, and has seen no service.
            self.served_ms += elapsed_ms.min(LATE_MS);
            self.control = Stopwatch::default();
            self.control_answered = None;
        }
        self.control.tick(now);
    }

    /// Starts or stops withholding the lease. Returns the obstacle if the primary is unable to serve, but must stay.
    fn judge_primary(
        &mut self,
        state: &ClusterState,
        reports: &[&NodeReport],
        is_bound: bool,
        now: MonoTime,
    ) -> Option<Obstacle> {
        let mut obstacle = None;
        if judge(state, reports) == Service::Unable {
            obstacle = may_replace(state, reports).err();
            if is_bound && obstacle.is_none() {
                let until = now.plus(state.settings.timing.promise() + WITHHOLD_MARGIN);
                self.withholding = Some(Withholding {
                    epoch: state.epoch,
                    until,
                });
            }
        }
        self.withholding
            .take_if(|withholding| withholding.epoch != state.epoch || now >= withholding.until);
        obstacle
    }

    /// Returns the time after which a response is overdue, which grows with the distance to the primary.
    fn limit_ms(&self) -> u64 {
        let median_connect_ms = self
            .round_trips
            .get(self.round_trips.len() / 2)
            .map(|trip| trip.took_ms);
        let round_trip_ms = self.fastest_ms.max(median_connect_ms).unwrap_or(0);
        round_trip_ms
            .saturating_mul(ROUND_TRIPS)
            .clamp(LATE_MS, MAX_LIMIT_MS)
    }

    /// Raises doubts about a wait that is long for its kind of probe. One lost packet is enough on an open session.
    fn note_wait(&mut self, waited_ms: u64, now: MonoTime) {
        let long_wait_ms = if self.probe.logs_in {
            self.limit_ms()
        } else {
            self.limit_ms() / 5
        };
        if waited_ms >= long_wait_ms {
            self.doubts_until = now.plus(DOUBT_DURATION);
        }
    }
}

/// Returns whether `report` gives cause to test the logins of `primary`, whose failure an open session does not notice.
fn suggests_failing_logins(report: &NodeReport, primary: NodeId) -> bool {
    let is_late = report.pg.as_ref().is_some_and(|pg| pg.probes.fresh.is_late());
    let mut failures = report.readiness.iter().flat_map(Readiness::failures);
    report.connection_error(primary).is_some()
        || (report.node == primary && (is_late || failures.any(|(check, ..)| check == Check::Libraries)))
}

/// Returns whether a majority doubts the primary, and would replace it if the doubts were confirmed.
pub(crate) fn may_be_replaced_soon(state: &ClusterState, reports: &[&NodeReport]) -> bool {
    majority_finds(state, reports, |service| {
        service.has_doubts && service.control_works
    }) && may_replace(state, reports).is_ok()
}

fn may_replace(state: &ClusterState, reports: &[&NodeReport]) -> Result<(), Obstacle> {
    if !state.settings.service_failover.is_on() {
        return Err(Obstacle::Disabled);
    }
    if state.pause.is_some()
        || state
            .holder
            .is_some_and(|holder| state.maintenance.contains(&holder))
    {
        return Err(Obstacle::Paused);
    }
    let probation_ms = probation_ms(state);
    if measurements(state, reports).all(|(_, service)| service.served_ms < probation_ms) {
        return Err(Obstacle::Probation);
    }
    let candidates = Candidates::new(state, reports.iter().copied());
    candidates.successor().map(drop).map_err(Obstacle::NoSuccessor)
}

/// Returns how long the primary must have served before it can be replaced. That time doubles with each consecutive
/// replacement of a primary that could not serve. A grant that led to no writes does not end the series.
fn probation_ms(state: &ClusterState) -> u64 {
    let mut replacements = 0_usize;
    // Each entry of the history is a grant, which names a primary. Start with the newest.
    for (grant, previous) in state.history.iter().rev().zip(state.history.iter().rev().skip(1)) {
        // A `PledgeRepair` keeps the same primary running, and `opened_at` is set once a primary has accepted writes.
        let replaced_working_primary = grant.cause != Cause::PledgeRepair && previous.opened_at.is_some();
        if grant.why.contains(EpochRecord::UNABLE_TO_SERVE_MARKER) {
            replacements += 1;
        } else if replaced_working_primary {
            break;
        }
    }
    match replacements {
        0 => 0,
        _ => PROBATION_MS << (replacements - 1).min(MAX_PROBATION_DOUBLINGS),
    }
}
