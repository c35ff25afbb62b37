//! The WAL part of retention: marks WAL that is no longer needed, and deletes (sweeps) it after the grace period.
//!
//! A `WalMark` object in the repository schedules ranges of segments (`spans`) for deletion. Each run first trims the
//! existing marks to what is still expired, then marks the newly expired ranges, and finally deletes those that are
//! due. An `ExpiredWalRecord` remembers what was deleted.

use super::snapshot::RetentionSnapshot;
use super::sweep::Sweeper;
use crate::error::Error;
use crate::format::envelope::Kind;
use crate::format::layout::IncarnationKey;
use crate::repository::Repository;
use crate::retention::RetentionDecision;
use crate::retention::pins;
use crate::wal::inventory::{SegmentRange, ranges_from_numbers};
use crate::wal::wal_name::{Segment, WalName};
use pg_formats::TimelineId;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// Marks WAL ranges for deletion.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct WalMark {
    marked_ms: i64,
    due_ms: i64,
    spans: Vec<SegmentRange>,
}

/// A mark whose grace period is over.
struct DueMark {
    key: String,
    spans: Vec<SegmentRange>,
}

/// The numbers of some segments of each timeline.
type SegmentNumbers = BTreeMap<TimelineId, BTreeSet<u64>>;

/// Records the WAL ranges that retention has deleted.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
struct ExpiredWalRecord {
    spans: Vec<SegmentRange>,
}

/// Returns the WAL ranges of an incarnation that retention has deleted.
pub(crate) async fn expired(
    repository: &Repository,
    incarnation: &IncarnationKey,
) -> Result<Vec<SegmentRange>, Error> {
    let records: Vec<(String, ExpiredWalRecord)> = repository.read_all(&incarnation.expired()).await?;
    Ok(merged(records.into_iter().flat_map(|(_, deleted)| deleted.spans)))
}

/// Updates the WAL markers to match the decision, and deletes the ranges that are due.
pub(super) async fn mark_and_sweep(
    sweeper: &mut Sweeper<'_>,
    snapshot: &RetentionSnapshot,
    decision: &RetentionDecision,
) -> Result<(), Error> {
    let (repository, incarnation) = (sweeper.repository, sweeper.incarnation);
    let expired_ranges: Vec<SegmentRange> = decision.wal.iter().map(|range| range.span).collect();
    let marks: Vec<(String, WalMark)> = repository.read_all(&incarnation.wal_marks()).await?;
    let mut marked = Vec::new();
    let mut due = Vec::new();
    for (key, mark) in marks {
        let spans = intersection(&mark.spans, &expired_ranges);
        let key = trim_mark(sweeper, key, &mark, &spans).await?;
        marked.extend(spans.iter().copied());
        if sweeper.policy.due_ms(Some(mark.due_ms), sweeper.now_ms) <= sweeper.now_ms {
            due.push(DueMark { key, spans });
        }
    }
    // Mark the newly expired ranges. Without a grace period, they are due immediately.
    let unmarked: Vec<SegmentRange> = expired_ranges
        .iter()
        .flat_map(|span| span.without(&marked))
        .collect();
    if !unmarked.is_empty() {
        let mark = WalMark {
            marked_ms: sweeper.now_ms,
            due_ms: sweeper.now_ms.saturating_add(sweeper.policy.grace.ms),
            spans: unmarked,
        };
        let key = write_mark(sweeper, &mark).await?;
        if mark.due_ms <= sweeper.now_ms {
            due.push(DueMark {
                key,
                spans: mark.spans,
            });
        }
    }
    // Delete the WAL that is due, and then its marks.
    let spans = merged(due.iter().flat_map(|mark| mark.spans.iter().copied()));
    sweep(sweeper, snapshot, &spans).await?;
    for mark in due {
        repository.delete(&mark.key).await?;
    }
    Ok(())
}

/// Replaces the mark `key` if some of its ranges are now retained or already deleted. If such a range expires again,
/// its grace period restarts. Returns the mark's current key.
async fn trim_mark(
    sweeper: &Sweeper<'_>,
    key: String,
    mark: &WalMark,
    still_expired: &[SegmentRange],
) -> Result<String, Error> {
    if merged(mark.spans.iter().copied()) == still_expired {
        return Ok(key);
    }
    let trimmed = WalMark {
        spans: still_expired.to_vec(),
        ..*mark
    };
    let new_key = write_mark(sweeper, &trimmed).await?;
    sweeper.repository.delete(&key).await?;
    Ok(new_key)
}

/// Stores `mark` under a new random name, and returns its key.
async fn write_mark(sweeper: &Sweeper<'_>, mark: &WalMark) -> Result<String, Error> {
    let name = pins::random_marker_name(sweeper.repository)?;
    let key = sweeper.incarnation.wal_mark(&name);
    sweeper
        .repository
        .create_json(key.clone(), Kind::Mark, &name, mark)
        .await?;
    Ok(key)
}

/// Deletes the archived segments in `spans`, except those that an existing backup needs.
async fn sweep(
    sweeper: &mut Sweeper<'_>,
    snapshot: &RetentionSnapshot,
    spans: &[SegmentRange],
) -> Result<(), Error> {
    let inventory = &snapshot.inventory;
    let to_delete = deletable_segments(snapshot, spans);
    if to_delete.is_empty() {
        return Ok(());
    }
    record_deletion(sweeper, &to_delete).await?;
    let mut keys = Vec::new();
    for (timeline, numbers) in &to_delete {
        for number in numbers {
            keys.push(
                sweeper
                    .incarnation
                    .segment_key(&inventory.segment_name(*timeline, *number)),
            );
            sweeper.deleted.segments += 1;
            sweeper.deleted.stored_bytes += inventory.sizes.get(&(*timeline, *number)).unwrap_or(&0);
        }
    }
    sweeper.delete_all(keys).await?;
    sweep_related_files(sweeper, snapshot, &to_delete).await
}

fn deletable_segments(snapshot: &RetentionSnapshot, spans: &[SegmentRange]) -> SegmentNumbers {
    let inventory = &snapshot.inventory;
    // A backup that is marked for deletion can still be retained after all, so it keeps its WAL until it is deleted.
    let needed: Vec<SegmentRange> = snapshot
        .backups
        .iter()
        .flat_map(|entry| entry.required_wal(inventory))
        .collect();
    let mut to_delete = SegmentNumbers::new();
    for span in spans.iter().flat_map(|span| span.without(&needed)) {
        if let Some(archived) = inventory.segments.get(&span.timeline) {
            let numbers = archived.range(span.first..=span.last);
            to_delete.entry(span.timeline).or_default().extend(numbers);
        }
    }
    to_delete.retain(|_, numbers| !numbers.is_empty());
    to_delete
}

/// Records the segments to delete, merged with all earlier records, and then removes those records.
async fn record_deletion(sweeper: &Sweeper<'_>, deleted: &SegmentNumbers) -> Result<(), Error> {
    let (repository, incarnation) = (sweeper.repository, sweeper.incarnation);
    let older: Vec<(String, ExpiredWalRecord)> = repository.read_all(&incarnation.expired()).await?;
    let new_ranges = deleted
        .iter()
        .flat_map(|(timeline, numbers)| ranges_from_numbers(*timeline, numbers.iter().copied()));
    let all = older
        .iter()
        .flat_map(|(_, deleted)| deleted.spans.iter().copied())
        .chain(new_ranges);
    let record = ExpiredWalRecord { spans: merged(all) };
    let name = pins::random_marker_name(repository)?;
    repository
        .create_json(incarnation.expired_record(&name), Kind::Mark, &name, &record)
        .await?;
    for (key, _) in older {
        repository.delete(&key).await?;
    }
    Ok(())
}

/// Deletes the backup history files, partial segments and repair records in the deleted ranges.
async fn sweep_related_files(
    sweeper: &mut Sweeper<'_>,
    snapshot: &RetentionSnapshot,
    deleted: &SegmentNumbers,
) -> Result<(), Error> {
    let segment_bytes = snapshot.inventory.segment_bytes;
    // A replaced incarnation without backups also loses the timelines that have nothing but a partial segment.
    let is_retired = snapshot.backups.is_empty() && !snapshot.successors.is_empty();
    let mut keys = Vec::new();
    let incarnation = sweeper.incarnation;
    for dir in [
        incarnation.labels(),
        incarnation.partials(),
        incarnation.repair_records(),
    ] {
        for listed in sweeper.repository.list(&dir).await? {
            let Some(segment) = segment_of(&listed.key) else {
                continue;
            };
            let number = segment.number(segment_bytes);
            if (is_retired || is_up_to_last_deleted(segment.timeline, number, deleted))
                && !snapshot.may_still_have(segment.timeline, number, deleted)
            {
                sweeper.deleted.stored_bytes += listed.bytes;
                keys.push(listed.key);
            }
        }
    }
    sweeper.delete_all(keys).await
}

/// Returns the segment that a backup history file, partial segment or repair record belongs to.
fn segment_of(key: &str) -> Option<Segment> {
    match key.split('/').rev().find_map(WalName::parse)? {
        WalName::Label(segment, _) | WalName::Partial(segment) | WalName::Segment(segment) => Some(segment),
        WalName::History(_) => None,
    }
}

/// Also holds for the segment just after the last deleted one, because an old timeline ends in a partial segment.
fn is_up_to_last_deleted(timeline: TimelineId, number: u64, deleted: &SegmentNumbers) -> bool {
    let last_deleted = deleted.get(&timeline).and_then(|numbers| numbers.last());
    last_deleted.is_some_and(|last| number <= last.saturating_add(1))
}

impl RetentionSnapshot {
    /// Returns whether the segment may still be in the archive after `deleted` is removed. A snapshot does not list all
    /// WAL: `unlisted` describes the part that it skipped, which may contain the segment too.
    fn may_still_have(&self, timeline: TimelineId, number: u64, deleted: &SegmentNumbers) -> bool {
        let was_deleted = deleted
            .get(&timeline)
            .is_some_and(|numbers| numbers.contains(&number));
        (self.inventory.has(timeline, number) && !was_deleted)
            || self.unlisted.may_have(&self.inventory, timeline, number)
    }
}

/// Sorts the ranges, and merges those that overlap or are adjacent.
fn merged(spans: impl IntoIterator<Item = SegmentRange>) -> Vec<SegmentRange> {
    let mut sorted: Vec<SegmentRange> = spans.into_iter().collect();
    sorted.sort_by_key(|span| (span.timeline, span.first, span.last));
    let mut result: Vec<SegmentRange> = Vec::new();
    for span in sorted {
        match result.last_mut() {
            Some(last) if last.timeline == span.timeline && span.first <= last.last.saturating_add(1) => {
                last.last = last.last.max(span.last);
            }
            _ => result.push(span),
        }
    }
    result
}

/// Returns the segments that are in both lists. `without` subtracts ranges from a range.
fn intersection(one: &[SegmentRange], other: &[SegmentRange]) -> Vec<SegmentRange> {
    let only_in_one: Vec<SegmentRange> = one.iter().flat_map(|span| span.without(other)).collect();
    merged(one.iter().flat_map(|span| span.without(&only_in_one)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn merges_and_intersects_ranges() {
        let span = |timeline, first, last| SegmentRange {
            timeline: TimelineId(timeline),
            first,
            last,
        };
        let all = [
            span(2, 5, 6),
            span(1, 4, 9),
            span(1, 10, 12),
            span(1, 2, 5),
            span(1, 20, 20),
        ];
        assert_eq!(merged(all), [span(1, 2, 12), span(1, 20, 20), span(2, 5, 6)]);
        assert_eq!(
            intersection(
                &[span(1, 2, 12)],
                &[span(1, 1, 3), span(1, 12, 15), span(2, 2, 12)]
            ),
            [span(1, 2, 3), span(1, 12, 12)]
        );
        assert_eq!(intersection(&[span(1, 2, 12)], &[]), []);
    }
}
