//! The kernel lease: PostgreSQL's traffic passes only while a kernel timer runs. The agent sets that timer to expire
//! before its lease, the time-limited permission to be primary. A server whose agent is frozen, starved or dead
//! therefore stops replying.
//!
//! It is built on nf_tables. Packets to and from the server's port pass only while a set contains that port, and the
//! kernel removes the element when its timeout expires. The agent uses netlink directly ([`PacketFilter`]), so a
//! renewal involves no `nft` program, disk access or memory allocation. [`KernelLease`] provides the same for threads
//! that must not block. `ruleset.rs` describes the table, and `docs/safety.md` has the proof and its limits.
//!
//! Invariants:
//!
//! * A timer becomes active only if the clocks, read after it was set, show that it expires before a lease deadline.
//! * A timer is set only while it is inactive.
//! * The message that activates a timer contains no time.
//!
//! The netlink encoding is implemented here because little of it is needed, and no crate fits: rustables is under the
//! GPL, nftnl needs two C libraries, nftnl-rs cannot create elements with a timeout, and all of them allocate for each
//! message.

mod countdown;
mod error;
mod expression;
mod filter;
mod message;
mod netfilter;
mod redirect;
mod ruleset;
mod saved_copies;
mod socket;
mod start;
mod table_id;
mod worker;

pub use error::KernelLeaseError;
pub use filter::{Clock, PacketFilter, PacketFilterState};
pub use redirect::{Redirect, Redirects};
pub use saved_copies::remove_saved_copies;
pub use start::{KernelLeaseSetup, KernelLeaseStartError, probe};
pub use table_id::TableId;
pub use worker::{FilterState, FilterStatus, KernelLease};
