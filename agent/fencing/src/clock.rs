//! Reads the two clocks that time the lease, the primary's time-limited permission to accept writes.
//!
//! `CLOCK_BOOTTIME` keeps counting while the machine is suspended, but NTP can change its rate. `CLOCK_MONOTONIC_RAW`
//! is not adjusted by NTP, but stops during a suspend.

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
