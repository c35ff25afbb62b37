//! Decides whether a standby that requests WAL is served from the archive or sent back to streaming. This module is
//! pure; the time is an argument.
//!
//! While a server runs its `restore_command`, it can neither connect to its primary nor be promoted. After a failover,
//! every standby requests its next segment several times before its stream resumes, so the reply must not depend on a
//! store. Only a standby that keeps asking, because its primary has removed that WAL, is served from the archive.

use repository::Segment;
use std::time::{Duration, Instant};

/// How long a standby that has lost its stream is only sent back to streaming.
const STREAM_FIRST: Duration = Duration::from_secs(1);
/// A pause of this length between requests means that the standby was streaming.
const STREAMED: Duration = Duration::from_secs(2);
/// For this long after a segment was served, a request for it or a later one counts as the same catch-up.
const CHASES: Duration = Duration::from_secs(30);
/// How long a standby that is catching up may wait for its next segment. Falling back to streaming would cost it more.
pub(super) const WAIT: Duration = Duration::from_millis(500);

/// The response to a request for a segment.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Course {
    /// Send the standby back to streaming immediately.
    Stream,
    /// Send the standby back to streaming immediately, and fetch the segment in the background.
    Look,
    /// Fetch the segment, and wait for it briefly.
    Serve,
}

/// The history of a standby's requests.
#[derive(Debug, Default)]
pub(super) struct Chase {
    epoch: u64,
    /// When the current series of requests began.
    since: Option<Instant>,
    last: Option<Instant>,
    served: Option<(Segment, Instant)>,
}

impl Chase {
    /// Records a request for `segment` in `epoch`, and returns the response.
    pub(super) fn asked(&mut self, segment: Segment, epoch: u64, now: Instant) -> Course {
        let interrupted = self.last.is_none_or(|last| now.duration_since(last) > STREAMED);
        if self.epoch != epoch || (interrupted && !self.is_chasing(segment, now)) {
            *self = Chase {
                epoch,
                since: Some(now),
                ..Chase::default()
            };
        }
        self.last = Some(now);
        if self.is_chasing(segment, now) {
            return Course::Serve;
        }
        let since = *self.since.get_or_insert(now);
        if now.duration_since(since) < STREAM_FIRST {
            Course::Stream
        } else {
            Course::Look
        }
    }

    /// Records that `segment` was served.
    pub(super) fn served(&mut self, segment: Segment, now: Instant) {
        self.served = Some((segment, now));
    }

    /// Records that a requested segment does not exist, so the standby has caught up with the archive.
    pub(super) fn ended(&mut self) {
        self.served = None;
    }

    /// Returns whether `segment` is a recently served segment or a later one.
    fn is_chasing(&self, segment: Segment, now: Instant) -> bool {
        self.served
            .is_some_and(|(served, at)| segment >= served && now.duration_since(at) < CHASES)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use agent_core::pg::TimelineId;

    fn segment(number: u64) -> Segment {
        Segment::numbered(TimelineId(1), number, 16 << 20)
    }

    #[test]
    fn a_standby_that_lost_its_stream_is_told_to_stream_and_helped_only_if_it_goes_on_asking() {
        let start = Instant::now();
        let at = |ms| start + Duration::from_millis(ms);
        let mut chase = Chase::default();
        assert_eq!(chase.asked(segment(7), 3, at(0)), Course::Stream);
        assert_eq!(chase.asked(segment(7), 3, at(900)), Course::Stream);
        assert_eq!(chase.asked(segment(7), 3, at(1_100)), Course::Look);
        // The standby streamed for a while, and loses its stream again.
        assert_eq!(chase.asked(segment(9), 3, at(60_000)), Course::Stream);
        assert_eq!(chase.asked(segment(9), 3, at(61_100)), Course::Look);
        // A failover resets the state.
        assert_eq!(chase.asked(segment(9), 4, at(61_200)), Course::Stream);
    }

    #[test]
    fn once_it_is_served_the_next_segments_are_waited_for() {
        let start = Instant::now();
        let at = |ms| start + Duration::from_millis(ms);
        let mut chase = Chase::default();
        chase.asked(segment(7), 3, at(0));
        assert_eq!(chase.asked(segment(7), 3, at(1_100)), Course::Look);
        chase.served(segment(7), at(1_200));
        // Replaying a segment may take longer than the pause that indicates streaming.
        assert_eq!(chase.asked(segment(8), 3, at(9_000)), Course::Serve);
        chase.served(segment(8), at(9_000));
        assert_eq!(chase.asked(segment(9), 3, at(9_100)), Course::Serve);
        chase.ended();
        assert_eq!(
            chase.asked(segment(9), 3, at(9_200)),
            Course::Look,
            "it goes on asking"
        );
        assert_eq!(
            chase.asked(segment(9), 4, at(9_300)),
            Course::Stream,
            "a failover"
        );
    }

    #[test]
    fn an_older_segment_than_the_one_served_is_no_chase() {
        let start = Instant::now();
        let mut chase = Chase::default();
        chase.asked(segment(7), 3, start);
        chase.served(segment(7), start);
        let later = start + Duration::from_secs(3);
        assert_eq!(chase.asked(segment(5), 3, later), Course::Stream);
    }
}
