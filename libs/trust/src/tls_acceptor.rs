//! Optional TLS with a certificate that the operator supplies. Clients are not authenticated.

use crate::TrustError;
use crate::pem::{FileStamp, certificates, private_key, stamp};
use parking_lot::RwLock;
use rustls::ServerConfig;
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
    files: CertificateFiles,
    loaded: RwLock<Loaded>,
}

struct CertificateFiles {
    certificate: PathBuf,
    key: PathBuf,
}

/// The configuration that was built from the files, and their modification times and sizes at that time.
struct Loaded {
    stamps: [FileStamp; 2],
    config: Arc<ServerConfig>,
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
        let files = CertificateFiles {
            certificate: certificate.to_owned(),
            key: key.to_owned(),
        };
        Ok(OptionalTlsAcceptor {
            loaded: RwLock::new(files.load()?),
            files,
        })
    }

    /// Reloads the files if they have changed, and returns whether they had. After an error, the previous certificate
    /// remains in use.
    ///
    /// # Errors
    /// As [`OptionalTlsAcceptor::open`].
    pub fn refresh(&self) -> Result<bool, TrustError> {
        let stamps = self.files.stamps();
        if stamps == self.loaded.read().stamps {
            return Ok(false);
        }
        let loaded = self.files.load()?;
        *self.loaded.write() = loaded;
        Ok(true)
    }

    /// Performs the TLS handshake if the client starts one, and otherwise accepts plaintext.
    ///
    /// # Errors
    /// The connection broke or timed out.
    pub async fn accept(&self, stream: TcpStream) -> io::Result<AcceptedStream> {
        let config = Arc::clone(&self.loaded.read().config);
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

impl CertificateFiles {
    fn stamps(&self) -> [FileStamp; 2] {
        [stamp(&self.certificate), stamp(&self.key)]
    }

    fn load(&self) -> Result<Loaded, TrustError> {
        // Take the stamps before reading, so that a concurrent change causes another reload.
        let stamps = self.stamps();
        let config = ServerConfig::builder_with_provider(Arc::new(tls_provider::provider()))
            .with_safe_default_protocol_versions()?
            .with_no_client_auth()
            .with_single_cert(certificates(&self.certificate)?, private_key(&self.key)?)?;
        Ok(Loaded {
            stamps,
            config: Arc::new(config),
        })
    }
}
