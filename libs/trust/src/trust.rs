//! The policy for outgoing and incoming connections: mutual TLS, plaintext or both.

use crate::{Caller, Credentials, Role, Stream};
use std::error::Error;
use std::io;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

/// A process's connection policy. The default is plaintext without authentication.
#[derive(Clone, Default)]
pub struct Trust {
    /// `None` if the process has no secret or credential.
    pub credentials: Option<Arc<Credentials>>,
    /// Whether plaintext is also allowed. This is needed while some agents of the cluster do not have the secret yet.
    pub plaintext: bool,
}

const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);
/// The first byte of a TLS connection: a handshake record.
const HANDSHAKE: u8 = 22;

impl Trust {
    /// Returns whether unauthenticated clients are accepted.
    #[must_use]
    pub fn accepts_unauthenticated(&self) -> bool {
        self.credentials.is_none() || self.plaintext
    }

    /// Connects to an agent. `dial` opens a TCP connection, and is called again for the plaintext fallback if TLS
    /// fails.
    ///
    /// # Errors
    /// The agent is unreachable or not trusted.
    pub async fn connect<F>(&self, dial: impl Fn() -> F) -> io::Result<Stream>
    where
        F: Future<Output = io::Result<TcpStream>>,
    {
        let stream = dial().await?;
        let Some(credentials) = &self.credentials else {
            return Ok(Stream::Plain(stream));
        };
        match credentials.connect(stream).await {
            Ok(stream) => Ok(Stream::tls(stream, credentials, credentials.is_agent())),
            // Never fall back to plaintext with an agent that has a different secret.
            Err(error) if self.plaintext && error.kind() != io::ErrorKind::PermissionDenied => {
                dial().await.map(Stream::Plain)
            }
            Err(error) => Err(error),
        }
    }

    /// Authenticates an incoming connection, and returns the client's identity.
    ///
    /// # Errors
    /// The client was rejected, or the handshake timed out.
    pub async fn accept(&self, stream: TcpStream) -> io::Result<(Stream, Caller)> {
        let Some(credentials) = &self.credentials else {
            return Ok((Stream::Plain(stream), Caller::unauthenticated()));
        };
        tokio::time::timeout(HANDSHAKE_TIMEOUT, self.negotiate(stream, credentials))
            .await
            .unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()))
    }

    /// Accepts TLS or, if that is allowed, plaintext. The client's first byte shows which one it uses.
    async fn negotiate(
        &self,
        stream: TcpStream,
        credentials: &Arc<Credentials>,
    ) -> io::Result<(Stream, Caller)> {
        let mut first = [0];
        if stream.peek(&mut first).await? == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        if first[0] == HANDSHAKE {
            let (stream, caller) = credentials.accept(stream).await?;
            let is_between_agents = caller.role == Role::Agent;
            return Ok((Stream::tls(stream, credentials, is_between_agents), caller));
        }
        if self.plaintext {
            return Ok((Stream::Plain(stream), Caller::unauthenticated()));
        }
        refuse(stream).await?;
        Err(io::Error::other("client did not use TLS"))
    }
}

/// The message for plaintext clients, which older versions of `pgctl` display. Released clients match this text, so it
/// must not change.
const REFUSAL: &str = "this agent talks only to those who have the secret of its cluster: \
                       run pgctl on a node as root, or name the file with --secret-file";

/// Returns a message for the user if `error` was caused by an agent rejecting the client. With TLS 1.3, the client
/// learns of a rejection only from the first response, not from the handshake.
#[must_use]
pub fn authentication_error(error: &(dyn Error + 'static)) -> Option<&'static str> {
    const MESSAGES: [(&str, &str); 3] = [
        (
            REFUSAL,
            "authentication failed: the agent requires the cluster secret or a credential; run pgctl with \
             sudo on a node, or use --secret-file",
        ),
        (
            "CertificateExpired",
            "authentication failed: the credential has expired; request a new one",
        ),
        (
            "UnknownCA",
            "authentication failed: the cluster secret has changed; request a new credential",
        ),
    ];
    let causes = std::iter::successors(Some(error), |error| (*error).source());
    for cause in causes {
        let text = cause.to_string();
        for (pattern, message) in MESSAGES {
            if text.contains(pattern) {
                return Some(message);
            }
        }
    }
    None
}

/// Rejects a plaintext client with an HTTP/2 GOAWAY frame that has the code INADEQUATE_SECURITY (RFC 9113, 6.8).
async fn refuse(mut stream: TcpStream) -> io::Result<()> {
    /// An empty `SETTINGS` frame, which an HTTP/2 server must send first.
    const SETTINGS: [u8; 9] = [0, 0, 0, 4, 0, 0, 0, 0, 0];
    let length = u32::try_from(8 + REFUSAL.len()).unwrap_or(8).to_be_bytes();
    let mut frames = SETTINGS.to_vec();
    // The frame header: a 24-bit length, type 7 (GOAWAY), no flags, and stream 0.
    frames.extend([length[1], length[2], length[3], 7, 0, 0, 0, 0, 0]);
    // The payload: the last stream ID (0), the error code, and the message.
    frames.extend([0, 0, 0, 0, 0, 0, 0, 0xc]);
    frames.extend(REFUSAL.as_bytes());
    stream.write_all(&frames).await?;
    stream.shutdown().await?;
    // Closing with unread bytes would reset the connection, and the client could lose the message.
    let mut unread = [0; 1_024];
    while stream.read(&mut unread).await? > 0 {}
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Principal, Secret};
    use tokio::net::TcpListener;

    /// Returns an agent's policy with a fixed secret. `plaintext` is whether it also allows plaintext connections.
    fn with_secret(plaintext: bool) -> Trust {
        let file = tempfile::NamedTempFile::new().expect("a temporary file");
        std::fs::write(
            &file,
            Secret::parse_file(SECRET).expect("the secret should be valid")[0].to_line(),
        )
        .expect("the secret file should be written");
        let credentials =
            Credentials::open(file.path(), Principal::Agent).expect("the secret file should load");
        Trust {
            credentials: Some(Arc::new(credentials)),
            plaintext,
        }
    }

    const SECRET: &str = "pgctl_secret_1_0000000000000000000000000000000000000000000000000000000000000000\
                       66687aad";

    /// Exchanges one byte between `client` and `server`, and returns whether the connection was encrypted.
    async fn exchange_byte(client: &Trust, server: &Trust) -> io::Result<bool> {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
        let address = listener
            .local_addr()
            .expect("the listener should have an address");
        let serve = async {
            loop {
                let (stream, _) = listener.accept().await.expect("a client should connect");
                if let Ok((mut stream, _)) = server.accept(stream).await {
                    let mut byte = [0];
                    // A server without a secret must not mistake a TLS hello for the expected byte.
                    if stream.read_exact(&mut byte).await.is_ok() && byte == *b"P" {
                        stream.write_all(b"!").await.expect("the write should succeed");
                        let _ = stream.read(&mut byte).await;
                    }
                }
            }
        };
        let call = async {
            let mut stream = client.connect(|| TcpStream::connect(address)).await?;
            stream.write_all(b"P").await?;
            let mut answer = [0];
            stream.read_exact(&mut answer).await?;
            match answer == *b"!" {
                true => Ok(matches!(stream, Stream::Tls(_))),
                false => Err(io::Error::other("unexpected reply")),
            }
        };
        tokio::select! {
            () = serve => Err(io::Error::other("the server exited")),
            result = call => result,
        }
    }

    #[tokio::test]
    async fn authentication_can_be_enabled_node_by_node() {
        let (no_secret, transitional, tls_only) = (Trust::default(), with_secret(true), with_secret(false));
        for (one, other, encrypted) in [
            (&no_secret, &no_secret, false),
            (&no_secret, &transitional, false),
            (&transitional, &transitional, true),
            (&transitional, &tls_only, true),
            (&tls_only, &tls_only, true),
        ] {
            assert_eq!(
                exchange_byte(one, other).await.expect("exchange a byte"),
                encrypted
            );
            assert_eq!(
                exchange_byte(other, one).await.expect("exchange a byte"),
                encrypted
            );
        }
        assert!(exchange_byte(&no_secret, &tls_only).await.is_err());
        assert!(exchange_byte(&tls_only, &no_secret).await.is_err());
    }

    #[tokio::test]
    async fn plaintext_client_gets_a_hint() {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
        let address = listener
            .local_addr()
            .expect("the listener should have an address");
        let ask = async {
            let mut stream = TcpStream::connect(address)
                .await
                .expect("the listener should accept the connection");
            stream
                .write_all(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n")
                .await
                .expect("the write should succeed");
            let mut answer = Vec::new();
            stream
                .read_to_end(&mut answer)
                .await
                .expect("the response should be read");
            answer
        };
        let tls_only = with_secret(false);
        let refuse = async {
            let (stream, _) = listener.accept().await.expect("a client should connect");
            tls_only.accept(stream).await.map(|_| ())
        };
        let (answer, refused) = tokio::join!(ask, refuse);
        assert!(refused.is_err());
        assert!(String::from_utf8_lossy(&answer).contains("--secret-file"));
    }
}
