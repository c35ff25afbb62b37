//! Finds the problems of a primary that is slow or unreachable for other machines.
//!
//! Every other voter is an *observer*: it probes the primary as a client would, and reports in a `ServiceReport` for
//! how much of a recent time *window* a response was overdue. When it has *doubts*, it also probes a standby as a
//! *control*. If the control works, the observer's own machine and network are not the cause.
//!
//! `holder` is the primary, which holds the lease. The verdict that can cause a failover comes from
//! `agent_core::service::judge`.

use super::availability::{outage, unknown};
use super::{Evidence, Problem, Severity};
use agent_core::catalog::problem;
use agent_core::ids::NodeId;
use agent_core::probe_results::ProbeResults;
use agent_core::service::{Service, ServiceReport, applications_commit, judge, majority_finds, measurements};
use agent_core::view::NodeReport;

/// An observer counts as failing once its probe has been unanswered for a third of the window.
const FAILING_WINDOW_DIVISOR: u64 = 3;
/// An observer finds the primary slow if responses were overdue for a fifth of the window.
const SLOW_WINDOW_DIVISOR: u64 = 5;

/// For how much of the window one observer's probe was overdue.
pub(crate) struct OverdueShare {
    pub observer: NodeId,
    pub overdue_ms: u64,
    pub window_ms: u64,
}

/// Returns the reports that are not outdated.
fn reports<'a>(evidence: &Evidence<'a>) -> Vec<&'a NodeReport> {
    let nodes = evidence.responding().into_iter();
    nodes.filter_map(|node| evidence.report(node)).collect()
}

fn seconds(ms: u64) -> String {
    format!("{}.{} s", ms / 1_000, ms % 1_000 / 100)
}

/// Returns the share of each observer whose probe the primary does not reject.
pub(crate) fn overdue_shares(evidence: &Evidence<'_>) -> Vec<OverdueShare> {
    let (reports, window_ms) = (reports(evidence), evidence.state.settings.service_window_ms());
    let measured = measurements(evidence.state, &reports).filter(|(_, service)| service.rejection.is_none());
    measured
        .map(|(node, service)| OverdueShare {
            observer: node,
            overdue_ms: service.overdue_ms,
            window_ms,
        })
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
    let advice = format!("Check the network, the firewall, the disk and the server log of {name}.");
    let problem = if judge(state, &reports) == Service::Unable {
        let obstacle = measurements(state, &reports).find_map(|(_, service)| service.obstacle.as_ref());
        let remedy = match obstacle {
            Some(obstacle) => format!("{advice} It is not replaced, because {obstacle}."),
            None => format!("Wait for the failover. {advice}"),
        };
        let summary = format!("other machines cannot log in and commit on primary {name}");
        outage(summary).with_remedy(remedy)
    } else if all_observers_fail(evidence, &reports) && !applications_commit(state, &reports) {
        // Clients may have another route than the observers.
        let summary = format!("no other node can commit on primary {name} at the moment");
        unknown(summary).with_remedy(advice)
    } else {
        return Ok(());
    };
    Err(problem.with_cause(describe(evidence, &reports)))
}

/// Returns whether there are observers, and each gets responses from its control but none from the primary.
fn all_observers_fail(evidence: &Evidence<'_>, reports: &[&NodeReport]) -> bool {
    let window_ms = evidence.state.settings.service_window_ms();
    let mut observers = measurements(evidence.state, reports).peekable();
    observers.peek().is_some()
        && observers.all(|(_, service)| {
            service.probe.silent_ms >= window_ms / FAILING_WINDOW_DIVISOR && service.control_works
        })
}

/// Returns the problem of a primary that serves, but slowly or only some clients, or that cannot be measured.
pub(super) fn problem(evidence: &Evidence<'_>) -> Option<Problem> {
    let holder = evidence.state.holder?;
    slow_primary(evidence, holder).or_else(|| unmeasured_primary(evidence, holder))
}

/// Reports a primary that its own agent or a majority of the voters finds slow, unless [`check`] reports it as failing.
fn slow_primary(evidence: &Evidence<'_>, holder: NodeId) -> Option<Problem> {
    let reports = reports(evidence);
    let probes = evidence.pg(holder).map(|pg| &pg.probes);
    let window_ms = evidence.state.settings.service_window_ms();
    let is_slow_remotely = majority_finds(evidence.state, &reports, |service| {
        service.has_doubts && service.control_works && service.overdue_ms >= window_ms / SLOW_WINDOW_DIVISOR
    });
    // `fresh` is the probe that opens a new session. A slow volume that neither commits nor logins wait for does not
    // slow the clients.
    let is_slow_locally = probes.is_some_and(|it| it.commit.slow_ms.is_some() || it.fresh.slow_ms.is_some());
    let is_slow = is_slow_locally || is_slow_remotely;
    if !is_slow || check(evidence, holder).is_err() {
        return None;
    }
    let slow = probes.map(slow_probes).unwrap_or_default();
    let mut causes: Vec<String> = slow.iter().map(SlowProbe::describe).collect();
    if is_slow_remotely {
        causes.push(describe(evidence, &reports));
    }
    let resource = likely_resource(probes, &slow);
    let problem = evidence.problem(holder, problem::PRIMARY_IS_SLOW);
    let problem = problem.followed_by(&format!(", probably because of {resource}"));
    Some(problem.with_cause(causes.join("; ")))
}

/// A probe that the primary's own agent has found slow.
struct SlowProbe {
    resource: &'static str,
    operation: &'static str,
    slow_ms: u64,
}

impl SlowProbe {
    fn describe(&self) -> String {
        format!("{} took up to {}", self.operation, seconds(self.slow_ms))
    }
}

/// Lists the slow local probes, beginning with the one that names the likely resource.
fn slow_probes(probes: &ProbeResults) -> Vec<SlowProbe> {
    let disk_ms = probes
        .disks
        .iter()
        .filter_map(|disk| disk.write_probe.slow_ms)
        .max();
    let disk = disk_ms.map(|slow_ms| SlowProbe {
        resource: "its disk",
        operation: "a write to its disk",
        slow_ms,
    });
    let commit = probes.commit.slow_ms.map(|slow_ms| SlowProbe {
        resource: "its WAL writes",
        operation: "a local commit",
        slow_ms,
    });
    let login = probes.fresh.slow_ms.map(|slow_ms| SlowProbe {
        resource: "its CPU, memory or catalog locks",
        operation: "a local login",
        slow_ms,
    });
    [disk, commit, login].into_iter().flatten().collect()
}

fn likely_resource(probes: Option<&ProbeResults>, slow: &[SlowProbe]) -> &'static str {
    if probes.is_some_and(|it| it.is_cpu_bound) {
        "its CPU load"
    } else if let Some(first) = slow.first() {
        first.resource
    } else if probes.is_some_and(|it| !it.none_late()) {
        // A local probe that is still running has not shown whether it is slow.
        "the server or its disk"
    } else {
        "its network or firewall, or its logins"
    }
}

/// Reports the first observer whose probe is rejected, or has had no response for the whole window.
fn unmeasured_primary(evidence: &Evidence<'_>, holder: NodeId) -> Option<Problem> {
    let (state, reports) = (evidence.state, reports(evidence));
    let window_ms = state.settings.service_window_ms();
    let (observer, error) = measurements(state, &reports).find_map(|(node, service)| {
        let failure = (service.probe.silent_ms >= window_ms).then_some(&service.probe.why);
        Some((node, service.rejection.as_ref().or(failure)?))
    })?;
    let problem = evidence.problem(observer, problem::SERVICE_IS_UNKNOWN);
    let problem = problem.followed_by(&format!(" {}", state.name_of(holder)));
    Some(problem.with_cause(error).with_severity(Severity::Unknown))
}
