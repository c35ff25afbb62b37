//! Parsing and display of sizes and durations (`docs/values.md`).
//!
//! Raft's `apply` must give the same result on every node, so it must not call these parsers: older agents accept fewer
//! spellings. Convert user input to its stored form before proposing it.
#![forbid(unsafe_code)]

use jiff::SignedDuration;
use jiff::civil::DateTime;
use std::fmt;
use std::time::Duration;

/// A number of bytes, displayed in the unit that fits: `512 B`, `16.0 MB`. As in PostgreSQL, 1 kB is 1024 bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Size(pub u64);

impl fmt::Display for Size {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Size(bytes) = *self;
        // Each unit is 2 to the power of its number. The largest unit that fits is shown, with one decimal place.
        let units = [("PB", 50), ("TB", 40), ("GB", 30), ("MB", 20), ("kB", 10)];
        f.pad(&match units.into_iter().find(|(_, shift)| bytes >> shift > 0) {
            Some((name, shift)) => {
                let unit = 1_u64 << shift;
                format!("{}.{} {name}", bytes / unit, bytes % unit * 10 / unit)
            }
            None => format!("{bytes} B"),
        })
    }
}

/// A duration, displayed in the unit that fits and rounded down: `35 ms`, `2.1 s`, `7 min`, `3 h`, `12 d`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct HumanDuration(pub Duration);

impl fmt::Display for HumanDuration {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let ms = self.0.as_millis();
        f.pad(&match ms {
            0..1_000 => format!("{ms} ms"),
            1_000..120_000 => format!("{}.{} s", ms / 1_000, ms % 1_000 / 100),
            120_000..7_200_000 => format!("{} min", ms / 60_000),
            7_200_000..172_800_000 => format!("{} h", ms / 3_600_000),
            _ => format!("{} d", ms / 86_400_000),
        })
    }
}

/// Formats a number and a noun with a regular plural: `1 step`, `2 steps`.
#[must_use]
pub fn counted(number: impl fmt::Display, noun: &str) -> String {
    let number = number.to_string();
    let ending = if number == "1" { "" } else { "s" };
    format!("{number} {noun}{ending}")
}

/// 1970-01-01 00:00. Unlike `jiff::Timestamp`, a `DateTime` covers all of the year 9999.
pub const UNIX_EPOCH: DateTime = DateTime::constant(1970, 1, 1, 0, 0, 0, 0);

/// Converts a Unix time to a UTC date and time, clamped to the years -9999 to 9999.
#[must_use]
pub fn utc(unix_seconds: i64) -> DateTime {
    UNIX_EPOCH.saturating_add(SignedDuration::from_secs(unix_seconds))
}

/// Why a size or duration was rejected. The caller names the option and the value.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum ValueError {
    #[error("expected a duration such as 30s, 15min or 2h (valid units are ms, s, m or min, h, d, w and y)")]
    Duration,
    #[error("expected a size such as 512kB or 16MB (valid units are B, kB, MB, GB, TB and PB)")]
    Size,
    #[error("must be a whole number of {0}")]
    Fraction(&'static str),
    #[error("value is too large")]
    TooLarge,
}

/// The unit in which a setting or option is stored, which is also the unit of a bare number.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Unit {
    Milliseconds,
    Seconds,
    Minutes,
    Bytes,
    Megabytes,
    MegabytesPerSecond,
}

impl Unit {
    /// The name for messages, in the plural.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Unit::Milliseconds => "milliseconds",
            Unit::Seconds => "seconds",
            Unit::Minutes => "minutes",
            Unit::Bytes => "bytes",
            Unit::Megabytes => "megabytes",
            Unit::MegabytesPerSecond => "megabytes per second",
        }
    }

    /// Converts `text` to a number of this unit.
    ///
    /// # Errors
    /// The text is invalid, or not a whole number of this unit. Rounding could yield 0, which often means "off".
    pub fn parse(self, text: &str) -> Result<u64, ValueError> {
        let text = unsigned(text);
        let text = match self {
            Unit::MegabytesPerSecond => text.strip_suffix("/s").unwrap_or(text),
            _ => text,
        };
        // A bare number is already in this unit. Any other text is converted to milliseconds or bytes, and divided by
        // the size of this unit.
        let count = match (decimal(text), self) {
            (Some(bare), _) => self.exact_count(bare, 1),
            (None, Unit::Milliseconds) => self.exact_count(milliseconds(text)?, 1),
            (None, Unit::Seconds) => self.exact_count(milliseconds(text)?, 1_000),
            (None, Unit::Minutes) => self.exact_count(milliseconds(text)?, 60_000),
            (None, Unit::Bytes) => self.exact_count(bytes(text)?, 1),
            (None, Unit::Megabytes | Unit::MegabytesPerSecond) => self.exact_count(bytes(text)?, 1 << 20),
        }?;
        u64::try_from(count).map_err(|_| ValueError::TooLarge)
    }

    /// Like [`Unit::parse`], for options that have no default unit.
    ///
    /// # Errors
    /// As for [`Unit::parse`]. A bare number is rejected too.
    pub fn parse_with_unit(self, text: &str) -> Result<u64, ValueError> {
        match (decimal(unsigned(text)), self) {
            (None, _) => self.parse(text),
            (Some(_), Unit::Milliseconds | Unit::Seconds | Unit::Minutes) => Err(ValueError::Duration),
            (Some(_), _) => Err(ValueError::Size),
        }
    }

    /// Divides `amount` by `per_unit`, and fails unless the result is a whole number.
    fn exact_count(self, amount: Fixed, per_unit: u128) -> Result<u128, ValueError> {
        let unit = per_unit * ONE;
        amount
            .is_multiple_of(unit)
            .then_some(amount / unit)
            .ok_or(ValueError::Fraction(self.name()))
    }
}

/// A number with nine decimal places. Floating point would not preserve every `u64`.
type Fixed = u128;
/// The value 1 as a `Fixed`.
const ONE: Fixed = 1_000_000_000;

/// Removes surrounding whitespace and a leading plus sign.
fn unsigned(text: &str) -> &str {
    let text = text.trim();
    text.strip_prefix('+').unwrap_or(text)
}

/// Parses a number without a sign or unit that has at most nine decimal places.
fn decimal(text: &str) -> Option<Fixed> {
    let (integer, fraction) = text.split_once('.').unwrap_or((text, ""));
    let digits = integer
        .bytes()
        .chain(fraction.bytes())
        .all(|byte| byte.is_ascii_digit());
    if !digits || fraction.len() > 9 || (integer.is_empty() && fraction.is_empty()) {
        return None;
    }
    // Padding the fraction to nine digits and dropping the point multiplies the number by `ONE`.
    format!("{integer}{fraction:0<9}").parse().ok()
}

/// Splits `1.5 h 10 min` into the first number, its unit, and the remaining text.
fn term(text: &str) -> Option<(Fixed, &str, &str)> {
    let (number, rest) = text.split_at(text.find(|c: char| c.is_ascii_alphabetic())?);
    let (unit, rest) = rest.split_at(
        rest.find(|c: char| !c.is_ascii_alphabetic())
            .unwrap_or(rest.len()),
    );
    Some((decimal(number.trim())?, unit, rest))
}

/// Parses a duration with one or more terms, such as `1h 30min`.
fn milliseconds(mut text: &str) -> Result<Fixed, ValueError> {
    const DAY: u128 = 86_400_000;
    let mut total: Fixed = 0;
    loop {
        let (number, unit, rest) = term(text).ok_or(ValueError::Duration)?;
        let factor = match unit.to_ascii_lowercase().as_str() {
            // systemd and others read "M" as months.
            _ if unit == "M" => return Err(ValueError::Duration),
            "ms" | "msec" | "millisecond" | "milliseconds" => 1,
            "s" | "sec" | "secs" | "second" | "seconds" => 1_000,
            "m" | "min" | "mins" | "minute" | "minutes" => 60_000,
            "h" | "hr" | "hrs" | "hour" | "hours" => 3_600_000,
            "d" | "day" | "days" => DAY,
            "w" | "week" | "weeks" => 7 * DAY,
            "y" | "year" | "years" => 365 * DAY,
            _ => return Err(ValueError::Duration),
        };
        let sum = number.checked_mul(factor).and_then(|ms| total.checked_add(ms));
        total = sum.ok_or(ValueError::TooLarge)?;
        if rest.is_empty() {
            return Ok(total);
        }
        text = rest;
    }
}

/// Parses a size with a unit. Rounds up to a whole byte, so that `1.1GB` is valid.
fn bytes(text: &str) -> Result<Fixed, ValueError> {
    let Some((number, unit, "")) = term(text) else {
        return Err(ValueError::Size);
    };
    let shift = match unit.to_ascii_lowercase().as_str() {
        "b" | "byte" | "bytes" => 0,
        "k" | "kb" | "kib" => 10,
        "m" | "mb" | "mib" => 20,
        "g" | "gb" | "gib" => 30,
        "t" | "tb" | "tib" => 40,
        "p" | "pb" | "pib" => 50,
        _ => return Err(ValueError::Size),
    };
    number
        .checked_mul(1 << shift)
        .and_then(|bytes| bytes.checked_next_multiple_of(ONE))
        .ok_or(ValueError::TooLarge)
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn durations_accept_common_spellings() {
        for text in [
            "5400",
            "+5400",
            "90m",
            "90min",
            " 90 Minutes ",
            "1.5h",
            "1h30m",
            "1 h 30 min",
            "5400000ms",
        ] {
            assert_eq!(Unit::Seconds.parse(text), Ok(5_400), "{text}");
        }
        assert_eq!(Unit::Minutes.parse("1y"), Unit::Minutes.parse("52w 1d"));
        for text in [
            "", ".", "h", "-1s", "1h30", "6M", "1 month", "1MB", "1.2.3s", "1 2s", "1é",
        ] {
            assert_eq!(Unit::Seconds.parse(text), Err(ValueError::Duration), "{text}");
        }
        assert_eq!(Unit::Seconds.parse_with_unit("+90"), Err(ValueError::Duration));
    }

    #[test]
    fn sizes_accept_common_spellings() {
        for text in ["16777216", "16MB", "16 mb", "16MiB", "16M", "16.0 MB", "16384kB"] {
            assert_eq!(Unit::Bytes.parse(text), Ok(16 << 20), "{text}");
        }
        assert_eq!(Unit::Bytes.parse("1.1kB"), Ok(1_127));
        assert_eq!(Unit::Megabytes.parse("1.5GB"), Ok(1_536));
        assert_eq!(Unit::MegabytesPerSecond.parse("50MB/s"), Ok(50));
        for text in ["", "MB", "-1", "16XB", "1GB 1MB", "1s", "1MB/s"] {
            assert_eq!(Unit::Bytes.parse(text), Err(ValueError::Size), "{text}");
        }
    }

    #[test]
    fn values_are_not_rounded_to_zero_or_wrapped() {
        assert_eq!(Unit::Minutes.parse("30s"), Err(ValueError::Fraction("minutes")));
        assert_eq!(
            Unit::Megabytes.parse("1kB"),
            Err(ValueError::Fraction("megabytes"))
        );
        assert_eq!(Unit::Bytes.parse("16384PB"), Err(ValueError::TooLarge));
    }

    #[test]
    fn display_uses_the_unit_that_fits() {
        assert_eq!(Size(1_023).to_string(), "1023 B");
        assert_eq!(Size(1_536).to_string(), "1.5 kB");
        assert_eq!(Size(u64::MAX).to_string(), "16383.9 PB");
        assert_eq!(HumanDuration(Duration::from_millis(2_150)).to_string(), "2.1 s");
    }

    #[test]
    fn dates_are_clamped() {
        assert_eq!(utc(951_782_400).to_string(), "2000-02-29T00:00:00");
        assert_eq!((utc(i64::MIN), utc(i64::MAX)), (DateTime::MIN, DateTime::MAX));
    }

    proptest! {
        #[test]
        fn bare_numbers_keep_their_value(number in any::<u64>()) {
            for unit in [Unit::Milliseconds, Unit::Minutes, Unit::Bytes, Unit::Megabytes] {
                prop_assert_eq!(unit.parse(&number.to_string()), Ok(number));
            }
        }

        #[test]
        fn no_input_panics(text in "[0-9]{0,35}[.]?[0-9]{0,10} ?(y|PB|ms|é|.{0,4})") {
            let _ = (Unit::Seconds.parse(&text), Unit::Bytes.parse(&text));
        }
    }
}
