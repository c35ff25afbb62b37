//! During a major upgrade, runs a second agent on each node for the new cluster, and gives it the old cluster's state
//! and ports.

pub(super) mod cron_jobs;
mod error;
pub(super) mod forwarding;
pub(super) mod inheritance;
mod leftovers;
pub(super) mod new_agent;
pub(super) mod node_file;
mod self_connections;
