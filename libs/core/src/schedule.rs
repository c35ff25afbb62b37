//! Schedules of recurring jobs: `every 6h`, or a cron expression with an optional time zone (UTC by default).
//!
//! [`Schedule::normalize`] converts user input to the stored form, which [`Schedule::parse`] reads. Raft's `apply`
//! calls `parse`, and must give the same result on every node. So `parse` never looks up a time zone, and any change to
//! the text it accepts needs a new feature level (the protocol version that all agents of a cluster understand).

use jiff::Timestamp;
use jiff::tz::{AmbiguousOffset, TimeZone};
use std::fmt;
use units::{Unit, utc};

/// The feature level from which a stored schedule may have a time zone.
pub const TIME_ZONE_LEVEL: u64 = 3;

const MACROS: [(&str, &str); 7] = [
    ("@yearly", "0 0 1 1 *"),
    ("@annually", "0 0 1 1 *"),
    ("@monthly", "0 0 1 * *"),
    ("@weekly", "0 0 * * 0"),
    ("@daily", "0 0 * * *"),
    ("@midnight", "0 0 * * *"),
    ("@hourly", "0 * * * *"),
];
const MONTHS: [&str; 12] = [
    "jan", "feb", "mar", "apr", "may", "jun", "jul", "aug", "sep", "oct", "nov", "dec",
];

const MINUTE_MS: u64 = 60_000;
const DAY_MS: u64 = 86_400_000;
const MINUTES_PER_DAY: u64 = DAY_MS / MINUTE_MS;
/// How many days ahead to search for a due time. A leap day occurs within any eight years.
const DAYS_AHEAD: u64 = 366 * 8;

/// The times at which a job is due.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Schedule {
    /// Due at each multiple of this interval, in milliseconds since 1970.
    Every(u64),
    /// Due at the minutes that match a cron expression.
    Cron(Cron),
}

/// A parsed cron expression. Each field is a bit set of the matching values.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Cron {
    minutes: u64,
    hours: u64,
    days: u64,
    months: u64,
    weekdays: u64,
    /// Whether the day of the month and the weekday are both restricted. As in cron, matching either is then enough.
    either_day: bool,
    /// An IANA time zone name; `None` means UTC.
    zone: Option<String>,
}

/// The reason why a schedule is invalid.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ScheduleError {
    #[error("expected an interval such as \"every 6h\", a macro such as \"@daily\", or five cron fields")]
    Form,
    #[error("interval \"{0}\" must be a whole number of minutes from 1min to 366d, with a unit")]
    Length(String),
    #[error("{field} {text:?} must be {range}, \"*\", a list, a range, or a step such as \"*/6\"")]
    Field {
        field: &'static str,
        text: String,
        range: &'static str,
    },
    #[error("the cron expression matches no date")]
    Never,
    #[error(
        "time zone \"{0}\" not recognized; use a name such as Europe/Paris and check that tzdata is installed"
    )]
    Zone(String),
    #[error("an interval cannot have a time zone; use a cron expression")]
    IntervalWithZone,
}

impl Schedule {
    /// Parses the stored form. Empty text means no schedule.
    ///
    /// # Errors
    /// The text is invalid. The error states what is allowed.
    pub fn parse(text: &str) -> Result<Option<Schedule>, ScheduleError> {
        let mut words: Vec<&str> = text.split_whitespace().collect();
        // A time zone name may follow the five cron fields.
        let zone = if words.len() == 6 {
            words.pop_if(|word| word.starts_with(|c: char| c.is_ascii_alphabetic()))
        } else {
            None
        };
        let schedule = match words.as_slice() {
            [] => return Ok(None),
            ["every", length] => Schedule::Every(interval_ms(length)?),
            [minute, hour, day, month, weekday] => Schedule::Cron(Cron {
                minutes: field("the minute", minute, 0, 59, "0 to 59")?,
                hours: field("the hour", hour, 0, 23, "0 to 23")?,
                days: field("the day", day, 1, 31, "1 to 31")?,
                months: field("the month", month, 1, 12, "1 to 12")?,
                weekdays: weekdays(weekday)?,
                // As in cron, a field that starts with `*`, such as `*/2`, does not count as restricted.
                either_day: !day.starts_with('*') && !weekday.starts_with('*'),
                zone: zone.map(str::to_owned),
            }),
            _ => return Err(ScheduleError::Form),
        };
        // Reject dates that never occur, such as February 30.
        if matches!(&schedule, Schedule::Cron(cron) if cron.next_local(0).is_none()) {
            return Err(ScheduleError::Never);
        }
        Ok(Some(schedule))
    }

    /// Converts user input to the stored form. Agents of any version can read the result unless it has a time zone.
    ///
    /// # Errors
    /// The schedule is invalid, or this host does not know its time zone.
    pub fn normalize(text: &str) -> Result<String, ScheduleError> {
        let mut words: Vec<&str> = text.split_whitespace().collect();
        let Some(first) = words.first().copied() else {
            return Ok(String::new());
        };
        // The time zone can be given as a prefix, as in `CRON_TZ=Europe/Paris 0 3 * * *`.
        let mut zone = first
            .strip_prefix("CRON_TZ=")
            .or_else(|| first.strip_prefix("TZ="));
        if zone.is_some() {
            words.remove(0);
        }
        let first = words.first().ok_or(ScheduleError::Form)?.to_ascii_lowercase();
        // In an interval, a last word with a slash is taken for a time zone name.
        if matches!(first.as_str(), "every" | "@every") {
            if zone.is_some() || words.last().is_some_and(|word| word.contains('/')) {
                return Err(ScheduleError::IntervalWithZone);
            }
            return normalize_interval(&words[1..].join(" "));
        }
        // Expand a macro into its five fields. A sixth word is then the time zone.
        if let Some((_, fields)) = MACROS.iter().find(|(name, _)| *name == first) {
            words.splice(..1, fields.split(' '));
        }
        if zone.is_none() && words.len() == 6 {
            zone = words.pop_if(|word| word.starts_with(|c: char| c.is_ascii_alphabetic()));
        }
        // The stored form ends with the canonical zone name, unless that is UTC.
        let mut fields = normalize_cron_fields(&words)?;
        if let Some(name) = zone.filter(|name| !name.eq_ignore_ascii_case("UTC")) {
            fields.push(canonical_zone_name(name)?);
        }
        let stored = fields.join(" ");
        Schedule::parse(&stored)?;
        Ok(stored)
    }

    /// Returns whether `text` starts with a macro such as `@daily`.
    #[must_use]
    pub fn is_macro(text: &str) -> bool {
        let first = text
            .split_whitespace()
            .next()
            .unwrap_or_default()
            .to_ascii_lowercase();
        first == "@every" || MACROS.iter().any(|(name, _)| *name == first)
    }

    /// Returns the name of the time zone, unless the schedule uses UTC.
    #[must_use]
    pub fn zone(&self) -> Option<&str> {
        match self {
            Schedule::Every(_) => None,
            Schedule::Cron(cron) => cron.zone.as_deref(),
        }
    }

    /// Returns whether this host lacks the time zone. Due times then use UTC, because a backup at the wrong hour is
    /// better than none.
    #[must_use]
    pub fn zone_is_missing(&self) -> bool {
        self.zone().is_some() && self.time_zone().is_none()
    }

    fn time_zone(&self) -> Option<TimeZone> {
        TimeZone::get(self.zone()?).ok()
    }

    /// Returns the last due time at or before `now` and after `since`. All times are milliseconds since 1970.
    #[must_use]
    pub fn last_due(&self, now: u64, since: u64) -> Option<u64> {
        let found = match (self, self.time_zone()) {
            (Schedule::Every(length), _) => Some(now - now % length),
            (Schedule::Cron(cron), None) => cron.last_local(now, since),
            (Schedule::Cron(cron), Some(zone)) => cron.last_in(&zone, now, since),
        };
        found.filter(|due| *due > since)
    }

    /// Returns the first due time after `now`, in milliseconds since 1970.
    #[must_use]
    pub fn next_after(&self, now: u64) -> Option<u64> {
        match (self, self.time_zone()) {
            (Schedule::Every(length), _) => (now - now % length).checked_add(*length),
            (Schedule::Cron(cron), None) => cron.next_local(now),
            (Schedule::Cron(cron), Some(zone)) => cron.next_in(&zone, now),
        }
    }
}

// A "local" time is a clock reading in the schedule's time zone, in milliseconds since it read 1970-01-01 00:00.
impl Cron {
    /// Returns the last due time at or before `now` in `zone`, searching back to about `since`.
    fn last_in(&self, zone: &TimeZone, now: u64, since: u64) -> Option<u64> {
        // After the clocks go back, a later local time than the current one has already occurred. So use the larger of
        // today's and yesterday's UTC offsets.
        let offset = offset_ms(zone, now)?.max(offset_ms(zone, now.saturating_sub(DAY_MS))?);
        // Step back through the matching local times until one is not in the future.
        let mut latest = now.checked_add_signed(offset)?;
        loop {
            // `since` is in UTC, so search one more day to cover any offset.
            let local = self.last_local(latest, since.saturating_sub(DAY_MS))?;
            let due = first_reached(zone, local)?;
            if due <= now {
                return Some(due);
            }
            latest = local.checked_sub(1)?;
        }
    }

    /// Returns the first due time after `now` in `zone`.
    fn next_in(&self, zone: &TimeZone, now: u64) -> Option<u64> {
        let mut local = now.saturating_add_signed(offset_ms(zone, now)?);
        loop {
            local = self.next_local(local)?;
            let due = first_reached(zone, local)?;
            if due > now {
                return Some(due);
            }
        }
    }

    /// Returns the last matching local time at or before `now`, searching back to the day of `since`.
    fn last_local(&self, now: u64, since: u64) -> Option<u64> {
        let mut latest_minute = now % DAY_MS / MINUTE_MS;
        for day in (since / DAY_MS..=now / DAY_MS).rev() {
            if let Some(minute) = self.last_minute(day, latest_minute) {
                return Some(day * DAY_MS + minute * MINUTE_MS);
            }
            // On earlier days, search from the last minute of the day, 23:59.
            latest_minute = MINUTES_PER_DAY - 1;
        }
        None
    }

    /// Returns the first matching local time after `now`, searching `DAYS_AHEAD` days.
    fn next_local(&self, now: u64) -> Option<u64> {
        let today = now / DAY_MS;
        let mut earliest_minute = now % DAY_MS / MINUTE_MS + 1;
        for day in today..=today + DAYS_AHEAD {
            if let Some(minute) = self.first_minute(day, earliest_minute) {
                return day.checked_mul(DAY_MS)?.checked_add(minute * MINUTE_MS);
            }
            earliest_minute = 0;
        }
        None
    }

    /// Returns whether the expression matches `day`, which is counted from 1970-01-01.
    fn matches_day(&self, day: u64) -> bool {
        // The calendar repeats every 400 years, so any clock reading maps into jiff's range.
        const CYCLE_DAYS: u64 = 146_097;
        // `utc` takes seconds, and a day has 86,400 of them.
        let date = utc((day % CYCLE_DAYS * 86_400).cast_signed());
        let [month, day_of_month, weekday] =
            [date.month(), date.day(), date.weekday().to_sunday_zero_offset()]
                .map(|number| u64::from(number.unsigned_abs()));
        let (month_day_matches, weekday_matches) = (
            contains_bit(self.days, day_of_month),
            contains_bit(self.weekdays, weekday),
        );
        let day_matches = if self.either_day {
            month_day_matches || weekday_matches
        } else {
            month_day_matches && weekday_matches
        };
        day_matches && contains_bit(self.months, month)
    }

    fn matches_minute(&self, minute: u64) -> bool {
        contains_bit(self.hours, minute / 60) && contains_bit(self.minutes, minute % 60)
    }

    /// Returns the last matching minute of `day` up to `latest`. Minutes are counted from midnight.
    fn last_minute(&self, day: u64, latest: u64) -> Option<u64> {
        if !self.matches_day(day) {
            return None;
        }
        (0..=latest).rev().find(|minute| self.matches_minute(*minute))
    }

    /// Returns the first matching minute of `day` from `earliest` onward. Minutes are counted from midnight.
    fn first_minute(&self, day: u64, earliest: u64) -> Option<u64> {
        if !self.matches_day(day) {
            return None;
        }
        (earliest..MINUTES_PER_DAY).find(|minute| self.matches_minute(*minute))
    }
}

/// Returns whether the bit set `bits` contains `value`.
fn contains_bit(bits: u64, value: u64) -> bool {
    bits >> value & 1 == 1
}

/// Returns the UTC offset of `zone` at the given time, in milliseconds.
fn offset_ms(zone: &TimeZone, unix_ms: u64) -> Option<i64> {
    let at = Timestamp::from_millisecond(i64::try_from(unix_ms).ok()?).ok()?;
    Some(i64::from(zone.to_offset(at).seconds()) * 1_000)
}

/// Returns the first instant at which clocks in `zone` read `local` or later. A time that daylight saving repeats or
/// skips is therefore due exactly once.
fn first_reached(zone: &TimeZone, local: u64) -> Option<u64> {
    let local = utc((local / 1_000).cast_signed());
    let candidates = zone.to_ambiguous_timestamp(local);
    let skipped = matches!(candidates.offset(), AmbiguousOffset::Gap { .. });
    let mut at = candidates.earlier().ok()?;
    // The clocks jump over this time, so it is due at the moment of the jump.
    if skipped {
        at = zone.following(at).next()?.timestamp();
    }
    u64::try_from(at.as_millisecond()).ok()
}

/// Converts the five cron fields to lowercase, with month numbers instead of names.
fn normalize_cron_fields(words: &[&str]) -> Result<Vec<String>, ScheduleError> {
    let mut fields: Vec<String> = words.iter().map(|word| word.to_ascii_lowercase()).collect();
    let [_, _, _, month, _] = fields.as_mut_slice() else {
        return Err(ScheduleError::Form);
    };
    for (number, name) in (1..).zip(MONTHS) {
        *month = month.replace(name, &number.to_string());
    }
    Ok(fields)
}

fn canonical_zone_name(name: &str) -> Result<String, ScheduleError> {
    let zone = TimeZone::get(name).ok();
    match zone.as_ref().and_then(TimeZone::iana_name) {
        // "localtime" can differ between nodes.
        None | Some("localtime") => Err(ScheduleError::Zone(name.to_owned())),
        Some(canonical) => Ok(canonical.to_owned()),
    }
}

fn normalize_interval(text: &str) -> Result<String, ScheduleError> {
    // A valid stored form is kept, because changing the text restarts the schedule.
    let mut stored = text.to_ascii_lowercase();
    if interval_ms(&stored).is_err() {
        let invalid = || ScheduleError::Length(text.to_owned());
        stored = match Unit::Minutes.parse_with_unit(text).map_err(|_| invalid())? {
            minutes if minutes.is_multiple_of(1_440) => format!("{}d", minutes / 1_440),
            minutes if minutes.is_multiple_of(60) => format!("{}h", minutes / 60),
            minutes => format!("{minutes}m"),
        };
        interval_ms(&stored).map_err(|_| invalid())?;
    }
    Ok(format!("every {stored}"))
}

/// Parses a stored interval, such as `6h`. The format is fixed, because agents of all versions must read it alike.
fn interval_ms(text: &str) -> Result<u64, ScheduleError> {
    let invalid_value = || ScheduleError::Length(text.to_owned());
    let unit = match text.bytes().last() {
        Some(b'm') => MINUTE_MS,
        Some(b'h') => 60 * MINUTE_MS,
        Some(b'd') => DAY_MS,
        _ => return Err(invalid_value()),
    };
    let number: u64 = text[..text.len() - 1].parse().map_err(|_| invalid_value())?;
    let length = number.checked_mul(unit).ok_or_else(invalid_value)?;
    if (MINUTE_MS..=366 * DAY_MS).contains(&length) {
        Ok(length)
    } else {
        Err(invalid_value())
    }
}

/// Parses a cron field (`*`, `5`, `1-5`, `*/6`, `1-30/2`, or a list of these) into a bit set. Values must be from `low`
/// to `high`. `name` and `range` describe the field in the error message.
fn field(
    name: &'static str,
    text: &str,
    low: u64,
    high: u64,
    range: &'static str,
) -> Result<u64, ScheduleError> {
    let invalid_value = || ScheduleError::Field {
        field: name,
        text: text.to_owned(),
        range,
    };
    let mut bits = 0;
    for part in text.split(',') {
        let (span, step) = match part.split_once('/') {
            Some((span, step)) => (span, step.parse::<u64>().map_err(|_| invalid_value())?),
            None => (part, 1),
        };
        let (first, last) = match span.split_once('-') {
            _ if span == "*" => (low, high),
            Some((first, last)) => (
                first.parse().map_err(|_| invalid_value())?,
                last.parse().map_err(|_| invalid_value())?,
            ),
            None => {
                // A single value with a step, such as `5/10`, runs up to the maximum.
                let only: u64 = span.parse().map_err(|_| invalid_value())?;
                (only, if part.contains('/') { high } else { only })
            }
        };
        if step == 0 || first < low || last > high || first > last {
            return Err(invalid_value());
        }
        let mut value = first;
        while value <= last {
            bits |= 1 << value;
            value = step.saturating_add(value);
        }
    }
    Ok(bits)
}

/// Parses the weekday field: names, or numbers from 0 to 7, where both 0 and 7 are Sunday.
fn weekdays(text: &str) -> Result<u64, ScheduleError> {
    let names = ["sun", "mon", "tue", "wed", "thu", "fri", "sat"];
    let mut numbers = text.to_ascii_lowercase();
    for (number, name) in names.iter().enumerate() {
        numbers = numbers.replace(name, &number.to_string());
    }
    let bits = field("the weekday", &numbers, 0, 7, "0 to 7 or sun to sat").map_err(|error| match error {
        ScheduleError::Field { field, range, .. } => ScheduleError::Field {
            field,
            text: text.to_owned(),
            range,
        },
        other => other,
    })?;
    // Copy bit 7 to bit 0, because both mean Sunday.
    Ok(bits | bits >> 7 & 1)
}

impl fmt::Display for Schedule {
    /// A short form for messages. The settings keep the original text.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Schedule::Every(length) => write!(f, "every {} min", length / MINUTE_MS),
            Schedule::Cron(_) => f.write_str("cron schedule"),
        }
    }
}

#[cfg(test)]
mod tests;
