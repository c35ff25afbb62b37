//! Extracts from the agent's status query the facts that explain why a standby is not streaming or replaying.

use super::UpstreamConfig;
use crate::data_directory::control_file::ControlData;
use crate::sql::status_query::{StatusRow, parse_upstream};

/// The parts of a status query that concern streaming.
pub(crate) struct StandbyStatus {
    pub(super) upstream_config: Option<UpstreamConfig>,
    /// Whether the WAL receiver is streaming, and an upstream has sent the server anything.
    pub(super) streams: bool,
    /// The wait event of the startup process.
    pub(super) replay_wait_event: Option<String>,
    /// Descriptions of the parameters that are lower than on the primary.
    pub(super) too_low: Vec<String>,
    pub(super) server_version: u32,
}

impl StandbyStatus {
    /// Returns `None` unless the server is a standby. `control` supplies the primary's parameter values.
    pub(crate) fn from_row(row: &StatusRow, control: Option<&ControlData>) -> Option<StandbyStatus> {
        let upstream = row.conninfo.as_deref().and_then(parse_upstream);
        let slot = row.slot.clone().filter(|slot| !slot.is_empty());
        let receiver = row.receiver.as_ref();
        row.standby.then(|| StandbyStatus {
            upstream_config: upstream.map(|upstream| UpstreamConfig { upstream, slot }),
            streams: receiver.is_some_and(|it| it.is_streaming() && it.latest_end.is_some()),
            replay_wait_event: row.startup_waits.clone(),
            too_low: limits_below_primary(row, control),
            server_version: row.version,
        })
    }
}

/// Describes the parameters that are lower than on the primary. From PostgreSQL 14 on, a standby pauses replay when it
/// encounters such a value; an older one exits.
fn limits_below_primary(row: &StatusRow, control: Option<&ControlData>) -> Vec<String> {
    // Compare only while replay is paused. `row.limits` has this standby's values, and the control file the primary's.
    let (Some(true), Some(limits), Some(control)) = (row.paused, &row.limits, control) else {
        return Vec::new();
    };
    let primary_limits = control.limits;
    let pairs = [
        (
            "max_connections",
            limits.max_connections,
            primary_limits.max_connections,
        ),
        (
            "max_worker_processes",
            limits.max_worker_processes,
            primary_limits.max_worker_processes,
        ),
        (
            "max_wal_senders",
            limits.max_wal_senders,
            primary_limits.max_wal_senders,
        ),
        (
            "max_prepared_transactions",
            limits.max_prepared_transactions,
            primary_limits.max_prepared_transactions,
        ),
        (
            "max_locks_per_transaction",
            limits.max_locks_per_transaction,
            primary_limits.max_locks_per_transaction,
        ),
    ];
    let low = pairs.into_iter().filter(|(_, local, primary)| local < primary);
    low.map(|(name, local, primary)| format!("{name} is {local} here and {primary} on the primary"))
        .collect()
}
