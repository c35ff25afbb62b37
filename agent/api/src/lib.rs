//! The agent's external API: gRPC for `pgctl`, and HTTP for load balancers, probes and monitoring.
//!
//! This crate depends on the port traits and the core. It never waits for a server and makes no decisions.

mod access;
mod admit;
mod arguments;
mod audit_log;
mod authorise;
pub mod control;
mod control_service;
mod deferred_service;
mod describe;
mod explain;
mod feature_level;
mod fence;
pub mod http;
mod listen;
mod own_server;
mod procedures;
mod progress;
pub mod reflection;
mod refusal;
mod restarts;
mod revocation;
mod settings;
mod settings_check;
mod site;
mod visibility;
mod visits;

#[cfg(test)]
mod control_tests;
#[cfg(test)]
mod http_noise_tests;
#[cfg(test)]
mod http_tests;

pub use authorise::Authorised;
pub use deferred_service::Late;
pub use listen::{BindError, listen, take_over};
pub use procedures::ProcedureService;
pub use visits::Visits;

use std::time::Duration;

/// Converts a duration to milliseconds for a protobuf field, saturating on overflow.
fn milliseconds(span: Duration) -> u64 {
    u64::try_from(span.as_millis()).unwrap_or(u64::MAX)
}
