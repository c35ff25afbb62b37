//! Plans a rolling restart: selects and orders the servers, from reports that reflect the current settings.
//!
//! With `--pending`, a node is left out only on evidence: its settings and binaries were inspected after the request
//! arrived. Any other node is reported as unconfirmed.
//!
//! A member's `lowered` lists the parameters, such as `max_connections`, that await a restart with a lower value. A
//! standby cannot run with a lower value than its primary, so the primary then restarts first. The `holder` is the
//! primary.

use crate::{cluster_status, errors};
use agent_core::cluster::{MemberKind, RestartCandidate, RestartPlan, RestartSelection};
use agent_core::ids::NodeId;
use agent_core::view::{ClusterView, NodeReport, Progress, Server};
use agent_ports::{Consensus, Overview};
use proto::control::Member;
use proto::procedure as wire;
use std::time::Duration;
use tokio::time::Instant;
use tonic::Status;

const POLL: Duration = Duration::from_millis(100);
/// How long to wait for every node to report that it has applied the current settings and inspected its server.
const SETTINGS_TIMEOUT: Duration = Duration::from_secs(12);
/// Agents that support this feature level report the age of their pending restarts.
const INSPECTION_LEVEL: u64 = 4;
/// The age of a report excludes its time in transit, so the report can be this much older.
const REPORT_TRANSIT: Duration = Duration::from_millis(500);

/// Returns the plan once every selected node has confirmed the current settings, or after `SETTINGS_TIMEOUT`.
pub(super) async fn plan(
    consensus: &dyn Consensus,
    overview: &dyn Overview,
    request: &wire::PlanRestartRequest,
) -> Result<wire::RestartPlan, Status> {
    let started = Instant::now();
    loop {
        let waited = started.elapsed();
        let mut members = cluster_status::cluster(consensus, overview).members;
        if members.is_empty() {
            return Err(Status::unavailable("this agent is starting up"));
        }
        members.retain(|member| member.kind != MemberKind::Witness.name());
        if let Some(name) = request
            .nodes
            .iter()
            .find(|name| !members.iter().any(|member| member.name == **name))
        {
            let message = format!("{name:?} is not a data node");
            return Err(errors::invalid("not-a-data-node", message, "Run \"pgctl list\"."));
        }
        let mut plan = plan_for(&members, &overview.view(), request, waited);
        if plan.unconfirmed.is_empty() || waited >= SETTINGS_TIMEOUT {
            // A node that restarts anyway applies whatever else is pending.
            plan.unconfirmed.retain(|name| !plan.nodes.contains(name));
            return Ok(plan);
        }
        tokio::time::sleep(POLL).await;
    }
}

/// Plans the restart of `members`, which are the data nodes. `waited` is the time since the request arrived.
fn plan_for(
    members: &[Member],
    view: &ClusterView,
    request: &wire::PlanRestartRequest,
    waited: Duration,
) -> wire::RestartPlan {
    let candidates: Vec<_> = members.iter().map(candidate).collect();
    let selection = RestartSelection {
        nodes: &request.nodes,
        only_pending: request.pending,
        in_place: request.in_place,
    };
    let plan = RestartPlan::new(&candidates, &selection);
    let primary = members
        .iter()
        .find(|member| Some(&member.name) == plan.primary.as_ref());
    let unconfirmed = members
        .iter()
        .filter(|member| is_unconfirmed(member, view, request, waited));
    wire::RestartPlan {
        lowered: primary.map(|member| member.lowered.clone()).unwrap_or_default(),
        unconfirmed: unconfirmed.map(|member| member.name.clone()).collect(),
        overridden: overridden_everywhere(members),
        nodes: plan.nodes,
        primary: plan.primary.unwrap_or_default(),
        in_place: plan.in_place,
    }
}

fn candidate(member: &Member) -> RestartCandidate<String> {
    // A silent node cannot be restarted, whatever it reported last.
    let is_silent = member
        .report_age_ms
        .is_some_and(|age| Duration::from_millis(age) > Progress::MAX_AGE);
    RestartCandidate {
        node: member.name.clone(),
        is_primary: member.holder,
        has_pending_restart: !member.pending_restart.is_empty() && !is_silent,
        has_lowered: !member.lowered.is_empty(),
    }
}

/// Returns whether `member` is selected, but its report cannot yet show whether a restart is pending.
fn is_unconfirmed(
    member: &Member,
    view: &ClusterView,
    request: &wire::PlanRestartRequest,
    waited: Duration,
) -> bool {
    let is_selected = request.nodes.is_empty() || request.nodes.contains(&member.name);
    // A fenced node runs no server.
    if !request.pending || !is_selected || member.fenced.is_some() {
        return false;
    }
    match view.reports.get(&NodeId(member.id)) {
        Some((_, report)) => !has_current_report(member, report_evidence_age(report), waited),
        None => true,
    }
}

/// Lists the cluster settings that have no effect, because every node overrides them.
fn overridden_everywhere(members: &[Member]) -> Vec<String> {
    let Some(first) = members.first() else {
        return Vec::new();
    };
    let mut names = first.overridden_settings.clone();
    names.retain(|name| name != "postgres.hba");
    names.retain(|name| {
        members
            .iter()
            .all(|member| member.overridden_settings.contains(name))
    });
    names
}

/// Returns how much older than `report` its list of pending restarts is; `None` if that list is unknown.
fn report_evidence_age(report: &NodeReport) -> Option<Duration> {
    let pg = report.pg.as_ref()?;
    match pg.server {
        // The next start applies everything.
        Server::NoData | Server::Down | Server::Busy { .. } => Some(Duration::ZERO),
        Server::Primary(_) | Server::Standby(_) if report.level < INSPECTION_LEVEL => Some(Duration::ZERO),
        _ if pg.server.answers_queries() => pg.pending_restart_age_ms.map(Duration::from_millis),
        _ => None,
    }
}

/// Whether `pending_restart` is reliable for a request that arrived `waited` ago. Earlier evidence may predate a package
/// update, or come from an agent that has since restarted with another `node.toml`.
fn has_current_report(member: &Member, evidence_age: Option<Duration>, waited: Duration) -> bool {
    let ages = member.report_age_ms.map(Duration::from_millis).zip(evidence_age);
    let is_after_request = ages.is_some_and(|(report, evidence)| report + evidence + REPORT_TRANSIT < waited);
    // `settings_applied` is `None` if the agent is too old to report it.
    is_after_request && member.settings_applied != Some(false)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_report_from_before_the_request_does_not_count() {
        let current = |applied, report_age_ms, evidence_age_ms: Option<u64>| {
            let member = Member {
                settings_applied: Some(applied),
                report_age_ms,
                ..Member::default()
            };
            has_current_report(
                &member,
                evidence_age_ms.map(Duration::from_millis),
                Duration::from_secs(1),
            )
        };
        assert!(current(true, Some(100), Some(100)));
        assert!(!current(true, Some(1_100), Some(0)));
        assert!(!current(true, None, Some(0)));
        assert!(!current(false, Some(100), Some(0)));
        assert!(
            !current(true, Some(100), Some(900)),
            "inspected before the request"
        );
        assert!(!current(true, Some(100), None), "never inspected");
    }

    #[test]
    fn the_primary_comes_last_unless_something_was_lowered() {
        let member = |name: &str, pending: &[&str], lowered: &[&str]| Member {
            name: name.to_owned(),
            holder: name == "n1",
            pending_restart: pending.iter().map(ToString::to_string).collect(),
            lowered: lowered.iter().map(ToString::to_string).collect(),
            ..Member::default()
        };
        let planned = |members: [Member; 3]| {
            let request = wire::PlanRestartRequest {
                pending: true,
                ..Default::default()
            };
            let plan = plan_for(&members, &ClusterView::default(), &request, Duration::ZERO);
            (plan.nodes.join(" "), plan.in_place)
        };
        let raised = ["n1", "n2", "n3"].map(|name| member(name, &["shared_buffers"], &[]));
        assert_eq!(planned(raised), ("n2 n3 n1".to_owned(), false));
        let lowered = ["max_connections"];
        let rest = [
            member("n1", &lowered, &lowered),
            member("n2", &[], &[]),
            member("n3", &[], &[]),
        ];
        assert_eq!(planned(rest), ("n1 n2 n3".to_owned(), true));
        let nothing = ["n1", "n2", "n3"].map(|name| member(name, &[], &[]));
        assert_eq!(planned(nothing), (String::new(), false));
    }
}
