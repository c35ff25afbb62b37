//! Checks whether an upgrade can start, without changing the cluster.

pub(super) mod bin_dir;
pub(super) mod capacity;
pub(super) mod check_queries;
pub(super) mod checks;
pub(super) mod disk_space;
pub(super) mod findings;
pub(super) mod preflight;
pub(super) mod rehearsal;
pub(super) mod transfer_mode;
