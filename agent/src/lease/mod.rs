//! The lease protocol's runtime: a plain OS thread with a UDP socket.
//!
//! *Invariant:* nothing on the thread touches a disk, a resolver, a runtime or a lock that is held across any of them. The
//! pledge is written by the requesting task, before the answer goes out; names are looked up beside ([`agent_ports::names`]).
//! *Invariant:* the thread, and nobody else, ends the server when the lease runs out; it does not ask the driver.

mod addresses;
pub mod clock;
mod guarded;
mod pledge;
mod shared;
mod sides;
mod suspension;
mod thread;
mod wire;

pub use pledge::{Pledge, PledgeError, PledgeFile};
pub use shared::{Fences, KernelRefusal, Lease, LeaseStatus, ReleaseAnswer};
pub use thread::{StartError, start};
