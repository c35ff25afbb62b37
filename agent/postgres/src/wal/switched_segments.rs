//! Queues the last segment of a timeline that ended with a WAL switch.
//!
//! A standby that replays a switch record moves to the next segment without waiting for the unused rest of this one. If
//! the primary is lost before it has sent that rest, no WAL receiver completes the file, so no standby archives it. The
//! promotion does not either: the new timeline begins at a segment boundary, so there is no partial segment and no copy.
//! The server would queue the file only when it is about to recycle it, and until then the archive has a gap.

use super::wal_files::{history, history_path, pg_wal_dir, segment_name};
use crate::data_directory::durable_file;
use crate::{PgError, WalArchiver};
use pg_formats::{Lsn, TimelineId};
use std::path::Path;

impl WalArchiver<'_> {
    /// On the primary of timeline `current`, has the server archive each segment in which an earlier timeline ended
    /// with a WAL switch. Does nothing without pgctl's archive, because another command may reject a second copy.
    ///
    /// # Errors
    ///
    /// Fails if the control file or `pg_wal` is inaccessible. The call can be repeated.
    pub async fn archive_switched_segments(self, current: TimelineId) -> Result<(), PgError> {
        if self.config.wal_commands.is_none() {
            return Ok(());
        }
        self.instance
            .run_blocking(move |instance| {
                let segment_size = instance.data_directory().existing_control()?.segment_size;
                if queue(instance.data_dir(), current, segment_size)? {
                    instance.wal_archiver().wake_archiver();
                }
                Ok(())
            })
            .await
    }
}

/// For each ancestor of `current` that ends at a segment boundary, creates the `.ready` status file of its last segment
/// if that is in `pg_wal` without a status file. Returns whether it has created any.
fn queue(data_dir: &Path, current: TimelineId, segment_size: u64) -> Result<bool, PgError> {
    // The server treats a timeline without a history file as having no ancestors.
    if !history_path(data_dir, current).exists() {
        return Ok(false);
    }
    let directory = pg_wal_dir(data_dir);
    let mut has_queued = false;
    for switch in history(data_dir, current)?.switches {
        if switch.end.0 == 0 || !switch.end.0.is_multiple_of(segment_size) {
            continue;
        }
        let file = segment_name(switch.timeline, Lsn(switch.end.0 - 1), segment_size);
        let [ready, done] =
            ["ready", "done"].map(|status| directory.join(format!("archive_status/{file}.{status}")));
        // The archiver renames `ready` to `done`, so check them in that order.
        if directory.join(&file).exists() && !ready.exists() && !done.exists() {
            durable_file::replace_unsynced(&ready, "", 0o600)?;
            tracing::info!(
                file,
                "queued the last WAL segment of an earlier timeline for archiving"
            );
            has_queued = true;
        }
    }
    Ok(has_queued)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wal::wal_backlog::file_names;

    #[test]
    fn only_an_unarchived_segment_that_ends_its_timeline_is_queued() {
        const SEGMENT_SIZE: u64 = 16 << 20;
        let dir = tempfile::tempdir().expect("a directory");
        let (wal, status) = (
            dir.path().join("pg_wal"),
            dir.path().join("pg_wal/archive_status"),
        );
        std::fs::create_dir_all(&status).expect("directories");
        let queued = || queue(dir.path(), TimelineId(5), SEGMENT_SIZE).expect("queue the segments");
        assert!(!queued(), "there is no history file");

        // The last segment of timeline 1 is recycled, and that of timeline 2 is archived. Timeline 3 ends within a
        // segment.
        let switches = "1\t0/2000000\tx\n2\t0/3000000\tx\n3\t0/4000100\tx\n4\t0/6000000\tx\n";
        std::fs::write(wal.join("00000005.history"), switches).expect("a history file");
        for name in [
            "000000020000000000000002",
            "archive_status/000000020000000000000002.done",
            "000000030000000000000004",
            "000000040000000000000005",
            "000000040000000000000006",
        ] {
            std::fs::write(wal.join(name), "").expect("a file");
        }
        assert!(queued());
        assert_eq!(
            file_names(&status).expect("the status files"),
            ["000000020000000000000002.done", "000000040000000000000005.ready"]
        );
        assert!(!queued(), "the segment is queued already");
    }
}
