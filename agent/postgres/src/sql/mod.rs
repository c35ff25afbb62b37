//! SQL sessions with the server, and what the agent reads and stores through them.

pub(crate) mod control;
pub(crate) mod epoch_row;
pub(crate) mod health_probe;
pub(crate) mod heartbeat;
pub(crate) mod observe;
pub(crate) mod roles;
pub(crate) mod schema_server;
pub(crate) mod session;
pub(crate) mod status_query;
pub(crate) mod temp_server;
