//! Compares a replica, which is a restored backup in hot standby or a live standby, with the primary.
//!
//! # Why both servers read the same state
//!
//! No WAL position needs to match a snapshot of the primary, because commits do not become visible in the order of
//! their records. So the replica does not take a snapshot of its own. It reads with the primary's:
//!
//! 1. The primary opens a transaction with an ID, the *pin*. It then takes a snapshot S of each database, and notes the
//!    WAL position P. Every transaction that has ended in S has its commit or abort record before P.
//! 2. The replica replays to P or beyond. A restored backup pauses there, and a standby never pauses. The replica now
//!    has every row version that S can see, because the primary still held S at that position: it read the tables
//!    after P, and holds the pin, which has an older snapshot, for as long as a standby needs it.
//! 3. The replica imports S ([`snapshot`]). From then on, PostgreSQL's own recovery conflicts protect those versions.
//! 4. Both servers compute a digest of the same block ranges. Equal data gives equal digests.
//!
//! Three things escape a snapshot. DDL can rewrite a table, and a rename can change how values are printed; both leave
//! a recent `xmax` in the catalog rows that S sees ([`tables`]). Sequences are read on the primary before and after the
//! replica's position, and differ only if they then stay unused ([`replica`]). Whatever is in doubt is "not compared", which never counts as proved.
//!
//! # Why production does not wait
//!
//! A read holds only `ACCESS SHARE`, for one block range. A watchdog cancels it as soon as DDL or replay waits for it
//! ([`watchdog`]).

mod error;
mod indexes;
pub(crate) mod messages;
mod primary;
pub(crate) mod remote;
pub(crate) mod replica;
pub(crate) mod report;
mod role;
pub(crate) mod server;
mod snapshot;
pub(crate) mod standby;
mod tables;
mod watchdog;

pub(crate) use error::CompareError;

use agent_core::cluster::Settings;
use std::time::Duration;

/// The budget of a comparison that an operator requests while `drill_compare_ms` is not set.
const DEFAULT_BUDGET: Duration = Duration::from_secs(300);

/// Returns how long a comparison may read the primary's tables.
pub(crate) fn budget(settings: &Settings) -> Duration {
    match settings.drill_compare_ms {
        0 => DEFAULT_BUDGET,
        ms => Duration::from_millis(ms),
    }
}
