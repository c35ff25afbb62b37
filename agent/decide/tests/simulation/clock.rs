//! A node's two clocks. `RAW` (`CLOCK_MONOTONIC_RAW`) has a constant rate error. `BOOT` (`CLOCK_BOOTTIME`) can also be
//! slewed, as by NTP. See "Clocks" in `docs/safety.md`.

use agent_core::time::{ClockReading, MonoTime};

/// The simulation's real time, in microseconds.
pub type Time = u64;

/// A millisecond of real time.
pub const MS: Time = 1_000;

/// The readings of both clocks in nanoseconds, and their rate errors in parts per million.
#[derive(Debug, Clone)]
pub struct Clock {
    /// The real time at which the clocks showed `raw_ns` and `boot_ns`.
    since: Time,
    raw_ns: u64,
    boot_ns: u64,
    raw_ppm: i64,
    boot_ppm: i64,
}

impl Clock {
    /// Creates a clock that starts at `start_ns` and runs `raw_ppm` too fast (too slow if negative).
    pub fn new(start_ns: u64, raw_ppm: i64) -> Clock {
        Clock {
            since: 0,
            raw_ns: start_ns,
            // The factor is arbitrary. It makes the two clocks show different values.
            boot_ns: start_ns.wrapping_mul(3),
            raw_ppm,
            boot_ppm: raw_ppm,
        }
    }

    pub fn read(&self, now: Time) -> ClockReading {
        let passed = now - self.since;
        ClockReading {
            boot_ns: self.boot_ns + advanced(passed, self.boot_ppm),
            raw_ns: self.raw_ns + advanced(passed, self.raw_ppm),
        }
    }

    /// Reads the clock used for timers and ages.
    pub fn mono(&self, now: Time) -> MonoTime {
        MonoTime(self.read(now).boot_ns / 1_000_000)
    }

    /// Makes `BOOT` run `ppm` too fast from now on.
    pub fn slew(&mut self, now: Time, ppm: i64) {
        let reading = self.read(now);
        self.since = now;
        self.raw_ns = reading.raw_ns;
        self.boot_ns = reading.boot_ns;
        self.boot_ppm = ppm;
    }

    /// Returns the real time until either clock reaches `deadline`, assuming no further slew.
    pub fn until_any(&self, now: Time, deadline: ClockReading) -> Time {
        let reading = self.read(now);
        let raw = real(deadline.raw_ns.saturating_sub(reading.raw_ns), self.raw_ppm);
        let boot = real(deadline.boot_ns.saturating_sub(reading.boot_ns), self.boot_ppm);
        raw.min(boot)
    }
}

/// Returns the clock's ticks per million ticks of real time.
fn rate(ppm: i64) -> u64 {
    u64::try_from(1_000_000 + ppm).expect("clocks never run backward")
}

/// Returns the nanoseconds by which a clock advances in `passed_us` microseconds of real time.
fn advanced(passed_us: Time, ppm: i64) -> u64 {
    passed_us * rate(ppm) / 1_000
}

/// Returns the real time that a clock needs to advance by `ns` nanoseconds.
fn real(ns: u64, ppm: i64) -> Time {
    (ns * 1_000).div_ceil(rate(ppm))
}
