//! The inventory of archived WAL: which segments exist, which are missing, and which belong to a timeline history.
//!
//! A segment is identified by its timeline and its number, which is its start LSN divided by the segment size. A
//! timeline's history has one entry in `switches` for each ancestor, oldest first: the ancestor's `timeline`, and the
//! LSN `end` at which the next timeline forked from it.

mod loading;

pub use loading::inventory;
pub(crate) use loading::{HistoryFile, without_segments};

use crate::wal::discarded_wal::DiscardedWal;
use crate::wal::segment_set::SegmentSet;
use crate::wal::wal_name::Segment;
use agent_core::timeline_mark::TimelineMarks;
use pg_formats::{Lsn, TimelineHistory, TimelineId};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// The archived WAL of one incarnation (one cluster name and system identifier) in one repository.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Inventory {
    /// The WAL segment size.
    pub segment_bytes: u64,
    /// The numbers of the archived segments of each timeline.
    pub segments: BTreeMap<TimelineId, SegmentSet>,
    /// Those of them that are known to be damaged. They count as gaps. Each has the position up to which its WAL is
    /// valid, if any of it is.
    pub damaged: BTreeMap<(TimelineId, u64), Option<Lsn>>,
    /// The archived timeline histories.
    pub histories: BTreeMap<TimelineId, TimelineHistory>,
    /// The comment (*mark*) by which each history file identifies the promotion that started its timeline, if it has
    /// one.
    pub marks: TimelineMarks,
    /// When each segment was archived, in Unix milliseconds by the store's clock.
    pub written_ms: BTreeMap<(TimelineId, u64), i64>,
    /// The stored size of each segment.
    pub sizes: BTreeMap<(TimelineId, u64), u64>,
    /// The total stored size of the segments.
    pub stored_bytes: u64,
    /// The ranges that retention has deleted. They do not count as gaps.
    pub expired: Vec<SegmentRange>,
    /// The segments that nodes discarded without archiving. They are permanently missing.
    pub discarded: Vec<DiscardedWal>,
    /// The keys of damaged records of discarded WAL.
    pub damaged_discard_records: Vec<String>,
}

/// A gap in the WAL archive: consecutive segments that should exist but do not.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct WalGap {
    pub timeline: TimelineId,
    /// The name of the first missing segment. `last` is inclusive.
    pub first: String,
    pub last: String,
    /// The number of missing segments.
    pub segments: u64,
    /// When the preceding segment was archived, in Unix milliseconds.
    pub after_ms: Option<i64>,
    /// When the following segment was archived.
    pub before_ms: Option<i64>,
    /// The reason, if a node discarded any of the segments. The field name is part of the public JSON output.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub given_up: Option<String>,
}

/// An inclusive range of segment numbers on one timeline.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct SegmentRange {
    pub timeline: TimelineId,
    pub first: u64,
    pub last: u64,
}

impl SegmentRange {
    /// Returns the parts of this range that `others` do not cover.
    #[must_use]
    pub fn without(self, others: &[SegmentRange]) -> Vec<SegmentRange> {
        let mut remaining = vec![self];
        for other in others.iter().filter(|other| other.timeline == self.timeline) {
            let mut pieces = Vec::new();
            for piece in remaining {
                if other.last < piece.first || other.first > piece.last {
                    pieces.push(piece);
                    continue;
                }
                if other.first > piece.first {
                    let last = other.first - 1;
                    pieces.push(SegmentRange { last, ..piece });
                }
                if other.last < piece.last {
                    let first = other.last + 1;
                    pieces.push(SegmentRange { first, ..piece });
                }
            }
            remaining = pieces;
        }
        remaining
    }

    /// Joins the ranges that overlap or adjoin, and sorts them.
    pub(crate) fn merge(mut ranges: Vec<SegmentRange>) -> Vec<SegmentRange> {
        ranges.sort_unstable_by_key(|it| (it.timeline, it.first));
        let mut merged: Vec<SegmentRange> = Vec::new();
        for range in ranges {
            match merged.last_mut() {
                Some(previous)
                    if previous.timeline == range.timeline
                        && range.first <= previous.last.saturating_add(1) =>
                {
                    previous.last = previous.last.max(range.last);
                }
                _ => merged.push(range),
            }
        }
        merged
    }

    #[must_use]
    pub fn contains(&self, timeline: TimelineId, number: u64) -> bool {
        self.timeline == timeline && (self.first..=self.last).contains(&number)
    }
}

/// Groups the ascending segment `numbers` of one timeline into ranges.
pub(crate) fn ranges_from_numbers(
    timeline: TimelineId,
    numbers: impl IntoIterator<Item = u64>,
) -> Vec<SegmentRange> {
    let mut spans: Vec<SegmentRange> = Vec::new();
    for number in numbers {
        match spans.last_mut() {
            Some(span) if span.last.checked_add(1) == Some(number) => span.last = number,
            _ => spans.push(SegmentRange {
                timeline,
                first: number,
                last: number,
            }),
        }
    }
    spans
}

impl Inventory {
    /// Returns the number of the segment that contains `lsn`.
    #[must_use]
    pub fn segment_number(&self, lsn: Lsn) -> u64 {
        lsn.0 / self.segment_bytes.max(1)
    }

    #[must_use]
    pub fn segment_name(&self, timeline: TimelineId, number: u64) -> String {
        Segment::numbered(timeline, number, self.segment_bytes.max(1)).to_string()
    }

    /// Returns whether the segment is archived, and not known to be damaged.
    #[must_use]
    pub fn has(&self, timeline: TimelineId, number: u64) -> bool {
        self.segments
            .get(&timeline)
            .is_some_and(|archived| archived.contains(number))
            && !self.damaged.contains_key(&(timeline, number))
    }

    /// Returns every timeline that has segments or a history file, or is an ancestor in one.
    #[must_use]
    pub fn timelines(&self) -> BTreeSet<TimelineId> {
        let ancestors = self.histories.values().flat_map(|history| &history.switches);
        self.segments
            .keys()
            .chain(self.histories.keys())
            .copied()
            .chain(ancestors.map(|switch| switch.timeline))
            .collect()
    }

    /// Returns the timeline of the most recently archived segment, or the highest timeline if there is no segment.
    /// Unlike `newest_timeline`, it goes by time and not by number.
    #[must_use]
    pub fn current_timeline(&self) -> Option<TimelineId> {
        let newest = self
            .written_ms
            .iter()
            .max_by_key(|(segment, ms)| (**ms, **segment));
        newest
            .map(|((timeline, _), _)| *timeline)
            .or(self.newest_timeline())
    }

    /// Adds a segment with its modification time and stored size.
    pub(crate) fn insert(&mut self, segment: Segment, modified_ms: i64, bytes: u64) {
        let key = (segment.timeline, segment.number(self.segment_bytes));
        self.segments.entry(key.0).or_default().insert(key.1);
        self.written_ms.insert(key, modified_ms);
        if self.sizes.insert(key, bytes).is_none() {
            self.stored_bytes += bytes;
        }
    }

    pub(crate) fn remove_segment(&mut self, timeline: TimelineId, number: u64) {
        if let Some(archived) = self.segments.get_mut(&timeline) {
            archived.remove(number);
            if archived.is_empty() {
                self.segments.remove(&timeline);
            }
        }
        self.written_ms.remove(&(timeline, number));
        let bytes = self.sizes.remove(&(timeline, number)).unwrap_or(0);
        self.stored_bytes = self.stored_bytes.saturating_sub(bytes);
    }

    /// Returns the highest timeline that has a history file or segments.
    #[must_use]
    pub fn newest_timeline(&self) -> Option<TimelineId> {
        let with_segments = self.segments.keys().next_back().copied();
        let with_history = self.histories.keys().next_back().copied();
        with_segments.max(with_history)
    }

    /// Returns the gaps between the oldest and the newest known WAL, on every timeline.
    #[must_use]
    pub fn wal_gaps(&self) -> Vec<WalGap> {
        let gaps = self.unexpected_missing_ranges().into_iter();
        gaps.map(|gap| self.describe_gap(gap.timeline, gap.first, gap.last))
            .collect()
    }

    /// Returns the gaps of `wal_gaps` as ranges of segment numbers: the segments that should exist, but are neither
    /// archived nor expired.
    pub(crate) fn unexpected_missing_ranges(&self) -> Vec<SegmentRange> {
        let mut unexpected = Vec::new();
        for timeline in self.timelines() {
            let Some(expected) = self.expected_range(timeline) else {
                continue;
            };
            for gap in self.missing_ranges(expected) {
                unexpected.extend(gap.without(&self.expired));
            }
        }
        unexpected
    }

    /// Returns the range from the first to the last segment that `timeline` should have, if both are known.
    fn expected_range(&self, timeline: TimelineId) -> Option<SegmentRange> {
        let archived = self.segments.get(&timeline);
        // A timeline starts where it forks from its parent or, without a history, at its oldest archived segment.
        let first = match self.histories.get(&timeline).and_then(parent_fork) {
            Some((_, fork)) => self.segment_number(fork),
            None => archived.and_then(SegmentSet::first)?,
        };
        // If a later timeline forked from this one, all segments before the fork must exist.
        let mut last = archived.and_then(SegmentSet::last);
        for (parent, fork) in self.histories.values().filter_map(parent_fork) {
            if parent == timeline {
                last = last.max(self.segment_number(fork).checked_sub(1));
            }
        }
        Some(SegmentRange {
            timeline,
            first,
            last: last?,
        })
    }

    /// Returns the gaps within `span`, including segments that retention has deleted.
    #[must_use]
    pub fn gaps_in(&self, span: SegmentRange) -> Vec<WalGap> {
        let gaps = self.missing_ranges(span).into_iter();
        gaps.map(|gap| self.describe_gap(gap.timeline, gap.first, gap.last))
            .collect()
    }

    /// Returns the parts of `span` that are not archived, for whatever reason.
    pub(crate) fn missing_ranges(&self, span: SegmentRange) -> Vec<SegmentRange> {
        let mut gaps = Vec::new();
        // The first segment that is not accounted for yet.
        let mut next = span.first;
        for usable in self.usable_ranges(span) {
            if next < usable.first {
                gaps.push(SegmentRange {
                    first: next,
                    last: usable.first - 1,
                    ..span
                });
            }
            next = usable.last.saturating_add(1);
        }
        let end = span.last.saturating_add(1);
        if next < end {
            gaps.push(SegmentRange {
                first: next,
                last: end - 1,
                ..span
            });
        }
        gaps
    }

    /// Returns the parts of `span` that are archived, and not known to be damaged.
    fn usable_ranges(&self, span: SegmentRange) -> Vec<SegmentRange> {
        let Some(archived) = self.segments.get(&span.timeline) else {
            return Vec::new();
        };
        let mut usable = Vec::new();
        // A run consists of consecutive archived segments. Split each at its damaged ones.
        for run in archived.runs(span.first..=span.last) {
            let (mut first, last) = run.into_inner();
            for (&(_, damaged), _) in self.damaged.range((span.timeline, first)..=(span.timeline, last)) {
                if first < damaged {
                    usable.push(SegmentRange {
                        first,
                        last: damaged - 1,
                        ..span
                    });
                }
                first = damaged + 1;
            }
            if first <= last {
                usable.push(SegmentRange { first, last, ..span });
            }
        }
        usable
    }

    /// Returns the last of the consecutive, undamaged segments that begin with `first`. Returns `None` if `first`
    /// itself is missing or damaged.
    pub(crate) fn end_of_run(&self, timeline: TimelineId, first: u64) -> Option<u64> {
        let run = self.segments.get(&timeline)?.runs(first..=u64::MAX).next();
        let last = *run.filter(|run| *run.start() == first)?.end();
        match self.damaged.range((timeline, first)..=(timeline, last)).next() {
            Some(((_, damaged), _)) => (*damaged > first).then(|| damaged - 1),
            None => Some(last),
        }
    }

    pub(super) fn describe_gap(&self, timeline: TimelineId, first: u64, last: u64) -> WalGap {
        let archived_ms = |number: Option<u64>| self.written_ms.get(&(timeline, number?)).copied();
        WalGap {
            timeline,
            first: self.segment_name(timeline, first),
            last: self.segment_name(timeline, last),
            segments: last - first + 1,
            given_up: self
                .discard_reason(timeline, first, last)
                .or_else(|| self.possible_discard_reason()),
            after_ms: archived_ms(first.checked_sub(1)),
            before_ms: archived_ms(last.checked_add(1)),
        }
    }

    fn discard_reason(&self, timeline: TimelineId, first: u64, last: u64) -> Option<String> {
        let span = SegmentRange {
            timeline,
            first,
            last,
        };
        let segment_bytes = self.segment_bytes.max(1);
        let is_in_range = |name: &String| {
            let segment = Segment::parse(name);
            segment.is_some_and(|segment| span.contains(segment.timeline, segment.number(segment_bytes)))
        };
        let record = self
            .discarded
            .iter()
            .find(|record| record.segments.iter().any(is_in_range))?;
        Some(format!("discarded by {}: {}", record.node, record.why))
    }

    /// Returns a reason for a gap that a damaged record of discarded WAL might explain, if there is such a record.
    fn possible_discard_reason(&self) -> Option<String> {
        let record_key = self.damaged_discard_records.first()?;
        Some(format!(
            "possibly discarded: the record of discarded WAL \"{record_key}\" is damaged"
        ))
    }

    /// Returns whether a node discarded the segment without archiving it.
    pub(crate) fn was_discarded(&self, timeline: TimelineId, number: u64) -> bool {
        self.discard_reason(timeline, number, number).is_some()
    }

    /// Returns the segment ranges that recovery replays from `start` on timeline `from` to the end of timeline `to`,
    /// oldest first. The last range ends at `u64::MAX`. Returns `None` if `to` does not descend from that position.
    #[must_use]
    pub fn recovery_ranges(&self, from: TimelineId, start: Lsn, to: TimelineId) -> Option<Vec<SegmentRange>> {
        let mut first = self.segment_number(start);
        if from == to {
            let last = u64::MAX;
            return Some(vec![SegmentRange {
                timeline: to,
                first,
                last,
            }]);
        }
        // Find `from` among the ancestors of `to`. Each switch names an ancestor and the LSN at which it ended.
        let history = self.histories.get(&to)?;
        let from_index = history
            .switches
            .iter()
            .position(|switch| switch.timeline == from)?;
        if history.switches[from_index].end < start {
            return None;
        }
        let mut spans = Vec::new();
        for switch in &history.switches[from_index..] {
            let fork_segment = self.segment_number(switch.end);
            // The segment that contains a fork is read from the next timeline, which begins with a copy of it.
            if fork_segment > first {
                spans.push(SegmentRange {
                    timeline: switch.timeline,
                    first,
                    last: fork_segment - 1,
                });
                first = fork_segment;
            }
        }
        spans.push(SegmentRange {
            timeline: to,
            first,
            last: u64::MAX,
        });
        Some(spans)
    }

    /// Finds a substitute for an unarchived segment of `timeline` that contains a fork. A child timeline begins with a
    /// copy of that segment, which is valid up to the fork. Returns the child timeline and the fork LSN.
    #[must_use]
    pub fn fork_segment_copy(&self, timeline: TimelineId, number: u64) -> Option<(TimelineId, Lsn)> {
        if self.has(timeline, number) {
            return None;
        }
        // Among the timelines that fork in this segment and have archived their copy of it, choose the latest fork.
        let others = self.histories.values().filter(|other| other.timeline != timeline);
        let forks = others.filter_map(|child| Some((child.timeline, child.end_of(timeline)?)));
        forks
            .filter(|(child, fork)| self.segment_number(*fork) == number && self.has(*child, number))
            .max_by_key(|(_, fork)| *fork)
    }

    /// Finds a substitute for the unarchived first segment of `timeline`. After an in-place restore, its parent has archived
    /// that segment, which is valid up to the fork. Returns the parent and the fork LSN.
    pub(crate) fn parent_of_first_segment(
        &self,
        timeline: TimelineId,
        number: u64,
    ) -> Option<(TimelineId, Lsn)> {
        let segment_start = number * self.segment_bytes;
        for switch in self.histories.get(&timeline)?.switches.iter().rev() {
            // After a fork at the very start of the segment, the parent's copy would have nothing of use.
            let forks_within_segment =
                self.segment_number(switch.end) == number && switch.end.0 > segment_start;
            if forks_within_segment && self.has(switch.timeline, number) {
                return Some((switch.timeline, switch.end));
            }
        }
        None
    }

    /// Returns the last segment of `spans` before the first gap, or `None` if the first segment is missing.
    #[must_use]
    pub fn last_reachable_segment(&self, spans: &[SegmentRange]) -> Option<(TimelineId, u64)> {
        let mut reached = None;
        for span in spans {
            let Some(end) = self.end_of_run(span.timeline, span.first) else {
                break;
            };
            reached = Some((span.timeline, end.min(span.last)));
            if end < span.last {
                break;
            }
        }
        reached
    }
}

/// Returns the parent of the history's timeline, and the LSN of the fork.
fn parent_fork(history: &TimelineHistory) -> Option<(TimelineId, Lsn)> {
    history
        .switches
        .last()
        .map(|switch| (switch.timeline, switch.end))
}

#[cfg(test)]
pub(crate) mod tests;
