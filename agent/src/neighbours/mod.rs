//! Programs around the cluster that are told of what happens: the operator's own, and poolers. Nothing here decides anything, and nothing
//! waits for them unless the operator has said so.

mod address;
mod hooks;
mod pgbouncer;

pub use address::{Addresses, IpNet};
pub use hooks::{HookFiles, Hooks, Moment};
pub use pgbouncer::{PauseError, PoolerNews, Poolers};
