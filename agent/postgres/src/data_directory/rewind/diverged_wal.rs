//! Saves the WAL that a rewind is about to discard in `<data_dir>.diverged/<UTC time>/`, for the operator.
//!
//! That is the WAL after the *fork*, the last position that this server shares with the new primary.

use crate::configuration::node_files::Handle;
use crate::data_directory::control_file::ControlData;
use crate::data_directory::data_dir::inaccessible_ancestor;
use crate::data_directory::directories::{unused_path, utc_stamp};
use crate::data_directory::durable_file;
use crate::wal::wal_files;
use crate::{PgError, Rewinder};
use pg_formats::{ControlState, Lsn, Position, TimelineHistory, TimelineId};
use std::path::{Path, PathBuf};

impl Rewinder<'_> {
    /// Returns the end of this stopped server's WAL.
    pub(super) fn end_of_wal(self, control: &ControlData) -> Result<Lsn, PgError> {
        // A cleanly stopped primary ends with its shutdown checkpoint. For a standby, the control file has the
        // position.
        if control.file.state == ControlState::ShutDown {
            return Ok(wal_files::end_of_checkpoint(&self.config.data_dir, control)?.lsn);
        }
        Ok(control.file.min_recovery.max(control.file.checkpoint))
    }

    /// Copies the segments with WAL after the fork, and the history files. Returns the directory of the copies.
    pub(super) fn save_diverged_wal(
        self,
        local_history: &TimelineHistory,
        fork: Position,
        wal_end: Lsn,
        segment_size: u64,
    ) -> Result<PathBuf, PgError> {
        let root = self.config.sibling_path(".diverged");
        durable_file::ensure_dir(&root, 0o700)?;
        if let Some(why) = inaccessible_ancestor(&root, self.instance.account()) {
            return Err(PgError::Unusable { path: root, why });
        }
        let target_dir = unused_path(&root.join(utc_stamp(agent_ports::wall_time::now())));
        durable_file::ensure_dir(&target_dir, 0o700)?;
        let wal_dir = wal_files::pg_wal_dir(&self.config.data_dir);
        // Copy from the start of the segment that contains the fork, and only on this server's own timelines.
        let fork_segment_start = fork.lsn.0 - fork.lsn.0 % segment_size;
        // `end_of` returns `None` for a timeline that is not in the history.
        let is_own_timeline_since_fork =
            |timeline: TimelineId| timeline >= fork.timeline && local_history.end_of(timeline).is_some();
        for entry in std::fs::read_dir(&wal_dir)
            .map_err(PgError::file("list", &wal_dir))?
            .flatten()
        {
            let name = entry.file_name();
            let segment = name
                .to_str()
                .and_then(|name| wal_files::parse_segment_name(name, segment_size));
            let is_diverged_segment = segment.is_some_and(|(timeline, start)| {
                is_own_timeline_since_fork(timeline) && start.0 >= fork_segment_start && start < wal_end
            });
            let is_history_file = name.to_str().is_some_and(|name| name.ends_with(".history"));
            // `Handle::open` skips a file that has vanished or is a symbolic link.
            if (is_diverged_segment || is_history_file)
                && let Some(file) = Handle::open(&wal_dir, Path::new(&name))?
            {
                copy_durably(&file.path(), &target_dir.join(&name))?;
            }
        }
        // Make the new directory entries durable.
        durable_file::sync_parent(&target_dir.join("."))?;
        durable_file::sync_parent(&target_dir)?;
        Ok(target_dir)
    }
}

fn copy_durably(from: &Path, to: &Path) -> Result<(), PgError> {
    os_account::copy(from, to).map_err(PgError::file("copy to", to))?;
    let sync = || os_account::open(to)?.sync_all();
    sync().map_err(PgError::file("flush", to))
}
