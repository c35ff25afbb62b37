//! Time values. The core never reads a clock, so callers pass these as arguments.

use serde::{Deserialize, Serialize};
use std::time::Duration;

/// A point on this node's monotonic clock, in milliseconds since the agent started. Used to schedule checks and to
/// measure the age of observations, never for a lease.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(transparent)]
pub struct MonoTime(pub u64);

impl MonoTime {
    /// Returns the time elapsed since `earlier`; zero if `earlier` is in the future.
    #[must_use]
    pub fn since(self, earlier: MonoTime) -> Duration {
        Duration::from_millis(self.0.saturating_sub(earlier.0))
    }

    #[must_use]
    pub fn plus(self, by: Duration) -> MonoTime {
        MonoTime(
            self.0
                .saturating_add(u64::try_from(by.as_millis()).unwrap_or(u64::MAX)),
        )
    }
}

/// Wall-clock time in milliseconds since 1970, for display, history, schedules and timed pauses. Safety never depends
/// on it.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(transparent)]
pub struct WallTime(pub u64);

/// One reading, in nanoseconds, of the two clocks that time the lease (the primary's time-limited permission to accept
/// writes). `CLOCK_BOOTTIME` counts the time in which the host is suspended, but may be slewed by NTP.
/// `CLOCK_MONOTONIC_RAW` is never slewed, but stops while the host is suspended.
///
/// Neither is trusted alone. The primary's lease expires as soon as *either* clock reaches its deadline. A voting
/// node's *promise* to support no other primary expires only when *both* have. Slewing and suspension therefore only
/// add safety margin.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClockReading {
    /// `CLOCK_BOOTTIME`, nanoseconds.
    pub boot_ns: u64,
    /// `CLOCK_MONOTONIC_RAW`, nanoseconds.
    pub raw_ns: u64,
}

impl ClockReading {
    /// Returns the deadline that is `by` after this reading on both clocks.
    #[must_use]
    pub fn plus(self, by: Duration) -> ClockReading {
        let ns = u64::try_from(by.as_nanos()).unwrap_or(u64::MAX);
        ClockReading {
            boot_ns: self.boot_ns.saturating_add(ns),
            raw_ns: self.raw_ns.saturating_add(ns),
        }
    }

    /// Returns the later of two deadlines, separately for each clock.
    #[must_use]
    pub fn later(self, other: ClockReading) -> ClockReading {
        ClockReading {
            boot_ns: self.boot_ns.max(other.boot_ns),
            raw_ns: self.raw_ns.max(other.raw_ns),
        }
    }

    /// Returns the earlier of two deadlines, separately for each clock.
    #[must_use]
    pub fn earlier(self, other: ClockReading) -> ClockReading {
        ClockReading {
            boot_ns: self.boot_ns.min(other.boot_ns),
            raw_ns: self.raw_ns.min(other.raw_ns),
        }
    }

    /// Returns whether at least one clock has reached `deadline`. Used for leases.
    #[must_use]
    pub fn any_reached(self, deadline: ClockReading) -> bool {
        self.boot_ns >= deadline.boot_ns || self.raw_ns >= deadline.raw_ns
    }

    /// Returns whether both clocks have reached `deadline`. Used for promises.
    #[must_use]
    pub fn all_reached(self, deadline: ClockReading) -> bool {
        self.boot_ns >= deadline.boot_ns && self.raw_ns >= deadline.raw_ns
    }

    /// Returns the time until the first clock reaches `deadline`; zero if one has.
    #[must_use]
    pub fn until_any(self, deadline: ClockReading) -> Duration {
        let boot = deadline.boot_ns.saturating_sub(self.boot_ns);
        let raw = deadline.raw_ns.saturating_sub(self.raw_ns);
        Duration::from_nanos(boot.min(raw))
    }

    /// Returns the time until both clocks have reached `deadline`; zero if they have.
    #[must_use]
    pub fn until_all(self, deadline: ClockReading) -> Duration {
        let boot = deadline.boot_ns.saturating_sub(self.boot_ns);
        let raw = deadline.raw_ns.saturating_sub(self.raw_ns);
        Duration::from_nanos(boot.max(raw))
    }

    /// Returns the time elapsed since `earlier` on whichever clock has advanced more.
    #[must_use]
    pub fn since_longest(self, earlier: ClockReading) -> Duration {
        let boot = self.boot_ns.saturating_sub(earlier.boot_ns);
        let raw = self.raw_ns.saturating_sub(earlier.raw_ns);
        Duration::from_nanos(boot.max(raw))
    }
}
