//! Reads archived WAL records in replay order, to find the records that a recovery target refers to.

use crate::error::Error;
use crate::format::layout::IncarnationKey;
use crate::repository::Repository;
use crate::restore::restore_plan::{PlanError, RestorePlan};
use crate::restore::target_search::{ReadSegment, commit_time};
use crate::timestamp;
use crate::wal::inventory::Inventory;
use crate::wal::wal_name::{Segment, WalName};
use crate::wal::wal_records::RecordReader;
use futures::future::FutureExt;
use futures::stream::{self, StreamExt};
use pg_formats::{Lsn, TimelineId};

/// The number of segments that are read concurrently.
const CONCURRENCY: usize = 2;
/// How far the clocks of the store and the server may differ.
pub(crate) const CLOCK_SKEW_MS: i64 = 3_600_000;

/// Reads `segments` in order, and calls `visit` with the position and the leading bytes of each record, until it
/// returns `Some`. Returns that value. `read` fetches a segment's content.
pub(crate) async fn find_record<T>(
    read: &ReadSegment<'_>,
    segments: Vec<Segment>,
    segment_bytes: u64,
    mut visit: impl FnMut(Lsn, &[u8]) -> Option<T>,
) -> Result<Option<T>, Error> {
    let reading = segments
        .into_iter()
        .map(|segment| read(segment).map(move |content| (segment, content)));
    let mut reading = stream::iter(reading).buffered(CONCURRENCY);
    // This is the position and first part of a record that continues in the next segment.
    let mut unfinished: Option<(Lsn, Vec<u8>)> = None;
    while let Some((segment, content)) = reading.next().await {
        let content = content?.unwrap_or_default();
        let start = segment.start(segment_bytes).0;
        let mut reader = RecordReader::new(&content);
        let continuation = reader.leading_continuation();
        // Complete the record that began in the previous segment, if that segment immediately precedes this one.
        if let Some((at, beginning)) = unfinished.take()
            && !continuation.is_empty()
            && start.saturating_sub(at.0) <= segment_bytes
            && let Some(found) = visit(at, &[beginning, continuation].concat())
        {
            return Ok(Some(found));
        }
        while let Some(record) = reader.next_record() {
            let at = Lsn(start + record.offset as u64);
            if record.is_truncated {
                unfinished = Some((at, record.bytes));
            } else if let Some(found) = visit(at, &record.bytes) {
                return Ok(Some(found));
            }
        }
    }
    Ok(None)
}

/// Returns the LSN of the last record that begins and ends in `segment`. If a gap follows that segment, this is the
/// latest target that a recovery can reach.
///
/// # Errors
/// Fails if the segment cannot be read.
pub async fn last_record_in(
    repository: &Repository,
    incarnation: &IncarnationKey,
    segment: Segment,
    segment_bytes: u64,
) -> Result<Option<Lsn>, Error> {
    let fetched = repository.get_wal(incarnation, WalName::Segment(segment)).await?;
    let mut reader = RecordReader::new(&fetched.content);
    reader.leading_continuation();
    let mut last = None;
    while let Some(record) = reader.next_record().filter(|record| !record.is_truncated) {
        last = Some(Lsn(segment.start(segment_bytes).0 + record.offset as u64));
    }
    Ok(last)
}

/// Lists the segments that `plan` can replay, as (timeline, segment number). `plan.spans` has one range of segment
/// numbers per timeline, and `plan.reach_at` is the last segment before any gap in the archive.
pub(crate) fn replayable_segments(inventory: &Inventory, plan: &RestorePlan) -> Vec<(TimelineId, u64)> {
    let mut segments: Vec<(TimelineId, u64)> = Vec::new();
    for range in &plan.spans {
        // The segment after `reach_at` may be missing only because a new timeline forked off within it. That timeline
        // begins with a copy of the segment, which then serves as a substitute at the end of the last range.
        let last_number = plan.reach_at.1;
        let substitute = inventory
            .fork_segment_copy(range.timeline, last_number + 1)
            .filter(|_| range.contains(plan.timeline, last_number + 1));
        let numbers = (range.first..=range.last.min(last_number)).map(|number| (range.timeline, number));
        segments.extend(numbers.chain(substitute.map(|(timeline, _)| (timeline, last_number + 1))));
    }
    segments
}

/// Returns the LSN of the first commit after the time `until`, in Unix microseconds. A recovery along `plan` that stops
/// before this record includes all commits up to `until`.
///
/// # Errors
/// Fails if no later commit is archived, or a segment cannot be read.
pub async fn first_commit_after(
    repository: &Repository,
    incarnation: &IncarnationKey,
    inventory: &Inventory,
    plan: &RestorePlan,
    until: i64,
) -> Result<Lsn, PlanError> {
    let read = |segment: Segment| {
        async move {
            Ok(Some(
                repository
                    .get_wal(incarnation, WalName::Segment(segment))
                    .await?
                    .content,
            ))
        }
        .boxed()
    };
    // A segment that was archived well before `until` cannot have a later commit, so it is skipped. Archive times are
    // in milliseconds, whereas `until` is in microseconds.
    let is_early = |segment: &(TimelineId, u64)| {
        let written = inventory.written_ms.get(segment);
        written.is_some_and(|ms| *ms < until / 1_000 - CLOCK_SKEW_MS)
    };
    let segments = replayable_segments(inventory, plan)
        .into_iter()
        .skip_while(is_early)
        .map(|(timeline, number)| Segment::numbered(timeline, number, inventory.segment_bytes))
        .collect();
    // In a last segment that was taken from the next timeline, only the WAL before the fork counts.
    let end = inventory
        .fork_segment_copy(plan.timeline, plan.reach_at.1 + 1)
        .map_or(Lsn(u64::MAX), |(_, end)| end);
    let position_if_later_commit = |at: Lsn, record: &[u8]| {
        ((plan.start..end).contains(&at) && commit_time(record)? > until).then_some(at)
    };
    let found = find_record(&read, segments, inventory.segment_bytes, position_if_later_commit).await;
    let found = found.map_err(|error| PlanError::SearchFailed(error.to_string()))?;
    found.ok_or_else(|| PlanError::TargetNotArchived {
        target: timestamp::format_micros(until),
        reach: plan.reach.clone(),
        until: plan.reach_ms.map(timestamp::format_millis).unwrap_or_default(),
    })
}
