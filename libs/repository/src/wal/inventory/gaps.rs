//! Finds and describes the gaps in the WAL archive. A damaged segment counts as missing.
//!
//! A segment is identified by its timeline and its number, which is its start LSN divided by the segment size. Segments
//! can be missing for a known reason: retention has *expired* them, or a node has *discarded* them without archiving.

use super::{Inventory, SegmentRange, WalGap};
use crate::wal::segment_set::SegmentSet;
use crate::wal::wal_name::Segment;
use pg_formats::{Lsn, TimelineHistory, TimelineId};

impl Inventory {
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

    pub(in crate::wal) fn describe_gap(&self, timeline: TimelineId, first: u64, last: u64) -> WalGap {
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
}

/// Returns the parent of the history's timeline, and the LSN of the fork.
fn parent_fork(history: &TimelineHistory) -> Option<(TimelineId, Lsn)> {
    history
        .switches
        .last()
        .map(|switch| (switch.timeline, switch.end))
}
