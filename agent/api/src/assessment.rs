//! Collects the evidence for the cluster's assessment, and converts the result to protobuf. Every caller of the gRPC
//! API is authenticated, so causes and remedies are included.
//!
//! The *assessment* is the verdict on the cluster's health that `pgctl status` shows: its problems, the failures
//! (`losses`) that it would survive, and the state of its backups and replication slots. The *evidence* for it is the
//! replicated state and each node's last report. `wire` has the protobuf types.

use agent_core::catalog::{self, Entry, problem};
use agent_core::cluster::{ClusterState, ComparisonRecord, JobKind};
use agent_core::ids::NodeId;
use agent_core::view::ClusterView;
use agent_health::{
    Answer, Assessment, Backups, Evidence, Loss, Outcome, Problem, Severity, SlotStatus, Verdict,
};
use agent_ports::{Consensus, Overview};
use proto::control as wire;

/// The problems that a member's status already shows, in addition to its blocked health checks.
const SHOWN_IN_OTHER_FIELDS: [&Entry; 9] = [
    problem::TAKEOVER_POOLERS,
    problem::TAKEOVER_HOOKS,
    problem::TAKEOVER_VIRTUAL_IP,
    problem::NOT_RESPONDING,
    problem::NOT_STREAMING,
    problem::FENCED,
    problem::RESTART_PENDING,
    problem::GUARD_MISSING,
    problem::WATCHDOG_MISSING,
];

/// Pairs each node's last report with its age.
pub(super) fn evidence<'a>(
    state: &'a ClusterState,
    view: &'a ClusterView,
    consensus: &dyn Consensus,
    overview: &dyn Overview,
) -> Evidence<'a> {
    Evidence::new(state, consensus.node_id(), |node| {
        let (_, report) = view.reports.get(&node)?;
        Some((overview.report_age(node)?, &**report))
    })
}

pub(super) fn describe(state: &ClusterState, assessment: &Assessment) -> wire::Safety {
    let verdict = match assessment.verdict {
        Verdict::Safe => wire::Verdict::Safe,
        Verdict::Degraded => wire::Verdict::Degraded,
        Verdict::Unavailable => wire::Verdict::Unavailable,
        Verdict::Unknown => wire::Verdict::Unknown,
    };
    let availability = match assessment.available {
        Answer::Yes => wire::Availability::Available,
        Answer::No => wire::Availability::Unavailable,
        Answer::Unknown => wire::Availability::Unknown,
    };
    let recoverable = assessment.backups.recoverable();
    let backups = recoverable.iter().flat_map(|period| &period.backups);
    wire::Safety {
        verdict: verdict.into(),
        availability: availability.into(),
        available: assessment.available == Answer::Yes,
        warnings: assessment.warnings(),
        problems: assessment.problems.iter().map(|it| problem(state, it)).collect(),
        losses: assessment.losses.iter().map(loss).collect(),
        recoverable_from_unix_ms: recoverable.map(|period| period.from.0),
        recoverable_to_unix_ms: recoverable.and_then(|period| Some(period.to?.0)),
        backups_unix_ms: backups.map(|at| at.0).collect(),
        // A drill is a test restore of a backup.
        last_drill_unix_ms: assessment.last_drill.map(|at| at.0),
        comparisons: state.comparisons().map(comparison).collect(),
        slots: assessment
            .slots
            .iter()
            .flatten()
            .map(|it| slot(state, it))
            .collect(),
        slots_unknown: assessment.slots.is_none(),
        no_backup: assessment.backups == Backups::None,
        backups_as_of_unix_ms: assessment.backups.as_of().map(|at| at.0),
        last_backup_unix_ms: state.jobs.last_done.get(&JobKind::Backup).map(|it| it.ended.0),
    }
}

fn slot(state: &ClusterState, slot: &SlotStatus) -> wire::SlotStatus {
    wire::SlotStatus {
        name: slot.name.clone(),
        node: state.name_of(slot.node),
        copies: slot.copies.iter().map(|node| state.name_of(*node)).collect(),
        protected: slot.risk.is_none(),
        risk: slot.risk.clone().unwrap_or_default(),
        exposed: slot.is_exposed,
    }
}

/// Converts the result of the last comparison job for `subject`, which is the backups or one standby.
fn comparison((subject, record): (String, &ComparisonRecord)) -> wire::ComparisonStatus {
    wire::ComparisonStatus {
        subject,
        ended_unix_ms: record.ended.0,
        summary: record.summary.clone(),
        rotation_unix_ms: record.completed.map(|it| it.began.0),
        rotation_not_compared: record.completed.map(|it| it.not_compared),
    }
}

/// Returns the problems of `node` that no other field of its status shows, without the node's name.
pub(super) fn member_warnings(assessment: &Assessment, node: NodeId) -> Vec<String> {
    let is_shown = |id: &str| {
        catalog::node_problems()
            .chain(SHOWN_IN_OTHER_FIELDS)
            .any(|it| it.id == id)
    };
    let mut warnings = Vec::new();
    for problem in &assessment.problems {
        let is_warning_of_node = problem.node == Some(node) && problem.severity == Severity::Warning;
        if !is_warning_of_node || is_shown(&problem.id) {
            continue;
        }
        // The first word of the summary is the node's name.
        if let Some((_name, text)) = problem.summary.split_once(' ') {
            warnings.push(text.to_owned());
        }
    }
    warnings
}

fn problem(state: &ClusterState, problem: &Problem) -> wire::Problem {
    let severity = match problem.severity {
        Severity::Critical => wire::ProblemSeverity::Critical,
        Severity::Warning => wire::ProblemSeverity::Warning,
        Severity::Unknown => wire::ProblemSeverity::Unknown,
    };
    wire::Problem {
        id: problem.id.clone(),
        severity: severity.into(),
        node: problem.node.map(|node| state.name_of(node)).unwrap_or_default(),
        summary: problem.summary.clone(),
        cause: problem.cause.clone(),
        remedy: problem.remedy.clone(),
    }
}

fn loss(loss: &Loss) -> wire::Loss {
    let outcome = match loss.outcome {
        Outcome::Survives => wire::LossOutcome::Survives,
        Outcome::Unknown => wire::LossOutcome::Unknown,
        Outcome::AtRisk => wire::LossOutcome::AtRisk,
        Outcome::Stops => wire::LossOutcome::Stops,
    };
    wire::Loss {
        lost: loss.lost.clone(),
        survived: loss.outcome == Outcome::Survives,
        consequence: loss.consequence.clone(),
        outcome: outcome.into(),
    }
}
