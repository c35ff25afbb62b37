//! Copies the WAL that a copy of a running server (the *source*) needs, and turns that copy into a base backup.
//!
//! `follow_wal` runs while the data files are copied, and `complete` afterward. `start` is the source's checkpoint from
//! which the copy's recovery begins.

use super::chunks::Synced;
use super::local::FILE_MODE;
use super::retention::WalRetention;
use super::source::{Checkpoint, Entry};
use super::{ACTION, Transfer};
use crate::PgError;
use crate::data_directory::{control_file, durable_file};
use crate::wal::wal_files::{parse_segment_name, segment_name};
use pg_formats::{Lsn, TimelineId};
use std::path::Path;
use std::time::Duration;

/// How often the source is checked for completed WAL segments.
const WAL_POLL: Duration = Duration::from_millis(500);

impl Transfer {
    /// Copies each WAL segment as soon as it is complete, and returns only on an error. `next_segment` is advanced to
    /// the start of the first segment that is still missing.
    pub(super) async fn follow_wal(
        &self,
        start: &Checkpoint,
        next_segment: &mut Lsn,
        retention: &mut WalRetention,
    ) -> Result<!, PgError> {
        loop {
            let position = self.source.position().await?;
            while next_segment.0 + start.segment_size <= position.lsn.0 {
                self.copy_segment(start, *next_segment, position.lsn).await?;
                next_segment.0 += start.segment_size;
                retention.release_before(*next_segment).await;
            }
            tokio::time::sleep(WAL_POLL).await;
        }
    }

    /// Copies the segment that begins at `lsn`, on every timeline from the checkpoint's onward that has it. If
    /// the source's WAL, which ends at `wal_end`, covers the whole segment, it is marked as archived.
    async fn copy_segment(&self, start: &Checkpoint, lsn: Lsn, wal_end: Lsn) -> Result<(), PgError> {
        let name = segment_name(start.timeline, lsn, start.segment_size);
        let mut files = self.source.segments_like(&name).await?;
        files.retain(|file| {
            parse_segment_name(file.name(), start.segment_size)
                .is_some_and(|(timeline, _)| timeline >= start.timeline)
        });
        if files.is_empty() || self.sync_files(&files, |_| {}).await? == Synced::SomeVanished {
            return Err(PgError::unexpected(
                ACTION,
                format!("the source has already removed WAL segment {name}"),
            ));
        }
        let is_complete = lsn.0 + start.segment_size <= wal_end.0;
        if is_complete {
            for file in &files {
                self.local.mark_archived(file.name().to_owned()).await?;
            }
        }
        Ok(())
    }

    /// Adds the control file, the backup label and the remaining WAL, from the segment that begins at `next_segment`.
    pub(super) async fn complete(
        &self,
        start: &Checkpoint,
        mut next_segment: Lsn,
        dir: &Path,
    ) -> Result<(), PgError> {
        // `end` is the WAL position at which the copy becomes consistent. `control` is patched to say so.
        let (control, end) = self.source.control_file().await?;
        // This fails if full-page writes were turned off meanwhile.
        self.source.checkpoint().await?;
        while next_segment < end.lsn {
            self.copy_segment(start, next_segment, end.lsn).await?;
            next_segment.0 += start.segment_size;
        }
        // Every timeline except the first has a history file.
        if end.timeline > TimelineId(1) {
            let name = format!("{:08X}.history", end.timeline.0);
            self.sync_files(&[Entry::file(format!("pg_wal/{name}"))], |_| {})
                .await?;
            self.local.mark_archived(name).await?;
        }
        // The label of a backup from a standby, whose end is the control file's minimum recovery point.
        let label = format!(
            "START WAL LOCATION: {} (file {})\nCHECKPOINT LOCATION: {}\nBACKUP METHOD: streamed\n\
             BACKUP FROM: standby\n",
            start.redo,
            segment_name(start.timeline, start.redo, start.segment_size),
            start.location
        );
        self.local.flush().await?;
        durable_file::replace(&dir.join("backup_label"), label, FILE_MODE)?;
        durable_file::replace(&control_file::path_in(dir), control, FILE_MODE).map(drop)
    }
}
