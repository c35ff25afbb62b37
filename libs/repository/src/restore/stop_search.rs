//! Finds the WAL records between which a recovery must stop, in the history of one timeline.
//!
//! `History` lists the archived segments that a recovery along the timeline would replay. A segment's *index* is its
//! position in that list, whereas its *number* is its start LSN divided by the segment size.
//!
//! `History::find` reads records in replay order until one is the target. `find_lsn` calls it for an LSN, and the
//! submodule `time_search` for a time.

mod time_search;

use crate::error::Error;
use crate::restore::plan_error::PlanError;
use crate::restore::target_search::ReadSegment;
use crate::wal::inventory::Inventory;
use crate::wal::transaction_records::commit_time;
use crate::wal::wal_name::Segment;
use crate::wal::wal_records::previous_record;
use crate::wal::wal_scan::find_record;
use agent_core::cluster::StopPoint;
use futures::FutureExt;
use parking_lot::Mutex;
use pg_formats::{Lsn, TimelineId};
use std::ops::{Range, RangeInclusive};

/// The number of segments in which the last commit is sought.
const LAST_COMMIT_SEGMENTS: usize = 4;

/// The archived WAL in the history of one timeline.
pub(crate) struct History<'a, 'r> {
    read: &'a ReadSegment<'r>,
    progress: &'a (dyn Fn(&str) + Sync),
    inventory: &'a Inventory,
    /// The timeline and number of each segment, in replay order. There may be gaps.
    segments: Vec<(TimelineId, u64)>,
    /// The WAL from this position on belongs to another timeline. `Lsn(u64::MAX)` if there is no such limit.
    pub end: Lsn,
    /// The segments that were found to be damaged or deleted.
    unreadable: Mutex<Vec<Segment>>,
}

/// Whether recovery replays the record by which it recognizes its target.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Side {
    /// Recovery stops just before that record.
    Before,
    /// Recovery replays that record, and then stops.
    After,
}

/// A commit record. Ordered by time first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Commit {
    /// The commit time in Unix microseconds.
    pub time_us: i64,
    pub at: Lsn,
}

impl Commit {
    fn parse(at: Lsn, record: &[u8]) -> Option<Commit> {
        commit_time(record).map(|time_us| Commit { time_us, at })
    }
}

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

/// The state of a search that reads records in replay order.
struct TargetScan {
    side: Side,
    /// The position of the record that was read last, unless a gap follows it.
    previous: Option<Lsn>,
    search: Search,
}

impl TargetScan {
    /// Forgets the records before a gap in the archive.
    fn skip_gap(&mut self) {
        self.previous = None;
        self.search.last_commit = None;
    }

    /// Examines the next record. Returns whether the search is complete. `is_target` recognizes the target's record.
    fn visit(&mut self, at: Lsn, record: &[u8], is_target: &impl Fn(Lsn, &[u8]) -> bool) -> bool {
        let previous = self.previous.replace(at);
        // With `Side::After`, one more record is read after the target, to learn its position.
        if let Some(target) = &mut self.search.target {
            let follows_without_gap = previous.is_some();
            target.stop.next_record = follows_without_gap.then_some(at);
            return true;
        }
        if !is_target(at, record) {
            self.search.last_commit = Commit::parse(at, record).or(self.search.last_commit);
            return false;
        }
        let stop = match self.side {
            Side::Before => {
                // After a gap, the record's own link to its predecessor (`xl_prev`) supplies the position.
                let Some(last_record) = previous.or(previous_record(record)) else {
                    return false;
                };
                StopPoint {
                    last_record,
                    next_record: Some(at),
                }
            }
            Side::After => StopPoint {
                last_record: at,
                next_record: None,
            },
        };
        let time = commit_time(record);
        self.search.target = Some(TargetRecord { at, stop, time });
        self.side == Side::Before
    }
}

/// Returns the timeline and number of each archived segment in the history of `timeline`, in replay order.
fn archived_segments(inventory: &Inventory, timeline: TimelineId) -> Vec<(TimelineId, u64)> {
    let first_switch = inventory
        .histories
        .get(&timeline)
        .and_then(|history| history.switches.first());
    let oldest_timeline = first_switch.map_or(timeline, |switch| switch.timeline);
    let spans = inventory.recovery_ranges(oldest_timeline, Lsn(0), timeline);
    let mut segments = Vec::new();
    for span in spans.unwrap_or_default() {
        if let Some(archived) = inventory.segments.get(&span.timeline) {
            let numbers = archived.range(span.first..=span.last);
            segments.extend(numbers.map(|number| (span.timeline, number)));
        }
    }
    segments
}

/// Completes `segments` with the segment in which a successor forks from `timeline`, and returns the LSN of the fork.
///
/// The successor begins with a copy of that segment, which can be the only one if the timeline's primary has failed.
/// `fork_segment_copy` finds such a copy only if the timeline's own is missing or damaged.
fn append_fork_segment(
    segments: &mut Vec<(TimelineId, u64)>,
    inventory: &Inventory,
    timeline: TimelineId,
) -> Option<Lsn> {
    let &(last_timeline, last_number) = segments.last()?;
    let replaces_damaged_segment =
        last_timeline == timeline && inventory.fork_segment_copy(timeline, last_number).is_some();
    if replaces_damaged_segment {
        segments.pop();
    }
    let &(_, last_number) = segments.last()?;
    let (successor, fork) = inventory.fork_segment_copy(timeline, last_number + 1)?;
    segments.push((successor, last_number + 1));
    Some(fork)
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
        let mut segments = archived_segments(inventory, timeline);
        let end = append_fork_segment(&mut segments, inventory, timeline).unwrap_or(Lsn(u64::MAX));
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

    /// Returns whether a segment between the two positions is not archived.
    fn has_gap_between(&self, earlier: Lsn, later: Lsn) -> bool {
        let number_distance = self.inventory.segment_number(later) - self.inventory.segment_number(earlier);
        if number_distance <= 1 {
            return false;
        }
        // Numbers count all segments, and indexes count only the archived ones.
        let index_distance = self.index_of(later) - self.index_of(earlier);
        number_distance > index_distance as u64
    }

    /// Calls `visit` for each record in the segments with these indexes, until it returns `Some`. Skips unreadable
    /// segments, and records them in `unreadable`.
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
        let visit = |at: Lsn, record: &[u8]| if at < self.end { visit(at, record) } else { None };
        find_record(&read, segments, self.segment_bytes(), visit).await
    }

    /// Returns the commit with the latest time in the last segment that has any, from `from` up to the segment with
    /// the number `reach`.
    pub(crate) async fn last_commit(&self, from: Lsn, reach: u64) -> Option<Commit> {
        let range = from..Lsn((reach + 1) * self.segment_bytes());
        self.last_commit_in(range).await.ok()?
    }

    /// Like [`History::last_commit`], for a range of LSNs. Reads at most `LAST_COMMIT_SEGMENTS` segments.
    pub(crate) async fn last_commit_in(&self, range: Range<Lsn>) -> Result<Option<Commit>, Error> {
        let end_number = range.end.0.div_ceil(self.segment_bytes());
        let end_index = self.segments.partition_point(|(_, number)| *number < end_number);
        for index in (self.index_of(range.start)..end_index)
            .rev()
            .take(LAST_COMMIT_SEGMENTS)
        {
            let mut latest: Option<Commit> = None;
            let visit = |at: Lsn, record: &[u8]| {
                if range.contains(&at) {
                    latest = latest.max(Commit::parse(at, record));
                }
                None::<()>
            };
            self.scan(index..index + 1, visit).await?;
            if latest.is_some() {
                return Ok(latest);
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

    /// Reads from the segment `first` until `is_target` holds. Fails if an unreadable segment may hide the target.
    async fn find(
        &self,
        first: usize,
        side: Side,
        is_target: impl Fn(Lsn, &[u8]) -> bool,
    ) -> Result<Search, PlanError> {
        let mut scan = TargetScan {
            side,
            previous: None,
            search: Search::default(),
        };
        let visit = |at: Lsn, record: &[u8]| {
            if scan
                .previous
                .is_some_and(|previous| self.has_gap_between(previous, at))
            {
                scan.skip_gap();
            }
            scan.visit(at, record, &is_target).then_some(())
        };
        self.scan(first..usize::MAX, visit).await.map_err(failed)?;
        // Without a target, every remaining segment could have had it.
        let last = scan
            .search
            .target
            .map_or(usize::MAX, |target| self.index_of(target.at));
        self.reject_unreadable(first..=last)?;
        Ok(scan.search)
    }

    /// Fails if a scan has skipped a segment with one of these indexes.
    fn reject_unreadable(&self, indexes: RangeInclusive<usize>) -> Result<(), PlanError> {
        let is_needed =
            |segment: &Segment| indexes.contains(&self.index_of(segment.start(self.segment_bytes())));
        let unreadable = self.unreadable.lock().iter().copied().find(is_needed);
        match unreadable {
            Some(segment) => Err(PlanError::SearchFailed(format!(
                "segment {segment} is damaged or missing"
            ))),
            None => Ok(()),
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
