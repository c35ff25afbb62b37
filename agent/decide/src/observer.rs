//! One node's measurement of the primary's service, and its decision to stop renewing the lease.
//!
//! The agent runs the probes and passes their outcomes to an [`Observer`]. `agent_core::service` judges the reports of
//! all observers. See "A primary that cannot serve" in `docs/safety.md`.
//!
//! | Term | Meaning |
//! |---|---|
//! | lease | The time-limited permission of the primary (`state.holder`) to write, which the *voters* renew. |
//! | probe | A query that checks that the primary's commits advance, and commits by itself if they do not. |
//! | doubts | The few seconds after a slow response, in which the observer also tests logins and the control. |
//! | control | A standby that the observer queries, to tell a fault of its own network from one of the primary. |
//! | window | The period over which the primary is judged, `service_window_ms`. |
//! | withhold | Ignore renewals until this voter's last *promise* to support no other primary has expired. |
//!
//! Invariant: a decision here can only withhold a renewal, which the lease already tolerates as a lost datagram.

mod commits;
mod latency;
mod replacement;
mod targets;

pub use latency::CONNECT_RETRANSMISSION;
pub(crate) use replacement::{is_replacement_allowed, may_be_replaced_soon};
pub use targets::{control, is_established, relevant_reports, subject};

use agent_core::cluster::ClusterState;
use agent_core::ids::{Epoch, NodeId};
use agent_core::probe_results::LATE_MS;
use agent_core::readiness::{Check, Readiness};
use agent_core::service::{CommitProgress, Service, ServiceReport, judge, too_few_standbys};
use agent_core::stopwatch::Stopwatch;
use agent_core::time::MonoTime;
use agent_core::view::NodeReport;
use commits::{CommitWatch, Commits};
use latency::Latency;
use pg_formats::TimelineId;
use replacement::{Obstacle, may_replace};
use std::time::Duration;

/// How long doubts last after their cause.
const DOUBT_DURATION: Duration = Duration::from_secs(5);
/// How often logins are tested while only other nodes' reports give cause for that.
const LOGIN_INTERVAL: Duration = Duration::from_secs(3);
/// How much longer than a promise a voter withholds the lease, so that the failover can begin.
const WITHHOLD_MARGIN: Duration = Duration::from_secs(3);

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

/// The measurement of one promotion of a primary.
#[derive(Debug, Clone, Default)]
pub struct Observer {
    timeline: TimelineId,
    /// How long the primary and the control have not responded.
    primary: Stopwatch,
    control: Stopwatch,
    /// When the control last responded during the current doubts.
    control_answered: Option<MonoTime>,
    latency: Latency,
    doubts_until: MonoTime,
    /// The probe that is running, or ran last.
    probe: Probe,
    /// Whether a report suggests that logins fail, and when they were last tested.
    suspects_logins: bool,
    last_login: MonoTime,
    commits: CommitWatch,
    rejection: Option<Rejection>,
    /// How long the primary has served without doubts.
    served_ms: u64,
    /// Since when a `strict` primary has had too few streaming standbys.
    lacks_standbys_since: Option<MonoTime>,
    last_tick: Option<MonoTime>,
    withholding: Option<Withholding>,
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
            commits: self.commits.needs_own_commit(),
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
                self.commits.forget_progress();
            }
            Response::Answered {
                progress,
                query_ms,
                wal_writer_delay,
            } => {
                self.latency.record_query(query_ms);
                self.rejection = None;
                if self.commits.record(self.probe, progress, wal_writer_delay, now) == Commits::Stalled {
                    return self.primary.failed("no commit reaches the disk".to_owned());
                }
            }
        }
        let took_ms = self.primary.succeeded(now);
        self.note_wait(took_ms, now);
    }

    /// Records the time of a TCP connection to the primary. A queue on a busy link prolongs it, but neither packet loss
    /// nor a slow server does.
    pub fn connected(&mut self, started: MonoTime, now: MonoTime) {
        self.latency.record_connection(started, now);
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
        self.latency.discard_old_connections(now);
        let probe = self.primary.tick(now);
        self.note_wait(probe.silent_ms, now);
        self.suspects_logins = state
            .holder
            .is_some_and(|holder| reports.iter().any(|it| suggests_failing_logins(it, holder)));
        self.advance_clocks(now);
        self.lacks_standbys_since =
            too_few_standbys(state, reports).map(|_| self.lacks_standbys_since.unwrap_or(now));
        let obstacle = self.judge_primary(state, reports, is_bound, now);

        let (limit_ms, window_ms) = (self.latency.limit_ms(), state.settings.service_window_ms());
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

    /// Raises doubts about a wait that is long for its kind of probe. One lost packet is enough on an open session.
    fn note_wait(&mut self, waited_ms: u64, now: MonoTime) {
        let long_wait_ms = if self.probe.logs_in {
            self.latency.limit_ms()
        } else {
            self.latency.limit_ms() / 5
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
