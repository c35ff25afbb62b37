//! The traits (ports) between the agent's crates, and the host services that all of them use.

pub mod durable;
pub mod failpoint;
pub mod hardening;
pub mod host_port;
pub mod links;
pub mod names;
pub mod nearest;
pub mod other_site;
pub mod refusal;
pub mod sealed;
pub mod secrets;
pub mod service_manager;
mod traits;
pub mod wall_time;

pub use traits::*;
