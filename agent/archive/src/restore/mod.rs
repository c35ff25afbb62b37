//! Restores a standby or the whole cluster from a repository.

pub(super) mod error;
mod in_place_plan;
mod newer_wal;
pub(super) mod recovery_wal;
pub(super) mod replay_check;
pub(super) mod restore_in_place;
pub(super) mod standby_restore;
mod tablespace_check;
