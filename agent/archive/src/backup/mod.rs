//! Takes base backups.

pub(super) mod archiving;
pub(super) mod backup_runtime;
pub(super) mod backup_start;
pub(super) mod backup_wal_wait;
pub(super) mod backups;
mod copy;
pub(super) mod error;
pub(super) mod incremental;
mod moved_databases;
pub(super) mod source_damage;
