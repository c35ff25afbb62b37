//! Finds the WAL records between which a recovery must stop, in the history of one timeline.
//!
//! A time is compared only with the times in commit records. Those ascend within a timeline, apart from concurrent
//! commits, so a bisection finds the segment at which reading begins. No other clock affects the result.

use crate::error::Error;
use crate::restore::plan_error::PlanError;
use crate::restore::target_search::ReadSegment;
use crate::wal::inventory::Inventory;
use crate::wal::transaction_records::commit_time;
use crate::wal::wal_name::Segment;
use crate::wal::wal_records::previous_record;
use crate::wal::wal_scan::{CLOCK_SKEW_MS, find_record};
use agent_core::cluster::StopPoint;
use futures::FutureExt;
use parking_lot::Mutex;
use pg_formats::{Lsn, TimelineId};
use std::ops::Range;

/// The number of segments in which the last commit is sought.
const LAST_COMMIT_SEGMENTS: usize = 4;

/// The archived WAL in the history of one timeline.
pub(crate) struct History<'a, 'r> {
    read: &'a ReadSegment<'r>,
    progress: &'a (dyn Fn(&str) + Sync),
    inventory: &'a Inventory,
    /// The timeline and number of each segment, in replay order. There may be gaps.
    segments: Vec<(TimelineId, u64)>,
    /// The rest of the last segment belongs to another timeline.
    pub end: Lsn,
    /// The segments that were found to be damaged or deleted.
    unreadable: Mutex<Vec<Segment>>,
}

/// Whether recovery replays the record by which it recognizes its target.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Side {
    Before,
    After,
}

/// A commit's LSN, and its time in Unix microseconds.
pub(crate) type Commit = (Lsn, i64);

/// The record by which a recovery recognizes its target.
#[derive(Debug, Clone, Copy)]
pub(crate) struct TargetRecord {
    pub at: Lsn,
    pub stop: StopPoint,
    /// Its time, if it is a commit.
    pub time: Option<i64>,
}

/// The result of a search.
#[derive(Debug, Default)]
pub(crate) struct Search {
    pub target: Option<TargetRecord>,
    /// The last commit that was read before the target or the end of the archive, unless a gap follows it.
    pub last_commit: Option<Commit>,
}

fn failed(error: Error) -> PlanError {
    PlanError::SearchFailed(error.to_string())
}

impl<'a, 'r> History<'a, 'r> {
    pub(crate) fn new(
        read: &'a ReadSegment<'r>,
        progress: &'a (dyn Fn(&str) + Sync),
        inventory: &'a Inventory,
        timeline: TimelineId,
    ) -> Self {
        let oldest = inventory
            .histories
            .get(&timeline)
            .and_then(|it| it.switches.first());
        let spans = inventory.recovery_ranges(oldest.map_or(timeline, |it| it.timeline), Lsn(0), timeline);
        let mut segments = Vec::new();
        for span in spans.unwrap_or_default() {
            let archived = inventory.segments.get(&span.timeline).into_iter();
            let numbers = archived.flat_map(|it| it.range(span.first..=span.last));
            segments.extend(numbers.map(|number| (span.timeline, number)));
        }
        // The end of a timeline whose primary has failed can exist only in the first segment of its successor.
        let mut end = Lsn(u64::MAX);
        // That copy also replaces a damaged segment.
        segments.pop_if(|(of, number)| {
            *of == timeline && inventory.fork_segment_copy(timeline, *number).is_some()
        });
        if let Some(next) = segments.last().map(|(_, number)| number + 1)
            && let Some((successor, fork)) = inventory.fork_segment_copy(timeline, next)
        {
            segments.push((successor, next));
            end = fork;
        }
        History {
            read,
            progress,
            inventory,
            segments,
            end,
            unreadable: Mutex::default(),
        }
    }

    pub(crate) fn segment_bytes(&self) -> u64 {
        self.inventory.segment_bytes.max(1)
    }

    /// Returns the name of the last segment.
    pub(crate) fn last_segment(&self) -> String {
        let name = |(timeline, number): &(TimelineId, u64)| self.inventory.segment_name(*timeline, *number);
        self.segments.last().map(name).unwrap_or_default()
    }

    /// Returns the index of the segment that contains `at`, or else of the next one.
    pub(crate) fn index_of(&self, at: Lsn) -> usize {
        let wanted = self.inventory.segment_number(at);
        self.segments.partition_point(|(_, number)| *number < wanted)
    }

    /// Returns the segments with these indexes.
    pub(crate) fn segments(&self, indexes: Range<usize>) -> Vec<Segment> {
        let segments = self.segments.iter().take(indexes.end).skip(indexes.start);
        segments
            .map(|(timeline, number)| Segment::numbered(*timeline, *number, self.segment_bytes()))
            .collect()
    }

    fn has_gap_between(&self, earlier: Lsn, later: Lsn) -> bool {
        let distance = self.inventory.segment_number(later) - self.inventory.segment_number(earlier);
        distance > 1 && distance > (self.index_of(later) - self.index_of(earlier)) as u64
    }

    /// Calls `visit` for each record in the segments with these indexes, until it returns `Some`. Skips unreadable
    /// segments.
    pub(crate) async fn scan<T>(
        &self,
        indexes: Range<usize>,
        mut visit: impl FnMut(Lsn, &[u8]) -> Option<T>,
    ) -> Result<Option<T>, Error> {
        let segments = self.segments(indexes);
        let read = |segment: Segment| {
            async move {
                (self.progress)(&segment.to_string());
                let content = (self.read)(segment).await?;
                if content.is_none() {
                    self.unreadable.lock().push(segment);
                }
                Ok(content)
            }
            .boxed()
        };
        let visit = |at: Lsn, record: &[u8]| (at < self.end).then(|| visit(at, record))?;
        find_record(&read, segments, self.segment_bytes(), visit).await
    }

    /// Returns the commit with the latest time in the last segment that has any, from `from` up to the segment `reach`.
    pub(crate) async fn last_commit(&self, from: Lsn, reach: u64) -> Option<Commit> {
        let range = from..Lsn((reach + 1) * self.segment_bytes());
        self.last_commit_in(range).await.ok()?
    }

    pub(crate) async fn last_commit_in(&self, range: Range<Lsn>) -> Result<Option<Commit>, Error> {
        let end = range.end.0.div_ceil(self.segment_bytes());
        let end = self.segments.partition_point(|(_, number)| *number < end);
        for index in (self.index_of(range.start)..end).rev().take(LAST_COMMIT_SEGMENTS) {
            let mut latest = None;
            let visit = |at: Lsn, record: &[u8]| {
                latest = latest.max(
                    commit_time(record)
                        .filter(|_| range.contains(&at))
                        .map(|time| (time, at)),
                );
                None::<()>
            };
            self.scan(index..index + 1, visit).await?;
            if let Some((time, at)) = latest {
                return Ok(Some((at, time)));
            }
        }
        Ok(None)
    }

    /// Returns the first segment that a scan has skipped.
    pub(crate) fn first_unreadable(&self) -> Option<Segment> {
        self.unreadable.lock().iter().min().copied()
    }

    /// Finds the first record at or after `lsn`.
    pub(crate) async fn find_lsn(&self, lsn: Lsn, side: Side) -> Result<Search, PlanError> {
        self.find(self.index_of(lsn), side, |at, _| at >= lsn).await
    }

    /// Finds the first commit after `until`, in Unix microseconds. `guess` is a position that probably precedes it.
    pub(crate) async fn find_time(&self, until: i64, guess: Lsn) -> Result<Search, PlanError> {
        let first = self.last_segment_before(until, self.index_of(guess)).await?;
        let is_later = |_, record: &[u8]| commit_time(record).is_some_and(|time| time > until);
        self.find(first, Side::Before, is_later).await
    }

    /// Returns the index of the last segment that has commits, but none after `until`; or else 0.
    async fn last_segment_before(&self, until: i64, guess: usize) -> Result<usize, PlanError> {
        // A new primary's clock may be behind its predecessor's, so the timelines are tried in order.
        let begins_timeline = |index: &usize| self.segments[*index].0 != self.segments[index - 1].0;
        let is_recent = |index: &usize| {
            let written_ms = self.inventory.written_ms.get(&self.segments[*index]);
            *index > guess || written_ms.is_none_or(|ms| *ms > until / 1_000 - CLOCK_SKEW_MS)
        };
        let switches = (1..self.segments.len()).filter(begins_timeline).filter(is_recent);
        let mut guesses = Vec::from_iter(switches.flat_map(|index| [index - 1, index]).chain([guess]));
        guesses.sort_unstable();
        let (mut found, mut left) = (0, 0..self.segments.len());
        while !left.is_empty() {
            let guess = guesses.iter().copied().find(|it| left.contains(it));
            let middle = guess.unwrap_or(left.start.midpoint(left.end));
            match self.latest_commit_of_first(middle..left.end).await? {
                Some((index, time)) if time <= until => (found, left.start) = (index, index + 1),
                _ => left.end = middle,
            }
        }
        Ok(found)
    }

    /// Returns the first of these segments that has commits, with their latest time.
    async fn latest_commit_of_first(&self, indexes: Range<usize>) -> Result<Option<(usize, i64)>, PlanError> {
        for index in indexes {
            let mut latest = None;
            let visit = |_, record: &[u8]| {
                latest = latest.max(commit_time(record));
                None::<()>
            };
            self.scan(index..index + 1, visit).await.map_err(failed)?;
            if let Some(time) = latest {
                return Ok(Some((index, time)));
            }
        }
        Ok(None)
    }

    /// Reads from the segment `first` until `is_target` holds. Fails if an unreadable segment may hide the target.
    async fn find(
        &self,
        first: usize,
        side: Side,
        is_target: impl Fn(Lsn, &[u8]) -> bool,
    ) -> Result<Search, PlanError> {
        let (mut search, mut previous) = (Search::default(), None);
        let visit = |at: Lsn, record: &[u8]| {
            if previous.take_if(|it| self.has_gap_between(*it, at)).is_some() {
                search.last_commit = None;
            }
            let previous = previous.replace(at);
            if let Some(target) = &mut search.target {
                target.stop.next_record = previous.and(Some(at));
                return Some(());
            }
            let time = commit_time(record);
            if !is_target(at, record) {
                search.last_commit = time.map(|time| (at, time)).or(search.last_commit);
                return None;
            }
            let (last_record, next_record) = match side {
                Side::Before => (previous.or(previous_record(record))?, Some(at)),
                Side::After => (at, None),
            };
            let stop = StopPoint {
                last_record,
                next_record,
            };
            search.target = Some(TargetRecord { at, stop, time });
            next_record.map(drop)
        };
        self.scan(first..usize::MAX, visit).await.map_err(failed)?;
        let needed = first..=search.target.map_or(usize::MAX, |it| self.index_of(it.at));
        let is_needed = |it: &&Segment| needed.contains(&self.index_of(it.start(self.segment_bytes())));
        let unreadable = self.unreadable.lock().iter().find(is_needed).copied();
        match unreadable {
            Some(segment) => Err(PlanError::SearchFailed(format!(
                "segment {segment} is damaged or missing"
            ))),
            None => Ok(search),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wal::inventory::tests::{MIB, inventory_with};

    #[test]
    fn a_damaged_last_segment_is_read_from_the_copy_of_the_next_timeline() {
        let fork = 3 * MIB + 500;
        let mut inventory = inventory_with(&[(1, 1..=3), (2, 3..=4)], &[(2, &[(1, fork)])]);
        let end = |inventory: &Inventory| {
            let read: &ReadSegment<'_> = &|_| Box::pin(async { Ok(None) });
            let history = History::new(read, &|_| (), inventory, TimelineId(1));
            (history.segments.last().copied(), history.end)
        };
        assert_eq!(end(&inventory), (Some((TimelineId(1), 3)), Lsn(u64::MAX)));
        inventory.damaged.insert((TimelineId(1), 3), None);
        assert_eq!(end(&inventory), (Some((TimelineId(2), 3)), Lsn(fork)));
    }
}
