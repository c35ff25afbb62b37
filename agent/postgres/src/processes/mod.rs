//! The operating system side of the PostgreSQL server: finding its binaries, running them as its OS user, and
//! identifying, suspending and killing its processes.
//!
//! The structs below are borrowed views of the local server's `Instance`. Their methods are implemented in other
//! modules.

pub(crate) mod account;
pub(crate) mod binaries;
pub(crate) mod binary_updates;
pub(crate) mod cgroup;
pub(crate) mod client_programs;
mod exit_evidence;
mod freeze;
pub(crate) mod identity;
pub(crate) mod kill;
pub(crate) mod kill_target;
pub(crate) mod pidfd;
pub(crate) mod postmaster;
pub(crate) mod proc_table;
pub(crate) mod program;
pub(crate) mod program_progress;
mod server_logs;
pub(crate) mod write_progress;

use crate::InstanceConfig;
use crate::sql::observe::ObservationCache;
use account::Account;
use binaries::Binaries;

/// Runs PostgreSQL's utility programs as the server's user.
#[derive(Clone, Copy)]
pub struct Programs<'a> {
    pub(crate) config: &'a InstanceConfig,
    pub(crate) binaries: &'a Binaries,
    pub(crate) account: &'a Account,
}

/// Finds and reads the server's log files.
#[derive(Clone, Copy)]
pub(crate) struct ServerLogs<'a> {
    pub(crate) config: &'a InstanceConfig,
    pub(crate) memory: &'a ObservationCache,
}
