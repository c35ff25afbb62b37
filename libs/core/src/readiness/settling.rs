//! Hides failures of a node's takeover checks that disappear within moments.
//!
//! A renewal job replaces a key before its certificate, and nodes apply a new `pg_hba.conf` entry at slightly different
//! times. Neither is a fault, so a problem is reported only once it has lasted. A repair is reported immediately.

use super::{Check, CheckOutcome, Readiness};
use crate::time::MonoTime;
use std::collections::BTreeMap;
use std::time::Duration;

const SETTLE_TIME: Duration = Duration::from_secs(3);

/// The reported outcome of each check.
#[derive(Debug, Default)]
pub struct Settling(BTreeMap<Check, Reported>);

#[derive(Debug)]
struct Reported {
    outcome: CheckOutcome,
    /// Since when the actual outcome has been worse.
    worse_since: Option<MonoTime>,
}

impl Reported {
    fn unfinished() -> Reported {
        let why = "the check has not finished yet".to_owned();
        Reported {
            outcome: CheckOutcome::Unknown { why },
            worse_since: None,
        }
    }

    /// Adopts the `actual` outcome, unless it has been worse for less than `SETTLE_TIME`.
    fn update(&mut self, actual: CheckOutcome, now: MonoTime) {
        let since = self.worse_since.unwrap_or(now);
        let is_worse = actual.severity() > self.outcome.severity();
        if is_worse && now.since(since) < SETTLE_TIME {
            self.worse_since = Some(since);
        } else {
            self.outcome = actual;
            self.worse_since = None;
        }
    }
}

impl Settling {
    /// Returns the results to report, given the `latest` ones.
    pub fn update(&mut self, now: MonoTime, latest: Readiness) -> Readiness {
        let mut previous = std::mem::take(&mut self.0);
        for result in latest.results {
            let mut reported = previous
                .remove(&result.check)
                .unwrap_or_else(Reported::unfinished);
            reported.update(result.outcome, now);
            self.0.insert(result.check, reported);
        }
        let mut settled = Readiness {
            prevent_start: latest.prevent_start,
            ..Readiness::default()
        };
        for (check, reported) in &self.0 {
            settled.record(*check, reported.outcome.clone());
        }
        settled
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::readiness::Problem;

    #[test]
    fn only_a_lasting_problem_is_reported() {
        let mut settling = Settling::default();
        let mut fails_at = |ms, is_broken: bool| {
            let mut latest = Readiness::default();
            latest.record(Check::Tls, Ok(()));
            if is_broken {
                latest.record(Check::Tls, Err(Problem::failed("cause", "remedy")));
            }
            settling.update(MonoTime(ms), latest).failures().count() == 1
        };
        assert!(!fails_at(0, false) && !fails_at(1_000, true) && !fails_at(2_000, false));
        assert!(!fails_at(3_000, true) && !fails_at(5_000, true));
        assert!(fails_at(6_000, true) && fails_at(6_100, true));
        assert!(!fails_at(6_200, false));
    }

    #[test]
    fn an_unconfirmed_first_failure_is_unknown() {
        let mut latest = Readiness::default();
        latest.record(Check::Tls, Err(Problem::failed("cause", "remedy")));
        let settled = Settling::default().update(MonoTime(0), latest);
        assert_eq!(settled.unknowns().count(), 1);
    }
}
