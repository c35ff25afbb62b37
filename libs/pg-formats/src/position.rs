//! WAL positions that include the timeline.

use super::{Lsn, TimelineId};
use serde::{Deserialize, Serialize};
use std::fmt;

/// The end of a server's durable WAL: a timeline and an LSN.
///
/// Positions are ordered by timeline first, so a high LSN on an abandoned timeline never wins over a lower one on its
/// successor. This is sound only because timeline numbers are reserved in the replicated state before each promotion:
/// within a cluster, each number is used once, and a higher number means a later primary.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Position {
    /// The timeline of the last record.
    pub timeline: TimelineId,
    /// The end of the last record flushed to disk.
    pub lsn: Lsn,
}

impl fmt::Display for Position {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} on timeline {}", self.lsn, self.timeline)
    }
}
