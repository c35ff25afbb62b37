//! Describes what the other voters have measured of the primary's service.

use super::availability::{outage, unknown};
use super::{Evidence, Problem, Severity};
use agent_core::catalog::problem;
use agent_core::ids::NodeId;
use agent_core::probe_results::ProbeStatus;
use agent_core::service::{Service, ServiceReport, applications_commit, judge, majority_finds, measurements};
use agent_core::view::NodeReport;

fn reports<'a>(evidence: &Evidence<'a>) -> Vec<&'a NodeReport> {
    let nodes = evidence.responding().into_iter();
    nodes.filter_map(|node| evidence.report(node)).collect()
}

fn seconds(ms: u64) -> String {
    format!("{}.{} s", ms / 1_000, ms % 1_000 / 100)
}

/// Returns each observer with the time for which its probe was overdue, and the window, in milliseconds.
pub(crate) fn overdue_shares(evidence: &Evidence<'_>) -> Vec<(NodeId, u64, u64)> {
    let (reports, window_ms) = (reports(evidence), evidence.state.settings.service_window_ms());
    let measured = measurements(evidence.state, &reports).filter(|(_, service)| service.rejection.is_none());
    measured
        .map(|(node, service)| (node, service.overdue_ms, window_ms))
        .collect()
}

/// Lists what each observer has waited for.
fn describe(evidence: &Evidence<'_>, reports: &[&NodeReport]) -> String {
    let window = seconds(evidence.state.settings.service_window_ms());
    let describe = |(node, service): (NodeId, &ServiceReport)| {
        let (name, overdue) = (evidence.state.name_of(node), seconds(service.overdue_ms));
        let error = service.is_overdue.then(|| format!(" ({})", service.probe.why));
        format!(
            "the probe from {name} was overdue for {overdue} of the last {window}{}",
            error.unwrap_or_default()
        )
    };
    Vec::from_iter(measurements(evidence.state, reports).map(describe)).join("; ")
}

/// Checks that other machines can log in to the primary and commit.
pub(super) fn check(evidence: &Evidence<'_>, holder: NodeId) -> Result<(), Problem> {
    let (state, reports) = (evidence.state, reports(evidence));
    let name = state.name_of(holder);
    let observers = || measurements(state, &reports).map(|(_, service)| service);
    let advice = format!("Check the network, the firewall, the disk and the server log of {name}.");
    let is_failing = |service: &ServiceReport| {
        service.probe.silent_ms >= state.settings.service_window_ms() / 3 && service.control_works
    };
    let problem = if judge(state, &reports) == Service::Unable {
        let remedy = match observers().find_map(|service| service.obstacle.as_ref()) {
            Some(obstacle) => format!("{advice} It is not replaced, because {obstacle}."),
            None => format!("Wait for the failover. {advice}"),
        };
        outage(format!(
            "other machines cannot log in and commit on primary {name}"
        ))
        .with_remedy(remedy)
    } else if observers().next().is_some()
        && observers().all(is_failing)
        && !applications_commit(state, &reports)
    {
        // Clients may have another route than the observers.
        unknown(format!(
            "no other node can commit on primary {name} at the moment"
        ))
        .with_remedy(advice)
    } else {
        return Ok(());
    };
    Err(problem.with_cause(describe(evidence, &reports)))
}

/// Returns the problem of a primary that serves, but slowly or only some clients, or that cannot be measured.
pub(super) fn problem(evidence: &Evidence<'_>) -> Option<Problem> {
    let (state, reports) = (evidence.state, reports(evidence));
    let holder = state.holder?;
    let probes = evidence.pg(holder).map(|pg| &pg.probes);
    let disks = probes.iter().flat_map(|probes| &probes.disks);
    let disk = disks
        .map(|disk| &disk.write_probe)
        .max_by_key(|probe| probe.slow_ms);
    // The first of these that is slow names the likely resource.
    let local: [(&str, &str, Option<&ProbeStatus>); 3] = [
        ("its disk", "a write to its disk", disk),
        (
            "its WAL writes",
            "a local commit",
            probes.map(|probes| &probes.commit),
        ),
        (
            "its CPU, memory or catalog locks",
            "a local login",
            probes.map(|probes| &probes.fresh),
        ),
    ];
    let slow = local
        .iter()
        .filter_map(|(resource, what, probe)| Some((*resource, *what, probe.as_ref()?.slow_ms?)));
    let window_ms = state.settings.service_window_ms();
    let is_slow = |service: &ServiceReport| {
        service.has_doubts && service.control_works && service.overdue_ms >= window_ms / 5
    };
    let is_slow_remotely = majority_finds(state, &reports, is_slow);
    // A slow volume that neither commits nor logins wait for does not slow the clients.
    let is_slow_locally =
        slow.clone().count() > usize::from(disk.is_some_and(|probe| probe.slow_ms.is_some()));
    if (is_slow_locally || is_slow_remotely) && check(evidence, holder).is_ok() {
        let is_late = probes.is_some_and(|probes| !probes.none_late());
        // A local probe that is still running has not shown whether it is slow.
        let remote = match is_late {
            true => "the server or its disk",
            false => "its network or firewall, or its logins",
        };
        let resource = slow.clone().next().map_or(remote, |(resource, ..)| resource);
        let resource = if probes.is_some_and(|it| it.is_cpu_bound) {
            "its CPU load"
        } else {
            resource
        };
        let times = slow.map(|(_, what, ms)| format!("{what} took up to {}", seconds(ms)));
        let cause = Vec::from_iter(times.chain(is_slow_remotely.then(|| describe(evidence, &reports))));
        let problem = evidence.problem(holder, problem::PRIMARY_IS_SLOW);
        let problem = problem.followed_by(&format!(", probably because of {resource}"));
        return Some(problem.with_cause(cause.join("; ")));
    }
    let (observer, error) = measurements(state, &reports).find_map(|(node, service)| {
        let failure = (service.probe.silent_ms >= window_ms).then_some(&service.probe.why);
        Some((node, service.rejection.as_ref().or(failure)?))
    })?;
    let problem = evidence.problem(observer, problem::SERVICE_IS_UNKNOWN);
    let problem = problem.followed_by(&format!(" {}", state.name_of(holder)));
    Some(problem.with_cause(error).with_severity(Severity::Unknown))
}
