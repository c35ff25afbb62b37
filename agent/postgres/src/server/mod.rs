//! Changes the run state of the local PostgreSQL server: starts and stops it, disconnects it from its upstream during a
//! failover, and promotes it.
//!
//! The structs below are borrowed views of an `Instance`, the agent's handle on that server. Their methods are
//! implemented in the submodules. To *adopt* a server is to take over monitoring one that is already running.

pub(crate) mod adopt;
pub(crate) mod checkpoints;
pub(crate) mod clients;
pub(crate) mod disconnect_upstream;
pub(crate) mod lifecycle;
mod log_limit;
mod moved_socket;
pub(crate) mod promote;
pub(crate) mod promotion_record;
pub(crate) mod replay;
pub(crate) mod shutdown;
pub(crate) mod socket_dir;
pub(crate) mod unmanaged;

use crate::{Instance, InstanceConfig};

/// Starts, adopts and stops the server.
#[derive(Clone, Copy)]
pub struct Lifecycle<'a> {
    pub(crate) instance: &'a Instance,
    pub(crate) config: &'a InstanceConfig,
}

/// Controls how a standby receives and replays WAL.
#[derive(Clone, Copy)]
pub struct Standby<'a> {
    pub(crate) instance: &'a Instance,
    pub(crate) config: &'a InstanceConfig,
}

/// Promotes a standby and makes the first commit on the new primary.
#[derive(Clone, Copy)]
pub struct Promotion<'a> {
    pub(crate) instance: &'a Instance,
    pub(crate) config: &'a InstanceConfig,
}

/// Lists and terminates client sessions, and reports whether clients are accepted.
#[derive(Clone, Copy)]
pub struct Clients<'a> {
    pub(crate) instance: &'a Instance,
    pub(crate) config: &'a InstanceConfig,
}

/// Runs checkpoints and reports the flushed WAL position.
#[derive(Clone, Copy)]
pub struct Checkpoints<'a> {
    pub(crate) instance: &'a Instance,
}
