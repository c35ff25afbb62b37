//! Plans a rolling restart: selects and orders the servers, from reports that reflect the current settings.
//!
//! A member's `lowered` lists the parameters, such as `max_connections`, that await a restart with a lower value. A
//! standby cannot run with a lower value than its primary, so the primary then restarts first. The `holder` is the
//! primary.

use crate::{cluster_status, errors};
use agent_core::cluster::{RestartCandidate, RestartPlan, RestartSelection};
use agent_ports::{Consensus, Overview};
use proto::control::Member;
use proto::procedure as wire;
use std::time::Duration;
use tokio::time::Instant;
use tonic::Status;

const POLL: Duration = Duration::from_millis(100);
/// How long to wait for every node to report that it has applied the current settings.
const SETTINGS_TIMEOUT: Duration = Duration::from_secs(10);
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
        members.retain(|member| member.kind != "witness");
        if let Some(name) = request
            .nodes
            .iter()
            .find(|name| !members.iter().any(|member| member.name == **name))
        {
            let message = format!("{name:?} is not a data node");
            return Err(errors::invalid("not-a-data-node", message, "Run \"pgctl list\"."));
        }
        let plan = plan_for(&members, request, waited);
        if plan.unconfirmed.is_empty() || waited >= SETTINGS_TIMEOUT {
            return Ok(plan);
        }
        tokio::time::sleep(POLL).await;
    }
}

/// Plans the restart of `members`, which are the data nodes. `waited` is the time since the request arrived.
fn plan_for(members: &[Member], request: &wire::PlanRestartRequest, waited: Duration) -> wire::RestartPlan {
    let candidate = |member: &Member| RestartCandidate {
        node: member.name.clone(),
        is_primary: member.holder,
        has_pending_restart: !member.pending_restart.is_empty(),
        has_lowered: !member.lowered.is_empty(),
    };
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
    // These are the selected nodes whose reports cannot yet show whether a restart is pending.
    let unconfirmed = members
        .iter()
        .filter(|member| request.nodes.is_empty() || request.nodes.contains(&member.name))
        .filter(|member| request.pending && !has_current_report(member, waited))
        .filter(|member| !member.maintenance && member.fenced.is_none());
    // A cluster setting that every node overrides has no effect, so the plan reports it.
    let is_overridden_everywhere = |name: &&String| {
        members
            .iter()
            .all(|member| member.overridden_settings.contains(name))
    };
    let overridden_on_first_member = members
        .iter()
        .take(1)
        .flat_map(|member| &member.overridden_settings);
    wire::RestartPlan {
        lowered: primary.map(|member| member.lowered.clone()).unwrap_or_default(),
        unconfirmed: unconfirmed.map(|member| member.name.clone()).collect(),
        overridden: overridden_on_first_member
            .filter(is_overridden_everywhere)
            .cloned()
            .collect(),
        nodes: plan.nodes,
        primary: plan.primary.unwrap_or_default(),
        in_place: plan.in_place,
    }
}

/// Whether `pending_restart` is reliable for a request that arrived `waited` ago. An earlier report may come from an
/// agent that has since restarted with another `node.toml`.
fn has_current_report(member: &Member, waited: Duration) -> bool {
    let age = member.report_age_ms.map(Duration::from_millis);
    let sent_after_request = age.is_some_and(|age| age + REPORT_TRANSIT < waited);
    // An agent that is too old to report `settings_applied` is not waited for.
    member
        .settings_applied
        .is_none_or(|applied| applied && sent_after_request)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_report_from_before_the_request_does_not_count() {
        let current = |applied, report_age_ms| {
            let member = Member {
                settings_applied: Some(applied),
                report_age_ms,
                ..Member::default()
            };
            has_current_report(&member, Duration::from_secs(1))
        };
        assert!(current(true, Some(100)));
        assert!(!current(true, Some(1_100)));
        assert!(!current(true, None));
        assert!(!current(false, Some(100)));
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
            let plan = plan_for(&members, &request, Duration::ZERO);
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
