//! The agent's I/O layer: observes the node, calls the pure decisions in `agent_decide` and executes their results.

pub mod app;
mod cluster_record;
pub mod config_check;
pub mod container;
pub mod credentials;
pub mod departure;
mod diagnostics;
pub mod driver;
pub mod endpoints;
pub mod guard_command;
pub mod incarnation;
pub mod integrations;
pub mod lease;
pub mod node_file;
pub mod notify;
pub mod probes;
pub mod readiness;
pub mod reload;
pub mod repository_check;
pub mod server_config;
pub mod shutdown;
pub mod standalone;
pub mod stop_signals;
pub mod telemetry;
pub mod volumes;
