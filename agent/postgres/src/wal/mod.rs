//! The files in `pg_wal`.

pub(crate) mod fork_segments;
pub(crate) mod history_archiving;
pub(crate) mod history_files;
pub(crate) mod wal_backlog;
pub(crate) mod wal_cleanup;
pub(crate) mod wal_files;
pub(crate) mod wal_location;
mod wal_scan;
