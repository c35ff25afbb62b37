//! Runs the lease protocol on a dedicated OS thread with a UDP socket.
//!
//! Invariants:
//! * The thread never waits for a disk, name resolution, the async runtime, or a lock that is held across any of them.
//!   The requesting task writes a pledge before replying, and names are resolved in the background
//!   ([`agent_ports::names`]).
//! * The thread itself triggers the fence when the lease expires, without involving the driver.

mod addresses;
pub mod clock;
mod guard_link;
mod pledge;
mod shared;
mod state;
mod suspension;
mod thread;
mod wire;

pub use pledge::{Pledge, PledgeError, PledgeFile};
pub use shared::{Fences, Lease, LeaseStatus, PacketFilterError, ReleaseAnswer};
pub use thread::{StartError, start};
