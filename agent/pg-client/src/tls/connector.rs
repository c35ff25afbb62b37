//! The client library's side of it.

use crate::tls::verifier::Verifier;
use crate::tls::{Demand, TlsError, binding};
use rustls::crypto::ring::default_provider;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use rustls::{ClientConfig, RootCertStore, SupportedProtocolVersion};
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio_postgres::tls::{ChannelBinding, MakeTlsConnect, TlsConnect};
use tokio_rustls::{TlsConnector, client};
use webpki::CertRevocationList;

/// Servers from version 17 on ask for it where TLS begins at once; older ones read past it.
const PROTOCOL: &[u8] = b"postgresql";

/// Makes connections to servers whose certificates it examines.
#[derive(Clone)]
pub struct Tls {
    config: Arc<ClientConfig>,
    name: Option<String>,
}

/// What a client shows of itself.
pub(crate) type Own = (Vec<CertificateDer<'static>>, PrivateKeyDer<'static>);

/// What a client goes by.
pub(crate) struct Terms {
    pub demand: Demand,
    /// In PEM.
    pub authorities: Vec<u8>,
    pub revoked: Vec<CertRevocationList<'static>>,
    pub own: Option<Own>,
    pub versions: Vec<&'static SupportedProtocolVersion>,
    /// Whether the server is told, unencrypted, by which name it is meant.
    pub tells_name: bool,
}

impl Terms {
    pub fn of(demand: Demand, authorities: Vec<u8>) -> Terms {
        Terms {
            demand,
            authorities,
            revoked: Vec::new(),
            own: None,
            versions: rustls::DEFAULT_VERSIONS.to_vec(),
            tells_name: true,
        }
    }
}

impl Tls {
    /// One that knows a server by its host's name and these authorities, in PEM.
    ///
    /// # Errors
    /// They are none.
    pub fn verifying(authorities: &str) -> Result<Tls, TlsError> {
        Tls::new(Terms::of(Demand::Host, authorities.as_bytes().to_vec()))
    }

    pub(crate) fn new(terms: Terms) -> Result<Tls, TlsError> {
        let roots = CertificateDer::pem_slice_iter(&terms.authorities).collect::<Result<Vec<_>, _>>();
        let roots = roots.map_err(|error| TlsError::Unusable(error.to_string()))?;
        let mut store = RootCertStore::empty();
        // Of many authorities some may be of a kind that is not known here; what they have signed is not believed.
        let (known, _) = store.add_parsable_certificates(roots.iter().cloned());
        if known == 0 && terms.demand != Demand::Nothing {
            return Err(TlsError::Unusable(
                "root certificate file contains no CA certificate".to_owned(),
            ));
        }
        let provider = Arc::new(default_provider());
        let verifier = Verifier {
            demand: terms.demand,
            roots,
            store,
            revoked: terms.revoked,
            provider: Arc::clone(&provider),
        };
        let builder = ClientConfig::builder_with_provider(provider)
            .with_protocol_versions(&terms.versions)
            .map_err(TlsError::from)?
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(verifier));
        let mut config = match terms.own {
            Some((chain, key)) => builder.with_client_auth_cert(chain, key)?,
            None => builder.with_no_client_auth(),
        };
        config.alpn_protocols = vec![PROTOCOL.to_vec()];
        config.enable_sni = terms.tells_name;
        Ok(Tls {
            config: Arc::new(config),
            name: None,
        })
    }

    /// The same for a server that is known by another name than the one it is reached by.
    #[must_use]
    pub fn named(&self, name: &str) -> Tls {
        Tls {
            name: Some(name.to_owned()),
            ..self.clone()
        }
    }

    /// Begins TLS on a connection on which the server has agreed to it.
    ///
    /// # Errors
    /// The server is not the one that was meant, or the connection broke.
    pub async fn begin<S>(&self, host: &str, stream: S) -> io::Result<client::TlsStream<S>>
    where
        S: AsyncRead + AsyncWrite + Unpin,
    {
        let name = self.name.as_deref().unwrap_or(host);
        let name = ServerName::try_from(name.to_owned()).map_err(io::Error::other)?;
        TlsConnector::from(Arc::clone(&self.config))
            .connect(name, stream)
            .await
    }
}

impl<S> MakeTlsConnect<S> for Tls
where
    S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
{
    type Stream = TlsStream<S>;
    type TlsConnect = To;
    type Error = io::Error;

    fn make_tls_connect(&mut self, domain: &str) -> io::Result<To> {
        Ok(To {
            tls: self.clone(),
            host: domain.to_owned(),
        })
    }
}

/// One host that is being connected to.
pub struct To {
    tls: Tls,
    host: String,
}

impl<S> TlsConnect<S> for To
where
    S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
{
    type Stream = TlsStream<S>;
    type Error = io::Error;
    type Future = Pin<Box<dyn Future<Output = io::Result<TlsStream<S>>> + Send>>;

    fn connect(self, stream: S) -> Self::Future {
        Box::pin(async move { self.tls.begin(&self.host, stream).await.map(TlsStream) })
    }
}

/// A connection to a server, encrypted.
pub struct TlsStream<S>(client::TlsStream<S>);

impl<S: AsyncRead + AsyncWrite + Unpin> tokio_postgres::tls::TlsStream for TlsStream<S> {
    fn channel_binding(&self) -> ChannelBinding {
        let (_, session) = self.0.get_ref();
        let certificate = session.peer_certificates().and_then(<[_]>::first);
        match certificate.and_then(|certificate| binding::end_point(certificate)) {
            Some(hash) => ChannelBinding::tls_server_end_point(hash),
            None => ChannelBinding::none(),
        }
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> AsyncRead for TlsStream<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_read(cx, buf)
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> AsyncWrite for TlsStream<S> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.0).poll_write(cx, buf)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_shutdown(cx)
    }
}
