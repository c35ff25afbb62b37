//! Decides whether the cluster accepts writes right now.
//!
//! It does if the lease is valid, the lease holder's server is seen to serve as a primary, the other voters can use it,
//! and enough standbys can confirm its commits. Each function returns the first of these that is missing: as a critical
//! problem if there is evidence against it, and as an unknown one otherwise.
//!
//! Terms:
//!
//! * The *lease* is a node's time-limited permission to be the primary in one *epoch*, a numbered period with at most
//!   one primary. `state.holder` is the node that was granted the current epoch, and `report.holder` is the state of
//!   the lease as that node has reported it.
//! * The primary's *client gate* opens once its synchronous standbys have acknowledged a write of its epoch.

mod standbys;

pub(super) use standbys::standby_remedy;

use super::evidence::{REPORT_DELAY, describe_server};
use super::{Answer, Evidence, Problem, Severity, service};
use agent_core::catalog::problem;
use agent_core::cluster::SwitchoverPhase;
use agent_core::ids::NodeId;
use agent_core::probe_results::ProbeResults;
use agent_core::view::{NodeReport, PrimaryView, Server, ServerPhase};
use standbys::{commits_are_confirmed, with_missing_standbys};
use std::time::Duration;

type Available = Result<(), Problem>;

/// Returns the problem that keeps the cluster from accepting writes, or a standby cluster from replicating.
pub(super) fn check(evidence: &Evidence<'_>) -> Available {
    // A valid lease on this node is itself the support of a majority, even while Raft has no leader.
    let holds_lease = evidence.state.holder == Some(evidence.me) && lease(evidence, evidence.me).is_ok();
    if !evidence.reaches_majority() && !holds_lease {
        return Err(no_majority(evidence));
    }
    let available = match evidence.state.is_standby_cluster() {
        true => follows_source(evidence),
        false => accepts_writes(evidence),
    };
    match available {
        // The missing log entries may name another primary.
        Err(_) if evidence.state_is_behind() => Err(unknown(format!(
            "{} has not caught up with the cluster state",
            evidence.state.name_of(evidence.me)
        ))),
        available => available,
    }
}

/// Describes that this agent has no fresh reports from a majority. The other agents may be down, or may be working
/// without it.
pub(super) fn no_majority(evidence: &Evidence<'_>) -> Problem {
    let voters = evidence.state.voters.all().into_iter();
    let missing = voters.filter(|node| *node != evidence.me && evidence.report(*node).is_none());
    let problem = evidence.problem(evidence.me, problem::NO_MAJORITY);
    let problem = problem.followed_by(&format!(" (no recent report from {})", evidence.names(missing)));
    problem.with_severity(Severity::Unknown)
}

pub(super) fn outage(summary: impl Into<String>) -> Problem {
    let problem = Problem::new(problem::UNAVAILABLE).with_summary(summary);
    problem.with_severity(Severity::Critical)
}

pub(super) fn unknown(summary: impl Into<String>) -> Problem {
    let problem = Problem::new(problem::AVAILABILITY_UNKNOWN).with_summary(summary);
    problem.with_severity(Severity::Unknown)
}

/// Checks that the standby leader streams. The other nodes stream from it even while it is cut off from the source.
fn follows_source(evidence: &Evidence<'_>) -> Available {
    // In a standby cluster, `creator` names the standby leader.
    match evidence.state.creator.map(|leader| evidence.streams(leader)) {
        Some(Answer::Yes) => Ok(()),
        Some(Answer::Unknown) => Err(unknown("the standby leader's server has not been observed")),
        Some(Answer::No) | None => Err(outage("no node is streaming from the source cluster")),
    }
}

fn accepts_writes(evidence: &Evidence<'_>) -> Available {
    let state = evidence.state;
    if let Some(why) = &state.clients.refused {
        let problem = outage("this cluster is rejecting clients during a major upgrade").with_cause(why);
        return Err(
            problem.with_remedy("Run \"pgctl upgrade status\", which names the cluster that serves them.")
        );
    }
    let holder = state
        .holder
        .ok_or_else(|| outage("the cluster has no primary yet"))?;
    no_procedure_blocks_writes(evidence)?;
    // A failure in the holder's own report takes precedence if it is certain. Otherwise the probes of the other voters
    // may turn an unknown answer into an outage, so they are judged first.
    let own_view = lease(evidence, holder).and_then(|()| serves(evidence, holder));
    let is_known_outage = matches!(&own_view, Err(problem) if problem.severity == Severity::Critical);
    if !is_known_outage {
        service::check(evidence, holder)?;
    }
    commits_are_confirmed(evidence, own_view?)?;
    // Standbys that stream can still be slow to flush, or to replay for `remote_apply`.
    if evidence.pg(holder).is_some_and(|pg| pg.probes.commit_is_stuck) {
        let remedy = "Check the disks of the standbys. With \"remote_apply\", end the queries that block their replay.";
        return Err(outage("commits are waiting for a synchronous standby").with_remedy(remedy));
    }
    Ok(())
}

fn no_procedure_blocks_writes(evidence: &Evidence<'_>) -> Available {
    let state = evidence.state;
    if state.restores.running.is_some() {
        let remedy = "Run \"pgctl restore --status\", which shows how to finish or abort it.";
        return Err(outage("an in-place restore is in progress").with_remedy(remedy));
    }
    if state.is_recovering() {
        return Err(outage("a recovery after a lost majority is in progress"));
    }
    let switchover = state.switchover.as_ref().filter(|it| it.epoch == state.epoch);
    if switchover.is_some_and(|it| it.phase == SwitchoverPhase::Stopping) {
        return Err(outage("a switchover is in progress"));
    }
    Ok(())
}

/// Checks that `holder` has a valid lease for the current epoch, and has begun to accept writes in it.
fn lease(evidence: &Evidence<'_>, holder: NodeId) -> Available {
    let name = evidence.state.name_of(holder);
    let Some((age, report)) = evidence
        .reports
        .get(&holder)
        .filter(|_| !evidence.is_silent(holder))
    else {
        return Err(silent_holder(evidence, &name));
    };
    let Some(lease) = report.holder.filter(|lease| lease.epoch == evidence.state.epoch) else {
        return Err(unknown(format!(
            "{name} has not reported since it was chosen as primary"
        )));
    };
    if lease.fenced.is_some() {
        return Err(outage(format!(
            "primary {name} has stopped, and no node has taken over yet"
        )));
    }
    if lease.left.is_zero() {
        return Err(outage(format!("primary {name} has no valid lease")));
    }
    if !lease.client_gate_open {
        return Err(closed_client_gate(evidence, report, &name));
    }
    // With the fastest timing profiles, a lease can be shorter than the normal delay of a report.
    if *age >= lease.left.max(REPORT_DELAY) {
        return Err(unknown(format!(
            "primary {name} has not reported a renewal of its lease"
        )));
    }
    Ok(())
}

/// Judges a lease holder whose `report` shows a valid lease and a closed client gate.
fn closed_client_gate(evidence: &Evidence<'_>, report: &NodeReport, name: &str) -> Problem {
    let phase = report.pg.as_ref().and_then(|pg| pg.server.phase());
    let rejects_agent = phase == Some(ServerPhase::RefusingAgent);
    let has_accepted_writes = evidence.state.promotion.is_some();
    // A restarted agent needs a login to confirm the primary again. Direct clients do not wait for that.
    if rejects_agent && has_accepted_writes {
        return unknown(format!(
            "PostgreSQL on primary {name} is rejecting the agent's connections"
        ));
    }
    with_missing_standbys(
        evidence,
        outage(format!("primary {name} is not accepting writes yet")),
    )
}

/// Judges a lease holder that sends no reports. Renewals travel separately, and each one *binds* a voter not to support
/// another primary for a time. So the lease has ended only if a majority of the voters is no longer bound.
fn silent_holder(evidence: &Evidence<'_>, name: &str) -> Problem {
    let mut unbound = evidence.responding();
    unbound.retain(|node| {
        evidence
            .report(*node)
            .is_some_and(|it| it.voter.bound_for.is_zero())
    });
    match evidence.state.voters.is_majority(&unbound) {
        true => outage(format!(
            "the lease of primary {name} has expired, and no node has taken over yet"
        )),
        false => unknown(format!(
            "primary {name} sends no reports, but may still hold its lease"
        )),
    }
}

/// Checks that the holder's server serves clients as a primary. Returns its state if the agent could query it.
fn serves<'a>(evidence: &Evidence<'a>, holder: NodeId) -> Result<Option<&'a PrimaryView>, Problem> {
    let name = evidence.state.name_of(holder);
    let unobserved = || {
        unknown(format!(
            "PostgreSQL on {name} has not been observed as the primary"
        ))
    };
    let pg = evidence
        .pg(holder)
        .filter(|_| !evidence.observation_is_outdated(holder));
    let pg = pg.ok_or_else(unobserved)?;
    let described = format!("PostgreSQL on primary {name} is {}", describe_server(&pg.server));
    if pg.probes.unavailable_ms() >= evidence.state.settings.hang_after_ms {
        return Err(outage(format!(
            "PostgreSQL on primary {name} is serving no clients"
        )));
    }
    if pg.probes.stopped_for_wraparound {
        return Err(outage(format!(
            "primary {name} rejects writes to prevent transaction ID wraparound"
        )));
    }
    match &pg.server {
        // The observation is from before the promotion.
        Server::Standby(_) => Err(unobserved()),
        Server::Primary(primary) if primary.position.timeline < evidence.state.timeline => Err(unobserved()),
        Server::Primary(primary) if primary.read_only => Err(Problem::new(problem::PRIMARY_READ_ONLY)
            .with_summary(format!("primary {name} is read-only"))
            .with_severity(Severity::Critical)),
        Server::Primary(primary) => Ok(Some(primary)),
        Server::Unresponsive { .. }
        | Server::Starting {
            phase: ServerPhase::RefusingAgent,
        } => match shows_service(&pg.probes, evidence.max_age()) {
            true => Ok(None),
            false => Err(unknown(described)),
        },
        Server::NoData
        | Server::Unusable { .. }
        | Server::Down
        | Server::Busy { .. }
        | Server::Starting { .. } => Err(outage(described)),
    }
}

/// Returns whether the probes show that a server works although the agent could not query its status.
fn shows_service(probes: &ProbeResults, max_age: Duration) -> bool {
    let is_recent = |ms_ago: Option<u64>| ms_ago.is_some_and(|ms| Duration::from_millis(ms) <= max_age);
    // `kept` is the probe on a persistent session. `connections` is the result of its query, so it tells an answered
    // probe from one that has never run.
    let answers = probes.connections.is_some() && !probes.kept.is_late();
    !probes.postmaster.is_late()
        && (answers || is_recent(probes.client_served_ms_ago) || is_recent(probes.wal_advanced_ms_ago))
}
