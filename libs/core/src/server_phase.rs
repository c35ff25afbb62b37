//! Why a running postmaster is neither a primary nor a standby with a known position.
//!
//! Released agents report all these cases as `starting`, and ignore the phase in reports of newer agents.

use serde::{Deserialize, Serialize};

/// The phase of a server in the state [`Server::Starting`](crate::view::Server::Starting).
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum ServerPhase {
    /// The server does not accept connections yet.
    Startup,
    /// The server does not accept connections yet, and its startup process is waiting for WAL.
    WaitingForWal,
    /// The server accepts read-only connections. Its end of WAL is unknown until it has replayed its local WAL.
    Replaying,
    /// The server has never accepted a session of this agent, but may be serving clients in either role.
    RefusingAgent,
    /// The server is shutting down, or is terminating its processes after a crash. It accepts no connection again.
    /// In a smart shutdown, existing sessions still work.
    Stopping,
    /// The reporting agent is too old to distinguish the phases, or reports one that this agent does not know.
    #[default]
    #[serde(other)]
    Unknown,
}

impl ServerPhase {
    #[must_use]
    pub fn is_unknown(&self) -> bool {
        *self == ServerPhase::Unknown
    }

    /// Completes the sentence "PostgreSQL is ...".
    #[must_use]
    pub fn describe(self) -> &'static str {
        match self {
            ServerPhase::Startup | ServerPhase::Unknown => "starting",
            ServerPhase::WaitingForWal => "waiting for WAL",
            ServerPhase::Replaying => "replaying local WAL",
            ServerPhase::RefusingAgent => "rejecting the agent's connections",
            ServerPhase::Stopping => "shutting down",
        }
    }
}
