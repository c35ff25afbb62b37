//! The agent's I/O layer: observes the node, calls the pure decisions in `agent_core` and executes their results.

pub mod app;
pub mod config;
pub mod container;
pub mod credentials;
pub mod driver;
pub mod endpoints;
pub mod guard_command;
pub mod incarnation;
pub mod lease;
pub mod neighbours;
pub mod notify;
pub mod probing;
pub mod server_config;
pub mod stopping;
pub mod telemetry;
pub mod upgrade;
