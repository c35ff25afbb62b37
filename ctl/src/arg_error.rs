//! The errors of the parsers for command-line values. clap adds the option's name and its value to each message.

use units::ValueError;

/// The reason why a command-line value is invalid.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum ArgError {
    #[error(transparent)]
    Quantity(#[from] ValueError),
    #[error("must be between {min} and {max} {unit}")]
    OutOfRange {
        min: String,
        max: String,
        unit: &'static str,
    },
    #[error("must be a duration from 0.1 to 3600 seconds, such as 15, 500ms or 2min")]
    TimeoutOutOfRange,
    #[error("must be between 1s and 1000y")]
    DurationOutOfRange,
    #[error("expected an age such as 30min or 7d, or a time with a time zone, such as '2027-01-01 00:00+00'")]
    NotSince,
    #[error("validity period must be from 1h to 10y")]
    ValidityOutOfRange,
    #[error("expected a percentage, such as 5%")]
    NotPercentage,
    #[error("percentage must be greater than 0% and at most 100%")]
    PercentageOutOfRange,
    #[error("expected role=NAME for a role, or app=NAME for an application_name")]
    NotCancelTarget,
    #[error("must be a procedure ID or one of: {}", .kinds.join(", "))]
    NotProcedure { kinds: Vec<&'static str> },
}
