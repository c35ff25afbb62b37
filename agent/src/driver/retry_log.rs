//! Chooses the log level for failures of operations that are retried.
//!
//! Such operations fail briefly whenever a node starts or stops, so only a lasting series of failures deserves a
//! warning.

use agent_core::time::MonoTime;
use std::time::Duration;

/// How long an operation may keep failing before it is logged as a warning.
const GRACE: Duration = Duration::from_secs(15);

/// The start and the end of a series of failed attempts.
#[derive(Default)]
pub(super) struct Failures(Option<(MonoTime, MonoTime)>);

impl Failures {
    /// Records an attempt that began at `started` and failed at `now`. Returns whether the series has outlasted
    /// `GRACE`. A pause of `GRACE` or more since the last failure starts a new series.
    pub(super) fn record(&mut self, started: MonoTime, now: MonoTime) -> bool {
        let series = self.0.filter(|(_, last)| started < last.plus(GRACE));
        let first = series.map_or(started, |(first, _)| first);
        self.0 = Some((first, now));
        now.since(first) >= GRACE
    }
}

/// Logs at level WARN if the condition holds, and at level INFO otherwise.
macro_rules! warn_if {
    ($condition:expr, $($event:tt)+) => {
        if $condition {
            tracing::warn!($($event)+);
        } else {
            tracing::info!($($event)+);
        }
    };
}
pub(super) use warn_if;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_persistent_failures_are_warnings() {
        let mut failures = Failures::default();
        assert!(!failures.record(MonoTime(0), MonoTime(5_000)));
        assert!(failures.record(MonoTime(10_000), MonoTime(15_000)));
        assert!(!failures.record(MonoTime(60_000), MonoTime(61_000)));
    }
}
