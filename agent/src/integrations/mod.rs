//! Integrations that react to cluster events: hooks, PgBouncer and the virtual IP.
//!
//! They make no decisions, and the agent waits for them only if the operator has configured that.

mod hooks;
mod pgbouncer;
mod vip;

pub use agent_config::HookEvent;
pub use hooks::{HookFiles, Hooks};
pub use pgbouncer::{PauseError, PoolerEvent, PoolerProbe, Poolers};
pub use vip::VirtualIp;
