//! Identifies the grant that started a timeline, by a comment in the timeline's history file.
//!
//! A manually promoted server takes the same timeline ID as the cluster's next promotion, and can even write an identical
//! history file. PostgreSQL copies the parent's history file into the new one, comments included. So the granted node
//! appends a *mark* to the parent's file just before it promotes. See "Reserved timelines" in `docs/safety.md`.

use crate::ids::Epoch;
use crate::time::WallTime;
use pg_formats::TimelineId;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

const PREFIX: &str = "# pgctl timeline ";

/// The epoch and time of a grant.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct TimelineMark {
    pub epoch: Epoch,
    pub at: WallTime,
}

/// The timelines that have a history file, each with the mark in that file. Placeholders are not listed.
pub type TimelineMarks = BTreeMap<TimelineId, Option<TimelineMark>>;

impl TimelineMark {
    /// Returns the line that marks `timeline`.
    #[must_use]
    pub fn line(self, timeline: TimelineId) -> String {
        format!("{PREFIX}{timeline} epoch {} at {}\n", self.epoch.0, self.at.0)
    }

    /// Finds the mark of `timeline` in its history file, which also has the marks of its ancestors.
    #[must_use]
    pub fn find(timeline: TimelineId, content: &str) -> Option<TimelineMark> {
        content.lines().rev().find_map(|line| {
            let rest = line.strip_prefix(PREFIX)?;
            let (marked, rest) = rest.split_once(" epoch ")?;
            let (epoch, at) = rest.split_once(" at ")?;
            (marked.parse() == Ok(timeline.0)).then_some(TimelineMark {
                epoch: Epoch(epoch.parse().ok()?),
                at: WallTime(at.parse().ok()?),
            })
        })
    }

    /// Returns a history file without the marks that were appended to it. PostgreSQL always ends a file with an entry.
    #[must_use]
    pub fn strip_appended(mut content: &str) -> &str {
        while let Some(last) = content.split_inclusive('\n').next_back() {
            // A power loss can cut the line short, or leave zeros in its place.
            let text = last.trim_end_matches('\0');
            if !(text.starts_with(PREFIX) || PREFIX.starts_with(text)) {
                break;
            }
            content = &content[..content.len() - last.len()];
        }
        content
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use pg_formats::TimelineHistory;

    const ENTRY: &str = "1\t0/3000148\tno recovery target specified\n";

    fn mark(epoch: u64) -> TimelineMark {
        TimelineMark {
            epoch: Epoch(epoch),
            at: WallTime(1_700_000_000_000),
        }
    }

    #[test]
    fn an_inherited_mark_does_not_cover_a_later_timeline() {
        let second = format!("{}\n{ENTRY}", mark(1).line(TimelineId(2)));
        let manual = format!("{second}\n2\t0/4000000\tno recovery target specified\n");
        assert_eq!(TimelineMark::find(TimelineId(2), &second), Some(mark(1)));
        assert_eq!(TimelineMark::find(TimelineId(3), &manual), None);
        assert!(TimelineHistory::parse(TimelineId(3), &manual).is_some());
    }

    #[test]
    fn only_appended_marks_are_stripped() {
        let file = format!("{}\n{ENTRY}", mark(1).line(TimelineId(2)));
        let line = mark(2).line(TimelineId(3));
        for length in 0..=line.len() {
            for padding in ["", "\0\0\0"] {
                let appended = format!("{file}{}{padding}", &line[..length]);
                assert_eq!(TimelineMark::strip_appended(&appended), file);
            }
        }
        assert_eq!(TimelineMark::strip_appended(&line.repeat(2)), "");
        let placeholder = TimelineHistory::PLACEHOLDER;
        assert_eq!(TimelineMark::strip_appended(placeholder), placeholder);
    }
}
