//! Errors in the steps of a procedure (a long operation, such as a switchover or backup), and the policy for retrying
//! them.

use serde::{Deserialize, Serialize};
use std::time::Duration;

/// How long a step may keep failing before it needs an operator.
pub const STEP_DEADLINE: Duration = Duration::from_secs(120);
/// The minimum interval between two recorded errors of a step. Messages can differ with every attempt.
pub const RECORD_ERROR_EVERY: Duration = Duration::from_secs(10);

/// Classifies an error by how it can be resolved.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum ErrorClass {
    /// Another attempt can succeed without any change.
    Retry,
    /// The step can succeed after an operator has fixed the cause.
    NeedsOperator,
    /// The step can never succeed. The operator must cancel the procedure or choose another step.
    Fatal,
}

/// Why an attempt at a step failed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[error("{message}")]
pub struct StepError {
    pub class: ErrorClass,
    pub message: String,
}

impl StepError {
    #[must_use]
    pub fn retry(message: impl ToString) -> StepError {
        StepError {
            class: ErrorClass::Retry,
            message: message.to_string(),
        }
    }

    #[must_use]
    pub fn needs_operator(message: impl ToString) -> StepError {
        StepError {
            class: ErrorClass::NeedsOperator,
            message: message.to_string(),
        }
    }

    /// Truncates the message to the length that a record stores.
    #[must_use]
    pub fn bounded(&self) -> StepError {
        StepError {
            class: self.class,
            message: super::tracking::truncate_text(&self.message),
        }
    }

    #[must_use]
    pub fn fatal(message: impl ToString) -> StepError {
        StepError {
            class: ErrorClass::Fatal,
            message: message.to_string(),
        }
    }
}

/// The retry decision after a failed attempt.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Retry {
    /// The class to report.
    pub class: ErrorClass,
    /// The delay before the next attempt; `None` if there is none.
    pub after: Option<Duration>,
    /// Whether to store the error in the procedure's record. Brief transient errors are normal, and are not stored.
    pub record: bool,
}

impl Retry {
    /// Decides how to retry a step that has been failing for `failing_for`. A step that clients wait for has no
    /// `deadline`, so its attempts never slow down.
    #[must_use]
    pub fn after(class: ErrorClass, failing_for: Duration, deadline: Option<Duration>) -> Retry {
        let overdue = deadline.is_some_and(|deadline| failing_for >= deadline);
        let class = match class {
            ErrorClass::Retry if overdue => ErrorClass::NeedsOperator,
            class => class,
        };
        let after = match class {
            ErrorClass::Retry if failing_for < Duration::from_secs(10) => Some(Duration::from_millis(300)),
            ErrorClass::Retry => Some(Duration::from_secs(1)),
            ErrorClass::NeedsOperator => Some(Duration::from_secs(30)),
            ErrorClass::Fatal => None,
        };
        let record = class != ErrorClass::Retry || failing_for >= Duration::from_secs(3);
        Retry { class, after, record }
    }
}
