//! Parses time options, and formats wall-clock times such as `2026-11-20 18:04:05 UTC`.

use crate::arg_error::ArgError;
use crate::failure::Failure;
use std::time::Duration;
use units::{HumanDuration, Unit};

/// Returns the wall-clock time in milliseconds since the Unix epoch, for names and display.
#[expect(clippy::disallowed_methods, reason = "for people and names only")]
pub fn now_ms() -> i64 {
    let now = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH);
    i64::try_from(now.unwrap_or_default().as_millis()).unwrap_or(i64::MAX)
}

/// Parses an option that must be a future time, into milliseconds since the Unix epoch.
pub fn parse_future_time(option: &str, text: Option<&str>) -> Result<Option<i64>, Failure> {
    let Some(text) = text else { return Ok(None) };
    let at = repository::parse_time(text).ok_or_else(|| {
        Failure::usage(format!(
            "invalid timestamp {text:?} for {option}: specify a date, time and time zone, such as \
             '2027-01-01 00:00+00'"
        ))
    })?;
    if at <= now_ms() {
        return Err(Failure::usage(format!(
            "the time specified for {option} is in the past"
        )));
    }
    Ok(Some(at))
}

/// Parses a duration option that has no default unit. It must be between one second and about 1,000 years.
pub fn parse_duration(text: &str) -> Result<Duration, ArgError> {
    let seconds = Unit::Seconds.parse_with_unit(text)?;
    if !(1..=365_000 * 86_400).contains(&seconds) {
        return Err(ArgError::DurationOutOfRange);
    }
    Ok(Duration::from_secs(seconds))
}

/// Parses `--since`, which is an age or a time, into milliseconds since the Unix epoch.
pub fn parse_since(text: &str) -> Result<u64, ArgError> {
    let ago = |age: Duration| now_ms().saturating_sub(i64::try_from(age.as_millis()).unwrap_or(i64::MAX));
    let at = parse_duration(text)
        .ok()
        .map(ago)
        .or(repository::parse_time(text));
    Ok(at.ok_or(ArgError::NotSince)?.max(0).unsigned_abs())
}

/// The time at which a pause or maintenance ends automatically.
#[derive(Debug, clap::Args)]
pub struct ExpiryArgs {
    /// End automatically after this duration, such as 30min, 2h or 1d
    #[arg(long = "for", value_name = "TIME", value_parser = parse_duration, conflicts_with = "until")]
    lasts: Option<Duration>,
    /// End automatically at this time, such as '2027-01-01 00:00+00'
    #[arg(long, value_name = "TIME")]
    until: Option<String>,
}

impl ExpiryArgs {
    /// Returns the end time in milliseconds since the Unix epoch, or 0 if there is none.
    pub fn unix_ms(&self) -> Result<u64, Failure> {
        let after = self
            .lasts
            .map(|lasts| now_ms().unsigned_abs().saturating_add(lasts.as_millis() as u64));
        let at_time = parse_future_time("--until", self.until.as_deref())?.map(i64::unsigned_abs);
        Ok(after.or(at_time).unwrap_or(0))
    }
}

/// Formats milliseconds since the Unix epoch as a date and time in UTC.
pub fn utc(unix_ms: u64) -> String {
    units::utc((unix_ms / 1_000).cast_signed())
        .strftime("%Y-%m-%d %H:%M:%S UTC")
        .to_string()
}

/// Formats a duration in a suitable unit: `35 ms`, `2.1 s`, `7 min`, `3 h`, `12 d`.
pub fn format_duration(ms: u64) -> String {
    HumanDuration(Duration::from_millis(ms)).to_string()
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn formats_known_instants() {
        for (ms, text) in [
            (0, "1970-01-01 00:00:00 UTC"),
            (951_782_400_000, "2000-02-29 00:00:00 UTC"),
            (1_709_251_199_999, "2024-02-29 23:59:59 UTC"),
            (1_709_251_200_000, "2024-03-01 00:00:00 UTC"),
            (4_102_444_800_000, "2100-01-01 00:00:00 UTC"),
        ] {
            assert_eq!(utc(ms), text);
        }
    }

    #[test]
    fn durations_require_a_valid_unit() {
        assert_eq!(parse_duration("90d"), Ok(Duration::from_secs(90 * 86_400)));
        assert_eq!(parse_duration("30min"), Ok(Duration::from_secs(1_800)));
        assert_eq!(parse_duration("30m"), parse_duration("30min"));
        for invalid in [
            "",
            "d",
            "90",
            "0d",
            "-1d",
            "1.5s",
            "9999999999999999999d",
            "90dd",
            "é",
            "5M",
        ] {
            assert!(parse_duration(invalid).is_err(), "{invalid}");
        }
    }

    #[test]
    fn formats_durations_with_suitable_unit() {
        for (ms, text) in [
            (35, "35 ms"),
            (2_150, "2.1 s"),
            (420_000, "7 min"),
            (u64::MAX, "213503982334 d"),
        ] {
            assert_eq!(format_duration(ms), text);
        }
    }

    proptest! {
        #[test]
        fn any_instant_and_duration_can_be_formatted(ms in any::<u64>()) {
            prop_assert!(utc(ms).ends_with(" UTC"));
            prop_assert!(format_duration(ms).contains(' '));
        }
    }
}
