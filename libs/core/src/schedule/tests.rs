//! Tests for parsing schedules and computing their due times.

use super::*;
use proptest::prelude::*;

const HOUR: u64 = 3_600_000;
/// Saturday, 2026-11-21 00:00 UTC.
const DAY: u64 = 20_778 * DAY_MS;

fn schedule(text: &str) -> Schedule {
    Schedule::parse(text).expect(text).expect(text)
}

#[test]
fn computes_last_and_next_due_times() {
    // Each case has the schedule, the current time, and the expected last and next due times.
    let cases = [
        ("0 2 * * *", DAY + 3 * HOUR, DAY + 2 * HOUR, DAY + 26 * HOUR),
        ("0 2 * * *", DAY + 2 * HOUR, DAY + 2 * HOUR, DAY + 26 * HOUR),
        ("0 2 * * *", DAY + HOUR, DAY - 22 * HOUR, DAY + 2 * HOUR),
        (
            "30 */6 * * *",
            DAY + HOUR,
            DAY + HOUR / 2,
            DAY + 6 * HOUR + HOUR / 2,
        ),
        // The Sunday before, and the next one.
        ("0 0 * * 0", DAY, DAY - 6 * DAY_MS, DAY + DAY_MS),
        ("0 0 * * sun", DAY, DAY - 6 * DAY_MS, DAY + DAY_MS),
        ("0 0 * * 7", DAY, DAY - 6 * DAY_MS, DAY + DAY_MS),
        ("0 0 * * mon-fri", DAY, DAY - DAY_MS, DAY + 2 * DAY_MS),
        ("0 0 1 * *", DAY, DAY - 20 * DAY_MS, DAY + 10 * DAY_MS),
        // The first of the month, or a Monday.
        ("0 0 1 * mon", DAY, DAY - 5 * DAY_MS, DAY + 2 * DAY_MS),
        (
            "15,45 1 * * *",
            DAY + HOUR + HOUR / 2,
            DAY + HOUR + HOUR / 4,
            DAY + HOUR + 3 * HOUR / 4,
        ),
        ("every 6h", DAY + 7 * HOUR, DAY + 6 * HOUR, DAY + 12 * HOUR),
        ("every 1d", DAY, DAY, DAY + DAY_MS),
    ];
    for (text, now, last, next) in cases {
        assert_eq!(schedule(text).last_due(now, 0), Some(last), "{text} before {now}");
        assert_eq!(schedule(text).next_after(now), Some(next), "{text} after {now}");
    }
}

#[test]
fn ignores_due_times_before_schedule_was_set() {
    let daily = schedule("0 2 * * *");
    assert_eq!(daily.last_due(DAY + HOUR, DAY - 22 * HOUR), None);
    assert_eq!(daily.last_due(DAY + HOUR, DAY - 23 * HOUR), Some(DAY - 22 * HOUR));
    assert_eq!(schedule("every 6h").last_due(DAY + HOUR, DAY), None);
}

#[test]
fn normalizes_macros_and_names() {
    for (text, plain) in [
        ("@daily", "0 0 * * *"),
        ("@Hourly", "0 * * * *"),
        ("0 2  1 JAN,jul *", "0 2 1 1,7 *"),
        ("0 0 * * mon", "0 0 * * mon"),
        ("every 6h", "every 6h"),
        ("every 24H", "every 24h"),
        ("every 30min", "every 30m"),
        ("@every 1h 30m", "every 90m"),
        ("every 2 weeks", "every 14d"),
        ("@daily utc", "0 0 * * *"),
        (" ", ""),
    ] {
        assert_eq!(Schedule::normalize(text).as_deref(), Ok(plain));
    }
    assert!(Schedule::normalize("@reboot").is_err());
    // Mondays that fall on an odd day of the month, such as 2026-11-23.
    assert_eq!(schedule("0 0 */2 * mon").next_after(DAY), Some(DAY + 2 * DAY_MS));
    assert_eq!(
        schedule("0 0 */2 * mon").next_after(DAY + 2 * DAY_MS),
        Some(DAY + 16 * DAY_MS)
    );
}

#[test]
fn finds_leap_day_and_rejects_impossible_date() {
    let leap = schedule("0 0 29 2 *");
    // 2028-02-29.
    assert_eq!(leap.next_after(DAY), Some(21_243 * DAY_MS));
    assert_eq!(Schedule::parse("0 0 30 2 *"), Err(ScheduleError::Never));
}

#[test]
fn rejects_invalid_schedules() {
    for text in [
        "daily",
        "every",
        "every 6",
        "every 0h",
        "every 400d",
        "every 1x",
        "0 2 * *",
        "60 2 * * *",
        "0 24 * * *",
        "0 0 0 * *",
        "0 0 * 13 *",
        "0 0 * * 8",
        "*/0 * * * *",
        "5-1 * * * *",
        "x * * * *",
        "0 0 * * xyz",
    ] {
        assert!(Schedule::parse(text).is_err(), "{text} was accepted");
        assert!(Schedule::normalize(text).is_err(), "{text} was normalized");
    }
    assert_eq!(Schedule::parse("  "), Ok(None));
}

// `now` ranges up to the year 2100, and `mangled::text` generates corrupted variants of a valid text.
proptest! {
    #[test]
    fn next_and_last_due_times_agree(
        minute in 0..60_u64, hour in 0..24_u64, now in 0..4_102_444_800_000_u64,
    ) {
        let schedule = schedule(&format!("{minute} {hour} * * *"));
        let next = schedule.next_after(now).expect("a daily schedule always has a next due time");
        prop_assert!(next > now && next - now <= DAY_MS);
        prop_assert_eq!(schedule.last_due(next, 0), Some(next));
        prop_assert_eq!(schedule.last_due(next - 1, 0).is_none_or(|last| last <= now), true);
    }

    #[test]
    fn corrupted_input_is_rejected_or_has_due_times(text in mangled::text("*/15 2-4 1,15 * mon")) {
        if let Ok(Some(schedule)) = Schedule::parse(&text) {
            prop_assert!(schedule.next_after(DAY).is_some());
        }
    }
}

#[test]
fn the_stored_grammar_does_not_depend_on_the_version_or_host() {
    for text in ["every 30min", "every 1w", "@daily", "0 0 1 jan *", "0 0 0 * * *"] {
        assert!(Schedule::parse(text).is_err(), "{text}");
    }
    let unknown = schedule("0 2 * * * Mars/Olympus");
    assert!(unknown.zone_is_missing());
    assert_eq!(unknown.next_after(DAY), Some(DAY + 2 * HOUR));
    // A step of `u64::MAX` must not overflow.
    assert_eq!(schedule("1/18446744073709551615 * * * *"), schedule("1 * * * *"));
}

#[test]
fn time_zones_are_checked_on_input() {
    for text in [
        "@daily Mars/Olympus",
        "@daily localtime",
        "TZ=UTC",
        "every 6h Europe/Paris",
        "TZ=UTC @daily UTC",
    ] {
        assert!(Schedule::normalize(text).is_err(), "{text}");
    }
    if TimeZone::get("Europe/Paris").is_err() {
        return;
    }
    let stored = "0 0 * * * Europe/Paris";
    for text in [stored, "@daily europe/paris", "CRON_TZ=Europe/Paris 0 0 * * *"] {
        assert_eq!(Schedule::normalize(text).as_deref(), Ok(stored));
    }
    assert_eq!(schedule(stored).last_due(DAY, 0), Some(DAY - HOUR));
    assert_eq!(schedule(stored).next_after(DAY), Some(DAY + 23 * HOUR));
}

#[test]
fn daylight_saving_transitions_run_a_job_once() {
    let (paris, new_york) = ("CET-1CEST,M3.5.0,M10.5.0/3", "EST5EDT,M3.2.0,M11.1.0");
    // Each case lists three consecutive due times in 2026, in UTC, around a change of the clocks.
    for (zone, text, runs) in [
        (paris, "30 2 * * *", ["03-28T01:30", "03-29T01:00", "03-30T00:30"]),
        (paris, "30 2 * * *", ["10-24T00:30", "10-25T00:30", "10-26T01:30"]),
        (
            paris,
            "*/30 * * * *",
            ["03-29T00:30", "03-29T01:00", "03-29T01:30"],
        ),
        (
            paris,
            "*/30 * * * *",
            ["10-25T00:00", "10-25T00:30", "10-25T02:00"],
        ),
        (
            new_york,
            "0 2 * * *",
            ["03-07T07:00", "03-08T07:00", "03-09T06:00"],
        ),
        (
            new_york,
            "0 23 * * *",
            ["10-31T03:00", "11-01T03:00", "11-02T04:00"],
        ),
    ] {
        let zone = TimeZone::posix(zone).expect("the POSIX time zone is valid");
        let Schedule::Cron(cron) = schedule(text) else {
            panic!("{text}")
        };
        let runs = runs.map(|run| {
            let at: Timestamp = format!("2026-{run}Z").parse().expect("the timestamp is valid");
            at.as_millisecond().unsigned_abs()
        });
        for pair in runs.windows(2) {
            // Check every five minutes between two runs, and one millisecond before the second.
            for now in (pair[0]..pair[1]).step_by(300_000).chain([pair[1] - 1]) {
                assert_eq!(
                    cron.last_in(&zone, now, pair[0] - 1),
                    Some(pair[0]),
                    "{text} at {now}"
                );
                assert_eq!(cron.next_in(&zone, now), Some(pair[1]), "{text} at {now}");
            }
        }
    }
}
