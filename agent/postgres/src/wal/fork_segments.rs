//! Cleans up incomplete copies of the WAL segment in which a timeline begins.
//!
//! A standby that switches timelines streams that segment again from its start, into a file of the new timeline. If it
//! is disconnected early, that file hides the WAL in the old timeline's file, and recovery without an upstream waits
//! forever.

use super::wal_files::{history, parse_segment_name, pg_wal_dir, segment_name};
use crate::PgError;
use crate::data_directory::control_file::ControlData;
use crate::data_directory::durable_file;
use pg_formats::{Lsn, TimelineId};
use std::collections::BTreeSet;
use std::os::unix::fs::FileExt;
use std::path::Path;

/// The offset in a WAL page header of `xlp_pageaddr`, the LSN at which the page begins.
const PAGE_ADDRESS_OFFSET: u64 = 8;

/// Removes each new timeline's first segment if it ends before the switch point. The server must be stopped.
pub(crate) fn remove_incomplete(data_dir: &Path, control: &ControlData) -> Result<(), PgError> {
    let (directory, segment_size) = (pg_wal_dir(data_dir), control.segment_size);
    let entries = std::fs::read_dir(&directory).map_err(PgError::file("read", &directory))?;
    // Sort by start LSN and then by timeline, so that the files of different timelines for one segment are adjacent.
    let segments: BTreeSet<(Lsn, TimelineId)> = entries
        .flatten()
        .filter_map(|entry| parse_segment_name(entry.file_name().to_str()?, segment_size))
        .map(|(timeline, start)| (start, timeline))
        .collect();
    // Only a file with the same start as its predecessor can hide an earlier timeline's file.
    for (&(previous_start, _), &(start, timeline)) in segments.iter().zip(segments.iter().skip(1)) {
        if previous_start == start && hides_wal(data_dir, control, timeline, start) {
            let file = segment_name(timeline, start, segment_size);
            tracing::info!(
                file,
                "removing an incomplete WAL segment; the previous timeline has its content"
            );
            durable_file::remove(&directory.join(file))?;
        }
    }
    Ok(())
}

/// Returns whether the file of `timeline` for the segment at `start` lacks the last page before a timeline switch,
/// while the old timeline's file has that page.
fn hides_wal(data_dir: &Path, control: &ControlData, timeline: TimelineId, start: Lsn) -> bool {
    let Ok(history) = history(data_dir, timeline) else {
        return false;
    };
    let segment_size = control.segment_size;
    // At each switch, `switch.timeline` ended at the LSN `switch.end`.
    let mut switches_in_segment = history
        .switches
        .iter()
        .filter(|switch| start < switch.end && switch.end.0 < start.0 + segment_size);
    switches_in_segment.any(|switch| {
        // Round the last byte before the switch down to the start of its page.
        let last_page = Lsn((switch.end.0 - 1) / control.page_size * control.page_size);
        let in_new_file = has_page(data_dir, timeline, last_page, segment_size);
        let in_old_file = has_page(data_dir, switch.timeline, last_page, segment_size);
        in_new_file == Some(false) && in_old_file == Some(true)
    })
}

/// Returns whether the segment file of `timeline` contains `page`, or `None` if the file cannot be read. A recycled file
/// still has the pages of an earlier segment.
fn has_page(data_dir: &Path, timeline: TimelineId, page: Lsn, segment_size: u64) -> Option<bool> {
    let path = pg_wal_dir(data_dir).join(segment_name(timeline, page, segment_size));
    let file = os_account::open(path).ok()?;
    let mut address = [0; 8];
    file.read_exact_at(&mut address, page.0 % segment_size + PAGE_ADDRESS_OFFSET)
        .ok()?;
    Some(u64::from_ne_bytes(address) == page.0)
}
