//! Optional TLS with a certificate that the operator supplies. Clients are not authenticated.

use crate::TrustError;
use crate::pem::{certificates, private_key, stamp};
use parking_lot::RwLock;
use rustls::ServerConfig;
use rustls::crypto::ring::default_provider;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use tokio::net::TcpStream;
use tokio_rustls::{TlsAcceptor, server};

/// The first byte of a TLS connection: a handshake record.
const HANDSHAKE: u8 = 22;
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);

/// Accepts TLS and plaintext connections on the same port.
pub struct OptionalTlsAcceptor {
    /// The paths of the certificate and its key.
    files: [PathBuf; 2],
    /// The modification times and sizes of `files` when they were read, and the configuration built from them.
    loaded: RwLock<(Vec<crate::pem::FileStamp>, Arc<ServerConfig>)>,
}

/// An accepted connection.
pub enum AcceptedStream {
    Plain(TcpStream),
    Tls(Box<server::TlsStream<TcpStream>>),
}

impl OptionalTlsAcceptor {
    /// Loads a certificate, followed by any intermediates, and its key.
    ///
    /// # Errors
    /// One of the files is unreadable or invalid.
    pub fn open(certificate: &Path, key: &Path) -> Result<OptionalTlsAcceptor, TrustError> {
        let files = [certificate.to_owned(), key.to_owned()];
        Ok(OptionalTlsAcceptor {
            loaded: RwLock::new(read(&files)?),
            files,
        })
    }

    /// Reloads the files if they have changed, and returns whether they had. After an error, the previous certificate
    /// remains in use.
    ///
    /// # Errors
    /// As [`OptionalTlsAcceptor::open`].
    pub fn refresh(&self) -> Result<bool, TrustError> {
        let stamps: Vec<_> = self.files.iter().map(|file| stamp(file)).collect();
        if stamps == self.loaded.read().0 {
            return Ok(false);
        }
        let loaded = read(&self.files)?;
        *self.loaded.write() = loaded;
        Ok(true)
    }

    /// Performs the TLS handshake if the client starts one, and otherwise accepts plaintext.
    ///
    /// # Errors
    /// The connection broke or timed out.
    pub async fn accept(&self, stream: TcpStream) -> io::Result<AcceptedStream> {
        let config = Arc::clone(&self.loaded.read().1);
        let negotiated = async {
            let mut first = [0];
            stream.peek(&mut first).await?;
            if first[0] != HANDSHAKE {
                return Ok(AcceptedStream::Plain(stream));
            }
            let stream = TlsAcceptor::from(config).accept(stream).await?;
            Ok(AcceptedStream::Tls(Box::new(stream)))
        };
        tokio::time::timeout(HANDSHAKE_TIMEOUT, negotiated)
            .await
            .unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()))
    }
}

fn read(
    [certificate, key]: &[PathBuf; 2],
) -> Result<(Vec<crate::pem::FileStamp>, Arc<ServerConfig>), TrustError> {
    // Record the files' modification times and sizes before reading, so that a concurrent change causes another reload.
    let stamps = vec![stamp(certificate), stamp(key)];
    let config = ServerConfig::builder_with_provider(Arc::new(default_provider()))
        .with_safe_default_protocol_versions()?
        .with_no_client_auth()
        .with_single_cert(certificates(certificate)?, private_key(key)?)?;
    Ok((stamps, Arc::new(config)))
}
