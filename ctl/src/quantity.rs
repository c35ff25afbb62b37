//! Command-line options that take a size or duration and have a default unit.

use crate::arg_error::ArgError;
use std::fmt::Display;
use std::ops::RangeInclusive;
use units::Unit;

/// A clap value parser that converts its input to `unit` and checks the range.
pub fn quantity<T>(unit: Unit, range: RangeInclusive<T>) -> impl Fn(&str) -> Result<T, ArgError> + Clone
where
    T: TryFrom<u64> + PartialOrd + Display + Clone,
{
    move |text: &str| {
        let number = unit.parse(text)?;
        T::try_from(number)
            .ok()
            .filter(|number| range.contains(number))
            .ok_or_else(|| ArgError::OutOfRange {
                min: range.start().to_string(),
                max: range.end().to_string(),
                unit: unit.name(),
            })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::Parser;

    #[derive(Parser)]
    struct Args {
        #[arg(value_parser = quantity::<u64>(Unit::Seconds, 1..=3_600))]
        wait: u64,
    }

    #[test]
    fn the_range_applies_after_conversion() {
        let wait = |text| Args::try_parse_from(["pgctl", text]).ok().map(|args| args.wait);
        assert_eq!(
            ["30", "30m", "2h", "0"].map(wait),
            [Some(30), Some(1_800), None, None]
        );
    }
}
