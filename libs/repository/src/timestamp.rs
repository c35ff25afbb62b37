//! Parses and formats timestamps. Input must include a time zone, because the operator's zone, the server's and UTC
//! often differ.

use jiff::civil::Date;
use units::{UNIX_EPOCH, utc};

/// Parses a timestamp such as `2026-11-21 14:03:00+01` into Unix milliseconds. Also accepts `T`, fractional seconds,
/// `Z`, `+01:30` and zone names such as `Europe/Paris`. Returns `None` for anything else, including a time without a
/// zone.
#[must_use]
pub fn parse(text: &str) -> Option<i64> {
    Some(parse_micros(text)?.div_euclid(1_000))
}

/// Like [`parse`], in microseconds, which is the precision of PostgreSQL's commit timestamps.
#[must_use]
pub fn parse_micros(text: &str) -> Option<i64> {
    let (date, rest) = text.trim().split_once([' ', 'T', 't'])?;
    let rest = rest.trim_start();
    let zone_at = rest.find(|c: char| !(c.is_ascii_digit() || matches!(c, ':' | '.')))?;
    let (time, zone) = rest.split_at(zone_at);
    let time_us = parse_time_of_day_us(time)?;
    let midnight_seconds = parse_date(date)?.duration_since(UNIX_EPOCH.date()).as_secs();
    let local_seconds = midnight_seconds + time_us / 1_000_000;
    let zone = zone.trim();
    let offset_seconds = offset(zone).or_else(|| offset_by_name(zone, local_seconds))?;
    Some((midnight_seconds - offset_seconds) * 1_000_000 + time_us)
}

/// Parses `YYYY-MM-DD`.
fn parse_date(text: &str) -> Option<Date> {
    let (year, rest) = text.split_once('-')?;
    let (month, day) = rest.split_once('-')?;
    if year.len() != 4 {
        return None;
    }
    let month = i8::try_from(digits(month, 12)?).ok()?;
    let day = i8::try_from(digits(day, 31)?).ok()?;
    Date::new(year.parse().ok()?, month, day).ok()
}

/// Parses `HH:MM[:SS[.fraction]]` into microseconds since midnight.
fn parse_time_of_day_us(text: &str) -> Option<i64> {
    let (hour, rest) = text.split_once(':')?;
    let (minute, seconds) = rest.split_once(':').unwrap_or((rest, "0"));
    let (second, fraction) = seconds.split_once('.').unwrap_or((seconds, ""));
    if fraction.len() > 9 || !fraction.bytes().all(|byte| byte.is_ascii_digit()) {
        return None;
    }
    let fraction_us: i64 = format!("{fraction:0<6}").get(..6)?.parse().ok()?;
    let whole_seconds = digits(hour, 23)? * 3600 + digits(minute, 59)? * 60 + digits(second, 60)?;
    Some(whole_seconds * 1_000_000 + fraction_us)
}

/// Formats Unix milliseconds like `2026-11-21 13:03:00.250+00`.
#[must_use]
pub fn format_millis(ms: i64) -> String {
    format!(
        "{}.{:03}+00",
        format_seconds(ms.div_euclid(1_000)),
        ms.rem_euclid(1_000)
    )
}

/// Formats Unix microseconds like `2026-11-21 13:03:00.250123+00`.
#[must_use]
pub fn format_micros(us: i64) -> String {
    format!(
        "{}.{:06}+00",
        format_seconds(us.div_euclid(1_000_000)),
        us.rem_euclid(1_000_000)
    )
}

/// Like [`format_micros`], but in milliseconds if that loses nothing.
#[must_use]
pub(crate) fn show_briefly(us: i64) -> String {
    if us % 1_000 == 0 {
        format_millis(us / 1_000)
    } else {
        format_micros(us)
    }
}

/// Serializes a time in microseconds as milliseconds, the unit of the JSON output.
pub(crate) fn serialize_as_ms<S: serde::Serializer>(us: &i64, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.serialize_i64(us.div_euclid(1_000))
}

fn format_seconds(seconds: i64) -> String {
    utc(seconds).strftime("%Y-%m-%d %H:%M:%S").to_string()
}

/// Returns the UTC offset in seconds of a named zone at the local time `local_seconds`, given in seconds since 1970. As
/// in PostgreSQL, an ambiguous time gets the offset after the transition, and a skipped time the offset before it.
fn offset_by_name(zone: &str, local_seconds: i64) -> Option<i64> {
    let zone = jiff::tz::TimeZone::get(zone).ok()?;
    let offset = match zone.to_ambiguous_timestamp(utc(local_seconds)).offset() {
        jiff::tz::AmbiguousOffset::Unambiguous { offset } => offset,
        jiff::tz::AmbiguousOffset::Gap { before, .. } => before,
        jiff::tz::AmbiguousOffset::Fold { after, .. } => after,
    };
    Some(offset.seconds().into())
}

/// Parses a number of one or two digits that is at most `max`.
fn digits(text: &str, max: i64) -> Option<i64> {
    let is_valid = (1..=2).contains(&text.len()) && text.bytes().all(|byte| byte.is_ascii_digit());
    is_valid
        .then(|| text.parse().ok())
        .flatten()
        .filter(|number| *number <= max)
}

/// Parses a numeric zone or `UTC` into seconds east of UTC.
fn offset(zone: &str) -> Option<i64> {
    if matches!(zone, "Z" | "z" | "UTC" | "utc") {
        return Some(0);
    }
    let (sign, rest) = match zone.strip_prefix('-') {
        Some(rest) => (-1, rest),
        None => (1, zone.strip_prefix('+')?),
    };
    let (hours, minutes) = match rest.split_once(':') {
        Some((hours, minutes)) => (hours, minutes),
        None if rest.len() == 4 => rest.split_at_checked(2)?,
        None => (rest, "0"),
    };
    Some(sign * (digits(hours, 15)? * 3600 + digits(minutes, 59)? * 60))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_with_a_zone_are_read() {
        for (text, ms) in [
            ("1970-01-01 00:00:00+00", 0),
            ("2026-11-21T07:23:19Z", 1_795_245_799_000),
            ("2026-11-21 08:23:19.25+01", 1_795_245_799_250),
            ("2026-11-21 07:23:19 UTC", 1_795_245_799_000),
            ("2026-11-21 01:53:19-05:30", 1_795_245_799_000),
            ("2026-11-21 12:53:19.123456+0530", 1_795_245_799_123),
            ("2024-02-29 00:00+00", 1_709_164_800_000),
            ("2024-2-29t0:00z", 1_709_164_800_000),
            ("2016-12-31 23:59:60Z", 1_483_228_800_000),
            ("9999-12-31 23:59:59Z", 253_402_300_799_000),
            ("1969-12-31 23:59:59.5Z", -500),
        ] {
            assert_eq!(parse(text), Some(ms), "{text}");
            assert_eq!(parse(&format_millis(ms)), Some(ms), "{}", format_millis(ms));
        }
    }

    #[test]
    fn microseconds_are_kept() {
        let text = "2026-11-21 07:23:19.123456+00";
        let us = parse_micros(text).expect("the timestamp should parse");
        assert_eq!(us, 1_795_245_799_123_456);
        assert_eq!(format_micros(us), text);
    }

    #[test]
    fn parses_named_zones() {
        let has_zones = std::path::Path::new("/usr/share/zoneinfo/Europe/Paris").exists();
        if !test_support::require("tzdata", has_zones, "/usr/share/zoneinfo has no time zone data") {
            return;
        }
        for (text, same) in [
            ("2026-11-21 08:23:19 Europe/Paris", "2026-11-21 07:23:19+00"),
            ("2026-07-01 12:00 Europe/Paris", "2026-07-01 12:00+02"),
            ("2026-07-01 12:00 America/New_York", "2026-07-01 12:00-04"),
            // In October, 02:30 occurs twice. In March, it is skipped.
            ("2026-10-25 02:30 Europe/Paris", "2026-10-25 02:30+01"),
            ("2026-03-29 02:30 Europe/Paris", "2026-03-29 02:30+01"),
        ] {
            assert!(parse(same).is_some());
            assert_eq!(parse(text), parse(same), "{text}");
        }
        assert_eq!(parse("2026-11-21 08:23:19 Europe/Nowhere"), None);
    }

    #[test]
    fn rejects_ambiguous_or_invalid_timestamps() {
        for text in [
            "",
            "2026-11-21",
            "2026-11-21 07:23:19",
            "yesterday",
            "2026-02-30 00:00:00Z",
            "2026-13-01 00:00:00Z",
            "2026-11-21 25:00:00Z",
            "26-11-21 07:00:00Z",
            "2026-11-21 07:23:19+éé",
        ] {
            assert_eq!(parse(text), None, "{text}");
        }
    }
}
