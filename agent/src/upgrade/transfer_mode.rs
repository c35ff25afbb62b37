//! Validates the transfer mode that a request asks of `pg_upgrade`.

use agent_core::cluster::{ClusterState, Transfer};
use agent_ports::refusal::refuse;
use tonic::{Code, Status};

/// The first version whose `pg_upgrade` can swap files.
const SWAPS_FROM: u32 = 18;

/// Parses and validates a transfer mode. Returns `None` for an upgrade by logical replication.
#[allow(clippy::result_large_err, reason = "the RPC's own type")]
pub(super) fn transfer(name: &str, to: u32, state: &ClusterState) -> Result<Option<Transfer>, Status> {
    let known = [Transfer::Link, Transfer::Clone, Transfer::Copy, Transfer::Swap];
    let bad = |message: String, next: &str| Err(refuse(Code::InvalidArgument, "bad-transfer", message, next));
    match known.into_iter().find(|transfer| transfer.name() == name) {
        None if !name.is_empty() => bad(
            format!(
                "unrecognized pg_upgrade transfer mode {name:?}: expected link, clone, copy or swap"
            ),
            "",
        ),
        Some(Transfer::Swap) if to < SWAPS_FROM => bad(
            format!("pg_upgrade --swap requires PostgreSQL {SWAPS_FROM} or later"),
            "Use --pg-upgrade=link.",
        ),
        Some(Transfer::Swap) if state.data_members().count() < 2 => bad(
            "cannot use swap mode without a standby: a pg_upgrade failure would leave no copy of the old data".to_owned(),
            "Use --pg-upgrade=link, or add a data node.",
        ),
        found => Ok(found),
    }
}
