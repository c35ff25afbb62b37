//! Works directly on the files in the local server's `pg_wal`: reads WAL positions and timeline histories, archives
//! what the server cannot archive itself, and frees space.
//!
//! The structs below are borrowed views of an `Instance`, the agent's handle on that server. Their methods are
//! implemented in the submodules.

pub(crate) mod archive_filter;
mod archived_timelines;
pub(crate) mod fork_segments;
pub(crate) mod history_archiving;
pub(crate) mod history_files;
pub(crate) mod later_timelines;
mod switched_segments;
pub(crate) mod timeline_marks;
pub(crate) mod timelines;
pub(crate) mod wal_backlog;
pub(crate) mod wal_cleanup;
pub(crate) mod wal_files;
pub(crate) mod wal_location;
mod wal_scan;

use crate::{Instance, InstanceConfig};
use timelines::Timelines;

/// Reads and writes the WAL and the timeline history files in `pg_wal`.
#[derive(Clone, Copy)]
pub struct WalFiles<'a> {
    pub(crate) instance: &'a Instance,
    pub(crate) config: &'a InstanceConfig,
    pub(crate) timelines: &'a Timelines,
    pub(crate) archive_filter: &'a archive_filter::ArchiveFilter,
}

/// Archives WAL and history files that the server has not archived, and removes archived WAL.
#[derive(Clone, Copy)]
pub struct WalArchiver<'a> {
    pub(crate) instance: &'a Instance,
    pub(crate) config: &'a InstanceConfig,
}
