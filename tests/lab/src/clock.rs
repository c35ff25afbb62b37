//! The monotonic clock for all of the lab's measurements.

use std::time::Duration;

use nix::time::{ClockId, clock_gettime};
use serde::{Deserialize, Serialize};

/// A `CLOCK_MONOTONIC` timestamp in nanoseconds. Unlike the opaque `std::time::Instant`, it can be compared across
/// processes, because the lab never creates time namespaces.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Hash, Serialize, Deserialize)]
pub struct Mono(u64);

impl Mono {
    pub fn now() -> Mono {
        let t = clock_gettime(ClockId::CLOCK_MONOTONIC).expect("Linux always has CLOCK_MONOTONIC");
        Mono(t.tv_sec() as u64 * 1_000_000_000 + t.tv_nsec() as u64)
    }

    /// Returns the raw clock value.
    pub fn nanos(self) -> u64 {
        self.0
    }

    /// Converts microseconds since the Unix epoch, assuming that the wall clock has not been stepped since then.
    pub fn from_wall_clock(micros: u64) -> Mono {
        let wall = clock_gettime(ClockId::CLOCK_REALTIME).expect("Linux always has CLOCK_REALTIME");
        let now = wall.tv_sec() as u64 * 1_000_000_000 + wall.tv_nsec() as u64;
        Mono(Mono::now().0.saturating_sub(now.saturating_sub(micros * 1_000)))
    }

    #[cfg(test)]
    pub(crate) fn at_ms(ms: u64) -> Mono {
        Mono(ms * 1_000_000)
    }

    /// Returns the time elapsed since `earlier`, or zero if `earlier` is later.
    pub fn since(self, earlier: Mono) -> Duration {
        Duration::from_nanos(self.0.saturating_sub(earlier.0))
    }

    /// Returns this timestamp advanced by `later`.
    pub fn plus(self, later: Duration) -> Mono {
        Mono(self.0 + later.as_nanos() as u64)
    }
}
