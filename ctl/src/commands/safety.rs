//! Fetches and formats the agents' assessment of the cluster: whether it is available, its problems, which failures it
//! survives, and its recovery window. Nothing is judged here.
//!
//! The *verdict* sums up that assessment as safe, degraded, unavailable or unknown. A *drill* is a test restore. A
//! *comparison* checks a restored backup or a standby against the primary. It may cover only some tables, so a
//! *rotation* is a series of comparisons that covers all.

mod nagios;

pub(super) use nagios::check;

use crate::failure::Failure;
use crate::session::Session;
use crate::wall_time::utc;
use agent_core::catalog::problem::PRIMARY_READ_ONLY;
use proto::control::{Availability, Cluster, Loss, LossOutcome, Problem, ProblemSeverity, Safety, Verdict};
use std::time::{Duration, Instant};

/// How long each further agent may take to give a better answer.
const OTHER_AGENT_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a check waits for missing evidence, as after an agent's start or the election of a Raft leader.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(4);
const SETTLE_INTERVAL: Duration = Duration::from_millis(250);

/// Returns the cluster status. If the first agent does not know whether the cluster is available, as when it is
/// isolated, the others are asked too.
pub(super) async fn cluster(session: &Session) -> Result<Cluster, Failure> {
    let is_known = |cluster: &Cluster| availability(cluster) != Availability::Unknown;
    let first = session.cluster().await?;
    if is_known(&first) {
        return Ok(first);
    }
    for agent in session.each_agent() {
        if let Ok(Ok(other)) = tokio::time::timeout(OTHER_AGENT_TIMEOUT, agent.cluster()).await
            && other.cluster_id == first.cluster_id
            && is_known(&other)
        {
            return Ok(other);
        }
    }
    Ok(first)
}

/// Like [`cluster`], but waits briefly until availability is known.
pub(super) async fn cluster_for_check(session: &Session) -> Result<Cluster, Failure> {
    poll_while(session, |cluster| availability(cluster) == Availability::Unknown).await
}

/// Like [`cluster`], but waits briefly until the verdict is known and the synchronous set has stopped changing.
pub(super) async fn settled_cluster(session: &Session) -> Result<Cluster, Failure> {
    poll_while(session, |cluster| {
        verdict(cluster) == Verdict::Unknown || cluster.sync.as_ref().is_some_and(|sync| sync.changing)
    })
    .await
}

/// Like [`cluster`], but waits briefly while `is_unsettled` holds.
pub(super) async fn poll_while(
    session: &Session,
    is_unsettled: impl Fn(&Cluster) -> bool,
) -> Result<Cluster, Failure> {
    let begun = Instant::now();
    loop {
        let cluster = cluster(session).await?;
        if !is_unsettled(&cluster) || begun.elapsed() >= SETTLE_TIMEOUT {
            return Ok(cluster);
        }
        tokio::time::sleep(SETTLE_INTERVAL).await;
    }
}

pub(super) fn availability(cluster: &Cluster) -> Availability {
    let safety = cluster.safety.as_ref();
    safety.map_or(Availability::Unspecified, Safety::availability)
}

/// Returns the verdict. An older agent sends only whether the cluster is available, and its warnings.
pub(super) fn verdict(cluster: &Cluster) -> Verdict {
    let Some(safety) = &cluster.safety else {
        return Verdict::Unspecified;
    };
    match safety.verdict() {
        Verdict::Unspecified if !safety.available => Verdict::Unavailable,
        Verdict::Unspecified if safety.warnings.is_empty() => Verdict::Safe,
        Verdict::Unspecified => Verdict::Degraded,
        verdict => verdict,
    }
}

/// Returns the problems. An older agent sends only their summaries.
pub(super) fn problems(safety: &Safety) -> Vec<Problem> {
    if !safety.problems.is_empty() {
        return safety.problems.clone();
    }
    let problem = |summary: &String| Problem {
        summary: summary.clone(),
        ..Problem::default()
    };
    safety.warnings.iter().map(problem).collect()
}

/// Returns a problem's summary, followed by its cause.
pub(super) fn with_cause(problem: &Problem) -> String {
    match problem.cause.as_str() {
        "" => problem.summary.clone(),
        cause => format!("{}: {cause}", problem.summary),
    }
}

fn critical_problem(cluster: &Cluster) -> Option<&Problem> {
    let mut problems = cluster.safety.iter().flat_map(|safety| &safety.problems);
    problems.find(|problem| problem.severity() == ProblemSeverity::Critical)
}

/// Returns the end of the headline of an available cluster that is not safe.
pub(super) fn verdict_note(cluster: &Cluster) -> Option<&'static str> {
    match verdict(cluster) {
        Verdict::Degraded => Some("DEGRADED"),
        Verdict::Unknown if availability(cluster) == Availability::Available => {
            Some("fault tolerance UNKNOWN")
        }
        _ => None,
    }
}

/// Returns whether the primary serves clients, even if an operator has made it read-only.
pub(super) fn primary_is_open(cluster: &Cluster) -> bool {
    cluster.writable || critical_problem(cluster).is_some_and(|problem| problem.id == PRIMARY_READ_ONLY.id)
}

/// Describes what an open primary accepts.
pub(super) fn accepted_work(cluster: &Cluster) -> &'static str {
    match cluster.writable {
        true => "writes",
        false => "only reads (\"default_transaction_read_only\" is on)",
    }
}

/// Implements `status --check`.
pub(super) fn require_writable(cluster: &Cluster) -> Result<(), Failure> {
    let name = &cluster.name;
    let (id, message) = match critical_problem(cluster) {
        None if cluster.writable => return Ok(()),
        Some(_) if cluster.writable => (
            "writes-at-risk",
            format!("writes to cluster \"{name}\" are at risk"),
        ),
        _ if availability(cluster) == Availability::Unknown => (
            "not-writable",
            format!("could not determine whether cluster \"{name}\" accepts writes"),
        ),
        _ => (
            "not-writable",
            format!("cluster \"{name}\" does not accept writes"),
        ),
    };
    let mut problems = cluster.safety.iter().flat_map(|safety| &safety.problems);
    let (message, hint) = match problems.find(|it| it.severity() != ProblemSeverity::Warning) {
        Some(problem) => (format!("{message}: {}", problem.summary), problem.remedy.clone()),
        None => (message, "Run \"pgctl explain\".".to_owned()),
    };
    Err(Failure::Refused {
        id: id.to_owned(),
        message,
        hint,
    })
}

/// How much of each problem to show.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Detail {
    Summaries,
    Causes,
}

fn loss_label(loss: &Loss) -> &'static str {
    match loss.outcome() {
        _ if loss.survived => "survives loss of",
        LossOutcome::AtRisk => "at risk without",
        LossOutcome::Unknown => "unknown without",
        _ => "stops without",
    }
}

/// Returns a labeled line for each problem, and for each of its details.
pub(super) fn problem_facts(safety: &Safety, detail: Detail) -> Vec<(&'static str, String)> {
    let mut facts = Vec::new();
    for problem in problems(safety) {
        let label = match problem.severity() {
            ProblemSeverity::Critical => "CRITICAL",
            ProblemSeverity::Unknown => "UNKNOWN",
            ProblemSeverity::Warning | ProblemSeverity::Unspecified => "WARNING",
        };
        facts.push((label, problem.summary));
        let details = [("  cause", problem.cause), ("  hint", problem.remedy)].into_iter();
        facts.extend(details.filter(|(_, text)| detail == Detail::Causes && !text.is_empty()));
    }
    facts
}

/// What the failures on one line have in common. The order of the fields sorts the survivable ones first.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct LossGroup<'a> {
    is_fatal: bool,
    label: &'static str,
    consequence: &'a str,
}

impl<'a> LossGroup<'a> {
    fn of(loss: &'a Loss) -> LossGroup<'a> {
        LossGroup {
            is_fatal: !loss.survived,
            label: loss_label(loss),
            consequence: &loss.consequence,
        }
    }
}

/// Returns a labeled line for each failure of a node or site. Failures with the same consequence share one line.
pub(super) fn loss_facts(safety: &Safety) -> Vec<(&'static str, String)> {
    let mut facts = Vec::new();
    // Each entry of `losses` is a hypothetical failure: what is lost, whether the cluster survives, and the result.
    let mut groups: Vec<LossGroup<'_>> = safety.losses.iter().map(LossGroup::of).collect();
    groups.sort_unstable();
    groups.dedup();
    for LossGroup {
        label, consequence, ..
    } in groups
    {
        let lost = safety
            .losses
            .iter()
            .filter(|loss| loss.consequence == consequence && loss_label(loss) == label);
        let lost: Vec<&str> = lost.map(|loss| loss.lost.as_str()).collect();
        facts.push((label, format!("{}: {consequence}", lost.join(" or "))));
    }
    facts
}

fn recovery_window(safety: &Safety) -> Option<String> {
    // Round inward, so that both times are possible targets.
    let from = safety.recoverable_from_unix_ms?.next_multiple_of(1_000);
    let to = safety.recoverable_to_unix_ms.map(|to| to.max(from));
    let to = to.map_or_else(|| "the end of the archive".to_owned(), utc);
    Some(format!("from {} to {to}", utc(from)))
}

fn describe_recovery_window(safety: &Safety) -> String {
    match (recovery_window(safety), safety.backups_as_of_unix_ms) {
        (Some(period), Some(at)) => format!("unknown; at {}: {period}", utc(at)),
        (Some(period), None) => period,
        (None, _) if safety.no_backup => "nothing: there is no backup".to_owned(),
        (None, _) => "unknown: the primary has not listed the backups".to_owned(),
    }
}

/// Returns labeled lines for the recovery window, the last backup, the last restore drill and the comparisons.
pub(super) fn backup_facts(safety: &Safety) -> Vec<(&'static str, String)> {
    let mut facts = vec![("recoverable", describe_recovery_window(safety))];
    let last = safety
        .backups_unix_ms
        .last()
        .copied()
        .or(safety.last_backup_unix_ms);
    if !safety.no_backup
        && let Some(at) = last
    {
        let drill = safety.last_drill_unix_ms;
        let drill = drill.map_or_else(|| "no scheduled drill has passed".to_owned(), utc);
        facts.extend([("last backup", utc(at)), ("last drill", drill)]);
    }
    for it in &safety.comparisons {
        facts.push(("compared", format!("{}: {}", utc(it.ended_unix_ms), it.summary)));
        let coverage = match it.rotation_unix_ms.zip(it.rotation_not_compared) {
            Some((at, 0)) => format!("every table was equal at {} or later", utc(at)),
            Some((at, skipped)) => format!(
                "the last rotation through all tables began at {}; objects not compared: {skipped}",
                utc(at)
            ),
            None => "no rotation through all tables has passed".to_owned(),
        };
        facts.push(("coverage", format!("{}: {coverage}", it.subject)));
    }
    facts
}

#[cfg(test)]
mod tests {
    use super::*;

    fn nagios_code(cluster: Cluster) -> u8 {
        nagios::assess(&Ok(cluster)).0 as u8
    }

    fn assessed(verdict: Verdict, availability: Availability, severity: ProblemSeverity) -> Cluster {
        let problem = Problem {
            severity: severity.into(),
            ..Problem::default()
        };
        Cluster {
            writable: availability == Availability::Available,
            safety: Some(Safety {
                verdict: verdict.into(),
                availability: availability.into(),
                warnings: vec![problem.summary.clone()],
                problems: vec![problem],
                ..Safety::default()
            }),
            ..Cluster::default()
        }
    }

    #[test]
    fn exit_codes_follow_the_assessment() {
        use {Availability as Is, ProblemSeverity as Worst};
        for (verdict, availability, severity, passes_check, nagios) in [
            (Verdict::Degraded, Is::Available, Worst::Warning, true, 1),
            (Verdict::Degraded, Is::Available, Worst::Critical, false, 2),
            (Verdict::Unavailable, Is::Unavailable, Worst::Critical, false, 2),
            (Verdict::Unknown, Is::Available, Worst::Unknown, true, 3),
            (Verdict::Unknown, Is::Unknown, Worst::Unknown, false, 2),
        ] {
            let cluster = assessed(verdict, availability, severity);
            assert_eq!(require_writable(&cluster).is_ok(), passes_check, "{cluster:?}");
            assert_eq!(nagios_code(cluster), nagios, "{verdict:?}");
        }
    }

    #[test]
    fn missing_evidence_without_a_warning_is_ok() {
        let mut cluster = assessed(
            Verdict::Unknown,
            Availability::Available,
            ProblemSeverity::Unknown,
        );
        cluster.safety.as_mut().expect("an assessment").warnings.clear();
        assert_eq!(nagios_code(cluster), 0);
    }

    #[test]
    fn an_older_agent_keeps_its_exit_codes() {
        for (available, warnings, nagios) in [(true, 0, 0), (true, 1, 1), (false, 0, 2)] {
            let safety = Safety {
                available,
                warnings: vec!["n2 is not responding".to_owned(); warnings],
                ..Safety::default()
            };
            let cluster = Cluster {
                safety: Some(safety),
                ..Cluster::default()
            };
            assert_eq!(nagios_code(cluster), nagios);
        }
    }
}
