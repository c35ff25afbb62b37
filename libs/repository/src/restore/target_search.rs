//! Finds a transaction or a restore point in the archived WAL, and recognizes the records at which a recovery stops.
//!
//! The entry point is `locate`. It searches the history of the *followed* timeline, the one that the recovery will
//! follow. A *match* is a record that ends the target transaction, or creates a restore point with the target's name. A
//! name can be used repeatedly, and the server stops at the first match after the start of its backup.

use crate::backup::backup_metadata::{BackupMetadata, complete_backups};
use crate::error::Error;
use crate::restore::restore_plan::{RecoveryTarget, RestoreRequest, TargetLocation, newest_descendant};
use crate::restore::stop_search::History;
use crate::wal::inventory::Inventory;
use crate::wal::transaction_records::{commit_time, ended_transaction};
use crate::wal::wal_name::Segment;
use crate::wal::wal_records::{RecordReader, main_data, record_type};
use crate::wal::wal_scan::find_record;
use futures::future::{BoxFuture, FutureExt};
use futures::stream::{self, StreamExt};
use pg_formats::{Lsn, TimelineId};

/// The maximum amount of WAL that is read concurrently.
const MAX_READ_AHEAD_BYTES: u64 = 64 << 20;
const MAX_READ_AHEAD_SEGMENTS: u64 = 4;
/// The resource manager ID and record type of a restore point: PostgreSQL's `RM_XLOG_ID` and `XLOG_RESTORE_POINT`.
const RESTORE_POINT: (u8, u8) = (0, 0x70);

/// Reads the content of a segment. `None` means that the search should skip the segment.
pub(crate) type ReadSegment<'a> =
    dyn Fn(Segment) -> BoxFuture<'a, Result<Option<Vec<u8>>, Error>> + Sync + 'a;

impl RestoreRequest<'_> {
    pub(crate) fn named_backup<'b>(&self, backups: &'b [BackupMetadata]) -> Option<&'b BackupMetadata> {
        backups
            .iter()
            .find(|backup| Some(backup.id.as_str()) == self.backup)
    }

    /// Returns the chosen timeline, or else the newest one that the named backup can reach, or else the newest of all.
    pub(crate) fn followed_timeline(
        &self,
        backups: &[BackupMetadata],
        inventory: &Inventory,
    ) -> Option<TimelineId> {
        self.timeline
            .or_else(|| Some(newest_descendant(inventory, self.named_backup(backups)?)))
            .or(inventory.newest_timeline())
    }
}

impl Inventory {
    /// Returns the timeline on which the WAL at `at` was written, in the history of `followed`.
    pub(crate) fn timeline_of(&self, at: Lsn, followed: TimelineId) -> TimelineId {
        let mut switches = self
            .histories
            .get(&followed)
            .into_iter()
            .flat_map(|history| &history.switches);
        switches
            .find(|switch| at < switch.end)
            .map_or(followed, |switch| switch.timeline)
    }
}

/// The result of [`locate`].
pub(crate) struct LocatedTarget {
    pub location: TargetLocation,
    /// The last match, if recovery stops at an earlier one.
    pub later_use: Option<Lsn>,
}

/// The positions of two matches of the target.
#[derive(Default)]
struct Matches {
    /// The match at which the server would stop.
    first: Option<Lsn>,
    /// The last match in the archive, if it was searched for.
    last: Option<Lsn>,
}

/// Searches for a transaction or a restore point. Returns `None` if no backup leads to the followed timeline.
pub(crate) async fn locate(
    read: &ReadSegment<'_>,
    backups: &[BackupMetadata],
    inventory: &Inventory,
    request: &RestoreRequest<'_>,
    progress: &(dyn Fn(&str) + Sync),
) -> Result<Option<LocatedTarget>, Error> {
    let Some(followed_timeline) = request.followed_timeline(backups, inventory) else {
        return Ok(None);
    };
    // The WAL to search runs from the oldest backup that can reach the followed timeline.
    let candidates = complete_backups(backups, inventory).into_iter();
    let candidates: Vec<&BackupMetadata> = candidates
        .filter(|entry| entry.can_reach(inventory, followed_timeline))
        .collect();
    let Some(oldest) = candidates.iter().map(|entry| entry.start).min() else {
        return Ok(None);
    };
    let history = History::new(read, progress, inventory, followed_timeline);
    let search = TargetSearch {
        read,
        progress,
        inventory,
        segments: history.segments(history.index_of(oldest)..usize::MAX),
        end: history.end,
        target: request.target,
    };
    let Matches { first: at, last } = match request.named_backup(backups) {
        Some(backup) => Matches {
            first: search.find_for_backup(backup).await?,
            last: None,
        },
        None => search.find_xid_or_name(&candidates).await?,
    };
    let timeline = at.map_or(followed_timeline, |at| {
        inventory.timeline_of(at, followed_timeline)
    });
    Ok(Some(LocatedTarget {
        location: TargetLocation { timeline, at },
        later_use: last.filter(|last| Some(*last) > at),
    }))
}

/// A backward search through the WAL of one timeline history.
struct TargetSearch<'a, 'r> {
    read: &'a ReadSegment<'r>,
    progress: &'a (dyn Fn(&str) + Sync),
    inventory: &'a Inventory,
    /// Oldest first.
    segments: Vec<Segment>,
    /// The WAL from this position on belongs to another timeline.
    end: Lsn,
    target: &'a RecoveryTarget,
}

impl TargetSearch<'_, '_> {
    /// Returns the archived segments whose number is at most `number`, newest first.
    fn segments_backward_from(&self, number: u64) -> Vec<Segment> {
        let is_wanted = |segment: &Segment| segment.number(self.inventory.segment_bytes.max(1)) <= number;
        self.segments.iter().rev().copied().filter(is_wanted).collect()
    }

    /// Scans the WAL before `end` for the target, newest segment first. After each segment, calls `is_enough` with its
    /// number and its matches, and stops if that returns true.
    async fn scan_backward(
        &self,
        end: Lsn,
        mut is_enough: impl FnMut(u64, &[Lsn]) -> bool,
    ) -> Result<(), Error> {
        let segment_bytes = self.inventory.segment_bytes.max(1);
        let concurrency =
            usize::try_from((MAX_READ_AHEAD_BYTES / segment_bytes).clamp(1, MAX_READ_AHEAD_SEGMENTS))
                .unwrap_or(1);
        let segments = self.segments_backward_from(self.inventory.segment_number(end));
        let reading = segments
            .into_iter()
            .map(|segment| (self.read)(segment).map(move |read| (segment, read)));
        let mut reading = stream::iter(reading).buffered(concurrency);
        // A segment's last record can continue at the start of the later segment, which this scan has already read.
        let mut later_continuation = Vec::new();
        while let Some((segment, content)) = reading.next().await {
            (self.progress)(&segment.to_string());
            let content = content?.unwrap_or_default();
            let mut reader = RecordReader::new(&content);
            let continuation = std::mem::replace(&mut later_continuation, reader.leading_continuation());
            let mut matches = Vec::new();
            while let Some(mut record) = reader.next_record() {
                let at = Lsn(segment.start(segment_bytes).0 + record.offset as u64);
                if at >= end {
                    break;
                }
                if record.is_truncated {
                    record.bytes.extend(&continuation);
                }
                if stops_at_record(self.target, at, &record.bytes) == Some(true) {
                    matches.push(at);
                }
            }
            if is_enough(segment.number(segment_bytes), &matches) {
                break;
            }
        }
        Ok(())
    }

    /// Finds the target transaction or restore point. The server stops at the first match after its backup, so this
    /// returns the first match after the newest backup that precedes a match, and the last match.
    async fn find_xid_or_name(&self, backups: &[&BackupMetadata]) -> Result<Matches, Error> {
        let mut found = Matches::default();
        self.scan_backward(self.end, |number, matches| {
            found.first = matches.first().copied().or(found.first);
            found.last = found.last.or(matches.last().copied());
            // Keep scanning back to the start of the newest backup before the match, in case there is an earlier one.
            found
                .first
                .is_some_and(|at| self.has_reached_backup_before(at, number, backups))
        })
        .await?;
        Ok(found)
    }

    /// Returns whether a backward scan at segment `number` has reached the start of the newest backup that ended by
    /// `at`. Also returns `true` if there is no such backup.
    fn has_reached_backup_before(&self, at: Lsn, number: u64, backups: &[&BackupMetadata]) -> bool {
        let earlier = backups.iter().filter(|backup| backup.stop <= at);
        let newest = earlier.max_by_key(|backup| backup.ended_ms);
        newest.is_none_or(|backup| number <= self.inventory.segment_number(backup.start))
    }

    /// Finds the transaction or restore point at which a recovery of `backup` would stop, or else one that precedes the
    /// backup.
    async fn find_for_backup(&self, backup: &BackupMetadata) -> Result<Option<Lsn>, Error> {
        let segment_bytes = self.inventory.segment_bytes;
        let first = self.inventory.segment_number(backup.start);
        let mut segments = self.segments_backward_from(u64::MAX);
        segments.retain(|segment| segment.number(segment_bytes) >= first);
        segments.reverse();
        let stop = |at: Lsn, record: &[u8]| {
            let is_match = (backup.start..self.end).contains(&at)
                && stops_at_record(self.target, at, record) == Some(true);
            is_match.then_some(at)
        };
        let mut found = find_record(self.read, segments, segment_bytes, stop).await?;
        if found.is_none() {
            self.scan_backward(backup.start, |_, matches| {
                found = matches.first().copied();
                found.is_some()
            })
            .await?;
        }
        Ok(found)
    }
}

/// Returns whether recovery stops at this record, or `None` if the record is irrelevant to the target.
pub(crate) fn stops_at_record(target: &RecoveryTarget, at: Lsn, record: &[u8]) -> Option<bool> {
    let (rmid, info) = record_type(record)?;
    match target {
        RecoveryTarget::Latest | RecoveryTarget::Immediate => None,
        RecoveryTarget::Lsn(lsn) => Some(at >= *lsn),
        RecoveryTarget::Time(us) => Some(commit_time(record)? > *us),
        RecoveryTarget::Xid(wanted) => {
            // The server also compares only the low 32 bits.
            (u64::from(ended_transaction(record)?) == wanted & u64::from(u32::MAX)).then_some(true)
        }
        RecoveryTarget::Name(name) => {
            let (data, _) = main_data(record).filter(|_| (rmid, info) == RESTORE_POINT)?;
            // The name follows an 8-byte timestamp, and ends with a NUL.
            let found = data.get(8..)?.split(|byte| *byte == 0).next()?;
            (found == name.as_bytes()).then_some(true)
        }
    }
}

#[cfg(test)]
pub(crate) mod tests;
