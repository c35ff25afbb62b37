//! Finds the current problems of one node, from the *report* that its agent sends to the others.
//!
//! A report has two kinds of checks:
//!
//! * `explain` has the conditions that `pgctl explain` shows. Each is a `Reason`, which is *blocked* unless it is
//!   `open`. Its `found` is the cause, and its `next` is the remedy.
//! * `readiness` has the *takeover checks*, which test in advance whether the node could become the primary.
//!
//! Every blocked check is a problem unless it is listed in [`HARMLESS_CHECKS`], so that a new check, or one of a newer
//! agent, cannot go unnoticed.
//!
//! An `Entry` is the catalog's description of one kind of problem. `state.holder` is the primary.

use crate::assessment::evidence::describe_server;
use crate::assessment::{Answer, Evidence, Problem, Severity, limits};
use agent_core::catalog::{self, Entry, check, problem};
use agent_core::cluster::MemberKind;
use agent_core::outage_risks::{ARCHIVER_DELAY, FAILING_ARCHIVER_DELAY};
use agent_core::readiness::{Check, Readiness};
use agent_core::reason::Reason;
use agent_core::view::{ArchiveReport, FenceLayerState, NodeReport, PgObservation, Server, WatchdogState};
use std::time::Duration;

/// Checks that block during normal operation, or whose condition is reported from other evidence.
const HARMLESS_CHECKS: [&str; 5] = [
    check::SERVER_FREE.id,
    check::SYNCHRONOUS_SET_SETTLED.id,
    check::WATCHDOG_ARMED.id,
    check::COPY_SPARES_THE_PRIMARY.id,
    check::NOT_FENCED_BY_HAND.id,
];
/// How long WAL may wait once any attempt to archive has failed.
const DELAY_AFTER_ERRORS: Duration = Duration::from_secs(60);

pub(super) fn of_node(evidence: &Evidence<'_>, report: &NodeReport) -> Vec<Problem> {
    let mut node = NodeProblems {
        evidence,
        report,
        found: Vec::new(),
    };
    node.contact();
    node.operator_exclusions();
    node.blocked_checks();
    node.takeover_checks();
    node.standby();
    node.fencing();
    node.archiving();
    [node.found, limits::of_node(evidence, report)].concat()
}

/// Collects the problems of one responding node.
struct NodeProblems<'a> {
    evidence: &'a Evidence<'a>,
    report: &'a NodeReport,
    found: Vec<Problem>,
}

impl NodeProblems<'_> {
    fn problem(&self, entry: &Entry, cause: &str) -> Problem {
        self.evidence.problem(self.report.node, entry).with_cause(cause)
    }

    /// Adds a problem, or adds its cause to an earlier one with the same summary. Problems with the same ID stay
    /// separate if their remedies differ.
    fn push(&mut self, problem: Problem) {
        let is_same = |it: &&mut Problem| {
            let needs_other_remedy = it.id == problem.id && it.remedy != problem.remedy;
            it.summary == problem.summary && !needs_other_remedy
        };
        match self.found.iter_mut().find(is_same) {
            Some(earlier) if earlier.cause.contains(&problem.cause) => {}
            Some(earlier) => earlier.cause = format!("{}; {}", earlier.cause, problem.cause),
            None => self.found.push(problem),
        }
    }

    fn add(&mut self, entry: &Entry, cause: &str) {
        self.push(self.problem(entry, cause));
    }

    fn add_unknown(&mut self, entry: &Entry, cause: &str) {
        self.push(self.problem(entry, cause).with_severity(Severity::Unknown));
    }

    fn should_stream(&self) -> bool {
        let (state, node) = (self.evidence.state, self.report.node);
        let has_server = state
            .members
            .get(&node)
            .is_some_and(|it| it.kind == MemberKind::Data);
        let is_primary = state.holder == Some(node) && !state.is_standby_cluster();
        has_server && !is_primary && !state.fenced.contains_key(&node)
    }

    /// Reports missing messages between the agents.
    fn contact(&mut self) {
        if self.evidence.misses_renewals(self.report.node) {
            self.add(problem::NO_RENEWALS, "");
        }
        if self.evidence.is_late(self.report.node) {
            self.add_unknown(problem::REPORT_LATE, "");
        }
    }

    /// Reports a fenced node, and a primary in maintenance.
    fn operator_exclusions(&mut self) {
        let (state, node) = (self.evidence.state, self.report.node);
        if let Some(fence) = state.fenced.get(&node) {
            self.add(problem::FENCED, &fence.reason);
        }
        if state.holder == Some(node) && state.maintenance.contains(&node) {
            self.add(problem::PRIMARY_IN_MAINTENANCE, "");
        }
    }

    /// Reports the node's blocked checks, and a standby that is not streaming.
    fn blocked_checks(&mut self) {
        let report = self.report;
        // The blocked checks for which the catalog has no problem. They can explain why a standby is not streaming.
        let mut others = Vec::new();
        for reason in report.explain.iter().filter(|it| is_problem(report, it)) {
            match catalog::node_problems().find(|entry| entry.id == reason.id) {
                Some(entry) => self.push(self.problem(entry, &reason.found).with_remedy(&reason.next)),
                None => others.push(reason),
            }
        }
        if self.should_stream() && !self.is_kept_stopped() {
            match self.evidence.streams(report.node) {
                Answer::No => return self.not_streaming(&others),
                Answer::Unknown => self.add_unknown(problem::NOT_OBSERVED, ""),
                Answer::Yes => {}
            }
        }
        // The check can be one of a newer agent, which the catalog lacks.
        let name = self.evidence.state.name_of(report.node);
        self.found.extend(others.into_iter().map(|reason| Problem {
            id: reason.id.clone(),
            severity: Severity::Warning,
            node: Some(report.node),
            summary: format!("{name} reports a blocked check in \"pgctl explain\""),
            cause: reason.found.clone(),
            remedy: reason.next.clone(),
        }));
    }

    /// Returns whether the server stays stopped until an operator acts, which another problem says.
    fn is_kept_stopped(&self) -> bool {
        let keeps_data = |it: &Reason| !it.open && it.id == check::OUTSIDE_WRITES_ARE_KEPT.id;
        self.evidence.state.fenced.contains_key(&self.report.node)
            || self.report.explain.iter().any(keeps_data)
    }

    fn not_streaming(&mut self, blocked: &[&Reason]) {
        let pg = self.report.pg.as_ref();
        let mut causes =
            Vec::from_iter(pg.map(|pg| format!("PostgreSQL is {}", describe_server(&pg.server))));
        causes.extend(blocked.iter().map(|reason| reason.found.clone()));
        causes.extend(pg.and_then(|pg| pg.diverged.clone()));
        causes.extend(pg.and_then(|pg| pg.last_error.clone()));
        causes.dedup();
        let problem = self.problem(problem::NOT_STREAMING, &causes.join("; "));
        // Between two attempts, no check is blocked.
        let remedy = match (blocked.first(), pg.and_then(|pg| pg.last_error.as_ref())) {
            (Some(check), _) => check.next.clone(),
            (None, Some(_)) => "Fix this error. The agent retries automatically.".to_owned(),
            (None, None) => problem.remedy.clone(),
        };
        self.push(problem.with_remedy(remedy));
    }

    fn takeover_checks(&mut self) {
        let report = self.report;
        let Some(readiness) = &report.readiness else {
            let cause = format!("its agent has version {}", report.agent_version);
            return self.add_unknown(problem::OLDER_AGENT, &cause);
        };
        for (check, cause, remedy) in readiness.failures() {
            self.push(self.problem(check.problem(), cause).with_remedy(remedy));
        }
        let unknowns: Vec<String> = readiness
            .unknowns()
            .map(|(check, why)| format!("{}: {why}", check.name()))
            .collect();
        if !unknowns.is_empty() && !self.is_kept_stopped() {
            self.add_unknown(problem::TAKEOVER_UNKNOWN, &unknowns.join("; "));
        }
    }

    /// Reports a running standby whose replay is paused, or that would take over with outdated settings.
    fn standby(&mut self) {
        let (evidence, report) = (self.evidence, self.report);
        let Some(pg) = report.pg.as_ref().filter(|_| self.should_stream()) else {
            return;
        };
        let Server::Standby(standby) = &pg.server else {
            return;
        };
        if standby.replay_paused && evidence.passes(report.node, Check::Replay) != Answer::No {
            self.add(problem::REPLAY_PAUSED, "");
        }
        let Some(primary) = comparable_primary(evidence, report) else {
            return;
        };
        let mut pending = pg.pending_restart.clone();
        pending.retain(|setting| !primary.pending_restart.contains(setting));
        if !pending.is_empty() {
            self.add(problem::RESTART_PENDING, &pending.join(", "));
        }
    }

    /// Reports the fencing mechanisms without which the node cannot be primary. The others are optional.
    fn fencing(&mut self) {
        let report = self.report;
        let guard = report.fencing.as_ref().map(|fencing| &fencing.guard);
        if let Some(guard) = guard.filter(|guard| guard.state == FenceLayerState::Missing) {
            self.add(problem::GUARD_MISSING, &guard.detail);
        }
        let watchdog = report.watchdog.as_ref();
        if let Some(watchdog) = watchdog.filter(|it| it.required && it.state == WatchdogState::Absent) {
            self.add(problem::WATCHDOG_MISSING, &watchdog.detail);
        }
    }

    fn archiving(&mut self) {
        let (evidence, report) = (self.evidence, self.report);
        let Some(archive) = &report.archive else {
            let mut reports = evidence.reports.keys().filter_map(|node| evidence.report(*node));
            if report.pg.is_some() && reports.any(|other| other.archive.is_some()) {
                self.add(problem::NO_REPOSITORY, "");
            }
            return;
        };
        self.repository_access(archive);
        if let Some(error) = &archive.command_error {
            self.add(
                problem::ARCHIVE_COMMAND_FAILS,
                &format!("{error}; files waiting: {}", archive.ready),
            );
        }
        // A failing command already explains the delay, unless the agent has an archiving error of its own.
        let is_explained = archive.command_error.is_some() && archive.archiving_error.is_none();
        if !is_explained {
            self.archiving_delay(archive);
        }
    }

    fn repository_access(&mut self, archive: &ArchiveReport) {
        if archive.lacks_key {
            self.add(problem::REPOSITORY_KEY_MISSING, "");
        } else if !archive.repository_errors.is_empty() {
            self.add(
                problem::REPOSITORY_UNUSABLE,
                &archive.repository_errors.join("; "),
            );
        } else if let Some(error) = &archive.record_error {
            self.add(problem::CONFIGURATION_NOT_STORED, error);
        }
    }

    /// Reports WAL that has waited too long to be archived. The limit is lower after an error.
    fn archiving_delay(&mut self, archive: &ArchiveReport) {
        let (limit, cause) = match &archive.archiving_error {
            Some(error) => (FAILING_ARCHIVER_DELAY, error.as_str()),
            None if archive.failed > 0 => (
                DELAY_AFTER_ERRORS,
                "WAL has waited for over a minute, after errors",
            ),
            None => (ARCHIVER_DELAY, "WAL has waited for over 5 minutes"),
        };
        if archive.backlog_unknown {
            self.add(
                problem::ARCHIVING_LATE,
                "the agent has not counted the waiting files for over a minute",
            );
        } else if archive.oldest_ready_ms.map(Duration::from_millis) > Some(limit) {
            self.add(
                problem::ARCHIVING_LATE,
                &format!("{cause}; files waiting: {}", archive.ready),
            );
        }
    }
}

/// Returns whether a check in the node's report is blocked, and is neither harmless nor reported elsewhere.
fn is_problem(report: &NodeReport, reason: &Reason) -> bool {
    if reason.open || HARMLESS_CHECKS.contains(&reason.id.as_str()) {
        return false;
    }
    // One slow observation of a loaded server is harmless. The probes show whether it lasts.
    let answers_probes = report.pg.as_ref().is_some_and(|pg| pg.probes.none_late());
    if reason.id == check::SERVER_ANSWERS.id && answers_probes {
        return false;
    }
    // The agent also lists its failed takeover checks here. Those are reported from their results.
    let mut takeover_failures = report.readiness.iter().flat_map(Readiness::failures);
    !takeover_failures.any(|(_, cause, _)| cause == reason.found)
}

/// Returns the primary's observation if its settings can be compared with those of `standby`: both servers have applied
/// the same settings, and no rolling restart is in progress.
fn comparable_primary<'a>(evidence: &Evidence<'a>, standby: &NodeReport) -> Option<&'a PgObservation> {
    let settings_version = |report: &NodeReport| report.progress.and_then(|it| it.settings_version);
    let primary = evidence.holder_report()?;
    if evidence.state.restart.is_some() || settings_version(primary) != settings_version(standby) {
        return None;
    }
    primary
        .pg
        .as_ref()
        .filter(|pg| matches!(pg.server, Server::Primary(_)))
}
