//! Judges from the observers' reports whether clients can log in to the primary and commit.
//!
//! An *observer* is a voter other than the primary or, in `strict` mode, any standby that may be synchronous. It queries
//! the primary over the clients' address, and a standby as a *control* of its own network. The failover, `pgctl status`
//! and the metrics all use [`judge`]. See "A primary that cannot serve" in `docs/safety.md`.
//!
//! A *voter* is an agent that renews the *lease*, the time-limited permission of the primary (`state.holder`) to write.
//! Observers measure over a *window* of `service_window_ms`. A probe's `silent_ms` is how long it has had no response.

use crate::cluster::{ClusterState, Settings, SyncMode};
use crate::ids::NodeId;
use crate::probe_results::ProbeStatus;
use crate::time::MonoTime;
use crate::view::{NodeReport, Server};
use pg_formats::{Lsn, TimelineId};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeSet, VecDeque};

/// The feature level from which `service_failover` can be changed.
pub const SERVICE_LEVEL: u64 = 5;
/// The shortest window over which the primary is judged.
const MIN_WINDOW_MS: u64 = 15_000;
/// A steady rate of commits is one that each of two consecutive periods of this length reaches.
const STEADY_PERIOD_S: u64 = 5;
const STEADY_PERIOD_MS: u64 = STEADY_PERIOD_S * 1_000;
/// Applications commit steadily from this many commits per second, of which the agent's probe makes one.
const STEADY_RATE: u64 = 2;
/// The same for commits that bypass the synchronous standbys, which a job on the primary's own machine may make.
const UNREPLICATED_STEADY_RATE: u64 = 5;

/// What happens to a primary that a majority of the voters finds unable to serve.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum ServiceFailover {
    #[default]
    On,
    /// It is only reported.
    Alert,
    /// The primary is not measured.
    Off,
}

impl ServiceFailover {
    pub const ALL: [ServiceFailover; 3] = [ServiceFailover::On, ServiceFailover::Alert, ServiceFailover::Off];

    /// Returns the name used in settings.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            ServiceFailover::On => "on",
            ServiceFailover::Alert => "alert",
            ServiceFailover::Off => "off",
        }
    }

    #[must_use]
    pub fn is_on(&self) -> bool {
        *self == ServiceFailover::On
    }
}

impl Settings {
    /// Returns the period over which the observers judge the primary.
    #[must_use]
    pub fn service_window_ms(&self) -> u64 {
        MIN_WINDOW_MS.max(self.hang_after_ms.max(self.timing.lease_ms).saturating_mul(3))
    }
}

/// One observer's measurement of the primary.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ServiceReport {
    /// Identifies the promotion that was measured.
    pub timeline: TimelineId,
    pub probe: ProbeStatus,
    /// For how much of the window a response was overdue.
    pub overdue_ms: u64,
    /// Whether a response is overdue now.
    pub is_overdue: bool,
    /// Whether the last seconds gave cause to test logins and the control.
    pub has_doubts: bool,
    /// Whether a standby has answered on time meanwhile.
    pub control_works: bool,
    /// How long the primary has served without giving such cause.
    pub served_ms: u64,
    /// For how long the primary has had fewer streaming standbys than `strict` mode requires.
    pub lacks_standbys_ms: u64,
    /// The error, if the server has refused the probe for a whole window.
    pub rejection: Option<String>,
    /// Whether this voter has stopped renewing the lease.
    pub withholds_lease: bool,
    /// Why the primary stays, although a majority finds it unable to serve.
    pub obstacle: Option<String>,
}

/// The judgment of the primary's service.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Service {
    /// No majority has evidence against the primary.
    NotRefuted,
    /// A majority cannot use the primary, but applications commit steadily.
    ApplicationsCommit,
    Unable,
}

/// Returns the measurements of the current primary among `reports`.
pub fn measurements<'a>(
    state: &ClusterState,
    reports: &[&'a NodeReport],
) -> impl Iterator<Item = (NodeId, &'a ServiceReport)> {
    let measured = reports
        .iter()
        .filter_map(|report| Some((report.node, report.service.as_ref()?)));
    measured.filter(|(node, service)| service.timeline == state.timeline && state.holder != Some(*node))
}

/// Returns whether a majority of all voters, of which the primary is never part, reports a measurement that passes
/// `test`.
pub fn majority_finds(
    state: &ClusterState,
    reports: &[&NodeReport],
    test: impl Fn(&ServiceReport) -> bool,
) -> bool {
    let passing = measurements(state, reports).filter(|(_, service)| test(service));
    let observers: BTreeSet<NodeId> = passing.map(|(node, _)| node).collect();
    !observers.is_empty() && state.voters.is_majority(&observers)
}

/// Judges the primary by the recent `reports`, which need not include its own.
#[must_use]
pub fn judge(state: &ClusterState, reports: &[&NodeReport]) -> Service {
    let window_ms = state.settings.service_window_ms();
    let primary = reports
        .iter()
        .copied()
        .find(|report| state.holder == Some(report.node));
    if primary.is_some_and(|report| is_overloaded_but_commits(report, window_ms)) {
        return Service::NotRefuted;
    }
    let is_busy = primary.is_some_and(may_be_busy);
    // Any response within the window counts for a busy server. Another fails if it was overdue for half of it.
    let fails = |service: &ServiceReport| match is_busy {
        true => service.probe.silent_ms >= window_ms,
        false => service.has_doubts && service.overdue_ms >= window_ms / 2,
    };
    let is_refuted = majority_finds(state, reports, |service| service.control_works && fails(service))
        || is_cut_off_from_standbys(state, reports);
    if !is_refuted {
        Service::NotRefuted
    } else if applications_commit(state, reports) {
        Service::ApplicationsCommit
    } else {
        Service::Unable
    }
}

/// The load of an overloaded server would follow the primary role to another node. So the server stays for as long as
/// its own agent's commits complete at all, which means within four windows.
fn is_overloaded_but_commits(report: &NodeReport, window_ms: u64) -> bool {
    let probes = report.pg.as_ref().map(|pg| &pg.probes);
    probes.is_some_and(|probes| probes.is_overloaded() && probes.commit.silent_ms < 4 * window_ms)
}

/// Returns whether a server may be merely busy: it is slow for its own agent too, sends a backup, or its node runs a
/// scheduled job.
fn may_be_busy(report: &NodeReport) -> bool {
    let is_slow = |probe: &ProbeStatus| probe.is_late() || probe.slow_ms.is_some();
    let probes = report.pg.as_ref().map(|pg| &pg.probes);
    let runs_job = report
        .archive
        .as_ref()
        .is_some_and(|archive| !archive.jobs.is_empty());
    runs_job
        || probes
            .is_some_and(|probes| is_slow(&probes.commit) || is_slow(&probes.fresh) || probes.sends_backup)
}

fn server_of<'a>(node: NodeId, reports: &[&'a NodeReport]) -> Option<&'a Server> {
    Some(&reports.iter().find(|it| it.node == node)?.pg.as_ref()?.server)
}

/// Returns the members that stream from the primary, if they are too few for `strict` mode.
#[must_use]
pub fn too_few_standbys(state: &ClusterState, reports: &[&NodeReport]) -> Option<BTreeSet<NodeId>> {
    let holder = state
        .holder
        .filter(|_| state.settings.sync_mode == SyncMode::Strict)?;
    let Server::Primary(primary) = server_of(holder, reports)? else {
        return None;
    };
    Some(state.members_streaming(&primary.standbys))
        .filter(|it| it.len() < state.required_standbys() as usize)
}

/// Returns whether strict mode has blocked the primary's commits for a whole window, while the other nodes could commit
/// among themselves. Witnesses may keep such a primary's lease alive, and their own probes wait for no standby.
fn is_cut_off_from_standbys(state: &ClusterState, reports: &[&NodeReport]) -> bool {
    let window_ms = state.settings.service_window_ms();
    let has_lasted = measurements(state, reports).any(|(_, service)| service.lacks_standbys_ms >= window_ms);
    let Some(mut confirming) = too_few_standbys(state, reports).filter(|_| has_lasted) else {
        return false;
    };
    // Add the standbys that could confirm another primary's commits, because they lack only the link to this one.
    for (node, service) in measurements(state, reports) {
        let reaches_only_control = service.control_works && service.probe.silent_ms >= window_ms;
        let can_confirm = state.confirms_after_promotion(node) && !state.maintenance.contains(&node);
        if is_disconnected_standby(node, reports) && reaches_only_control && can_confirm {
            confirming.insert(node);
        }
    }
    let required = state.required_standbys() as usize;
    state.data_members().any(|(successor, _)| {
        let is_standby = matches!(server_of(successor, reports), Some(Server::Standby(_)));
        let its_standbys = confirming.iter().filter(|node| **node != successor).count();
        state.is_auto_promotable(successor) && is_standby && its_standbys >= required
    })
}

fn is_disconnected_standby(node: NodeId, reports: &[&NodeReport]) -> bool {
    let Some(Server::Standby(standby)) = server_of(node, reports) else {
        return false;
    };
    !standby
        .receiver
        .as_ref()
        .is_some_and(|receiver| receiver.streaming)
}

/// Returns whether the primary, or a standby that replays its WAL without a delay, sees steady commits.
#[must_use]
pub fn applications_commit(state: &ClusterState, reports: &[&NodeReport]) -> bool {
    let is_synchronous = state.sync_rule().is_some_and(|rule| rule.k > 0);
    reports.iter().any(|report| {
        let rate = report.pg.as_ref().and_then(|pg| pg.probes.steady_commits_per_s);
        let is_primary = state.holder == Some(report.node);
        let required_rate = if is_primary && is_synchronous {
            UNREPLICATED_STEADY_RATE
        } else {
            STEADY_RATE
        };
        let is_delayed_standby = !is_primary && state.delay_ms(report.node) > 0;
        !is_delayed_standby && rate.is_some_and(|rate| rate >= required_rate)
    })
}

/// How far a server's transactions have come.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct CommitProgress {
    /// The transaction ID after the latest one that has finished.
    pub xmax: u64,
    /// The end of the flushed WAL, or on a standby of the replayed WAL.
    pub wal: Lsn,
}

impl CommitProgress {
    /// Returns whether a transaction has finished and WAL was flushed since `earlier`, as a durable commit requires.
    #[must_use]
    pub fn is_beyond(self, earlier: CommitProgress) -> bool {
        self.xmax > earlier.xmax && self.wal > earlier.wal
    }
}

/// The recent samples of one server's progress, newest first.
#[derive(Debug, Clone, Default)]
pub struct CommitHistory {
    samples: VecDeque<Sample>,
}

#[derive(Debug, Clone, Copy)]
struct Sample {
    at: MonoTime,
    progress: CommitProgress,
    /// The durable commits in the period that ends with this sample; `None` if its start was not sampled.
    commits: Option<u64>,
}

impl CommitHistory {
    /// Returns the progress at the start of the period that ends `now`.
    #[must_use]
    pub fn period_start(&self, now: MonoTime) -> Option<CommitProgress> {
        Some(self.one_period_before(now)?.progress)
    }

    /// Adds a sample, about once a second. `committed` counts the committed transactions since `start`.
    pub fn record(
        &mut self,
        now: MonoTime,
        progress: CommitProgress,
        start: Option<CommitProgress>,
        committed: u64,
    ) {
        let commits = start.map(|start| if progress.is_beyond(start) { committed } else { 0 });
        self.samples
            .retain(|sample| sample.at.0 + 2 * STEADY_PERIOD_MS > now.0);
        self.samples.push_front(Sample {
            at: now,
            progress,
            commits,
        });
    }

    /// Returns the steady number of commits per second, or `None` if samples are missing.
    #[must_use]
    pub fn steady_rate(&self, now: MonoTime) -> Option<u64> {
        let latest = self
            .samples
            .front()
            .filter(|sample| sample.at.0 + STEADY_PERIOD_MS > now.0)?;
        let previous = self.one_period_before(latest.at)?;
        Some(latest.commits?.min(previous.commits?) / STEADY_PERIOD_S)
    }

    /// Returns the newest sample that is at least one period older than `time`.
    fn one_period_before(&self, time: MonoTime) -> Option<&Sample> {
        self.samples
            .iter()
            .find(|sample| sample.at.0 + STEADY_PERIOD_MS <= time.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns whether commits are steady after one sample per second, each with this many new transactions and bytes.
    fn is_steady(seconds: &[(u64, u64)]) -> bool {
        let (mut history, mut now) = (CommitHistory::default(), MonoTime(0));
        let mut progress = CommitProgress { xmax: 0, wal: Lsn(0) };
        for (committed, flushed) in seconds {
            (now.0, progress.xmax, progress.wal.0) =
                (now.0 + 1_000, progress.xmax + committed, progress.wal.0 + flushed);
            let start = history.period_start(now);
            history.record(
                now,
                progress,
                start,
                progress.xmax - start.map_or(0, |start| start.xmax),
            );
        }
        history.steady_rate(now) >= Some(STEADY_RATE)
    }

    #[test]
    fn only_a_continuing_flow_of_durable_commits_is_steady() {
        assert!(is_steady(&[(2, 100); 20]));
        assert!(!is_steady(&[(1, 100); 20]), "the commit probe alone");
        assert!(
            !is_steady(&[(50, 0); 20]),
            "asynchronous commits while no WAL is flushed"
        );
        assert!(
            !is_steady(&[[(1, 100); 16].as_slice(), &[(500, 100); 4]].concat()),
            "a burst"
        );
        assert!(
            !is_steady(&[[(500, 100); 15].as_slice(), &[(1, 100); 5]].concat()),
            "commits that have ended"
        );
    }
}
