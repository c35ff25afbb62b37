//! Tracks whether the local standby streams steadily, and whether its WAL advances.

use agent_core::time::MonoTime;
use pg_formats::Lsn;
use std::time::Duration;

/// How long a standby must stream at every observation before it counts as streaming. A WAL receiver whose WAL was
/// removed from the primary appears to stream briefly on each attempt.
const STEADY_STREAMING: Duration = Duration::from_secs(3);

/// The history of the standby's connection to its upstream. It is reset when the server is not a standby.
#[derive(Debug, Clone, Default, PartialEq)]
pub(super) struct StreamingState {
    /// Since when the standby has been streaming without interruption.
    streaming_since: Option<MonoTime>,
    /// Since when the standby has had an upstream without streaming steadily.
    connecting_since: Option<MonoTime>,
    last_wal_end: Option<Lsn>,
}

/// The condition of a standby's replication.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Streaming {
    /// The standby has streamed for at least [`STEADY_STREAMING`].
    Steady,
    /// The standby has no upstream to stream from.
    NoUpstream,
    /// The standby does not stream steadily, but its WAL has advanced, for example from the archive.
    Advancing,
    /// The standby does not stream steadily, and its WAL has not advanced since the last observation.
    Stalled,
}

impl StreamingState {
    /// Records an observation of the standby, and classifies it.
    pub(super) fn observe(
        &mut self,
        now: MonoTime,
        has_upstream: bool,
        is_streaming: bool,
        wal_end: Lsn,
    ) -> Streaming {
        self.streaming_since = is_streaming.then(|| self.streaming_since.unwrap_or(now));
        let is_steady = self
            .streaming_since
            .is_some_and(|since| now.since(since) >= STEADY_STREAMING);
        let has_advanced = self
            .last_wal_end
            .replace(wal_end)
            .is_none_or(|before| wal_end > before);
        self.connecting_since = (has_upstream && !is_steady).then(|| self.connecting_since.unwrap_or(now));
        if is_steady {
            Streaming::Steady
        } else if !has_upstream {
            Streaming::NoUpstream
        } else if has_advanced {
            Streaming::Advancing
        } else {
            Streaming::Stalled
        }
    }

    /// Returns for how long the standby has had an upstream without streaming steadily.
    pub(super) fn connecting_for(&self, now: MonoTime) -> Option<Duration> {
        self.connecting_since.map(|since| now.since(since))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn streaming_is_steady_only_without_interruption() {
        let mut state = StreamingState::default();
        for (ms, is_streaming, wal_end, expected) in [
            (0, true, 1, Streaming::Advancing),
            (2_000, false, 1, Streaming::Stalled),
            (3_000, true, 2, Streaming::Advancing),
            (6_000, true, 2, Streaming::Steady),
        ] {
            assert_eq!(
                state.observe(MonoTime(ms), true, is_streaming, Lsn(wal_end)),
                expected
            );
            let connecting = (expected != Streaming::Steady).then_some(Duration::from_millis(ms));
            assert_eq!(state.connecting_for(MonoTime(ms)), connecting);
        }
    }
}
