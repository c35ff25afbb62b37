//! Validates the transfer mode that a request for a major upgrade asks of `pg_upgrade`: link, clone, copy or swap.

use agent_core::cluster::{ClusterState, TransferMode};
use agent_ports::grpc_error::refuse;
use tonic::{Code, Status};

/// The first version whose `pg_upgrade` can swap files.
const MIN_SWAP_VERSION: u32 = 18;

/// Parses and validates a transfer mode for an upgrade to major version `to`. An empty `name` yields `None`, which
/// means an upgrade by logical replication.
#[allow(clippy::result_large_err, reason = "the RPC's own type")]
pub(crate) fn parse_transfer(
    name: &str,
    to: u32,
    state: &ClusterState,
) -> Result<Option<TransferMode>, Status> {
    let known = [
        TransferMode::Link,
        TransferMode::Clone,
        TransferMode::Copy,
        TransferMode::Swap,
    ];
    let invalid =
        |message: String, hint: &str| Err(refuse(Code::InvalidArgument, "bad-transfer", message, hint));
    match known.into_iter().find(|transfer| transfer.name() == name) {
        None if !name.is_empty() => invalid(
            format!(
                "unrecognized pg_upgrade transfer mode {name:?}: expected link, clone, copy or swap"
            ),
            "",
        ),
        Some(TransferMode::Swap) if to < MIN_SWAP_VERSION => invalid(
            format!("pg_upgrade --swap requires PostgreSQL {MIN_SWAP_VERSION} or later"),
            "Use --pg-upgrade=link.",
        ),
        Some(TransferMode::Swap) if state.data_members().count() < 2 => invalid(
            "cannot use swap mode without a standby: a pg_upgrade failure would leave no copy of the old data".to_owned(),
            "Use --pg-upgrade=link, or add a data node.",
        ),
        found => Ok(found),
    }
}
