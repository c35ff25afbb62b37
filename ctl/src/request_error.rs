//! The reasons why a request to one agent got no usable response.

use crate::failure::FailedAttempt;
use proto::control::Member;
use std::error::Error;
use std::fmt::Display;
use std::io;
use std::time::Duration;
use tonic::Status;

/// The reason why a request to one agent got no usable response.
#[derive(Debug, thiserror::Error)]
pub enum RequestError {
    #[error(transparent)]
    InvalidAddress(tonic::transport::Error),
    #[error("{}", innermost_cause(.0))]
    Connect(#[source] tonic::transport::Error),
    #[error("connection timed out")]
    ConnectTimeout,
    /// The agent rejected the client, with the explanation from [`trust::authentication_error`].
    #[error("{0}")]
    Authentication(&'static str),
    #[error("request is not supported: the endpoint is not a pgctl-agent, or runs a different version")]
    Unsupported,
    #[error("{}", status_message(.0))]
    Status(Box<Status>),
    #[error("no response")]
    NoResponse,
    #[error("no response within {} s", .0.as_secs_f32())]
    NoResponseWithin(Duration),
    #[error("request timed out")]
    TimedOut,
    #[error("request timed out after {} s", .0.as_secs())]
    TimedOutAfter(Duration),
    #[error("agent closed the stream without a result")]
    StreamClosed,
}

impl From<Status> for RequestError {
    fn from(status: Status) -> RequestError {
        RequestError::Status(Box::new(status))
    }
}

impl RequestError {
    /// Records this error as the result of an attempt with `agent`.
    pub fn at(&self, agent: impl Display) -> FailedAttempt {
        FailedAttempt {
            message: format!("{agent}: {self}"),
            is_authentication_error: match self {
                RequestError::Authentication(_) => true,
                RequestError::Connect(error) => is_foreign_certificate(innermost_cause(error)),
                _ => false,
            },
        }
    }

    /// Like [`RequestError::at`], for the agent of `member`.
    pub fn at_member(&self, member: &Member) -> FailedAttempt {
        self.at(format_args!("{} ({})", member.name, member.peer))
    }
}

/// Returns the innermost cause of an error, which is the most actionable one.
fn innermost_cause<'a>(mut error: &'a (dyn Error + 'static)) -> &'a (dyn Error + 'static) {
    while let Some(source) = error.source() {
        error = source;
    }
    error
}

/// Returns whether the handshake failed because the agent has a different cluster secret. A packet filter causes the
/// same kind of error, but with an operating system error code.
fn is_foreign_certificate(error: &(dyn Error + 'static)) -> bool {
    error.downcast_ref::<io::Error>().is_some_and(|error| {
        error.kind() == io::ErrorKind::PermissionDenied && error.raw_os_error().is_none()
    })
}

fn status_message(status: &Status) -> &str {
    match status.message() {
        "" => status.code().description(),
        message => message,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_packet_filter_is_not_an_authentication_error() {
        let handshake = io::Error::new(io::ErrorKind::PermissionDenied, "unknown issuer");
        assert!(is_foreign_certificate(innermost_cause(&handshake)));
        assert!(!is_foreign_certificate(&io::Error::from(
            nix::errno::Errno::EPERM
        )));
    }
}
