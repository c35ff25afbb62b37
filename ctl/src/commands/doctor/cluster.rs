//! The part of `pgctl doctor` that comes from the agents: the problems that `pgctl status` shows, and advice on the
//! timing profile (a preset of the lease and failover timeouts).

use super::super::{CommandContext, safety};
use crate::checks::{CheckArgs, Finding, Severity};
use crate::failure::Failure;
use crate::globals::Globals;
use crate::member_fields::MemberFields;
use crate::server::unexpected_result;
use agent_core::timing::TimingProfile;
use agent_core::view::MemberState;
use pg_formats::SystemId;
use proto::control::{Cluster, Member, Problem, ProblemSeverity};

/// Returns the server's system identifier if pgctl manages it. The agent sets `pgctl.clients` on every such server.
const MANAGED_SERVER: &str = "SELECT system_identifier FROM pg_control_system()
     WHERE current_setting('pgctl.clients', true) IS NOT NULL";
/// A shorter measurement of the delays between the agents says little about their worst case.
const MIN_MEASUREMENT_MINUTES: u64 = 10;

/// What the agents report about the cluster of the server that is being checked.
pub(super) enum ClusterStatus {
    /// The server belongs to no cluster, or it was specified explicitly and the agents at hand are not its own.
    NotApplicable,
    /// The agents could not be asked.
    Unknown(Failure),
    Known(Box<Cluster>),
}

/// Asks the agents about the cluster of the server that is being checked.
///
/// # Errors
/// Fails if the server is unreachable.
pub(super) async fn status(
    ctx: impl FnOnce() -> Result<CommandContext, Failure>,
    globals: &Globals,
    args: &CheckArgs,
) -> Result<ClusterStatus, Failure> {
    let rows = crate::checks::query(&args.connect(globals).await?, MANAGED_SERVER).await;
    let system_id = match rows {
        Ok(rows) => match rows.optional_value::<SystemId>().map_err(unexpected_result)? {
            Some(SystemId(id)) => Some(id.to_string()),
            None => return Ok(ClusterStatus::NotApplicable),
        },
        // The query fails if its function was revoked. Then nothing is known about the server's cluster.
        Err(_) => None,
    };
    let status = async { safety::settled_cluster(&ctx()?.session).await }.await;
    let is_local = !args.has_connection_string();
    // Decide whether the agents' answer, or their failure to answer, concerns this server.
    let is_relevant = match (&status, system_id) {
        (Ok(cluster), Some(system_id)) => cluster.system_id == system_id,
        // Without both identifiers, only this machine's server is assumed to belong to the default agents.
        (Ok(_), None) | (Err(_), Some(_)) => is_local,
        // Nothing suggests that the server has a cluster.
        (Err(_), None) => false,
    };
    Ok(match status {
        _ if !is_relevant => ClusterStatus::NotApplicable,
        Ok(cluster) => ClusterStatus::Known(Box::new(cluster)),
        Err(failure) => ClusterStatus::Unknown(failure),
    })
}

pub(super) fn findings(status: &ClusterStatus) -> Vec<Finding> {
    let finding = |severity, evidence: String, hint: &str| Finding {
        id: "cluster",
        severity,
        database: None,
        evidence: limits::one_line(&evidence),
        mend: match hint {
            "" => "Run \"pgctl status\".".to_owned(),
            hint => limits::one_line(hint),
        },
    };
    match status {
        ClusterStatus::NotApplicable => Vec::new(),
        ClusterStatus::Unknown(failure) => {
            // A user without credentials for the agents can still check the server.
            let severity = match failure {
                Failure::Unreachable { .. } => Severity::Warning,
                _ => Severity::Note,
            };
            let evidence = format!("could not check the cluster: {}", failure.message());
            vec![finding(severity, evidence, "")]
        }
        ClusterStatus::Known(cluster) => {
            let problems = cluster.safety.iter().flat_map(safety::problems);
            let findings = problems.map(|problem| {
                let severity = severity(cluster, &problem);
                finding(severity, safety::with_cause(&problem), &problem.remedy)
            });
            findings.collect()
        }
    }
}

/// Rates a problem. It is only a note if it raises no alarm, or follows from the number of members.
fn severity(cluster: &Cluster, problem: &Problem) -> Severity {
    let mut warnings = cluster.safety.iter().flat_map(|safety| &safety.warnings);
    let is_by_design = match problem.id.as_str() {
        "loss-is-fatal" => cluster.members.len() < 3,
        "sync-degraded" => cluster.members.len() < 2,
        _ => false,
    };
    // `warnings` has the summaries of the problems that raise an alarm.
    let raises_alarm = warnings.any(|it| *it == problem.summary);
    match problem.severity() {
        ProblemSeverity::Critical => Severity::Danger,
        _ if is_by_design || !raises_alarm => Severity::Note,
        _ => Severity::Warning,
    }
}

/// Returns for how long the agent of `member` has measured the delays, or `None` if it is not measuring them.
fn measured_minutes(member: &Member) -> Option<u64> {
    if member.state() == Some(MemberState::Silent) || member.longest_silence_ms.is_none() {
        return None;
    }
    Some(member.uptime_s? / 60)
}

/// Recommends a timing profile, given the longest time for which one agent received nothing from another. An agent's
/// restart resets that measurement on all nodes.
pub(super) fn timing_advice(members: &[Member]) -> String {
    // `None` is less than any number, so one member without a measurement is enough.
    let minutes = members.iter().map(measured_minutes).min().flatten();
    let minutes = minutes.filter(|it| *it >= MIN_MEASUREMENT_MINUTES);
    let longest_ms = members
        .iter()
        .filter_map(|member| member.longest_silence_ms)
        .max();
    let (Some(minutes), Some(longest_ms)) = (minutes, longest_ms) else {
        return format!(
            "timing: no advice until all agents have measured each other for {MIN_MEASUREMENT_MINUTES} minutes"
        );
    };
    let fastest = TimingProfile::ALL
        .into_iter()
        .find(|profile| profile.tolerates(longest_ms));
    format!(
        "timing: the longest silence between agents was {longest_ms} ms, measured for at least {minutes} \
         minutes; {}",
        fastest.map_or_else(
            || "no profile tolerates twice that, unless it was a planned outage".to_owned(),
            |profile| format!(
                "the fastest profile that tolerates twice that is \"{}\"",
                profile.name()
            )
        )
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    fn member(longest_silence_ms: Option<u64>, uptime_s: u64) -> Member {
        Member {
            longest_silence_ms,
            uptime_s: Some(uptime_s),
            ..Member::default()
        }
    }

    #[test]
    fn a_cluster_that_is_too_small_for_failover_gets_only_a_note() {
        let problem = Problem {
            id: "loss-is-fatal".to_owned(),
            ..Problem::default()
        };
        let rate = |members: usize| {
            let cluster = Cluster {
                members: vec![Member::default(); members],
                safety: Some(proto::control::Safety {
                    warnings: vec![problem.summary.clone()],
                    ..Default::default()
                }),
                ..Cluster::default()
            };
            severity(&cluster, &problem)
        };
        assert_eq!([rate(2), rate(3)], [Severity::Note, Severity::Warning]);
    }

    #[test]
    fn timing_advice_needs_measurements_and_leaves_margin() {
        for (ms, advice) in [
            (158, "\"lan-fastest\""),
            (233, "\"lan-fast\""),
            (234, "\"default\""),
            (584, "\"wan\""),
            (2_400, "no profile"),
        ] {
            assert!(timing_advice(&[member(Some(ms), 3_600)]).contains(advice), "{ms}");
        }
        for unmeasured in [member(None, 3_600), member(Some(0), 5)] {
            assert!(!timing_advice(&[member(Some(10), 3_600), unmeasured]).contains("profile"));
        }
    }
}
