//! Fencing: prevents this node's PostgreSQL server from acknowledging writes, and proves that it has stopped.
//!
//! A primary may accept writes only while it holds a lease, a time-limited permission that a majority of the agents
//! (the voters) renews. Several layers enforce its end:
//!
//! * The health endpoints fail as soon as the lease expires (`api`).
//! * The [`Fencer`] kills all server processes and confirms that with a fence receipt, so that the voters can allow a
//!   failover without waiting for the lease to expire.
//! * The [`guard`], a separate process, kills the server at the deadline even if the agent is hung.
//! * The [`kernel_lease`], a packet filter, blocks the server's TCP traffic.
//! * The [`watchdog`] resets the machine if this agent stops.
//! * Other nodes can power the machine off ([`stonith`]).
//!
//! Invariant: only the [`Fencer`] declares that a server has stopped, and only for a server that is identified by more
//! than its path.

pub mod clock;
mod fencer;
pub mod guard;
pub mod kernel_lease;
mod settings;
pub mod stonith;
pub mod watchdog;

pub use fencer::{CleanShutdown, FenceOutcome, Fencer, Kill, KillError, KillOutcome, ServerControl};
pub use settings::{FenceDevice, FenceMethod, FencePolicy, HttpCall, is_secret, load_ca_file};
