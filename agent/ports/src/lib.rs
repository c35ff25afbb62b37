//! The traits (ports) between the agent's crates, and the host services that all of them use.

pub mod durable;
pub mod failpoint;
pub mod hardening;
pub mod host_port;
pub mod connections;
pub mod resolver;
pub mod suggest;
pub mod source_conninfo;
pub mod grpc_error;
pub mod checksummed;
pub mod secrets;
pub mod service_manager;
mod traits;
pub mod wall_time;

pub use traits::*;
