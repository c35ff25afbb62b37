//! Making this node's server unable to write, and the proof that it is.
//!
//! Layers in place: the health endpoints close by the mere passing of time (`api`), the whole tree of server processes
//! is ended ([`Fencer`]), and its end is told as a receipt, so that the voters release at once; the machine's watchdog
//! resets it if this agent stops ([`watchdog`]); and other nodes turn it off ([`stonith`]).
//!
//! *Invariant:* only the [`Fencer`] says that a server has ended, and only of one that is known by more than its place.

mod fencer;
pub mod guard;
pub mod kernel_lease;
mod settings;
pub mod stonith;
pub mod watchdog;

pub use fencer::{CleanEnd, Ended, Fenced, Fencer, Hold, Kill};
pub use settings::{FenceDevice, FenceMethod, FencePolicy, HttpCall, is_secret, load_ca_file};
