//! Reads archived WAL records in replay order.

use crate::error::Error;
use crate::inventory::Inventory;
use crate::layout::Line;
use crate::plan::{Plan, Unplannable};
use crate::repository::Repository;
use crate::timestamp;
use crate::wal_name::{Segment, WalName};
use crate::wal_records::Pages;
use crate::whereabouts::{Read, commit_time};
use agent_core::pg::{Lsn, TimelineId};
use futures::future::FutureExt;
use futures::stream::{self, StreamExt};

/// The number of segments that are read concurrently.
const CONCURRENCY: usize = 2;
/// How far the clocks of the store and the server may differ.
pub(crate) const CLOCK_SKEW_MS: i64 = 3_600_000;

/// Returns the first result of `visit`, which receives the position and the leading bytes of each record.
pub(crate) async fn find_record<T>(
    read: &Read<'_>,
    segments: Vec<Segment>,
    segment_bytes: u64,
    mut visit: impl FnMut(Lsn, &[u8]) -> Option<T>,
) -> Result<Option<T>, Error> {
    let reading = segments
        .into_iter()
        .map(|segment| read(segment).map(move |content| (segment, content)));
    let mut reading = stream::iter(reading).buffered(CONCURRENCY);
    let mut unfinished: Option<(Lsn, Vec<u8>)> = None;
    while let Some((segment, content)) = reading.next().await {
        let content = content?.unwrap_or_default();
        let start = segment.start(segment_bytes).0;
        let mut pages = Pages::of(&content);
        let rest = pages.rest_of_a_record();
        if let Some((at, beginning)) = unfinished.take()
            && !rest.is_empty()
            && start.saturating_sub(at.0) <= segment_bytes
            && let Some(found) = visit(at, &[beginning, rest].concat())
        {
            return Ok(Some(found));
        }
        while let Some(record) = pages.record() {
            let at = Lsn(start + record.at as u64);
            if record.is_cut_off {
                unfinished = Some((at, record.bytes));
            } else if let Some(found) = visit(at, &record.bytes) {
                return Ok(Some(found));
            }
        }
    }
    Ok(None)
}

/// The record before which a recovery along `plan` stops if it includes all commits up to `until`, in microseconds.
///
/// # Errors
/// No later commit is archived, or a segment could not be read.
pub async fn first_commit_after(
    repository: &Repository,
    line: &Line,
    inventory: &Inventory,
    plan: &Plan,
    until: i64,
) -> Result<Lsn, Unplannable> {
    let read = |segment: Segment| {
        async move {
            Ok(Some(
                repository.get_wal(line, WalName::Segment(segment)).await?.content,
            ))
        }
        .boxed()
    };
    let mut segments: Vec<(TimelineId, u64)> = Vec::new();
    for span in &plan.spans {
        // A timeline's last segment may exist only as the beginning of the next timeline.
        let last = plan.reach_at.1;
        let copy = inventory
            .copy_of(span.timeline, last + 1)
            .filter(|_| span.contains(plan.timeline, last));
        let numbers = (span.first..=span.last.min(last)).map(|number| (span.timeline, number));
        segments.extend(numbers.chain(copy.map(|(timeline, _)| (timeline, last + 1))));
    }
    let is_early = |segment: &(TimelineId, u64)| {
        let written = inventory.written_ms.get(segment);
        written.is_some_and(|ms| *ms < until / 1_000 - CLOCK_SKEW_MS)
    };
    let segments = segments
        .into_iter()
        .skip_while(is_early)
        .map(|(timeline, number)| Segment::numbered(timeline, number, inventory.segment_bytes))
        .collect();
    let end = inventory
        .copy_of(plan.timeline, plan.reach_at.1 + 1)
        .map_or(Lsn(u64::MAX), |(_, end)| end);
    let is_later = |at: Lsn, record: &[u8]| {
        ((plan.start..end).contains(&at) && commit_time(record)? > until).then_some(at)
    };
    let found = find_record(&read, segments, inventory.segment_bytes, is_later).await;
    let found = found.map_err(|error| Unplannable::Unread(error.to_string()))?;
    found.ok_or_else(|| Unplannable::NotYet {
        target: timestamp::show_exactly(until),
        reach: plan.reach.clone(),
        until: plan.reach_ms.map(timestamp::show).unwrap_or_default(),
    })
}
