//! Checks read-after-write consistency: a standby that has replayed past an acknowledged commit must show its row.

use super::{Finding, Nanos};
use std::collections::BTreeMap;

/// A standby's replay position at the time of a read.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct StandbyPosition {
    /// The replay LSN, as a byte offset.
    pub replay_lsn: u64,
    /// The timeline that the standby streams, or `None` if it is not streaming. The replay LSN is comparable only while
    /// it streams, because a demoted primary replays its own diverged WAL.
    pub streaming_timeline: Option<u32>,
}

impl StandbyPosition {
    /// Returns whether the standby must have replayed a commit at this LSN on this timeline.
    pub fn is_past(&self, timeline: u32, commit_lsn: u64) -> bool {
        self.streaming_timeline
            .is_some_and(|streaming_timeline| streaming_timeline >= timeline)
            && self.replay_lsn >= commit_lsn
    }
}

/// A read on a standby of a row whose insert was acknowledged.
#[derive(Clone, Debug)]
pub struct StandbyRead {
    /// The client's number and the row's sequence number.
    pub label: String,
    /// The standby that was read.
    pub server: String,
    /// The time of the read.
    pub at: Nanos,
    /// The timeline that the row was written on.
    pub timeline: u32,
    /// The LSN at the end of the row's commit, as a byte offset.
    pub commit_lsn: u64,
    /// The standby's position just before the read.
    pub standby: StandbyPosition,
    /// Whether the row was visible.
    pub seen: bool,
}

/// Checks every read. Not applicable in async mode, which may lose acknowledged commits.
pub fn check(reads: &[StandbyRead]) -> Finding {
    let must_show = |read: &&StandbyRead| read.standby.is_past(read.timeline, read.commit_lsn);
    let mut finding = Finding::new("read after write", reads.iter().filter(must_show).count() as u64);
    let stale: Vec<&StandbyRead> = reads
        .iter()
        .filter(|read| must_show(read) && !read.seen)
        .collect();
    // In the report, `looks` counts all reads, and `too_early` those on a standby that was not known to have replayed
    // the commit.
    finding.figures = BTreeMap::from([
        ("looks", reads.len() as u64),
        ("too_early", reads.len() as u64 - finding.looked_at),
        ("stale", stale.len() as u64),
    ]);
    for read in stale {
        finding.violated(format!(
            "{} had replayed up to {:X} of timeline {:?} and did not show {}, committed by {:X} on timeline {}",
            read.server,
            read.standby.replay_lsn,
            read.standby.streaming_timeline.unwrap_or(0),
            read.label,
            read.commit_lsn,
            read.timeline
        ));
    }
    finding
}

/// Parses an LSN such as `1/3000148`.
pub fn parse_lsn(text: &str) -> Option<u64> {
    let (high, low) = text.split_once('/')?;
    Some(u64::from_str_radix(high, 16).ok()? << 32 | u64::from_str_radix(low, 16).ok()?)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::checker::Outcome;

    /// Returns a read of a row that was committed at LSN 100 on timeline 3. The arguments are the standby's position
    /// and whether it showed the row.
    fn read(replay_lsn: u64, streaming_timeline: Option<u32>, seen: bool) -> StandbyRead {
        StandbyRead {
            label: "1/1".to_owned(),
            server: "n2".to_owned(),
            at: 0,
            timeline: 3,
            commit_lsn: 100,
            standby: StandbyPosition {
                replay_lsn,
                streaming_timeline,
            },
            seen,
        }
    }

    #[test]
    fn accepts_standby_that_shows_the_row() {
        let finding = check(&[read(100, Some(3), true), read(200, Some(4), true)]);
        assert_eq!((finding.outcome, finding.looked_at), (Outcome::Holds, 2));
    }

    #[test]
    fn detects_missing_row_after_replay() {
        assert_eq!(check(&[read(100, Some(3), false)]).outcome, Outcome::Violated);
        assert_eq!(check(&[read(100, Some(5), false)]).outcome, Outcome::Violated);
    }

    #[test]
    fn ignores_lagging_or_diverged_standby() {
        let finding = check(&[
            read(99, Some(3), false),
            read(500, None, false),
            read(500, Some(2), false),
        ]);
        assert_eq!((finding.outcome, finding.looked_at), (Outcome::Holds, 0));
        assert_eq!(finding.figures["too_early"], 3);
    }

    #[test]
    fn parses_lsn_text() {
        assert_eq!(parse_lsn("0/16B3748"), Some(0x016B_3748));
        assert_eq!(parse_lsn("1/0"), Some(1 << 32));
        assert_eq!(parse_lsn("nonsense"), None);
    }
}
