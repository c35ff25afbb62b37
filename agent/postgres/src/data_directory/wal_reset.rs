//! Detects that an operator has run `pg_resetwal`, and makes the data directory usable again.
//!
//! A reset records `wal_level = minimal` in the control file, with which no server starts as a standby. The first start
//! as a primary erases that evidence, so `pg_wal` is also searched for the checkpoint that the reset has written.

use super::control_file::ControlData;
use super::durable_file;
use crate::server::lifecycle::STANDBY_SIGNAL;
use crate::wal::wal_files::{SEGMENT_HEADER, parse_segment_name, pg_wal_dir};
use crate::{Lifecycle, PgError, ServerConf};
use agent_core::view::WalReset;
use pg_formats::{ControlState, Lsn, Position};
use std::os::unix::fs::FileExt;
use std::path::Path;

/// The operator creates this file in the data directory to accept a reset, and the data loss that it may cause.
const ACCEPT_SIGNAL: &str = "accept-reset.signal";
/// The offsets of `xlp_pageaddr` and `xlp_rem_len` in a WAL page header.
const PAGE_ADDRESS_OFFSET: u64 = 8;
const CONTINUED_BYTES_OFFSET: u64 = 16;
/// The offset of `xl_prev` in a WAL record, which begins with its length.
const PREVIOUS_RECORD_OFFSET: u64 = 8;

/// Caches the search in `pg_wal`. A reset writes a new checkpoint, so the result holds until the checkpoint changes.
#[derive(Default)]
pub(crate) struct ResetDetector(parking_lot::Mutex<Option<Search>>);

#[derive(Clone, Copy)]
struct Search {
    /// The control file's checkpoint at the time of the search.
    latest_checkpoint: Lsn,
    /// The checkpoint that a reset has written, if one was found.
    reset_checkpoint: Option<Position>,
}

impl ResetDetector {
    /// Returns `None` unless the data directory shows a reset.
    pub(crate) fn observe(&self, data_dir: &Path, control: &ControlData) -> Option<WalReset> {
        let is_standby = matches!(
            control.file.state,
            ControlState::InArchiveRecovery | ControlState::ShutDownInRecovery
        );
        let checkpoint = if control.is_reset {
            // The control file still shows the reset, so no search is needed.
            None
        } else if is_standby {
            return None;
        } else {
            // The first start as a primary erases the evidence in the control file.
            Some(self.reset_checkpoint(data_dir, control)?)
        };
        let path = data_dir.join(ACCEPT_SIGNAL);
        Some(WalReset {
            is_accepted: path.exists(),
            signal_file: path.display().to_string(),
            checkpoint,
        })
    }

    /// Returns the checkpoint that a reset has written, if it is on the current timeline and not part of a backup.
    fn reset_checkpoint(&self, data_dir: &Path, control: &ControlData) -> Option<Position> {
        let latest_checkpoint = control.file.checkpoint;
        let mut cached = self.0.lock();
        if cached.is_none_or(|search| search.latest_checkpoint != latest_checkpoint) {
            // A failed search is not cached.
            let searched = first_record_without_predecessor(data_dir, control).ok();
            *cached = searched.map(|reset_checkpoint| Search {
                latest_checkpoint,
                reset_checkpoint,
            });
        }
        let found = cached.and_then(|search| search.reset_checkpoint)?;
        (found.timeline == control.file.newest_timeline() && !super::data_id::is_unrecovered(data_dir))
            .then_some(found)
    }
}

/// Returns the position of the first record in the oldest segment, if it links to no earlier record.
///
/// `pg_resetwal` deletes all segments, and begins a new one with a checkpoint whose `xl_prev` is zero. Only the first
/// record of `initdb` is like it.
fn first_record_without_predecessor(
    data_dir: &Path,
    control: &ControlData,
) -> std::io::Result<Option<Position>> {
    let segments = std::fs::read_dir(pg_wal_dir(data_dir))?
        .flatten()
        .filter_map(|entry| {
            let (timeline, start) = parse_segment_name(entry.file_name().to_str()?, control.segment_size)?;
            Some((start, timeline, entry.path()))
        });
    let Some((start, timeline, path)) = segments.min() else {
        return Ok(None);
    };
    let is_from_initdb = start.0 <= control.segment_size;
    if is_from_initdb {
        return Ok(None);
    }
    let file = os_account::open(path)?;
    let read_u64 = |offset: u64| {
        let mut bytes = [0; 8];
        file.read_exact_at(&mut bytes, offset)
            .map(|()| u64::from_ne_bytes(bytes))
    };
    let page_address = read_u64(PAGE_ADDRESS_OFFSET)?;
    let continued_bytes = read_u64(CONTINUED_BYTES_OFFSET)?;
    let length = read_u64(SEGMENT_HEADER)?;
    let previous = read_u64(SEGMENT_HEADER + PREVIOUS_RECORD_OFFSET)?;
    // A recycled segment has another page address, and a continued record has no header here.
    let starts_with_record = page_address == start.0 && continued_bytes == 0 && length != 0;
    let is_first = starts_with_record && previous == 0;
    let lsn = Lsn(start.0 + SEGMENT_HEADER);
    Ok(is_first.then_some(Position { timeline, lsn }))
}

impl Lifecycle<'_> {
    /// Runs a reset server in single-user mode, which records its real settings. Returns whether it was reset. The
    /// operator's acceptance applies to one reset only.
    pub(crate) async fn repair_reset(self, conf: &ServerConf) -> Result<bool, PgError> {
        let is_reset = self.instance.run_blocking(|instance| {
            let is_reset = instance.data_directory().existing_control()?.is_reset;
            if is_reset {
                durable_file::remove(&instance.data_dir().join(STANDBY_SIGNAL))?;
            } else if instance.data_dir().join(ACCEPT_SIGNAL).exists() {
                durable_file::remove(&instance.data_dir().join(ACCEPT_SIGNAL))?;
            }
            Ok(is_reset)
        });
        if !is_reset.await? {
            return Ok(false);
        }
        tracing::warn!("starting a data directory whose WAL was reset; it may be inconsistent");
        let (files, data_dir) = (self.instance.config_files(), &self.config.data_dir);
        files.record_limits(data_dir, &files.settings(conf)).await?;
        durable_file::remove(&data_dir.join(ACCEPT_SIGNAL))?;
        Ok(true)
    }
}
