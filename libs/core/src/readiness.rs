//! The evidence that a node could take over as primary.
//!
//! A standby that streams can still fail when it is needed: its key may have become unreadable, or its `pg_hba.conf` may
//! reject the application. Each agent therefore repeats the checks in [`Check`] and reports their results. A check
//! without a result is unknown, and never counts as passed.
//!
//! The results affect only what is reported and which safe candidate is preferred. They never block a failover.

use serde::{Deserialize, Serialize};

/// One requirement for taking over.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Check {
    Binaries,
    Configuration,
    Libraries,
    Tls,
    DataDirectory,
    Replay,
    Slots,
    Clients,
    StateVolume,
    Poolers,
    Hooks,
    Fencing,
    VirtualIp,
    /// A check of a newer agent.
    #[serde(other)]
    Other,
}

impl Check {
    /// Returns the stable name, for metrics labels and JSON.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Check::Binaries => "binaries",
            Check::Configuration => "configuration",
            Check::Libraries => "libraries",
            Check::Tls => "tls",
            Check::DataDirectory => "data-directory",
            Check::Replay => "replay",
            Check::Slots => "slots",
            Check::Clients => "clients",
            Check::StateVolume => "state-volume",
            Check::Poolers => "poolers",
            Check::Hooks => "hooks",
            Check::Fencing => "fencing",
            Check::VirtualIp => "virtual-ip",
            Check::Other => "other",
        }
    }

    /// Describes a failure of this check, to follow a node's name. The text has no paths or values, so it may be shown
    /// without authentication.
    #[must_use]
    pub fn failure_summary(self) -> &'static str {
        match self {
            Check::Binaries => "cannot run its PostgreSQL binaries",
            Check::Configuration => "would not start with its PostgreSQL configuration",
            Check::Libraries => "cannot load a required library",
            Check::Tls => "cannot load its TLS key or certificate",
            Check::DataDirectory => "would not start from its data directory",
            Check::Replay => "is not replaying WAL",
            Check::Slots => "lacks replication slots of the primary",
            Check::Clients => "would not accept the same clients as the primary",
            Check::StateVolume => "cannot write to its state directory, or has little space there",
            Check::Poolers => "cannot control a connection pooler",
            Check::Hooks => "cannot run a hook",
            Check::Fencing => "cannot use a configured fencing mechanism",
            Check::VirtualIp => "cannot take the virtual IP",
            Check::Other => "fails a takeover check",
        }
    }
}

/// The outcome of one check.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "is", rename_all = "kebab-case")]
pub enum CheckOutcome {
    Passed,
    Failed {
        /// The facts, with paths and the original error. Shown only to authenticated callers.
        cause: String,
        /// What the operator should do.
        remedy: String,
    },
    /// The check has not run yet, could not run, or its last result is too old.
    Unknown {
        why: String,
    },
}

/// A check and its latest outcome.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CheckResult {
    pub check: Check,
    pub outcome: CheckOutcome,
}

/// The results of all checks that apply to one node. A check for something that is not configured is omitted.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Readiness {
    pub results: Vec<CheckResult>,
}

impl Readiness {
    /// Returns each failed check with its cause and remedy.
    pub fn failures(&self) -> impl Iterator<Item = (Check, &str, &str)> {
        self.results.iter().filter_map(|result| match &result.outcome {
            CheckOutcome::Failed { cause, remedy } => Some((result.check, cause.as_str(), remedy.as_str())),
            CheckOutcome::Passed | CheckOutcome::Unknown { .. } => None,
        })
    }

    /// Returns each check whose outcome is unknown, with the reason.
    pub fn unknowns(&self) -> impl Iterator<Item = (Check, &str)> {
        self.results.iter().filter_map(|result| match &result.outcome {
            CheckOutcome::Unknown { why } => Some((result.check, why.as_str())),
            CheckOutcome::Passed | CheckOutcome::Failed { .. } => None,
        })
    }
}
