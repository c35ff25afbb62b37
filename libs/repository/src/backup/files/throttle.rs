//! Limits the rate at which the workers of a backup read, taken together.

use std::num::NonZeroU64;
use std::time::Duration;

/// How far reading may catch up after a pause. It covers the time that a worker spends between its reads.
const MAX_CREDIT: Duration = Duration::from_millis(100);

#[derive(Debug)]
pub(super) struct Throttle {
    bytes_per_second: NonZeroU64,
    /// The time at which the bytes reserved so far are due.
    due: Duration,
}

impl Throttle {
    pub(super) fn new(bytes_per_second: NonZeroU64) -> Throttle {
        Throttle {
            bytes_per_second,
            due: Duration::ZERO,
        }
    }

    /// Reserves `bytes`, and returns the time from which they may be read. Times count from the start of the copy.
    pub(super) fn reserve(&mut self, bytes: u64, now: Duration) -> Duration {
        let cost = Duration::from_nanos(bytes.saturating_mul(1_000_000_000) / self.bytes_per_second);
        self.due = self.due.max(now.saturating_sub(MAX_CREDIT)) + cost;
        self.due
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reads_share_the_rate_and_a_pause_earns_no_burst() {
        let ms = Duration::from_millis;
        let mut throttle = Throttle::new(NonZeroU64::new(1000).expect("not zero"));
        let due = [(500, 0), (500, 0), (250, 1050), (500, 60_000)]
            .map(|(bytes, now)| throttle.reserve(bytes, ms(now)));
        assert_eq!(due, [500, 1000, 1250, 60_400].map(ms));
    }
}
