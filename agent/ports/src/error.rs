//! The error of the traits in this crate.
//!
//! A caller cannot name the implementor's error type, because their crates do not depend on each other. The implementor
//! therefore classifies its error, and the caller decides by that class, never by the message.

use agent_core::cluster::{ErrorClass, StepError};
use std::error::Error;

/// The implementor's own error.
type Source = Box<dyn Error + Send + Sync>;

/// A failed call through a trait of this crate. It displays as its source, the implementor's error.
#[derive(Debug, thiserror::Error)]
#[error("{source}")]
pub struct PortError {
    class: ErrorClass,
    source: Source,
}

impl PortError {
    /// Wraps an error of the given class.
    #[must_use]
    pub fn new(class: ErrorClass, source: impl Into<Source>) -> PortError {
        PortError {
            class,
            source: source.into(),
        }
    }

    /// Wraps an error after which another attempt can succeed without any change.
    #[must_use]
    pub fn retry(source: impl Into<Source>) -> PortError {
        PortError::new(ErrorClass::Retry, source)
    }

    /// Wraps an error that recurs until an operator has fixed its cause.
    #[must_use]
    pub fn needs_operator(source: impl Into<Source>) -> PortError {
        PortError::new(ErrorClass::NeedsOperator, source)
    }

    /// Returns whether a retry can help.
    #[must_use]
    pub fn class(&self) -> ErrorClass {
        self.class
    }
}

impl From<PortError> for StepError {
    fn from(error: PortError) -> StepError {
        StepError {
            class: error.class,
            message: error.to_string(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io;

    #[test]
    fn keeps_the_class_message_and_source() {
        let cause = || io::Error::from(io::ErrorKind::StorageFull);
        let error = PortError::needs_operator(cause());
        let source = error
            .source()
            .and_then(|source| source.downcast_ref::<io::Error>());
        assert_eq!(source.map(io::Error::kind), Some(io::ErrorKind::StorageFull));
        assert_eq!(StepError::from(error), StepError::needs_operator(cause()));
    }
}
