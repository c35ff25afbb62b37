//! Integrations that react to cluster events: hooks, PgBouncer and the virtual IP.
//!
//! They make no decisions, and the agent waits for them only if the operator has configured that.

mod vip;
mod hooks;
mod pgbouncer;

pub use vip::{Addresses, IpNet};
pub use hooks::{HookFiles, Hooks, HookEvent};
pub use pgbouncer::{PauseError, PoolerEvent, Poolers};
