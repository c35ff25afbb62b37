//! Connection errors.

use crate::catalog::{NAME_IS_NOT_UTF8, is_garbled};
use std::{fmt, io};

/// An `ErrorResponse` message.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{message} (SQLSTATE {sqlstate}){details}")]
pub struct ServerError {
    pub sqlstate: String,
    pub message: String,
    /// The detail and the hint, each preceded by a semicolon.
    pub details: String,
}

impl ServerError {
    /// Parses the body of an `ErrorResponse`. Its fields are tagged `C` (SQLSTATE), `M` (message), `D` (detail) and `H`
    /// (hint).
    pub(crate) fn parse(body: &[u8]) -> ServerError {
        let field = |wanted: u8| {
            let mut fields = body.split(|byte| *byte == 0);
            let text = fields.find_map(|field| field.strip_prefix(&[wanted]))?;
            Some(String::from_utf8_lossy(text).into_owned())
        };
        let detail = |kind| field(kind).map(|text| format!("; {text}")).unwrap_or_default();
        ServerError {
            sqlstate: field(b'C').unwrap_or_default(),
            message: field(b'M').unwrap_or_default(),
            details: [detail(b'D'), detail(b'H')].concat(),
        }
    }
}

/// A failure at one server.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// No socket could be opened, or `connect_timeout` expired.
    #[error("{0}")]
    Unreachable(io::Error),
    /// The connection broke, or the peer is not the expected PostgreSQL server.
    #[error("{0}")]
    Io(#[from] io::Error),
    #[error("{0}")]
    Tls(String),
    /// The server has agreed to TLS and then failed, as it does without memory.
    #[error("TLS handshake failed: {0}")]
    HandshakeAborted(io::Error),
    /// The client cannot or must not authenticate as the server requests.
    #[error("{0}")]
    Authentication(String),
    #[error("{0}")]
    Server(ServerError),
    /// The server does not match `target_session_attrs`.
    #[error("{0}")]
    WrongRole(&'static str),
    #[error("{0}")]
    Row(#[from] crate::RowError),
}

impl Error {
    /// The SQLSTATE, if the server sent this error.
    #[must_use]
    pub fn sqlstate(&self) -> Option<&str> {
        match self {
            Error::Server(error) => Some(&error.sqlstate),
            _ => None,
        }
    }

    /// Adds the reason why the server does not know a database whose name it has listed.
    pub(crate) fn for_database(mut self, name: &str) -> Error {
        if let Error::Server(error) = &mut self
            && error.sqlstate == "3D000"
            && is_garbled(name)
        {
            error.details += &format!("; {NAME_IS_NOT_UTF8}");
        }
        self
    }

    /// Whether the server is starting, stopping or not yet consistent.
    #[must_use]
    pub fn is_not_ready(&self) -> bool {
        self.sqlstate() == Some("57P03")
    }

    /// A message that the protocol does not allow at this point.
    #[must_use]
    pub fn unexpected(kind: u8) -> Error {
        let kind = char::from(kind);
        io::Error::other(format!("unexpected message type {kind:?} from the server")).into()
    }
}

/// No host accepted the connection.
#[derive(Debug)]
pub struct ConnectError {
    /// The failure at the last host that was tried.
    pub last: Error,
    /// Each host with its failure.
    pub(crate) log: Vec<String>,
}

impl fmt::Display for ConnectError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.log.join("; "))
    }
}

impl std::error::Error for ConnectError {}
