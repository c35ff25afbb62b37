//! Decides whether a standby that requests WAL is served from the archive or sent back to streaming. This module does
//! no I/O and takes the time as an argument.
//!
//! While a server runs its `restore_command`, it can neither connect to its primary nor be promoted. After a failover,
//! every standby requests its next segment several times before its stream resumes, so the reply must not wait for a
//! repository. Only a standby that keeps asking, because its primary has removed that WAL, is served from the archive.

use repository::Segment;
use std::time::{Duration, Instant};

/// For this long after a standby has lost its stream, it is sent back to streaming and nothing is fetched.
const STREAM_FIRST: Duration = Duration::from_secs(1);
/// A pause of this length between requests means that the standby was streaming.
const STREAMING_GAP: Duration = Duration::from_secs(2);
/// For this long after a segment was served, a request for it or a later one counts as the same catch-up.
const CATCH_UP_WINDOW: Duration = Duration::from_secs(30);
/// How long a standby that is catching up may wait for its next segment. Falling back to streaming would cost it more.
pub(crate) const SERVE_TIMEOUT: Duration = Duration::from_millis(500);

/// The response to a request for a segment.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum FetchAction {
    /// Send the standby back to streaming immediately.
    Stream,
    /// Send the standby back to streaming immediately, and fetch the segment in the background.
    Prefetch,
    /// Fetch the segment, and wait for it briefly.
    Serve,
}

/// The history of a standby's requests.
#[derive(Debug, Default)]
pub(crate) struct FetchPolicy {
    /// The cluster's epoch at the last request. It changes with the primary, which resets this state.
    epoch: u64,
    /// When the current series of requests began.
    since: Option<Instant>,
    /// When the last request arrived.
    last: Option<Instant>,
    /// The segment that was served last, and when.
    served: Option<(Segment, Instant)>,
}

impl FetchPolicy {
    /// Records a request for `segment` in `epoch`, and returns the response.
    pub(crate) fn on_request(&mut self, segment: Segment, epoch: u64, now: Instant) -> FetchAction {
        let interrupted = self
            .last
            .is_none_or(|last| now.duration_since(last) > STREAMING_GAP);
        if self.epoch != epoch || (interrupted && !self.is_catching_up(segment, now)) {
            *self = FetchPolicy {
                epoch,
                since: Some(now),
                ..FetchPolicy::default()
            };
        }
        self.last = Some(now);
        if self.is_catching_up(segment, now) {
            return FetchAction::Serve;
        }
        let since = *self.since.get_or_insert(now);
        if now.duration_since(since) < STREAM_FIRST {
            FetchAction::Stream
        } else {
            FetchAction::Prefetch
        }
    }

    /// Records that `segment` was served.
    pub(crate) fn on_served(&mut self, segment: Segment, now: Instant) {
        self.served = Some((segment, now));
    }

    /// Records that a requested segment does not exist, so the standby has caught up with the archive.
    pub(crate) fn on_archive_end(&mut self) {
        self.served = None;
    }

    /// Returns whether `segment` is a recently served segment or a later one.
    fn is_catching_up(&self, segment: Segment, now: Instant) -> bool {
        self.served
            .is_some_and(|(served, at)| segment >= served && now.duration_since(at) < CATCH_UP_WINDOW)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use pg_formats::TimelineId;

    fn segment(number: u64) -> Segment {
        Segment::numbered(TimelineId(1), number, 16 << 20)
    }

    #[test]
    fn prefetches_only_if_standby_keeps_asking() {
        let start = Instant::now();
        let at = |ms| start + Duration::from_millis(ms);
        let mut policy = FetchPolicy::default();
        assert_eq!(policy.on_request(segment(7), 3, at(0)), FetchAction::Stream);
        assert_eq!(policy.on_request(segment(7), 3, at(900)), FetchAction::Stream);
        assert_eq!(policy.on_request(segment(7), 3, at(1_100)), FetchAction::Prefetch);
        // The standby streamed for a while, and loses its stream again.
        assert_eq!(policy.on_request(segment(9), 3, at(60_000)), FetchAction::Stream);
        assert_eq!(
            policy.on_request(segment(9), 3, at(61_100)),
            FetchAction::Prefetch
        );
        // A failover resets the state.
        assert_eq!(policy.on_request(segment(9), 4, at(61_200)), FetchAction::Stream);
    }

    #[test]
    fn waits_for_next_segments_once_serving() {
        let start = Instant::now();
        let at = |ms| start + Duration::from_millis(ms);
        let mut policy = FetchPolicy::default();
        policy.on_request(segment(7), 3, at(0));
        assert_eq!(policy.on_request(segment(7), 3, at(1_100)), FetchAction::Prefetch);
        policy.on_served(segment(7), at(1_200));
        // Replaying a segment may take longer than the pause that indicates streaming.
        assert_eq!(policy.on_request(segment(8), 3, at(9_000)), FetchAction::Serve);
        policy.on_served(segment(8), at(9_000));
        assert_eq!(policy.on_request(segment(9), 3, at(9_100)), FetchAction::Serve);
        policy.on_archive_end();
        assert_eq!(
            policy.on_request(segment(9), 3, at(9_200)),
            FetchAction::Prefetch,
            "a standby that keeps asking must trigger a prefetch"
        );
        assert_eq!(
            policy.on_request(segment(9), 4, at(9_300)),
            FetchAction::Stream,
            "a failover must send the standby back to streaming"
        );
    }

    #[test]
    fn older_segment_does_not_continue_catch_up() {
        let start = Instant::now();
        let mut policy = FetchPolicy::default();
        policy.on_request(segment(7), 3, start);
        policy.on_served(segment(7), start);
        let later = start + Duration::from_secs(3);
        assert_eq!(policy.on_request(segment(5), 3, later), FetchAction::Stream);
    }
}
