//! Finds the resources that approach a limit. The alert rules use the same thresholds.

use super::{Evidence, Problem};
use agent_core::catalog::{check, problem};
use agent_core::server_checks::MAX_CONNECTIONS_PERCENT;
use agent_core::view::{NodeReport, Server};
use units::Size;

const MIN_FREE_DISK_PERCENT: u64 = 10;
const MAX_REPLAY_LAG_MIB: u64 = 256;

/// Omits a limit that is already reached, which a blocked check reports.
pub(super) fn of_node(evidence: &Evidence<'_>, report: &NodeReport) -> Vec<Problem> {
    let (node, mut problems) = (report.node, Vec::new());
    let Some(pg) = &report.pg else {
        return problems;
    };
    let mut add = |entry, cause: String| problems.push(evidence.problem(node, entry).with_cause(cause));
    let mut blocked = report.explain.iter().filter(|it| !it.open);
    let low = pg.probes.disks.iter().filter_map(|disk| {
        let (free, total) = (disk.free_bytes?, disk.total_bytes);
        (free < total / 100 * MIN_FREE_DISK_PERCENT)
            .then(|| format!("\"{}\" has {} of {} free", disk.path, Size(free), Size(total)))
    });
    let low = Vec::from_iter(low);
    if !low.is_empty() && blocked.all(|it| it.id != check::DISK_HAS_ROOM.id) {
        add(problem::DISK_NEARLY_FULL, low.join("; "));
    }
    if let Some(it) = pg.probes.connections.filter(|it| !it.are_exhausted())
        && u64::from(it.used) * 100 > u64::from(it.limit) * MAX_CONNECTIONS_PERCENT
    {
        let cause = format!("{} of {} connections are in use", it.used, it.limit);
        add(problem::CONNECTIONS_NEARLY_USED, cause);
    }
    let primary = evidence.holder_report().and_then(|it| it.pg.as_ref());
    if let (Server::Standby(standby), Some(Server::Primary(primary))) =
        (&pg.server, primary.map(|it| &it.server))
        && let lag = primary.position.lsn.bytes_since(standby.replay)
        && lag > MAX_REPLAY_LAG_MIB << 20
        && evidence.state.delay_ms(node) == 0
    {
        let cause = format!("{} of WAL are not replayed", Size(lag));
        add(problem::STANDBY_BEHIND, cause);
    }
    problems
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
