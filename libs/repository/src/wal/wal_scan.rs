//! Reads archived WAL records in replay order, to find the records that a recovery target refers to.

use crate::error::Error;
use crate::format::layout::IncarnationKey;
use crate::repository::Repository;
use crate::restore::target_search::ReadSegment;
use crate::wal::wal_name::{Segment, WalName};
use crate::wal::wal_records::RecordReader;
use futures::future::FutureExt;
use futures::stream::{self, StreamExt};
use pg_formats::Lsn;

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
