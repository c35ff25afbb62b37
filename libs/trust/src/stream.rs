//! A TCP stream with or without TLS.
//!
//! A connection between two agents can outlive the peer's certificate or the trust in its certificate authority (CA).
//! Reading from such a connection therefore verifies the certificate again every `VERIFY_INTERVAL`.

use crate::Credentials;
use crate::not_before::is_valid_at;
use rustls::RootCertStore;
use rustls::pki_types::{CertificateDer, UnixTime};
use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio::time::{Instant, Interval, MissedTickBehavior, interval_at};
use tokio_rustls::TlsStream;

/// A mutually authenticated TLS connection, or an unauthenticated plaintext one.
pub enum Stream {
    Plain(TcpStream),
    Tls(Box<TlsConnection>),
}

/// How often another agent's certificate is verified again.
const VERIFY_INTERVAL: Duration = Duration::from_secs(2);

/// A connection between two agents ends when the peer's certificate has expired or its CA is no longer trusted. A user's
/// certificate is checked for each request instead, which gives a better error.
pub struct TlsConnection {
    stream: TlsStream<TcpStream>,
    /// `None` unless both ends are agents.
    verifier: Option<PeerVerifier>,
}

/// Verifies another agent's certificate periodically.
struct PeerVerifier {
    credentials: Arc<Credentials>,
    interval: Interval,
    /// The CAs with which the signatures of the peer's chain were last verified. Each reload makes a new `Arc`.
    verified_with: Option<Arc<RootCertStore>>,
}

impl Stream {
    /// Wraps a TLS connection. `is_between_agents` enables the periodic verification of the peer.
    pub(crate) fn tls(
        stream: impl Into<TlsStream<TcpStream>>,
        credentials: &Arc<Credentials>,
        is_between_agents: bool,
    ) -> Stream {
        Stream::Tls(Box::new(TlsConnection {
            stream: stream.into(),
            verifier: is_between_agents.then(|| PeerVerifier::new(credentials)),
        }))
    }
}

impl TlsConnection {
    fn verify_if_due(&mut self, cx: &mut Context<'_>) -> io::Result<()> {
        let Some(verifier) = &mut self.verifier else {
            return Ok(());
        };
        // Poll until the timer is pending, so that it wakes this task for the next tick.
        while verifier.interval.poll_tick(cx).is_ready() {
            let (_, session) = self.stream.get_ref();
            verifier.verify(session.peer_certificates().unwrap_or_default())?;
        }
        Ok(())
    }
}

impl PeerVerifier {
    fn new(credentials: &Arc<Credentials>) -> PeerVerifier {
        let mut interval = interval_at(Instant::now() + VERIFY_INTERVAL, VERIFY_INTERVAL);
        interval.set_missed_tick_behavior(MissedTickBehavior::Delay);
        PeerVerifier {
            credentials: Arc::clone(credentials),
            interval,
            verified_with: None,
        }
    }

    fn verify(&mut self, chain: &[CertificateDer<'_>]) -> io::Result<()> {
        let (roots, now) = (self.credentials.roots(), UnixTime::now());
        let has_same_cas = self
            .verified_with
            .as_ref()
            .is_some_and(|known| Arc::ptr_eq(known, &roots));
        let is_current = |certificate: &CertificateDer<'_>| is_valid_at(certificate, now.as_secs() * 1_000);
        // The result can change only with the CAs, or when a certificate leaves its validity period.
        if has_same_cas && chain.iter().all(is_current) {
            return Ok(());
        }
        let verified = self.credentials.verify_chain(chain, now);
        verified.map_err(|error| io::Error::new(io::ErrorKind::PermissionDenied, error))?;
        self.verified_with = Some(roots);
        Ok(())
    }
}

/// Evaluates an expression with the pinned inner stream, whichever variant holds it.
macro_rules! either {
    ($stream:expr, $inner:ident => $done:expr) => {
        match $stream.get_mut() {
            Stream::Plain(stream) => {
                let $inner = Pin::new(stream);
                $done
            }
            Stream::Tls(stream) => {
                let $inner = Pin::new(&mut stream.stream);
                $done
            }
        }
    };
}

impl AsyncRead for Stream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if let Stream::Tls(connection) = &mut *self {
            connection.verify_if_due(cx)?;
        }
        either!(self, stream => stream.poll_read(cx, buffer))
    }
}

impl AsyncWrite for Stream {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        either!(self, stream => stream.poll_write(cx, bytes))
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        either!(self, stream => stream.poll_flush(cx))
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        either!(self, stream => stream.poll_shutdown(cx))
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        pieces: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        either!(self, stream => stream.poll_write_vectored(cx, pieces))
    }

    fn is_write_vectored(&self) -> bool {
        match self {
            Stream::Plain(stream) => stream.is_write_vectored(),
            Stream::Tls(connection) => connection.stream.is_write_vectored(),
        }
    }
}
