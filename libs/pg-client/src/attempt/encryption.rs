//! Logs in over TCP, with or without TLS, as libpq's `sslmode` specifies.
//!
//! | `sslmode` | First attempt | If the login is rejected |
//! |---|---|---|
//! | `disable` | Unencrypted | Fails |
//! | `allow` | Unencrypted | Tries TLS |
//! | `prefer` | TLS, if the server supports it | Tries without encryption, if the first attempt used TLS |
//! | `require` and stricter | TLS | Fails |
//!
//! `self.get` reads a connection option. A `Goal` is either a ping or a session.

use super::Goal;
use crate::connection::explain_eof;
use crate::conninfo::Host;
use crate::tls::Handshake;
use crate::{Connection, Error, Target};
use bytes::BytesMut;
use postgres_protocol::message::frontend;
use std::io;
use std::net::SocketAddr;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

/// The SQLSTATE for a connection that `pg_hba.conf` rejects.
const NOT_AUTHORIZED: &str = "28000";

#[derive(Clone, Copy, PartialEq, Eq)]
enum Encryption {
    Off,
    Tls,
}

impl Encryption {
    /// Returns what to try after a login with this encryption was rejected, if `sslmode` allows a second attempt.
    fn fallback(self, sslmode: &str) -> Option<Encryption> {
        match (sslmode, self) {
            ("allow", Encryption::Off) => Some(Encryption::Tls),
            ("prefer", Encryption::Tls) => Some(Encryption::Off),
            _ => None,
        }
    }
}

impl Target {
    /// Authenticates over TCP, in up to two attempts.
    pub(super) async fn negotiate_encryption(
        &self,
        host: &Host,
        address: SocketAddr,
        goal: Goal<'_>,
    ) -> Result<Connection, Error> {
        let mut stream = self.open_tcp(address).await?;
        let first = self.choose_first_encryption(&mut stream).await?;
        let first_error = match self.log_in_over_tcp(stream, first, host, goal).await {
            Err(error) if may_depend_on_encryption(&error) => error,
            result => return result,
        };
        let Some(second) = first.fallback(self.sslmode()) else {
            return Err(first_error);
        };
        if let why @ (Error::Tls(_) | Error::HandshakeAborted(_)) = &first_error {
            (self.warn)(&format!(
                "could not use TLS with host \"{}\", trying without encryption: {why}",
                host.name
            ));
        }

        let mut stream = self.open_tcp(address).await?;
        if second == Encryption::Tls && !self.request_tls(&mut stream).await? {
            return Err(first_error);
        }
        match self.log_in_over_tcp(stream, second, host, goal).await {
            Err(second_error) if would_hide(&second_error, &first_error) => Err(first_error),
            result => result,
        }
    }

    /// Asks the server for TLS, if `sslmode` prefers or requires it.
    async fn choose_first_encryption(&self, stream: &mut TcpStream) -> Result<Encryption, Error> {
        let mode = self.sslmode();
        if matches!(mode, "disable" | "allow") {
            return Ok(Encryption::Off);
        }
        if self.request_tls(stream).await? {
            return Ok(Encryption::Tls);
        }
        if mode == "prefer" {
            return Ok(Encryption::Off);
        }
        Err(Error::Tls(
            "server does not support TLS, but sslmode requires it".to_owned(),
        ))
    }

    /// Requests TLS, and returns whether the handshake can begin. The read is unbuffered, so that no plaintext can be
    /// mistaken for encrypted data.
    async fn request_tls(&self, stream: &mut TcpStream) -> Result<bool, Error> {
        if self.get("sslnegotiation") == Some("direct") {
            return Ok(true);
        }
        let mut request = BytesMut::new();
        frontend::ssl_request(&mut request);
        stream.write_all(&request).await?;
        match stream.read_u8().await.map_err(explain_eof)? {
            b'S' => Ok(true),
            b'N' => Ok(false),
            // The text is not authenticated, so libpq does not show it either.
            b'E' => Err(io::Error::other(
                "the server sent an error before TLS; it may be unable to start a process",
            )
            .into()),
            other => Err(Error::unexpected(other)),
        }
    }

    /// Performs the TLS handshake if there is one, and then logs in as far as `goal` requires.
    async fn log_in_over_tcp(
        &self,
        stream: TcpStream,
        encryption: Encryption,
        host: &Host,
        goal: Goal<'_>,
    ) -> Result<Connection, Error> {
        if encryption == Encryption::Off {
            return self
                .send_startup_and_log_in(Connection::new(stream), Handshake::default(), host, goal)
                .await;
        }
        let tls = self.tls().map_err(|error| Error::Tls(error.to_string()))?;
        let (stream, handshake) = Box::pin(tls.handshake(&host.name, stream))
            .await
            .map_err(|error| match error.kind() {
                io::ErrorKind::TimedOut => Error::Io(error),
                _ if is_abort(&error) => Error::HandshakeAborted(error),
                _ => Error::Tls(format!("TLS handshake failed: {error}")),
            })?;
        if self.get("sslnegotiation") == Some("direct") && stream.get_ref().1.alpn_protocol().is_none() {
            return Err(Error::Tls(
                "direct TLS connection was established without ALPN".to_owned(),
            ));
        }
        self.send_startup_and_log_in(Connection::new(stream), handshake, host, goal)
            .await
    }
}

/// Returns whether a login that failed with `error` could succeed with the opposite choice of encryption.
fn may_depend_on_encryption(error: &Error) -> bool {
    matches!(
        error,
        Error::Tls(_) | Error::HandshakeAborted(_) | Error::Server(_)
    ) && !error.is_not_ready()
}

/// Returns whether the server has ended a TLS handshake without objecting to anything that this client offered.
fn is_abort(error: &io::Error) -> bool {
    use io::ErrorKind::{BrokenPipe, ConnectionReset, UnexpectedEof};
    match error.get_ref().and_then(|it| it.downcast_ref()) {
        // A backend that fails before its handshake sends a PostgreSQL error instead.
        Some(rustls::Error::InvalidMessage(rustls::InvalidMessage::InvalidContentType)) => true,
        Some(rustls::Error::AlertReceived(alert)) => *alert == rustls::AlertDescription::InternalError,
        _ => matches!(error.kind(), UnexpectedEof | ConnectionReset | BrokenPipe),
    }
}

/// A missing `pg_hba.conf` entry for the second attempt must not hide the server's first error, such as a wrong
/// password.
fn would_hide(second_error: &Error, first_error: &Error) -> bool {
    first_error.sqlstate().is_some() && second_error.sqlstate() == Some(NOT_AUTHORIZED)
}
