//! The warnings and errors about the timeline that a restore follows.
//!
//! WAL is abandoned if an earlier restore or failover has left it outside the history of the cluster's current
//! timeline. A recovery target in such WAL needs a warning or an explicit choice.

use crate::timestamp::format_micros;
use pg_formats::{Lsn, TimelineId};
use serde::Serialize;
use std::fmt;

/// A warning for the operator about the timeline of a restore plan. Times are in Unix microseconds.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[serde(tag = "kind", rename_all = "kebab-case")]
pub enum TimelineNote {
    /// The plan follows an abandoned timeline, because the target is on it.
    Abandoned { timeline: TimelineId },
    /// At the target time, the cluster was on `timeline`, but the operator has chosen a different one.
    Bypassed { timeline: TimelineId },
    /// The target time is after the last archived commit of this timeline, and before the first of the next.
    AfterEnd {
        timeline: TimelineId,
        last_commit_us: i64,
    },
}

impl fmt::Display for TimelineNote {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            TimelineNote::Abandoned { timeline } => write!(
                f,
                "the target is in abandoned history, so recovery follows timeline {timeline} and restores nothing \
                 from later timelines"
            ),
            TimelineNote::Bypassed { timeline } => write!(
                f,
                "at the target time the cluster was on timeline {timeline}; its transactions after the fork are \
                 not restored, even those before the target"
            ),
            TimelineNote::AfterEnd {
                timeline,
                last_commit_us,
            } => write!(
                f,
                "the last archived commit of timeline {timeline} is from {}; any later transactions of that \
                 timeline are not restored, even those before the target",
                format_micros(*last_commit_us)
            ),
        }
    }
}

/// The target does not identify one timeline, so the operator must choose it.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Ambiguous {
    #[error(
        "recovery target is ambiguous, because it occurs in abandoned history. Specify --timeline {} for that \
         history, or --timeline {current} for the cluster's current one.",
        .abandoned.iter().map(ToString::to_string).collect::<Vec<_>>().join(" or ")
    )]
    Target {
        abandoned: Vec<TimelineId>,
        current: TimelineId,
    },
    #[error(
        "recovery target is after the last archived commit ({}) of abandoned timeline {timeline}, and before any \
         archived commit of a later timeline. Specify --timeline {timeline} --to-lsn {last} for all archived \
         transactions of timeline {timeline}, or --timeline {current} for the cluster's current history.",
        format_micros(*.last_commit_us)
    )]
    AfterEnd {
        timeline: TimelineId,
        /// The position of the last archived commit.
        last: Lsn,
        last_commit_us: i64,
        current: TimelineId,
    },
}
