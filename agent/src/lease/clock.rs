//! Reads the two clocks that the lease uses: `CLOCK_BOOTTIME` and `CLOCK_MONOTONIC_RAW`.

use agent_core::time::ClockReading;
use nix::time::{ClockId, clock_gettime};

/// Reads both clocks.
///
/// # Panics
///
/// Panics if the kernel lacks either clock, because a lease would be unsafe. Linux has had both since 2.6.39.
#[must_use]
pub fn read() -> ClockReading {
    ClockReading {
        boot_ns: nanoseconds(ClockId::CLOCK_BOOTTIME),
        raw_ns: nanoseconds(ClockId::CLOCK_MONOTONIC_RAW),
    }
}

fn nanoseconds(clock: ClockId) -> u64 {
    match clock_gettime(clock) {
        Ok(time) => {
            let seconds = u64::try_from(time.tv_sec()).unwrap_or(0);
            seconds
                .saturating_mul(1_000_000_000)
                .saturating_add(u64::try_from(time.tv_nsec()).unwrap_or(0))
        }
        Err(error) => panic!("could not read clock {clock}: {error}; leases cannot be used on this kernel"),
    }
}
