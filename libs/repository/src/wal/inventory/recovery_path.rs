//! Determines the archived segments that a recovery replays along a timeline history, and how far it gets.
//!
//! A segment is identified by its timeline and its number, which is its start LSN divided by the segment size. A
//! timeline's history has one entry in `switches` for each ancestor, oldest first: the ancestor's `timeline`, and the
//! LSN `end` at which the next timeline forked from it. A new timeline begins with a copy of the segment that contains
//! the fork, so either copy can replace the other up to that LSN.

use super::{Inventory, SegmentRange};
use pg_formats::{Lsn, TimelineId};

impl Inventory {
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

    /// Finds a substitute for the unarchived first segment of `timeline`. After an in-place restore, its parent has
    /// archived that segment, which is valid up to the fork. Returns the parent and the fork LSN.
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
}
