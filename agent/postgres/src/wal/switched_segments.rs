//! Queues the segments that a standby has replayed, but that no WAL receiver has completed.
//!
//! A standby that replays a switch record moves to the next segment without waiting for the unused rest of this one. If
//! the stream breaks before that rest has arrived, it resumes at the next segment, so the standby does not archive the
//! file. A promotion does not either: the new timeline begins at a segment boundary, so there is no partial segment and
//! no copy. The server would queue the file only when it is about to recycle it. If the primary is lost before it has
//! archived its own copy, the archive has a gap until then.

use super::wal_backlog::file_names;
use super::wal_files::{history, history_path, parse_segment_name, pg_wal_dir, timeline_of_end};
use crate::data_directory::durable_file;
use crate::{PgError, WalArchiver};
use pg_formats::{Lsn, TimelineHistory, TimelineId};
use std::collections::BTreeSet;
use std::path::Path;

impl WalArchiver<'_> {
    /// Has the server archive each replayed segment in the history of timeline `current` that has no status file.
    /// `replayed` is a standby's replay position. It is `None` on a primary, which has replayed all earlier timelines.
    /// Does nothing without pgctl's archive, because another command may reject a second copy.
    ///
    /// # Errors
    ///
    /// Fails if the control file or `pg_wal` is inaccessible. The call can be repeated.
    pub async fn archive_switched_segments(
        self,
        current: TimelineId,
        replayed: Option<Lsn>,
    ) -> Result<(), PgError> {
        if self.config.wal_commands.is_none() {
            return Ok(());
        }
        self.instance
            .run_blocking(move |instance| {
                let segment_size = instance.data_directory().existing_control()?.segment_size;
                if queue(instance.data_dir(), current, replayed, segment_size)? {
                    instance.wal_archiver().wake_archiver();
                }
                Ok(())
            })
            .await
    }
}

/// Returns whether the segment of `timeline` that ends at `end` is in `history`, and replay has left it.
fn is_replayed(history: &TimelineHistory, replayed: Option<Lsn>, timeline: TimelineId, end: Lsn) -> bool {
    // While replay is exactly at `end`, the WAL receiver may still be writing the rest of the segment.
    let is_left = replayed.map_or(timeline != history.timeline, |replayed| end < replayed);
    is_left && timeline_of_end(history, end) == timeline
}

/// Creates a `.ready` file for each replayed segment without a status file. Returns whether it has created any.
fn queue(
    data_dir: &Path,
    current: TimelineId,
    replayed: Option<Lsn>,
    segment_size: u64,
) -> Result<bool, PgError> {
    // The server treats a timeline without a history file as having no ancestors.
    let history = match history_path(data_dir, current).exists() {
        true => history(data_dir, current)?,
        false => TimelineHistory::new(current, Vec::new()),
    };
    let directory = pg_wal_dir(data_dir);
    let status_dir = directory.join("archive_status");
    let status_files = BTreeSet::from_iter(file_names(&status_dir)?);
    let mut has_queued = false;
    for file in file_names(&directory)? {
        let Some((timeline, start)) = parse_segment_name(&file, segment_size) else {
            continue;
        };
        let end = Lsn(start.0.saturating_add(segment_size));
        let [ready, done] = ["ready", "done"].map(|status| format!("{file}.{status}"));
        if !is_replayed(&history, replayed, timeline, end)
            || status_files.contains(&ready)
            || status_files.contains(&done)
        {
            continue;
        }
        // The server changes these files in this order, so look at them again in the same order.
        let (ready, done) = (status_dir.join(ready), status_dir.join(done));
        if !ready.exists() && !done.exists() && directory.join(&file).exists() {
            durable_file::replace_unsynced(&ready, "", 0o600)?;
            tracing::info!(file, "queued a replayed WAL segment for archiving");
            has_queued = true;
        }
    }
    Ok(has_queued)
}

#[cfg(test)]
mod tests {
    use super::*;

    const SEGMENT_SIZE: u64 = 16 << 20;

    /// Returns the segments that are queued on timeline 3, each as `TIMELINE/NUMBER`.
    fn queued(replayed: Option<u64>) -> Vec<String> {
        let dir = tempfile::tempdir().expect("a directory");
        let (wal, status) = (
            dir.path().join("pg_wal"),
            dir.path().join("pg_wal/archive_status"),
        );
        std::fs::create_dir_all(&status).expect("directories");
        // Timeline 1 ends within segment 3, and timeline 2 with segment 5.
        std::fs::write(wal.join("00000003.history"), "1\t0/3000100\tx\n2\t0/6000000\tx\n")
            .expect("a history file");
        for (timeline, segments) in [(1, 1..=4), (2, 5..=6), (3, 6..=8)] {
            for segment in segments {
                std::fs::write(wal.join(format!("{timeline:08}{segment:016}")), "").expect("a segment");
            }
        }
        std::fs::write(status.join("000000010000000000000001.done"), "").expect("a status file");
        let run =
            || queue(dir.path(), TimelineId(3), replayed.map(Lsn), SEGMENT_SIZE).expect("queue the segments");
        assert!(run());
        assert!(!run(), "the segments are queued already");
        let names = file_names(&status).expect("the status files");
        let ready = names.iter().filter_map(|name| name.strip_suffix(".ready"));
        ready
            .map(|name| format!("{}/{}", &name[7..8], &name[23..]))
            .collect()
    }

    #[test]
    fn a_primary_queues_the_complete_segments_of_earlier_timelines() {
        assert_eq!(queued(None), ["1/2", "2/5"]);
    }

    #[test]
    fn a_standby_queues_the_segments_that_replay_has_left() {
        assert_eq!(queued(Some(0x500_0028)), ["1/2"]);
        assert_eq!(queued(Some(0x800_0000)), ["1/2", "2/5", "3/6"]);
        assert_eq!(queued(Some(0x800_0028)), ["1/2", "2/5", "3/6", "3/7"]);
    }
}
