//! The agent's external API: gRPC for `pgctl`, and HTTP for load balancers, probes and monitoring.
//!
//! This crate reaches the rest of the agent only through the traits of `agent_ports` and the pure logic of
//! `agent_health`. It never waits for a server and makes no decisions.

mod access;
mod arguments;
mod assessment;
mod audit_log;
mod authorize;
mod cluster_status;
pub mod control;
mod control_service;
mod deferred_service;
mod errors;
mod explain;
mod feature_level;
mod fence;
mod freshness;
pub mod http;
mod listen;
mod local_server;
mod pending_tokens;
mod procedures;
pub mod reflection;
mod request_state;
mod restarts;
mod revocation;
mod settings;
mod settings_check;
mod site;
mod switchover_progress;
mod validate_request;
mod visibility;

#[cfg(test)]
mod control_tests;
#[cfg(test)]
mod http_fuzz_tests;
#[cfg(test)]
mod http_tests;

pub use authorize::Authorized;
pub use deferred_service::DeferredService;
pub use errors::from_propose_error;
pub use freshness::Freshness;
pub use listen::{BindError, listen, take_over};
pub use procedures::ProcedureService;
pub use request_state::RequestState;

use std::time::Duration;

/// Converts a duration to milliseconds for a protobuf field, saturating on overflow.
fn milliseconds(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}
