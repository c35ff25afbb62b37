//! The latency of writes to the Raft log.

use std::time::Duration;

/// The time that this node takes to flush a Raft log write to disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LogWriteLatency {
    /// The duration of the latest write.
    pub last: Duration,
    /// The 99th percentile (nearest rank) of the last [`LogWriteLatency::MAX_SAMPLES`] writes.
    pub p99: Duration,
}

impl LogWriteLatency {
    /// The maximum number of writes from which the percentile is computed.
    pub const MAX_SAMPLES: usize = 256;

    /// Summarizes write durations, given oldest first. Returns `None` if there are none.
    #[must_use]
    pub fn from_samples(times: impl IntoIterator<Item = Duration>) -> Option<LogWriteLatency> {
        let mut times: Vec<Duration> = times.into_iter().collect();
        let last = *times.last()?;
        times.sort_unstable();
        let rank = (times.len() * 99).div_ceil(100);
        Some(LogWriteLatency {
            last,
            p99: times[rank - 1],
        })
    }
}
