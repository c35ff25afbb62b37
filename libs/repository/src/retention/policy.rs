//! The retention policy of a repository, and its duration format. The field names are the released keys of the
//! `retention` configuration, including the unusual `aside` and `evidence`.

use crate::error::{ConfigError, PeriodError};
use serde::{Deserialize, Serialize};
use std::fmt;
use std::str::FromStr;
use units::Unit;

const DAY_MS: i64 = 86_400_000;

/// A duration, written like `90min`, `24h`, `14d` or `8w`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct RetentionPeriod {
    /// Milliseconds, from 0 to 100 years.
    pub ms: i64,
}

/// The units of the serialized form, which released versions must be able to read.
const UNITS: [(&str, i64); 5] = [
    ("w", 7 * DAY_MS),
    ("d", DAY_MS),
    ("h", 3_600_000),
    ("min", 60_000),
    ("s", 1_000),
];

impl FromStr for RetentionPeriod {
    type Err = PeriodError;

    fn from_str(text: &str) -> Result<RetentionPeriod, PeriodError> {
        // Reading "6m" as minutes would expire backups that were meant to be kept for months.
        if text
            .trim()
            .strip_suffix('m')
            .is_some_and(|number| number.trim().parse::<f64>().is_ok())
        {
            return Err(PeriodError::Ambiguous(text.to_owned()));
        }
        let seconds = Unit::Seconds
            .parse_with_unit(text)
            .map_err(|error| PeriodError::Invalid(text.to_owned(), error))?;
        i64::try_from(seconds.saturating_mul(1_000))
            .ok()
            .filter(|ms| *ms <= 36_525 * DAY_MS)
            .map(|ms| RetentionPeriod { ms })
            .ok_or_else(|| PeriodError::TooLong(text.to_owned()))
    }
}

impl fmt::Display for RetentionPeriod {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let largest_unit = UNITS.iter().find(|(_, ms)| self.ms != 0 && self.ms % ms == 0);
        match largest_unit {
            Some((unit, ms)) => write!(f, "{}{unit}", self.ms / ms),
            None => write!(f, "{}s", self.ms / 1000),
        }
    }
}

impl TryFrom<String> for RetentionPeriod {
    type Error = PeriodError;

    fn try_from(text: String) -> Result<RetentionPeriod, PeriodError> {
        text.parse()
    }
}

impl From<RetentionPeriod> for String {
    fn from(age: RetentionPeriod) -> String {
        age.to_string()
    }
}

/// The retention policy of one repository. A backup is kept if any rule keeps it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct RetentionPolicy {
    /// Keeps this many full backups (1 to 10000), with their incremental backups and all WAL since the oldest.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub last: Option<u32>,
    /// Keeps every point in time within this period restorable.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub within: Option<RetentionPeriod>,
    /// Keeps one backup for each of the `daily` most recent UTC days that have a backup. Such a backup keeps only the
    /// WAL that it needs to become consistent.
    pub daily: u32,
    /// Like `daily`, for weeks beginning on Monday.
    pub weekly: u32,
    /// Like `daily`, for months.
    pub monthly: u32,
    /// Like `daily`, for years.
    pub yearly: u32,
    /// The delay between marking an expired object and deleting it. The default is 24h.
    pub grace: RetentionPeriod,
    /// How long quarantined (damaged or conflicting) objects and diverged WAL (from past a timeline fork) are kept. The
    /// default is 90d.
    pub aside: RetentionPeriod,
    /// How long the result of a restore drill is kept after the drill, if its backup is gone. The default is 365d.
    pub evidence: RetentionPeriod,
}

impl Default for RetentionPolicy {
    /// Returns a policy without any rule, which is not valid until one is set.
    fn default() -> RetentionPolicy {
        RetentionPolicy {
            last: None,
            within: None,
            daily: 0,
            weekly: 0,
            monthly: 0,
            yearly: 0,
            grace: RetentionPeriod { ms: DAY_MS },
            aside: RetentionPeriod { ms: 90 * DAY_MS },
            evidence: RetentionPeriod { ms: 365 * DAY_MS },
        }
    }
}

impl RetentionPolicy {
    /// Returns when an expired object may be deleted. An earlier run's time stands, unless there is no grace period.
    pub(crate) fn due_ms(&self, marked_for_ms: Option<i64>, now_ms: i64) -> i64 {
        match marked_for_ms {
            Some(due_ms) if self.grace.ms == 0 => due_ms.min(now_ms),
            Some(due_ms) => due_ms,
            None => now_ms.saturating_add(self.grace.ms),
        }
    }

    /// Validates the policy.
    ///
    /// # Errors
    /// Describes the first invalid setting and its allowed values.
    pub fn check(&self) -> Result<(), ConfigError> {
        let calendar = [self.daily, self.weekly, self.monthly, self.yearly];
        if self.last.is_none() && self.within.is_none() && calendar.iter().all(|count| *count == 0) {
            return Err(ConfigError::RetentionKeepsNothing);
        }
        if self.last.is_some_and(|last| !(1..=10_000).contains(&last)) {
            return Err(ConfigError::RetentionLast);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_and_formats_durations() {
        for (text, ms) in [
            ("0s", 0),
            ("90s", 90_000),
            ("90min", 5_400_000),
            ("25h", 90_000_000),
            ("14d", 14 * DAY_MS),
            ("2w", 14 * DAY_MS),
            ("14 days", 14 * DAY_MS),
            ("1h30m", 5_400_000),
            ("1y", 365 * DAY_MS),
        ] {
            let age: RetentionPeriod = text.parse().expect(text);
            assert_eq!(age.ms, ms, "{text}");
            assert_eq!(age.to_string().parse(), Ok(age), "{text} is written as {age}");
        }
        for text in ["", "14", "d", "-1d", "1.5s", "6M", "99999999999w", "1é"] {
            assert!(text.parse::<RetentionPeriod>().is_err(), "{text}");
        }
    }

    #[test]
    fn a_policy_that_keeps_nothing_is_refused() {
        assert!(RetentionPolicy::default().check().is_err());
        let zero = RetentionPolicy {
            last: Some(0),
            ..RetentionPolicy::default()
        };
        assert!(zero.check().is_err());
        let weekly = RetentionPolicy {
            weekly: 1,
            ..RetentionPolicy::default()
        };
        assert_eq!(weekly.check(), Ok(()));
    }
}
