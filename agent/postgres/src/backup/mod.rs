//! Base backups of a running server.

pub(crate) mod backup_session;
pub(crate) mod backup_source;
pub(crate) mod base_backup;
mod replayed_tablespaces;
mod required_files;
pub(crate) mod resume;

use crate::{Instance, InstanceConfig};
use base_backup::CopyAttempts;

/// Creates the data directory as a copy of a running server, and resumes an interrupted copy.
#[derive(Clone, Copy)]
pub struct DataCopy<'a> {
    pub(crate) instance: &'a Instance,
    pub(crate) attempts: &'a CopyAttempts,
}

/// Starts base backups of this server for a repository.
#[derive(Clone, Copy)]
pub(crate) struct Backups<'a> {
    pub(crate) instance: &'a Instance,
    pub(crate) config: &'a InstanceConfig,
}
