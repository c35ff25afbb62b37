//! The results of the checks behind each decision. `pgctl explain` prints them.

use serde::{Deserialize, Serialize};

/// The result of one check of a decision, with a detail and a hint. The field names are released JSON keys.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Reason {
    /// The ID of an entry of the [catalog](crate::catalog), or of a newer agent's.
    pub id: String,
    /// Whether the check passed.
    pub open: bool,
    /// The detail: the facts that the check found, with names and figures.
    pub found: String,
    /// The hint: an action for the operator, or the event that the cluster is waiting for. Empty if the check passed.
    pub next: String,
}
