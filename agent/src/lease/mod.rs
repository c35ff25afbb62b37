//! Runs the lease protocol on a dedicated OS thread with a UDP socket.
//!
//! The lease is a time-limited permission to be primary, which a majority of the voters keep renewing. See "The lease"
//! in `docs/safety.md`.
//!
//! Invariants:
//!
//! * The thread never waits for a disk, name resolution, the async runtime, or a lock that is held across any of them.
//!   The pledge file, in which a voter commits never to support a former primary again, is written by the task that
//!   handles the request. Names are resolved in the background (`agent_ports::resolver`).
//! * When the lease expires, the thread itself has the server killed ("fenced"), without involving the rest of the
//!   agent.

mod addresses;
mod cluster_state;
mod expiry;
mod guard_link;
mod pledge;
mod renewal;
mod shared;
mod state;
mod status;
mod suspension;
mod thread;
mod voting;
mod wire;

pub use pledge::{Pledge, PledgeError, PledgeFile};
pub use shared::{Fences, Lease, PacketFilterError};
pub use status::LeaseStatus;
pub use thread::{StartError, start};
pub use voting::ReleaseAnswer;
