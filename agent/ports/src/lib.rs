//! The traits (ports) between the agent's crates, and the host services that all of them use.

pub mod checksummed;
pub mod connections;
pub mod durable;
mod error;
pub mod failpoint;
pub mod grpc_error;
pub mod hardening;
pub mod host_port;
pub mod reserve;
pub mod resolver;
pub mod secrets;
pub mod service_manager;
pub mod source_conninfo;
pub mod suggest;
pub mod trace;
mod traits;
pub mod wall_time;

pub use error::PortError;
pub use traits::*;
