//! Checks whether an upgrade can start, without changing the cluster.

pub(super) mod bin_dir;
pub(super) mod capacity;
pub(super) mod check_queries;
pub(super) mod checks;
pub(super) mod directories;
pub(super) mod disk_space;
pub(super) mod findings;
pub(super) mod login_block;
pub(super) mod method;
pub(super) mod port_offset;
pub(super) mod preflight;
pub(super) mod rehearsal;
mod replica_identities;
mod row_trial;
pub(super) mod side_by_side;
pub(super) mod transfer_mode;
