//! The results of the checks behind each decision. `pgctl explain` prints them.

use serde::{Deserialize, Serialize};

/// The result of one check of a decision, with a detail and a hint. The field names are released JSON keys.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Reason {
    /// A stable kebab-case ID that has a heading in `docs/reasons.md`.
    pub id: String,
    /// Whether the check passed.
    pub open: bool,
    /// The detail: the facts that the check found, with names and figures.
    pub found: String,
    /// The hint: an action for the operator, or the event that the cluster is waiting for. Empty if the check passed.
    pub next: String,
}

impl Reason {
    /// Creates a check that passed.
    #[must_use]
    pub fn passed(id: &str, detail: impl Into<String>) -> Reason {
        Reason {
            id: id.to_owned(),
            open: true,
            found: detail.into(),
            next: String::new(),
        }
    }

    /// Creates a check that blocks the decision, with a hint on how to resolve it.
    #[must_use]
    pub fn blocked(id: &str, found: impl Into<String>, hint: impl Into<String>) -> Reason {
        Reason {
            id: id.to_owned(),
            open: false,
            found: found.into(),
            next: hint.into(),
        }
    }
}
