//! The client workloads and the histories that they record.
//!
//! A read counts only if it is *confirmed*: its transaction also writes to the WAL, so its commit waits for the
//! standbys like any write, and everything that it saw precedes that commit. Plain reads on an old primary may be stale
//! until it is fenced. That is documented behavior, so no checker tests it.

mod append;
mod application;
mod bank;
mod client;
mod connection;
mod procedure;
mod read_after_write;
mod register;
mod set;
mod tables;

pub use append::Append;
pub use application::Application;
pub use bank::{ACCOUNTS, Bank, TOTAL};
pub use client::{Attempt, Client, ClientLog, ClientProgress, Timing, Workload};
pub use connection::{ClientConnection, Route, Rows, StatementError};
pub use procedure::Procedure;
pub use read_after_write::ReadAfterWrite;
pub use register::Register;
pub use set::Set;
pub use tables::{FinalData, prepare, read_set, read_tables};

/// The kind of workload.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Kind {
    /// Inserts into a set.
    Set,
    /// Registers: read, write, compare-and-set.
    Register,
    /// Transactions that append to lists and read them.
    Append,
    /// Transfers between accounts.
    Bank,
    /// Inserts, followed by reads on standbys.
    ReadAfterWrite,
    /// A stored procedure that commits repeatedly.
    Procedure,
}

impl Kind {
    /// Every kind, in display order.
    pub const ALL: [Kind; 6] = [
        Kind::Set,
        Kind::Register,
        Kind::Append,
        Kind::Bank,
        Kind::ReadAfterWrite,
        Kind::Procedure,
    ];

    /// Returns whether this workload runs a client on `route`. The procedure workload tests one server's behavior, so
    /// it uses only direct routes. The read-after-write workload uses only routes that follow the primary.
    pub fn uses_route(self, route: &Route) -> bool {
        match self {
            // Behind a pooler the server can change between statements, and only the set workload records which server
            // ran each one.
            _ if matches!(route, Route::Pooler(_)) => self == Kind::Set,
            Kind::Procedure => route.is_pinned(),
            Kind::ReadAfterWrite => !route.is_pinned(),
            _ => true,
        }
    }

    /// Returns the name used on the command line and in the report.
    pub fn name(self) -> &'static str {
        match self {
            Kind::Set => "set",
            Kind::Register => "register",
            Kind::Append => "append",
            Kind::Bank => "bank",
            Kind::ReadAfterWrite => "read-after-write",
            Kind::Procedure => "procedure",
        }
    }
}
