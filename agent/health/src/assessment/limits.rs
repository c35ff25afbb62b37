//! Finds the resources that approach a limit. The alert rules use the same thresholds.

use super::{Evidence, Problem};
use agent_core::catalog::{check, problem};
use agent_core::ids::NodeId;
use agent_core::server_checks::MAX_CONNECTIONS_PERCENT;
use agent_core::view::{NodeReport, PgObservation, Server};
use units::Size;

const MIN_FREE_DISK_PERCENT: u64 = 10;
const MAX_REPLAY_LAG_MIB: u64 = 256;

/// Returns the node's problems. Omits a limit that is already reached, which a blocked check reports.
pub(super) fn of_node(evidence: &Evidence<'_>, report: &NodeReport) -> Vec<Problem> {
    let mut problems = Vec::new();
    let Some(pg) = &report.pg else {
        return problems;
    };
    for (entry, cause) in [
        (problem::DISK_NEARLY_FULL, low_disks(report, pg)),
        (problem::CONNECTIONS_NEARLY_USED, connection_usage(pg)),
        (problem::STANDBY_BEHIND, replay_lag(evidence, report.node, pg)),
    ] {
        if let Some(cause) = cause {
            problems.push(evidence.problem(report.node, entry).with_cause(cause));
        }
    }
    problems
}

/// Describes the volumes that are nearly full, unless one is full already.
fn low_disks(report: &NodeReport, pg: &PgObservation) -> Option<String> {
    let mut blocked = report.explain.iter().filter(|it| !it.open);
    if blocked.any(|it| it.id == check::DISK_HAS_ROOM.id) {
        return None;
    }
    let mut low = Vec::new();
    for disk in &pg.probes.disks {
        let total = disk.total_bytes;
        if let Some(free) = disk.free_bytes
            && free < total / 100 * MIN_FREE_DISK_PERCENT
        {
            low.push(format!(
                "\"{}\" has {} of {} free",
                disk.path,
                Size(free),
                Size(total)
            ));
        }
    }
    (!low.is_empty()).then(|| low.join("; "))
}

/// Describes the connections if nearly all of them are in use.
fn connection_usage(pg: &PgObservation) -> Option<String> {
    let connections = pg.probes.connections.filter(|it| !it.are_exhausted())?;
    let (used, limit) = (u64::from(connections.used), u64::from(connections.limit));
    (used * 100 > limit * MAX_CONNECTIONS_PERCENT)
        .then(|| format!("{used} of {limit} connections are in use"))
}

/// Describes the replay lag of a standby that is far behind, unless it is delayed on purpose.
fn replay_lag(evidence: &Evidence<'_>, node: NodeId, pg: &PgObservation) -> Option<String> {
    let primary = evidence.holder_report()?.pg.as_ref()?;
    let (Server::Standby(standby), Server::Primary(primary)) = (&pg.server, &primary.server) else {
        return None;
    };
    let lag = primary.position.lsn.bytes_since(standby.replay);
    let is_behind = lag > MAX_REPLAY_LAG_MIB << 20 && evidence.state.delay_ms(node) == 0;
    is_behind.then(|| format!("{} of WAL are not replayed", Size(lag)))
}

/// Reports that the replication of a major upgrade has stopped, or no longer allows a rollback.
pub(super) fn upgrade(evidence: &Evidence<'_>) -> Option<Problem> {
    let health = crate::metrics::upgrade_health(evidence.state)?;
    let problem = Problem::new(problem::UPGRADE_AT_RISK).with_cause(health.error.clone().unwrap_or_default());
    if health.can_roll_back == Some(false) {
        let problem = problem.with_summary("the upgrade can no longer be rolled back");
        return Some(problem.with_remedy("Run \"pgctl upgrade finish\"."));
    }
    health.error.is_some().then_some(problem)
}
