//! Lease timing parameters, and the constraint that makes them safe.
//!
//! The primary (the lease *holder*) may write for `lease_ms` after each renewal. A voter that acknowledges the renewal
//! *promises* to support no other primary for `promise_ms`. The promise must outlast the lease plus the time needed to
//! stop the server. The symbols in parentheses are those of "Timing constraint" in `docs/safety.md`.

use serde::{Deserialize, Serialize};
use std::time::Duration;

/// The timing parameters of a lease. `docs/safety.md` derives the constraint that [`Timing::check`] tests.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Timing {
    /// The renewal interval in milliseconds (`r`).
    pub renew_ms: u64,
    /// How long the holder may write after *sending* a renewal that a majority acknowledged, in milliseconds (`L_h`).
    pub lease_ms: u64,
    /// The maximum time from the lease deadline until the last reply leaves the node, in milliseconds (`F`).
    pub fence_ms: u64,
    /// How long a voter supports no other primary after a renewal arrives, in milliseconds (`L_w`).
    pub promise_ms: u64,
    /// The largest rate error of a host's `CLOCK_MONOTONIC_RAW`, parts per million (`rho`).
    pub clock_error_ppm: u64,
}

/// The maximum time from a watchdog's expiration until its machine stops sending (`eps`), including delays of the
/// keepalive thread.
pub const WATCHDOG_LATENESS_MS: u64 = 100;
/// The shortest usable keepalive window (`P`). With a shorter one, a single late reply would reset the machine.
const MIN_KEEPALIVE_WINDOW_MS: u64 = 200;

/// A named set of timing parameters.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum TimingProfile {
    /// Dedicated hosts that never pause: a dead node is replaced in about a second.
    LanFastest,
    /// One rack, quiet hosts: a dead node is replaced in well under two seconds.
    LanFast,
    /// One region.
    Default,
    /// Between regions, or on hosts that stall for seconds.
    Wan,
}

impl TimingProfile {
    /// Every profile, fastest first.
    pub const ALL: [TimingProfile; 4] = [
        TimingProfile::LanFastest,
        TimingProfile::LanFast,
        TimingProfile::Default,
        TimingProfile::Wan,
    ];

    /// Returns the profile's name in settings and on the command line.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            TimingProfile::LanFastest => "lan-fastest",
            TimingProfile::LanFast => "lan-fast",
            TimingProfile::Default => "default",
            TimingProfile::Wan => "wan",
        }
    }

    /// Returns whether this profile tolerates twice the observed network silence `longest_ms`. The silence must end
    /// before the packet filter (the *kernel lease*) blocks clients, at five sixths of the lease.
    #[must_use]
    pub fn tolerates(self, longest_ms: u64) -> bool {
        let timing = self.timing();
        // A silence may begin just before a renewal is due, so one renewal interval of that time is already used.
        longest_ms <= (timing.lease_ms * 5 / 6 - timing.renew_ms) / 2
    }

    /// Returns the profile's parameters.
    #[must_use]
    pub fn timing(self) -> Timing {
        let (renew_ms, lease_ms, fence_ms, promise_ms) = match self {
            TimingProfile::LanFastest => (100, 500, 100, 610),
            TimingProfile::LanFast => (200, 800, 150, 1_000),
            TimingProfile::Default => (500, 2_000, 250, 2_300),
            TimingProfile::Wan => (2_000, 8_000, 500, 9_000),
        };
        Timing {
            renew_ms,
            lease_ms,
            fence_ms,
            promise_ms,
            clock_error_ppm: 1_000,
        }
    }
}

/// The result of evaluating one timing constraint.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct TimingCheck {
    /// The constraint, in words.
    pub rule: String,
    /// The constraint with the actual values.
    pub arithmetic: String,
    /// Whether the constraint is met.
    pub holds: bool,
}

impl Timing {
    /// Returns the renewal interval (`r`).
    #[must_use]
    pub fn renew(&self) -> Duration {
        Duration::from_millis(self.renew_ms)
    }

    /// Returns the lease duration (`L_h`).
    #[must_use]
    pub fn lease(&self) -> Duration {
        Duration::from_millis(self.lease_ms)
    }

    /// Returns the time allowed for stopping the server's replies (`F`).
    #[must_use]
    pub fn fence(&self) -> Duration {
        Duration::from_millis(self.fence_ms)
    }

    /// Returns the duration of a voter's promise (`L_w`).
    #[must_use]
    pub fn promise(&self) -> Duration {
        Duration::from_millis(self.promise_ms)
    }

    /// Returns whether these parameters are meant for distant nodes, which also need longer Raft timeouts.
    #[must_use]
    pub fn is_wan(&self) -> bool {
        self.renew_ms >= TimingProfile::Wan.timing().renew_ms
    }

    /// Evaluates every timing constraint. The parameters are safe and live if all are met.
    #[must_use]
    pub fn check(&self) -> Vec<TimingCheck> {
        let million = 1_000_000_u128;
        let rho = u128::from(self.clock_error_ppm);
        let (renew, lease) = (u128::from(self.renew_ms), u128::from(self.lease_ms));
        let (fence, promise) = (u128::from(self.fence_ms), u128::from(self.promise_ms));
        // Worst case, in microseconds: the voter's clock runs fast and the holder's runs slow. Both values are rounded
        // conservatively.
        let shortest_promise_us = promise * 1_000 * million / (million + rho);
        // With an error of 100% the clock may stand still, so a huge value stands for a lease that never ends.
        let longest_lease_us = if rho >= million {
            u128::MAX / 2
        } else {
            (lease * 1_000 * million).div_ceil(million - rho)
        };
        let lease_and_fence_us = longest_lease_us.saturating_add(fence * 1_000);
        let safe = shortest_promise_us >= lease_and_fence_us;
        let allows_retries = renew * 4 <= lease;
        let positive = renew > 0 && lease > 0 && fence > 0 && promise > 0 && rho < million;
        let format_us = |us: u128| format!("{}.{:03} ms", us / 1_000, us % 1_000);
        vec![
            TimingCheck {
                rule: "all durations must be positive, and the clock error below 100%".to_owned(),
                arithmetic: format!(
                    "renew_ms is {renew}, lease_ms is {lease}, fence_ms is {fence}, promise_ms is \
                     {promise}, clock_error_ppm is {rho}"
                ),
                holds: positive,
            },
            TimingCheck {
                rule: "promise_ms must cover lease_ms plus fence_ms, allowing for clock error".to_owned(),
                arithmetic: format!(
                    "voters wait at least {} before a failover; the lease ({}) and fencing ({}) take at \
                     most {}",
                    format_us(shortest_promise_us),
                    format_us(longest_lease_us.min(u128::from(u64::MAX))),
                    format_us(fence * 1_000),
                    format_us(lease_and_fence_us.min(u128::from(u64::MAX)))
                ),
                holds: safe,
            },
            TimingCheck {
                rule: "renew_ms must be at most a quarter of lease_ms".to_owned(),
                arithmetic: format!(
                    "the lease is renewed every {renew} ms; a lease of {lease} ms allows at most {} ms",
                    lease / 4
                ),
                holds: allows_retries,
            },
        ]
    }

    /// Returns the keepalive window (`P`) for a watchdog with a timeout of `timeout_s` seconds (`W`), or `None` if the
    /// parameters cannot accommodate that watchdog. A watchdog is a device that resets the machine when keepalives
    /// stop. Keepalives may be sent only within the window, which starts when the latest renewal that a majority
    /// acknowledged was sent.
    ///
    /// `P` is the largest value that satisfies `L_w / (1 + rho) >= (P + W) / (1 - rho) + eps`, so the machine resets
    /// before a majority of the voters can support another primary.
    #[must_use]
    pub fn watchdog_keepalive_window(&self, timeout_s: u64) -> Option<Duration> {
        let checks = self.watchdog_check(timeout_s);
        let window_ms = self
            .watchdog_budget_ms()
            .checked_sub(timeout_s.checked_mul(1_000)?)?;
        checks
            .iter()
            .all(|check| check.holds)
            .then(|| Duration::from_millis(window_ms))
    }

    /// Returns the largest permitted `P + W`, in milliseconds of the holder's clock.
    fn watchdog_budget_ms(&self) -> u64 {
        let million = 1_000_000_u128;
        let rho = u128::from(self.clock_error_ppm).min(million);
        // Take the promise on the fastest voter clock, subtract the watchdog's lateness, and convert the rest to the
        // slowest holder clock.
        let shortest_promise = u128::from(self.promise_ms) * million / (million + rho);
        let budget =
            shortest_promise.saturating_sub(u128::from(WATCHDOG_LATENESS_MS)) * (million - rho) / million;
        u64::try_from(budget).unwrap_or(u64::MAX)
    }

    /// Evaluates the constraints for a watchdog with a timeout of `timeout_s` seconds.
    #[must_use]
    pub fn watchdog_check(&self, timeout_s: u64) -> Vec<TimingCheck> {
        let timeout = timeout_s.saturating_mul(1_000);
        let budget = self.watchdog_budget_ms();
        let window = budget.checked_sub(timeout);
        let window_text = window.map_or_else(|| "no time".to_owned(), |window| format!("{window} ms"));
        vec![
            TimingCheck {
                rule: "the watchdog must reset the machine before a failover can start".to_owned(),
                arithmetic: format!(
                    "a promise of {} ms allows {budget} ms until the reset, after {} ppm of clock error \
                     and a margin of {WATCHDOG_LATENESS_MS} ms; a watchdog timeout of {timeout} ms \
                     leaves {window_text} for keepalives (required: {MIN_KEEPALIVE_WINDOW_MS} ms)",
                    self.promise_ms, self.clock_error_ppm
                ),
                holds: window.is_some_and(|window| window >= MIN_KEEPALIVE_WINDOW_MS),
            },
            TimingCheck {
                rule: "the watchdog must not reset the machine while the lease is valid".to_owned(),
                arithmetic: format!(
                    "the reset occurs after {budget} ms; the lease lasts {} ms",
                    self.lease_ms
                ),
                holds: budget >= self.lease_ms,
            },
        ]
    }

    /// Returns whether every constraint of [`Timing::check`] is met.
    #[must_use]
    pub fn is_valid(&self) -> bool {
        self.check().iter().all(|check| check.holds)
    }
}

impl Default for Timing {
    fn default() -> Self {
        TimingProfile::Default.timing()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_profile_meets_the_constraints() {
        for profile in TimingProfile::ALL {
            assert!(
                profile.timing().is_valid(),
                "{}: {:?}",
                profile.name(),
                profile.timing().check()
            );
        }
    }

    #[test]
    fn rejects_promise_as_short_as_the_lease() {
        let timing = Timing {
            promise_ms: 2_000,
            ..Timing::default()
        };
        assert!(!timing.is_valid());
    }

    #[test]
    fn promise_bound_is_exact() {
        let timing = Timing {
            clock_error_ppm: 0,
            promise_ms: 2_250,
            ..Timing::default()
        };
        assert!(timing.is_valid());
        assert!(
            !Timing {
                promise_ms: 2_249,
                ..timing
            }
            .is_valid()
        );
    }

    #[test]
    fn rejects_too_few_renewals_per_lease() {
        assert!(
            !Timing {
                renew_ms: 501,
                ..Timing::default()
            }
            .is_valid()
        );
    }

    #[test]
    fn watchdog_timeout_must_fit_the_profile() {
        let window =
            |profile: TimingProfile, timeout_s| profile.timing().watchdog_keepalive_window(timeout_s);
        assert_eq!(
            window(TimingProfile::Default, 1),
            Some(Duration::from_millis(1_194))
        );
        assert_eq!(
            window(TimingProfile::Default, 2),
            None,
            "the remaining keepalive window is below the minimum"
        );
        assert_eq!(window(TimingProfile::LanFast, 1), None);
        assert_eq!(window(TimingProfile::Wan, 8), Some(Duration::from_millis(882)));
        assert_eq!(window(TimingProfile::Wan, 9), None);
        assert_eq!(window(TimingProfile::Wan, u64::MAX), None);
    }

    #[test]
    fn keepalive_window_is_the_longest_safe_one() {
        for rho in [0, 1_000, 50_000] {
            let timing = Timing {
                clock_error_ppm: rho,
                promise_ms: 30_000,
                ..Timing::default()
            };
            let window = timing
                .watchdog_keepalive_window(1)
                .expect("the watchdog fits")
                .as_millis();
            // Compare (P + W) / (1 - rho) + eps with L_w / (1 + rho), both multiplied by (1 - rho)(1 + rho) and 10^12.
            // In milliseconds, P is `window`, W is 1,000, eps is 100, and L_w is 30,000.
            let (million, rho) = (1_000_000, u128::from(rho));
            let latest_reset = |window: u128| {
                (window + 1_000) * (million + rho) * million + 100 * (million - rho) * (million + rho)
            };
            let earliest_failover = 30_000 * (million - rho) * million;
            assert!(latest_reset(window) <= earliest_failover, "{timing:?}");
            // The window is at most a few milliseconds too short, because of rounding.
            assert!(latest_reset(window + 3) > earliest_failover, "{timing:?}");
        }
    }

    #[test]
    fn rejects_extreme_values_without_panic() {
        for timing in [
            Timing {
                renew_ms: 0,
                ..Timing::default()
            },
            Timing {
                clock_error_ppm: 1_000_000,
                ..Timing::default()
            },
            Timing {
                clock_error_ppm: u64::MAX,
                ..Timing::default()
            },
            Timing {
                lease_ms: u64::MAX,
                promise_ms: u64::MAX,
                fence_ms: u64::MAX,
                ..Timing::default()
            },
        ] {
            assert!(!timing.is_valid(), "{timing:?}");
        }
    }
}
