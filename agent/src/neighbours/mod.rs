//! Integrations that react to cluster events: hooks, PgBouncer and the virtual IP.
//!
//! They make no decisions, and the agent waits for them only if the operator has configured that.

mod address;
mod hooks;
mod pgbouncer;

pub use address::{Addresses, IpNet};
pub use hooks::{HookFiles, Hooks, Moment};
pub use pgbouncer::{PauseError, PoolerNews, Poolers};
