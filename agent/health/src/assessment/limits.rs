//! Finds the resources that approach a limit. The alert rules use the same thresholds.

use super::{Evidence, Problem};
use agent_core::view::{NodeReport, Server};
use units::Size;

pub(crate) const MIN_FREE_DISK_PERCENT: u64 = 10;
pub(crate) const MAX_CONNECTIONS_PERCENT: u64 = 90;
pub(crate) const MAX_REPLAY_LAG_MIB: u64 = 256;

/// Omits a limit that is already reached, which a blocked check reports.
pub(super) fn of_node(evidence: &Evidence<'_>, report: &NodeReport) -> Vec<Problem> {
    let (node, mut problems) = (report.node, Vec::new());
    let Some(pg) = &report.pg else {
        return problems;
    };
    let mut add = |id, predicate, cause: String, remedy: &str| {
        problems.push(evidence.problem(node, id, predicate, remedy).with_cause(cause));
    };
    let name = evidence.state.name_of(node);
    let is_full = report
        .explain
        .iter()
        .any(|it| it.id == "disk-has-room" && !it.open);
    let low = pg.probes.disks.iter().filter_map(|disk| {
        let free = disk
            .free_bytes
            .filter(|free| *free < disk.total_bytes / 100 * MIN_FREE_DISK_PERCENT)?;
        Some(format!(
            "\"{}\" has {} of {} free",
            disk.path,
            Size(free),
            Size(disk.total_bytes)
        ))
    });
    let low = Vec::from_iter(low);
    if !low.is_empty() && !is_full {
        let remedy =
            "Free or add space. \"pgctl doctor\" finds WAL that replication slots or archiving retain.";
        add(
            "disk-nearly-full",
            "has a nearly full data or WAL volume",
            low.join("; "),
            remedy,
        );
    }
    if let Some(it) = pg.probes.connections.filter(|it| !it.are_exhausted())
        && u64::from(it.used) * 100 > u64::from(it.limit) * MAX_CONNECTIONS_PERCENT
    {
        let cause = format!("{} of {} connections are in use", it.used, it.limit);
        let remedy = "Terminate idle sessions, use a connection pooler, or increase \"max_connections\".";
        add(
            "connections-nearly-used",
            "has few free connections",
            cause,
            remedy,
        );
    }
    let primary = evidence.holder_report().and_then(|it| it.pg.as_ref());
    if let (Server::Standby(standby), Some(Server::Primary(primary))) =
        (&pg.server, primary.map(|it| &it.server))
        && let lag = primary.position.lsn.bytes_since(standby.replay)
        && lag > MAX_REPLAY_LAG_MIB << 20
        && evidence.state.delay_ms(node) == 0
    {
        let remedy = format!(
            "If the lag keeps growing, look for a long query, a slow disk or a slow network on {name}."
        );
        add(
            "standby-behind",
            "is far behind the primary",
            format!("{} of WAL are not replayed", Size(lag)),
            &remedy,
        );
    }
    problems
}

/// Reports that the replication of a major upgrade has stopped, or no longer allows a rollback.
pub(super) fn upgrade(evidence: &Evidence<'_>) -> Option<Problem> {
    let health = crate::metrics::upgrade_health(evidence.state)?;
    let summary = match (&health.error, health.can_roll_back) {
        (Some(_), _) => "replication between the clusters of the upgrade has stopped",
        (None, Some(false)) => "the upgrade can no longer be rolled back",
        (None, _) => return None,
    };
    Some(Problem::new(
        "upgrade-at-risk",
        summary,
        "Run \"pgctl upgrade status\".",
    ))
}
