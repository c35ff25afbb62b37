//! Timeline IDs and timeline history files.

use super::Lsn;
use serde::{Deserialize, Serialize};
use std::fmt;

/// A timeline number. Each promotion starts a new timeline.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct TimelineId(pub u32);

impl fmt::Display for TimelineId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.0)
    }
}

/// One entry of a timeline history file.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct TimelineSwitch {
    /// The ancestor timeline.
    pub timeline: TimelineId,
    /// The switch point. WAL of that timeline beyond this LSN is not part of the history.
    pub end: Lsn,
}

/// A timeline's ancestors and their switch points.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TimelineHistory {
    /// The timeline whose history this is.
    pub timeline: TimelineId,
    /// The ancestors, oldest first. Their switch points never decrease.
    pub switches: Vec<TimelineSwitch>,
}

impl TimelineHistory {
    /// The content of the history file for a timeline number that pgctl has skipped. The file must exist, because
    /// PostgreSQL probes history files consecutively and stops at the first missing number.
    pub const PLACEHOLDER: &str =
        "# skipped: the cluster reserved a higher number for the promotion that made this file\n";

    /// The placeholder for archives that another tool manages. Barman rejects a history file without entries, so this
    /// one names timeline 0, which does not exist. PostgreSQL treats both forms alike.
    pub const PORTABLE_PLACEHOLDER: &str = "0\t0/0\tunused timeline ID, skipped by pgctl\n";

    /// Creates the history of `timeline` from its ancestors.
    ///
    /// If recovery ends before the start of its target timeline, the server records a switch point that precedes those
    /// of older ancestors. The history includes no WAL of those ancestors beyond that point either, so their switch
    /// points are lowered to it.
    #[must_use]
    pub fn new(timeline: TimelineId, mut switches: Vec<TimelineSwitch>) -> TimelineHistory {
        let mut switch_point = Lsn(u64::MAX);
        for switch in switches.iter_mut().rev() {
            switch_point = switch_point.min(switch.end);
            switch.end = switch_point;
        }
        TimelineHistory { timeline, switches }
    }

    /// Parses the content of a `.history` file: lines of `timeline<TAB>lsn<TAB>reason`, with blank lines and `#`
    /// comments allowed. Returns `None` if a line is malformed.
    #[must_use]
    pub fn parse(timeline: TimelineId, content: &str) -> Option<TimelineHistory> {
        let mut switches = Vec::new();
        if content == Self::PORTABLE_PLACEHOLDER {
            return Some(TimelineHistory::new(timeline, switches));
        }
        for line in content
            .lines()
            .map(str::trim)
            .filter(|line| !line.is_empty() && !line.starts_with('#'))
        {
            let mut words = line.split_whitespace();
            let timeline = TimelineId(words.next()?.parse().ok()?);
            let end = words.next()?.parse().ok()?;
            switches.push(TimelineSwitch { timeline, end });
        }
        Some(TimelineHistory::new(timeline, switches))
    }

    /// Returns the LSN at which WAL of `timeline` stops being part of this history: the maximum LSN for this timeline
    /// itself, and `None` if `timeline` is not an ancestor.
    #[must_use]
    pub fn end_of(&self, timeline: TimelineId) -> Option<Lsn> {
        if timeline == self.timeline {
            return Some(Lsn(u64::MAX));
        }
        let switch = self.switches.iter().find(|switch| switch.timeline == timeline);
        switch.map(|switch| switch.end)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn earlier_switch_point_truncates_older_ancestors() {
        let content = "1\t0/10\tx\n2\t0/80\tx\n3\t0/71\tafter LSN 0/70\n";
        let history = TimelineHistory::parse(TimelineId(4), content).expect("the history file is valid");
        for (timeline, end) in [(1, Some(0x10)), (2, Some(0x71)), (3, Some(0x71)), (5, None)] {
            assert_eq!(history.end_of(TimelineId(timeline)), end.map(Lsn), "{timeline}");
        }
    }

    #[test]
    fn reads_a_history_file() {
        let content = "1\t0/3000148\tno recovery target specified\n\n# a comment\n2\t0/5000000\tbefore\n";
        let history = TimelineHistory::parse(TimelineId(3), content).expect("a well-formed file");
        assert_eq!(history.end_of(TimelineId(1)), Some(Lsn(0x300_0148)));
        assert_eq!(history.end_of(TimelineId(2)), Some(Lsn(0x500_0000)));
        assert_eq!(history.end_of(TimelineId(3)), Some(Lsn(u64::MAX)));
        assert_eq!(history.end_of(TimelineId(4)), None);
    }

    #[test]
    fn rejects_malformed_history_file() {
        assert_eq!(TimelineHistory::parse(TimelineId(2), "garbage"), None);
        assert_eq!(TimelineHistory::parse(TimelineId(2), "1\tnot-an-lsn"), None);
    }

    const FILE: &str = "1\t0/3000148\tno recovery target specified\n\n# a comment\n2\t16/B374D848\tbefore\n";

    proptest! {
        #[test]
        fn parses_every_line_or_fails(
            content in prop_oneof![mangled::any_text(0..80), mangled::text(FILE)],
        ) {
            let lines = content
                .lines()
                .map(str::trim)
                .filter(|line| !line.is_empty() && !line.starts_with('#'));
            if let Some(history) = TimelineHistory::parse(TimelineId(3), &content) {
                let lines: Vec<&str> = lines.collect();
                prop_assert_eq!(history.switches.len(), lines.len(), "the parser skipped a line");
                let mut switch_point = Lsn(u64::MAX);
                for (switch, line) in history.switches.iter().zip(lines).rev() {
                    let mut words = line.split_whitespace();
                    prop_assert_eq!(words.next().and_then(|word| word.parse().ok()), Some(switch.timeline.0));
                    let end = words.next().and_then(|word| word.parse().ok());
                    switch_point = switch_point.min(end.expect("a parsed line has an LSN"));
                    prop_assert_eq!(switch_point, switch.end);
                }
            }
        }

        #[test]
        fn switch_points_are_sorted_and_match_postgresql(
            ends in proptest::collection::vec(0..100_u64, 0..6),
            at in 0..100_u64,
        ) {
            let written = (1..).map(TimelineId).zip(&ends);
            let written = written.map(|(timeline, end)| TimelineSwitch { timeline, end: Lsn(*end) });
            let history = TimelineHistory::new(TimelineId(9), written.collect());
            prop_assert!(history.switches.is_sorted_by_key(|switch| switch.end));
            // PostgreSQL uses the latest timeline that starts at or before the position.
            let newest = (0..ends.len()).rev().find(|before| ends[*before] <= at);
            let expected_index = newest.map_or(0, |before| before + 1);
            let found = history.switches.iter().position(|switch| at < switch.end.0);
            prop_assert_eq!(found.unwrap_or(ends.len()), expected_index);
        }
    }
}
