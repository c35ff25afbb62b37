//! Converts the deadline of the primary's lease (its permission to accept writes) into a timeout for the nftables timer
//! that lets PostgreSQL's traffic pass, and checks a timeout against a deadline.
//!
//! The kernel accepts only a relative timeout. It counts `CLOCK_MONOTONIC` from the moment it reads the message, which
//! may be arbitrarily late. So there are two timers, and a timeout is first set on the inactive one. It is activated
//! only if a clock reading *after* the call shows that it expires before the deadline.
//!
//! A `ClockReading` has the values of two clocks, and `until_any` is the time until the first of them reaches a
//! deadline.

use agent_core::time::ClockReading;
use std::time::Duration;

/// The fraction of the remaining time that is used as the timeout, as (numerator, denominator). The rest allows for
/// [`MAX_SLOWDOWN`], and for the time between the two clock readings (a sixteenth of the remaining time).
const TIMEOUT_FRACTION: (u32, u32) = (5, 6);
/// The kernel's timer follows `CLOCK_MONOTONIC`, which time daemons can slow down: `adjtimex` by at most 10% plus 500
/// ppm, and chronyd by 8.3%. A timeout of 8 units therefore takes less than 9 on `CLOCK_MONOTONIC_RAW`.
const MAX_SLOWDOWN: (u32, u32) = (9, 8);
/// A shorter timeout is not worth opening the filter for. This also makes the kernel's rounding down to its tick of 1
/// to 10 ms irrelevant.
const MIN_TIMEOUT: Duration = Duration::from_millis(20);

/// A timeout for the kernel's timer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Countdown {
    milliseconds: u32,
}

impl Countdown {
    /// Returns the timeout to request at `now` so that it expires before `deadline`, or `None` if too little time
    /// remains.
    pub(super) fn until(deadline: ClockReading, now: ClockReading) -> Option<Countdown> {
        let timeout = now.until_any(deadline) * TIMEOUT_FRACTION.0 / TIMEOUT_FRACTION.1;
        if timeout < MIN_TIMEOUT {
            return None;
        }
        let milliseconds = u32::try_from(timeout.as_millis()).ok()?;
        Some(Countdown { milliseconds })
    }

    /// Returns whether the timeout is certain to expire before `deadline`, if it started at or before `now`.
    pub(super) fn ends_before(self, deadline: ClockReading, now: ClockReading) -> bool {
        let longest = Duration::from_millis(self.milliseconds.into()) * MAX_SLOWDOWN.0 / MAX_SLOWDOWN.1;
        longest < now.until_any(deadline)
    }

    pub(super) fn milliseconds(self) -> u64 {
        self.milliseconds.into()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(boot_ms: u64, raw_ms: u64) -> ClockReading {
        ClockReading {
            boot_ns: boot_ms * 1_000_000,
            raw_ns: raw_ms * 1_000_000,
        }
    }

    #[test]
    fn timely_renewal_is_safe_on_slowest_clock() {
        let deadline = at(2_000, 2_000);
        let countdown = Countdown::until(deadline, at(0, 0)).expect("two seconds remain");
        assert_eq!(countdown.milliseconds(), 1_666);
        assert!(countdown.ends_before(deadline, at(120, 120)));
        // The slowest rate that adjtimex allows: a tick of 9,000 instead of 10,000 microseconds, and 500 ppm.
        let slowest_rate = 0.9 - 0.0005;
        assert!(120.0 + 1_666.0 / slowest_rate < 2_000.0);
    }

    #[test]
    fn delayed_renewal_is_not_activated() {
        let deadline = at(2_000, 2_000);
        let countdown = Countdown::until(deadline, at(0, 0)).expect("two seconds remain");
        for late in [130, 500, 1_999, 2_000, 60_000] {
            assert!(!countdown.ends_before(deadline, at(late, late)), "{late} ms late");
        }
    }

    #[test]
    fn uses_clock_with_less_time_remaining() {
        let deadline = at(2_000, 2_000);
        // Only one of the clocks has counted 900 ms of suspend.
        let countdown = Countdown::until(deadline, at(1_400, 500)).expect("600 ms remain");
        assert_eq!(countdown.milliseconds(), 500);
        assert!(!countdown.ends_before(deadline, at(500, 1_500)));
        assert!(!countdown.ends_before(deadline, at(1_500, 500)));
    }

    #[test]
    fn no_timeout_just_before_deadline() {
        let deadline = at(2_000, 2_000);
        assert!(Countdown::until(deadline, at(1_976, 1_976)).is_some());
        for now in [1_977, 1_999, 2_000, 2_001, 900_000] {
            assert_eq!(Countdown::until(deadline, at(now, now)), None, "at {now}");
        }
    }

    #[test]
    fn rejects_oversized_timeout() {
        assert_eq!(
            Countdown::until(at(u64::MAX / 1_000_000, u64::MAX / 1_000_000), at(0, 0)),
            None
        );
    }
}
