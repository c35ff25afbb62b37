//! The inventory of archived WAL: the segments and timeline histories that exist.
//!
//! A segment is identified by its timeline and its number, which is its start LSN divided by the segment size. A
//! timeline's history has one entry in `switches` for each ancestor.
//!
//! The submodule `loading` reads an inventory, `gaps` finds the missing segments, and `recovery_path` finds those that
//! a recovery replays.

mod gaps;
mod loading;
mod recovery_path;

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
}

#[cfg(test)]
pub(crate) mod tests;
