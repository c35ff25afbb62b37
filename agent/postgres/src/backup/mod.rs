//! Base backups of a running server.

pub(crate) mod backup_source;
pub(crate) mod base_backup;
pub(crate) mod base_backup_stream;
pub(crate) mod merged_archive;
pub(crate) mod pg_basebackup;
mod resume;
