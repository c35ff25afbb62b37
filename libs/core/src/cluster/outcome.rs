//! The result of applying a command. The state stores the results of recent requests, so these types are a stored
//! format.

use crate::ids::{Epoch, NodeId};
use crate::reason::Reason;
use serde::{Deserialize, Serialize};

/// The result of an accepted command.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "is", rename_all = "kebab-case")]
pub enum Applied {
    /// The command was applied, and has no result to return.
    Done,
    /// The state already had the requested value.
    Unchanged,
    /// The ID assigned to a new member.
    Member { node: NodeId },
    /// A new epoch was granted.
    Epoch { epoch: Epoch },
}

/// The reason why a command was rejected. The state is unchanged.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum Rejected {
    /// The command conflicts with the current state. The message gives the cause and a hint.
    #[error("{message}")]
    Conflict { id: String, message: String },
    /// A check of the promotion gate, which must pass before a node becomes the primary, has failed. `checks` holds the
    /// check results.
    #[error("promotion is blocked: {}", blocked_checks_text(checks))]
    Gate {
        #[serde(rename = "gates")]
        checks: Vec<Reason>,
    },
}

/// Lists the checks that did not pass (`open` is false), each with its detail (`found`).
fn blocked_checks_text(checks: &[Reason]) -> String {
    let blocked: Vec<String> = checks
        .iter()
        .filter(|check| !check.open)
        .map(|check| format!("{}: {}", check.id, check.found))
        .collect();
    blocked.join("; ")
}

/// Creates a `Rejected::Conflict`. `id` is the stable, machine-readable error ID.
pub(super) fn conflict(id: &str, message: impl Into<String>) -> Rejected {
    Rejected::Conflict {
        id: id.to_owned(),
        message: message.into(),
    }
}

pub(super) type Outcome = Result<Applied, Rejected>;
