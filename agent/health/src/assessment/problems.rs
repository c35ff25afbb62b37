//! Finds the current problems of the cluster: first those of each node (see `node`), then those that concern several
//! nodes or the cluster's own state.
//!
//! The evidence is the latest *report* of each node's agent. The constants in `problem` describe each kind of problem.
//! `state.holder` is the primary.

mod node;
mod standby_names;

use super::availability::standby_remedy;
use super::{Answer, Evidence, Problem, Severity};
use agent_core::catalog::problem;
use agent_core::cluster::{ProcedureKind, ProcedureState, SyncMode};
use agent_core::readiness::Check;
use agent_core::shared_config::differences;

/// Returns the problems of each node, then those of the whole cluster.
pub(super) fn find(evidence: &Evidence<'_>) -> Vec<Problem> {
    let mut problems = Vec::new();
    for node in evidence.state.members.keys() {
        match evidence.report(*node) {
            Some(report) => problems.extend(node::of_node(evidence, report)),
            None => problems.push(evidence.problem(*node, problem::NOT_RESPONDING)),
        }
    }
    problems.extend(differing_configuration(evidence));
    problems.extend(differing_checksums(evidence));
    problems.extend(standby_names::find(evidence));
    problems.extend(failing_majority(evidence));
    problems.extend(reduced_protection(evidence));
    problems.extend(procedures(evidence));
    problems.extend(super::limits::upgrade(evidence));
    problems
}

/// Returns what an agent without a majority can still see: its own disks, server and checks. One of these may be the
/// reason why the agents have no Raft leader.
pub(super) fn of_own_node(evidence: &Evidence<'_>) -> Vec<Problem> {
    let report = evidence.report(evidence.me);
    let mut problems = report.map_or_else(Vec::new, |report| node::of_node(evidence, report));
    problems.retain(|it| it.severity != Severity::Unknown);
    problems
}

/// Reports the shared keys of `node.toml` in which nodes differ.
fn differing_configuration(evidence: &Evidence<'_>) -> Vec<Problem> {
    let members = evidence.state.members.keys();
    let reported = members.filter_map(|node| Some((*node, evidence.report(*node)?.config.as_deref()?)));
    differences(evidence.state, &reported.collect())
        .into_iter()
        .map(|((node, other), keys)| {
            let (other, keys) = (evidence.state.name_of(other), Vec::from_iter(keys).join(", "));
            let problem = evidence.problem(node, problem::CONFIGURATION_DIFFERS);
            problem.followed_by(&format!(" {other} in {keys}"))
        })
        .collect()
}

fn differing_checksums(evidence: &Evidence<'_>) -> Vec<Problem> {
    let has_checksums = |node| Some(evidence.pg(node)?.control?.checksums);
    let Some(on_primary) = evidence.state.holder.and_then(has_checksums) else {
        return Vec::new();
    };
    let mut problems = Vec::new();
    for (node, member) in evidence.state.data_members() {
        if has_checksums(node).is_none_or(|on_node| on_node == on_primary) {
            continue;
        }
        let name = &member.name;
        let problem = evidence.problem(node, problem::CHECKSUMS_DIFFER);
        problems.push(if on_primary {
            let hint = format!("Enable them with pg_checksums, or run \"pgctl reinit {name}\".");
            problem.with_cause("it lacks them").with_remedy(hint)
        } else {
            let hint =
                format!("Run \"pgctl switchover --to {name}\", and then enable them on the former primary.");
            problem.with_cause("the primary lacks them").with_remedy(hint)
        });
    }
    problems
}

/// Reports that the current majority depends on failing state volumes. Those agents cannot record a change of the
/// cluster, and might not start again.
fn failing_majority(evidence: &Evidence<'_>) -> Option<Problem> {
    let responding = evidence.responding();
    let mut failing = responding.clone();
    failing.retain(|node| evidence.passes(*node, Check::StateVolume) == Answer::No);
    let healthy = &responding - &failing;
    let is_at_risk = !failing.is_empty() && !evidence.state.voters.is_majority(&healthy);
    let problem = Problem::new(problem::MAJORITY_AT_RISK).with_severity(Severity::Critical);
    is_at_risk.then(|| problem.followed_by(&format!(" {}", evidence.names(failing))))
}

/// Reports that failover or synchronous replication is not working as configured.
fn reduced_protection(evidence: &Evidence<'_>) -> Vec<Problem> {
    let state = evidence.state;
    let mut problems = Vec::new();
    if let Some(pause) = &state.pause {
        problems.push(Problem::new(problem::PAUSED).with_cause(&pause.reason));
    }
    let is_synchronous = state.settings.sync_mode != SyncMode::Async && !state.is_standby_cluster();
    // `k` is the number of standbys that each commit waits for.
    let is_reduced = state
        .sync_rule()
        .is_some_and(|it| it.k < state.required_standbys());
    if is_synchronous && is_reduced {
        problems.push(Problem::new(problem::SYNC_DEGRADED).with_remedy(standby_remedy(evidence)));
    }
    problems
}

/// Reports the procedures that have stopped until an operator acts.
fn procedures(evidence: &Evidence<'_>) -> Vec<Problem> {
    let state = evidence.state;
    let stopped = state.procedures.unfinished().filter_map(|record| {
        let (status, id) = (state.procedure_status(record), record.id);
        // An upgrade normally waits for the operator before and after its cutover.
        let is_expected = record.key.kind == ProcedureKind::Upgrade && record.error.is_none();
        let remedy = match record.key.kind {
            ProcedureKind::Rollout => {
                "Fix the cause and run \"pgctl ddl resume\", or run \"pgctl ddl abort\".".to_owned()
            }
            ProcedureKind::Upgrade => "Run \"pgctl upgrade status\", and follow its hint.".to_owned(),
            ProcedureKind::Restore => "Run \"pgctl restore --status\", and follow its hint.".to_owned(),
            _ => format!("Fix the cause. \"pgctl procedure show {id}\" shows the procedure's steps."),
        };
        let problem = Problem::new(problem::NEEDS_OPERATOR)
            .with_summary(format!(
                "procedure {id} ({}) needs an operator",
                record.key.kind.name()
            ))
            .with_cause(record.error.as_ref().map_or(&status.detail, |it| &it.message))
            .with_remedy(remedy);
        (status.state == ProcedureState::NeedsOperator && !is_expected).then_some(problem)
    });
    stopped.collect()
}
