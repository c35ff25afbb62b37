//! Everything that pgctl can report as wrong, with the kind of its remedy. `docs/reasons.md` is generated from the
//! entries and their comments, and `tests/lab/tests/cluster/remedies` provokes each one and follows its remedy.
//!
//! Reports are built from entries, which other crates cannot create. The IDs are released names.

use crate::reason::Reason;

/// Defines a constant for each entry, and `ALL`. A line has the name, the ID, the remedies, and optionally the summary
/// and the hint.
macro_rules! entries {
    ($(
        $(#[doc = $doc:literal])*
        $name:ident = $id:literal, $remedies:expr $(, $summary:literal $(, $hint:literal)?)?;
    )*) => {
        $(pub const $name: &super::Entry = &super::Entry {
            id: $id,
            remedies: &$remedies,
            summary: concat!($($summary)?),
            hint: concat!($($($hint)?)?),
            description: concat!($($doc, "\n"),*),
        };)*
        pub const ALL: &[&super::Entry] = &[$($name),*];
    };
}

pub mod check;
pub mod finding;
pub mod plan;
pub mod printed;
pub mod problem;
pub mod route;

/// Returns the checks whose failure is a health problem of its own. Any other check of a standby is given as the cause
/// if it is not streaming.
pub fn node_problems() -> impl Iterator<Item = &'static Entry> {
    let entries = check::ALL.iter().chain(finding::ALL).copied();
    entries.filter(|entry| !entry.summary.is_empty())
}

/// One thing that pgctl can report.
#[derive(Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Entry {
    pub id: &'static str,
    /// The kinds of remedy that its hints can name.
    pub remedies: &'static [Remedy],
    /// One line without paths or values, which may be shown without authentication. For a node, it follows the name.
    pub summary: &'static str,
    /// Empty if the hint depends on the facts. `{node}` stands for a node's name.
    pub hint: &'static str,
    /// The text of the reference page, in Markdown.
    pub description: &'static str,
}

/// What an operator does about an entry.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Remedy {
    /// Runs the command or the SQL statement in the hint, which has its real arguments.
    Command,
    /// Takes the action that the hint names.
    Manual,
    /// Waits at most this many seconds.
    Wait(u16),
    /// Waits for work whose duration depends on the amount of data.
    WaitForWork,
    /// Waits until the other blocked checks pass.
    WaitForChecks,
}

impl Remedy {
    /// Returns the sentence that says how long to wait.
    #[must_use]
    pub fn time_limit(self) -> Option<String> {
        match self {
            Remedy::Command | Remedy::Manual => None,
            Remedy::Wait(seconds) => Some(format!("Allow up to {seconds} s.")),
            Remedy::WaitForWork => Some("The time depends on the amount of data.".to_owned()),
            Remedy::WaitForChecks => Some("This lasts while other checks are blocked.".to_owned()),
        }
    }
}

impl Entry {
    #[must_use]
    pub fn passed(&self, detail: impl Into<String>) -> Reason {
        Reason {
            open: true,
            ..self.failed(detail)
        }
    }

    /// Creates a blocked check without a hint, for an HTTP route.
    #[must_use]
    pub fn failed(&self, detail: impl Into<String>) -> Reason {
        self.blocked(detail, "")
    }

    /// Creates a blocked check whose hint is a command or a manual action.
    #[must_use]
    pub fn blocked(&self, detail: impl Into<String>, hint: impl Into<String>) -> Reason {
        Reason {
            id: self.id.to_owned(),
            open: false,
            found: detail.into(),
            next: hint.into(),
        }
    }

    /// Creates a blocked check whose hint says what to wait for.
    #[must_use]
    pub fn waiting(&self, detail: impl Into<String>, hint: impl AsRef<str>) -> Reason {
        self.blocked(detail, self.with_time_limit(hint.as_ref()))
    }

    /// Appends the time to wait.
    #[must_use]
    pub fn with_time_limit(&self, hint: &str) -> String {
        let limit = self.remedies.iter().find_map(|remedy| remedy.time_limit());
        limit.map_or_else(|| hint.to_owned(), |limit| format!("{hint} {limit}"))
    }

    /// Returns the fixed hint, for the node `name`.
    #[must_use]
    pub fn hint(&self, name: &str) -> String {
        self.with_time_limit(&self.hint.replace("{node}", name))
    }
}
