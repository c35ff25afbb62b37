//! Binaries and processes: running them, identifying them, and killing them.

pub(crate) mod account;
pub(crate) mod binaries;
pub(crate) mod binary_updates;
pub(crate) mod cgroup;
mod freeze;
pub(crate) mod identity;
pub(crate) mod kill;
pub(crate) mod kill_target;
pub(crate) mod pidfd;
pub(crate) mod postmaster;
pub(crate) mod proc_table;
pub(crate) mod program;
pub(crate) mod program_progress;
pub(crate) mod write_progress;
