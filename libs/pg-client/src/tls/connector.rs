//! The TLS connector of the PostgreSQL client: builds the `rustls` configuration, and performs the handshake.

use crate::tls::verifier::Verifier;
use crate::tls::{TlsError, Verification, channel_binding, x509};
use rustls::client::{ResolvesClientCert, Resumption};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use rustls::sign::CertifiedKey;
use rustls::{ClientConfig, RootCertStore, SignatureScheme, SupportedProtocolVersion};
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_rustls::{TlsConnector, client};
use webpki::CertRevocationList;

/// Required by PostgreSQL 17 and later for direct TLS negotiation, and ignored by older servers.
const ALPN_PROTOCOL: &[u8] = b"postgresql";

/// A TLS connector that verifies server certificates.
#[derive(Clone)]
pub struct Tls {
    config: Arc<ClientConfig>,
    client_cert: Option<Arc<CertifiedKey>>,
}

/// A client's certificate chain and private key.
pub(crate) type ClientIdentity = (Vec<CertificateDer<'static>>, PrivateKeyDer<'static>);

/// The inputs from which a [`Tls`] is built.
pub(crate) struct TlsParams {
    pub verification: Verification,
    /// The trusted CA certificates, in PEM format.
    pub root_pem: Vec<u8>,
    /// The certificate revocation lists.
    pub revoked: Vec<CertRevocationList<'static>>,
    pub client_cert: Option<ClientIdentity>,
    pub versions: Vec<&'static SupportedProtocolVersion>,
    /// Whether to send the host name, unencrypted, as SNI.
    pub send_sni: bool,
    /// Whether the common name can identify the host, as in libpq.
    pub common_name: bool,
}

impl TlsParams {
    pub fn new(verification: Verification, root_pem: Vec<u8>) -> TlsParams {
        TlsParams {
            verification,
            root_pem,
            revoked: Vec::new(),
            client_cert: None,
            versions: rustls::DEFAULT_VERSIONS.to_vec(),
            send_sni: true,
            common_name: false,
        }
    }
}

impl Tls {
    /// Creates a connector that verifies the host name and trusts the given CA certificates, in PEM format.
    ///
    /// # Errors
    /// The text contains no usable CA certificate.
    pub fn verifying(root_pem: &str) -> Result<Tls, TlsError> {
        Tls::new(TlsParams::new(Verification::Full, root_pem.as_bytes().to_vec()))
    }

    pub(crate) fn new(params: TlsParams) -> Result<Tls, TlsError> {
        let roots = CertificateDer::pem_slice_iter(&params.root_pem).collect::<Result<Vec<_>, _>>();
        let roots = roots.map_err(|error| TlsError::Unusable(error.to_string()))?;
        let mut store = RootCertStore::empty();
        // A CA bundle may contain certificates of unsupported kinds. They are skipped, so certificates that they signed
        // are not trusted.
        let (usable_roots, _) = store.add_parsable_certificates(roots.iter().cloned());
        if usable_roots == 0 && params.verification != Verification::Disabled {
            return Err(TlsError::Unusable(
                "root certificate file contains no CA certificate".to_owned(),
            ));
        }
        let provider = Arc::new(tls_provider::provider());
        let verifier = Verifier {
            verification: params.verification,
            common_name: params.common_name,
            roots,
            store,
            revoked: params.revoked,
            provider: Arc::clone(&provider),
        };
        let builder = ClientConfig::builder_with_provider(provider)
            .with_protocol_versions(&params.versions)
            .map_err(TlsError::from)?
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(verifier));
        let mut config = builder.with_no_client_auth();
        config.resumption = Resumption::disabled();
        config.alpn_protocols = vec![ALPN_PROTOCOL.to_vec()];
        config.enable_sni = params.send_sni;
        Ok(Tls {
            config: Arc::new(config),
            client_cert: params.client_cert.map(certified_key).transpose()?,
        })
    }

    /// Returns a configuration with the same verification for an HTTP/1.1 client, without a client certificate.
    #[must_use]
    pub fn https_config(&self) -> ClientConfig {
        let mut config = ClientConfig::clone(&self.config);
        config.alpn_protocols = vec![b"http/1.1".to_vec()];
        config
    }

    /// Performs the TLS handshake on a connection whose server has accepted the SSL request.
    ///
    /// # Errors
    /// The server's certificate failed verification, or the connection broke.
    pub async fn connect<S>(&self, host: &str, stream: S) -> io::Result<client::TlsStream<S>>
    where
        S: AsyncRead + AsyncWrite + Unpin,
    {
        Ok(self.handshake(host, stream).await?.0)
    }

    pub(crate) async fn handshake<S>(
        &self,
        host: &str,
        stream: S,
    ) -> io::Result<(client::TlsStream<S>, Handshake)>
    where
        S: AsyncRead + AsyncWrite + Unpin,
    {
        let name = ServerName::try_from(host.to_owned()).map_err(io::Error::other)?;
        let client_cert = Arc::new(ClientCertificate {
            key: self.client_cert.clone(),
            sent: AtomicBool::new(false),
        });
        let mut config = ClientConfig::clone(&self.config);
        config.client_auth_cert_resolver = client_cert.clone();
        let stream = TlsConnector::from(Arc::new(config)).connect(name, stream).await?;
        let certificate = stream.get_ref().1.peer_certificates().and_then(<[_]>::first);
        let handshake = Handshake {
            end_point: certificate
                .and_then(|certificate| channel_binding::server_end_point_hash(certificate)),
            sent_certificate: client_cert.sent.load(Ordering::SeqCst),
        };
        Ok((stream, handshake))
    }
}

/// The results of a handshake that authentication depends on. The default describes a connection without TLS.
#[derive(Default)]
pub(crate) struct Handshake {
    /// The hash of the server's certificate, for channel binding.
    pub end_point: Option<Vec<u8>>,
    /// Whether the client sent its certificate.
    pub sent_certificate: bool,
}

fn certified_key((chain, key): ClientIdentity) -> Result<Arc<CertifiedKey>, TlsError> {
    // rustls parses the certificate to compare it with the key. The server gets the original.
    let converted = chain.iter().map(|certificate| x509::as_version_3(certificate));
    let checked = CertifiedKey::from_der(converted.collect(), key, &tls_provider::provider())?;
    Ok(Arc::new(CertifiedKey::new(chain, checked.key)))
}

/// Records, for `sslcertmode=require`, whether one handshake used the client certificate.
#[derive(Debug)]
struct ClientCertificate {
    key: Option<Arc<CertifiedKey>>,
    sent: AtomicBool,
}

impl ResolvesClientCert for ClientCertificate {
    fn resolve(&self, _issuers: &[&[u8]], schemes: &[SignatureScheme]) -> Option<Arc<CertifiedKey>> {
        let usable = self
            .key
            .clone()
            .filter(|client_cert| client_cert.key.choose_scheme(schemes).is_some());
        self.sent.store(usable.is_some(), Ordering::SeqCst);
        usable
    }

    fn has_certs(&self) -> bool {
        self.key.is_some()
    }
}
