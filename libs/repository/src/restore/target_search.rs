//! Locates a recovery target in the archived WAL.
//!
//! The server recognizes the target when replay reaches it, but two choices must be made before the server starts:
//! * For a transaction or restore point, which backups ended before it.
//! * For a target before a failover, which timeline it is on. If recovery ends before its target timeline begins,
//!   PostgreSQL writes a history in which that timeline ends before it starts.

use crate::backup::backup_metadata::{BackupMetadata, complete_backups};
use crate::error::Error;
use crate::format::layout::IncarnationKey;
use crate::repository::Repository;
use crate::restore::abandoned::check_timeline;
use crate::restore::restore_plan::{
    PlanError, RecoveryTarget, RestorePlan, RestoreRequest, TargetLocation, newest_descendant,
    plan_with_location,
};
use crate::restore::timeline_choice::TimelineNote;
use crate::wal::inventory::{Inventory, SegmentRange};
use crate::wal::wal_name::{Segment, WalName};
use crate::wal::wal_records::{RecordReader, main_data, record_type, xid};
use crate::wal::wal_scan::{find_record, first_commit_after};
use futures::future::{BoxFuture, FutureExt};
use futures::stream::{self, StreamExt};
use pg_formats::Lsn;

/// The maximum amount of WAL that is read concurrently.
const MAX_READ_AHEAD_BYTES: u64 = 64 << 20;
const MAX_READ_AHEAD_SEGMENTS: u64 = 4;
/// The resource manager ID and record type of a restore point: PostgreSQL's `RM_XLOG_ID` and `XLOG_RESTORE_POINT`.
const RESTORE_POINT: (u8, u8) = (0, 0x70);
/// The resource manager of transactions. Its record types, which follow, share their byte with a flag that
/// `XACT_OPMASK` removes.
const RM_XACT_ID: u8 = 1;
const XACT_OPMASK: u8 = 0x70;
const COMMIT: u8 = 0;
const ABORT: u8 = 0x20;
const COMMIT_PREPARED: u8 = 0x30;
const ABORT_PREPARED: u8 = 0x40;
/// PostgreSQL's timestamp epoch, 2000-01-01, in Unix milliseconds.
const POSTGRES_EPOCH_MS: i64 = 946_684_800_000;

/// Like `restore_plan::plan`, but first searches the archived WAL for the target if necessary. For a transaction or
/// restore point, it may read all WAL since the oldest backup, newest first. Calls `progress` with the name of each
/// segment read.
///
/// # Errors
/// Explains why the restore cannot be planned.
pub async fn plan_with_wal_search(
    repository: &Repository,
    incarnation: &IncarnationKey,
    backups: &[BackupMetadata],
    inventory: &Inventory,
    request: &RestoreRequest<'_>,
    progress: impl Fn(&str) + Send + Sync,
) -> Result<RestorePlan, PlanError> {
    // An unreadable record of an old version must not prevent every restore of the current one.
    if let (RecoveryTarget::Time(micros), None) = (request.target, request.backup)
        && let Ok(Some(old)) = crate::predecessor_at(repository, incarnation, micros / 1_000).await
    {
        return Err(PlanError::BeforeUpgrade(old.incarnation().to_owned()));
    }
    let read = |segment: Segment| {
        async move {
            match repository.get_wal(incarnation, WalName::Segment(segment)).await {
                Ok(fetched) => Ok(Some(fetched.content)),
                // Skip the segment, because the target may be in another one.
                Err(error) if error.is_missing() || matches!(error, Error::Damaged { .. }) => Ok(None),
                Err(error) => Err(error),
            }
        }
        .boxed()
    };
    plan_reading(&read, backups, inventory, request, &progress).await
}

/// Implements `plan_with_wal_search`, with `read` as the source of WAL segments.
pub(crate) async fn plan_reading(
    read: &ReadSegment<'_>,
    backups: &[BackupMetadata],
    inventory: &Inventory,
    request: &RestoreRequest<'_>,
    progress: &(dyn Fn(&str) + Sync),
) -> Result<RestorePlan, PlanError> {
    let timeline_note = check_timeline(read, backups, inventory, request, progress).await?;
    // If the target is on an abandoned timeline (outside the current history), plan as if the request had named it.
    let request = &match timeline_note {
        Some(TimelineNote::Abandoned { timeline }) => RestoreRequest {
            timeline: Some(timeline),
            ..*request
        },
        _ => *request,
    };
    let found = match locate(read, backups, inventory, request, progress).await {
        Ok(found) => found,
        // The restore can proceed, because the server finds a time or LSN without this search.
        Err(_) if matches!(request.target, RecoveryTarget::Time(_) | RecoveryTarget::Lsn(_)) => None,
        Err(error) => return Err(PlanError::SearchFailed(error.to_string())),
    };
    Ok(RestorePlan {
        timeline_note,
        ..plan_with_location(backups, inventory, request, found)?
    })
}

/// Returns an error if a plan has a time target and no later commit is archived, because the server could then not
/// determine where to stop. Returns `None` if there is a later commit, or if the WAL could not be read.
pub async fn check_commit_after_target(
    repository: &Repository,
    incarnation: &IncarnationKey,
    inventory: &Inventory,
    plan: &RestorePlan,
) -> Option<PlanError> {
    let RecoveryTarget::Time(at) = plan.target else {
        return None;
    };
    // The end of a timeline whose primary has failed can exist only in the first segment of its successor.
    if inventory
        .fork_segment_copy(plan.timeline, plan.reach_at.1 + 1)
        .is_some()
    {
        let later = first_commit_after(repository, incarnation, inventory, plan, at).await;
        return later
            .err()
            .filter(|error| matches!(error, PlanError::TargetNotArchived { .. }));
    }
    let read = |segment: Segment| {
        async move {
            let fetched = repository.get_wal(incarnation, WalName::Segment(segment)).await?;
            Ok(Some(fetched.content))
        }
        .boxed()
    };
    let search = TargetSearch {
        read: &read,
        progress: &|_| (),
        inventory,
        spans: plan.spans.clone(),
        target: &plan.target,
    };
    // With the largest LSN as its end, the search covers the whole archive.
    let later = search.find_stop_before(Lsn(u64::MAX)).await;
    matches!(later, Ok(None)).then(|| PlanError::TargetNotArchived {
        target: crate::timestamp::show_briefly(at),
        reach: plan.reach.clone(),
        until: plan
            .reach_ms
            .map(crate::timestamp::format_millis)
            .unwrap_or_default(),
    })
}

/// Reads the content of a segment. `None` means that the search should skip the segment.
pub(crate) type ReadSegment<'a> =
    dyn Fn(Segment) -> BoxFuture<'a, Result<Option<Vec<u8>>, Error>> + Sync + 'a;

/// Searches for the target. Returns `None` if its location cannot affect the plan.
pub(crate) async fn locate(
    read: &ReadSegment<'_>,
    backups: &[BackupMetadata],
    inventory: &Inventory,
    request: &RestoreRequest<'_>,
    progress: &(dyn Fn(&str) + Sync),
) -> Result<Option<TargetLocation>, Error> {
    // A time or an LSN can be compared with a backup's end, so it needs a search only to choose the timeline.
    let needs_search = match request.target {
        RecoveryTarget::Latest | RecoveryTarget::Immediate => false,
        RecoveryTarget::Time(_) | RecoveryTarget::Lsn(_) => request.timeline.is_none(),
        RecoveryTarget::Xid(_) | RecoveryTarget::Name(_) => true,
    };
    let named = backups
        .iter()
        .find(|backup| Some(backup.id.as_str()) == request.backup);
    let is_found_by_name = matches!(request.target, RecoveryTarget::Xid(_) | RecoveryTarget::Name(_));
    let named = named.filter(|_| is_found_by_name);
    let Some(followed_timeline) = request
        .timeline
        .or(named.map(|backup| newest_descendant(inventory, backup)))
        .or(inventory.newest_timeline())
        .filter(|_| needs_search)
    else {
        return Ok(None);
    };
    // The WAL to search runs from the oldest backup that can reach the followed timeline.
    let candidates = complete_backups(backups, inventory).into_iter();
    let candidates: Vec<&BackupMetadata> = candidates
        .filter(|entry| entry.can_reach(inventory, followed_timeline))
        .collect();
    let oldest = candidates.iter().min_by_key(|entry| entry.start);
    let spans = oldest.and_then(|oldest| {
        inventory.recovery_ranges(oldest.start_timeline(inventory), oldest.start, followed_timeline)
    });
    let Some(spans) = spans else {
        return Ok(None);
    };
    let search = TargetSearch {
        read,
        progress,
        inventory,
        spans,
        target: request.target,
    };
    let switches = inventory
        .histories
        .get(&followed_timeline)
        .map(|history| history.switches.as_slice());
    let switches = switches.unwrap_or_default();
    // Returns the timeline on which the WAL at this LSN was written.
    let timeline_at = |at: Lsn| {
        switches
            .iter()
            .find(|switch| at < switch.end)
            .map_or(followed_timeline, |switch| switch.timeline)
    };
    if is_found_by_name {
        let at = match named {
            Some(backup) => search.find_for_backup(backup).await?,
            None => search.find_xid_or_name(&candidates).await?,
        };
        let timeline = at.map_or(followed_timeline, timeline_at);
        return Ok(Some(TargetLocation { timeline, at }));
    }
    // For a time or an LSN, only its timeline matters. Check each timeline switch, oldest first.
    for switch in switches.iter().filter(|switch| search.may_be_before(switch.end)) {
        if let Some(at) = search.find_stop_before(switch.end).await? {
            let timeline = timeline_at(at);
            return Ok(Some(TargetLocation {
                timeline,
                at: Some(at),
            }));
        }
    }
    Ok(Some(TargetLocation {
        timeline: followed_timeline,
        at: None,
    }))
}

/// A backward search through the WAL of one timeline history. `spans` lists the segments of each timeline in it, oldest
/// first.
struct TargetSearch<'a, 'r> {
    read: &'a ReadSegment<'r>,
    progress: &'a (dyn Fn(&str) + Sync),
    inventory: &'a Inventory,
    spans: Vec<SegmentRange>,
    target: &'a RecoveryTarget,
}

impl TargetSearch<'_, '_> {
    /// Returns the archived segments whose number is at most `number`, newest first.
    fn segments_backward_from(&self, number: u64) -> Vec<Segment> {
        let segment_bytes = self.inventory.segment_bytes;
        let spans = self.spans.iter().rev();
        let of_span = |span: &SegmentRange| {
            let archived = self.inventory.segments.get(&span.timeline);
            // `max` keeps the range valid for a span that starts after `number`. The filter below drops its segment.
            let (timeline, range) = (span.timeline, span.first..=span.last.min(number).max(span.first));
            let archived = archived
                .into_iter()
                .flat_map(move |archived| archived.range(range.clone()).rev());
            archived
                .map(move |segment_number| (timeline, *segment_number))
                .collect::<Vec<_>>()
        };
        let all = spans
            .flat_map(of_span)
            .filter(|(_, segment_number)| *segment_number <= number);
        all.map(|(timeline, segment_number)| Segment::numbered(timeline, segment_number, segment_bytes))
            .collect()
    }

    /// Scans the WAL before `end` for the target, newest segment first. After each segment, calls `is_enough` with its
    /// number and its result, and stops if that returns true.
    async fn scan_backward(
        &self,
        end: Lsn,
        mut is_enough: impl FnMut(u64, SegmentMatch) -> bool,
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
            let mut segment_match = SegmentMatch::default();
            while let Some(mut record) = reader.next_record() {
                let at = Lsn(segment.start(segment_bytes).0 + record.offset as u64);
                if at >= end {
                    break;
                }
                if record.is_truncated {
                    record.bytes.extend(&continuation);
                }
                let stops = stops_at_record(self.target, at, &record.bytes);
                segment_match.is_relevant |= stops.is_some();
                segment_match.first = segment_match.first.or(stops.filter(|stops| *stops).map(|_| at));
            }
            if is_enough(segment.number(segment_bytes), segment_match) {
                break;
            }
        }
        Ok(())
    }

    /// Finds the target transaction or restore point. The server stops at the first match after its backup, so this
    /// returns the first match after the newest backup that precedes a match.
    async fn find_xid_or_name(&self, backups: &[&BackupMetadata]) -> Result<Option<Lsn>, Error> {
        let mut found = None;
        self.scan_backward(Lsn(u64::MAX), |number, scan| {
            found = scan.first.or(found);
            // Keep scanning back to the start of the newest backup before the match, in case there is an earlier one.
            found.is_some_and(|at| {
                let before = backups.iter().filter(|entry| entry.stop <= at);
                let backup_start = before.max_by_key(|entry| entry.ended_ms).map(|entry| entry.start);
                backup_start.is_none_or(|backup_start| number <= self.inventory.segment_number(backup_start))
            })
        })
        .await?;
        Ok(found)
    }

    /// Finds the transaction or restore point at which a recovery of `backup` would stop, or else one that precedes the
    /// backup.
    async fn find_for_backup(&self, backup: &BackupMetadata) -> Result<Option<Lsn>, Error> {
        let (segment_bytes, first) = (
            self.inventory.segment_bytes,
            self.inventory.segment_number(backup.start),
        );
        let mut segments = self.segments_backward_from(u64::MAX);
        segments.retain(|segment| segment.number(segment_bytes) >= first);
        segments.reverse();
        let stop = |at: Lsn, record: &[u8]| {
            (at >= backup.start && stops_at_record(self.target, at, record)?).then_some(at)
        };
        let mut found = find_record(self.read, segments, segment_bytes, stop).await?;
        if found.is_none() {
            self.scan_backward(backup.start, |_, scan| {
                found = scan.first;
                found.is_some()
            })
            .await?;
        }
        Ok(found)
    }

    /// Returns whether the target may precede the timeline switch at `end`. Commits before a switch are older than the
    /// archiving of the new timeline's first segment.
    fn may_be_before(&self, end: Lsn) -> bool {
        match self.target {
            RecoveryTarget::Lsn(lsn) => *lsn < end,
            RecoveryTarget::Time(at) => {
                let number = self.inventory.segment_number(end);
                // Find the timeline that has the segment of the switch. The target is in microseconds, and the
                // archiving time in milliseconds.
                let next = self
                    .spans
                    .iter()
                    .find(|span| span.contains(span.timeline, number));
                let archived_ms =
                    next.and_then(|span| self.inventory.written_ms.get(&(span.timeline, number)));
                archived_ms.is_none_or(|archived_ms| *archived_ms >= at / 1_000)
            }
            // This check is used only for time and LSN targets.
            _ => false,
        }
    }

    /// Returns a record before `end` at which the server would stop, if any. It is the first such record in the newest
    /// segment that has records relevant to the target.
    async fn find_stop_before(&self, end: Lsn) -> Result<Option<Lsn>, Error> {
        let mut found = None;
        self.scan_backward(end, |_, segment_match| {
            found = segment_match.first;
            segment_match.is_relevant
        })
        .await?;
        Ok(found)
    }
}

/// The result of scanning one segment for the target.
#[derive(Debug, Default)]
struct SegmentMatch {
    /// Whether any record is relevant to the target.
    is_relevant: bool,
    /// The first record at which the server stops.
    first: Option<Lsn>,
}

/// The time of a commit or abort record, in Unix microseconds.
pub(crate) fn commit_time(record: &[u8]) -> Option<i64> {
    let (rmid, info) = record_type(record)?;
    let ends = [COMMIT, ABORT, COMMIT_PREPARED, ABORT_PREPARED];
    if rmid != RM_XACT_ID || !ends.contains(&(info & XACT_OPMASK)) {
        return None;
    }
    // The record's main data begins with the time, in microseconds since PostgreSQL's epoch.
    Some(i64::from_le_bytes(*main_data(record)?.0.first_chunk()?).saturating_add(POSTGRES_EPOCH_MS * 1_000))
}

/// Returns whether recovery stops at this record, or `None` if the record is irrelevant to the target.
pub(crate) fn stops_at_record(target: &RecoveryTarget, at: Lsn, record: &[u8]) -> Option<bool> {
    let (rmid, info) = record_type(record)?;
    let transaction_op = (rmid == RM_XACT_ID).then_some(info & XACT_OPMASK);
    match target {
        RecoveryTarget::Latest | RecoveryTarget::Immediate => None,
        RecoveryTarget::Lsn(lsn) => Some(at >= *lsn),
        RecoveryTarget::Time(us) => Some(commit_time(record)? > *us),
        RecoveryTarget::Xid(wanted) => {
            transaction_op.filter(|it| [COMMIT, ABORT].contains(it))?;
            // The server also compares only the low 32 bits.
            (u64::from(xid(record)?) == wanted & u64::from(u32::MAX)).then_some(true)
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
