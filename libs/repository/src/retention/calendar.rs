//! Maps timestamps to consecutively numbered days, weeks, months and years, in UTC. Retention uses the numbers for its
//! daily, weekly, monthly and yearly rules.

use units::utc;

const DAY_MS: i64 = 86_400_000;

/// A kind of calendar period.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum CalendarPeriod {
    Day,
    Week,
    Month,
    Year,
}

impl CalendarPeriod {
    /// Returns the number of the period that contains `ms`. Later periods have higher numbers.
    pub(super) fn index_of(self, ms: i64) -> i64 {
        let day = ms.div_euclid(DAY_MS);
        let date = utc(ms.div_euclid(1_000));
        let (year, month) = (i64::from(date.year()), i64::from(date.month()));
        match self {
            CalendarPeriod::Day => day,
            // 1970-01-01 was a Thursday; ISO weeks begin on Monday.
            CalendarPeriod::Week => (day + 3).div_euclid(7),
            CalendarPeriod::Month => year * 12 + month,
            CalendarPeriod::Year => year,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::timestamp::parse;

    #[test]
    fn numbers_periods_consecutively() {
        let at = |text: &str| parse(text).expect("the timestamp should parse");
        for (period, a, b, apart) in [
            (
                CalendarPeriod::Day,
                "2026-11-21 00:00Z",
                "2026-11-21 23:59:59Z",
                0,
            ),
            (
                CalendarPeriod::Day,
                "2026-11-21 23:59:59Z",
                "2026-11-22 00:00Z",
                1,
            ),
            // The 16th of November 2026 is a Monday.
            (CalendarPeriod::Week, "2026-11-16 00:00Z", "2026-11-22 23:59Z", 0),
            (CalendarPeriod::Week, "2026-11-15 23:59Z", "2026-11-16 00:00Z", 1),
            // A week can span the end of a year.
            (CalendarPeriod::Week, "2026-12-28 00:00Z", "2027-01-03 23:59Z", 0),
            (CalendarPeriod::Month, "2026-11-01 00:00Z", "2026-11-30 23:59Z", 0),
            (CalendarPeriod::Month, "2026-12-31 23:59Z", "2027-01-01 00:00Z", 1),
            (CalendarPeriod::Year, "2026-01-01 00:00Z", "2026-12-31 23:59Z", 0),
            (CalendarPeriod::Year, "1969-12-31 23:59Z", "1970-01-01 00:00Z", 1),
        ] {
            let found = period.index_of(at(b)) - period.index_of(at(a));
            assert_eq!(found, apart, "{period:?} {a} {b}");
        }
    }
}
