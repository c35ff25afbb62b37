//! A process's TLS identity and trusted certificate authorities (CAs), reloaded when their files change.
//!
//! There are three sources: the cluster secret (a shared key from which every node derives the same CA), a user
//! credential (a certificate and key issued by that CA), or certificate files from an external PKI.

use crate::ca::ClusterCa;
use crate::caller::Caller;
use crate::pem::{FileStamp, certificates, private_key, stamp};
use crate::user_credential::UserCredential;
use crate::{MalformedFile, Role, Secret, ServerCertificate, TrustError};
use parking_lot::RwLock;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use rustls::server::WebPkiClientVerifier;
use rustls::version::TLS13;
use rustls::{CertificateError, ClientConfig, RootCertStore, ServerConfig};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tokio::net::TcpStream;
use tokio_rustls::{TlsAcceptor, TlsConnector, client, server};

/// Agents speak only HTTP/2 on their gRPC port, and some clients require it to be negotiated with ALPN.
const ALPN_PROTOCOL: &[u8] = b"h2";

/// The identity of a process that has the cluster secret.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Principal {
    Agent,
    /// A user who can read the cluster secret. The name is used only for logging.
    Admin(String),
}

/// An agent's certificate files from an external PKI.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PkiFiles {
    /// The trusted CA certificates.
    pub ca: PathBuf,
    /// This node's certificate, followed by any intermediates. It must include the name `agent.pgctl.internal`.
    pub certificate: PathBuf,
    pub key: PathBuf,
}

/// The files from which credentials are loaded.
enum Source {
    /// A file with the cluster secret or a user credential.
    File(PathBuf),
    PkiFiles(PkiFiles),
}

impl Source {
    fn file_stamps(&self) -> Vec<FileStamp> {
        match self {
            Source::File(file) => vec![stamp(file)],
            Source::PkiFiles(PkiFiles { ca, certificate, key }) => {
                [ca, certificate, key].map(|file| stamp(file)).into()
            }
        }
    }
}

/// A process's TLS identity and the CAs that it trusts.
pub struct Credentials {
    source: Source,
    principal: Principal,
    loaded: RwLock<LoadedCredentials>,
}

#[derive(Clone)]
struct LoadedCredentials {
    /// The files' modification times and sizes when they were read. A change causes a reload.
    file_stamps: Vec<FileStamp>,
    client: Arc<ClientConfig>,
    roots: Arc<RootCertStore>,
    /// `None` for users, who accept no connections.
    server: Option<Arc<ServerConfig>>,
    /// The cluster secrets in the file; empty for a user credential or an external PKI.
    secrets: Vec<Secret>,
    server_ca_pem: Arc<OnceLock<String>>,
}

impl Credentials {
    /// Loads a file with the cluster secret or a user credential.
    ///
    /// # Errors
    /// The file is unreadable or contains neither.
    pub fn open(file: &Path, principal: Principal) -> Result<Credentials, TrustError> {
        Credentials::from_source(Source::File(file.to_owned()), principal)
    }

    /// Loads an agent's credentials from an external PKI.
    ///
    /// # Errors
    /// One of the files is unreadable or invalid.
    pub fn from_pki(files: PkiFiles) -> Result<Credentials, TrustError> {
        Credentials::from_source(Source::PkiFiles(files), Principal::Agent)
    }

    fn from_source(source: Source, principal: Principal) -> Result<Credentials, TrustError> {
        Ok(Credentials {
            loaded: RwLock::new(LoadedCredentials::read(&source, &principal)?),
            source,
            principal,
        })
    }

    /// Reloads the files if they have changed, and returns whether they had. After an error, the previous credentials
    /// remain in use.
    ///
    /// # Errors
    /// As [`Credentials::open`].
    pub fn refresh(&self) -> Result<bool, TrustError> {
        if self.source.file_stamps() == self.loaded().file_stamps {
            return Ok(false);
        }
        let loaded = LoadedCredentials::read(&self.source, &self.principal)?;
        *self.loaded.write() = loaded;
        Ok(true)
    }

    /// Performs the mutual TLS handshake as a client.
    ///
    /// # Errors
    /// The peer is not an agent of this cluster, or the connection broke.
    pub async fn connect(&self, stream: TcpStream) -> io::Result<client::TlsStream<TcpStream>> {
        // Every agent's certificate includes this fixed name, so it is verified instead of a host name.
        let name = ServerName::try_from(Caller::AGENT).map_err(io::Error::other)?;
        let connector = TlsConnector::from(self.loaded().client);
        connector.connect(name, stream).await.map_err(explain_tls_error)
    }

    /// Performs the mutual TLS handshake as a server, and returns the client's identity.
    ///
    /// # Errors
    /// The client is neither an agent nor a user of this cluster, or the connection broke.
    pub async fn accept(&self, stream: TcpStream) -> io::Result<(server::TlsStream<TcpStream>, Caller)> {
        let config = self.loaded().server;
        let config =
            config.ok_or_else(|| io::Error::other("cannot accept connections with a user credential"))?;
        let stream = TlsAcceptor::from(config).accept(stream).await?;
        let certificates = stream.get_ref().1.peer_certificates();
        let caller = certificates.and_then(|chain| Caller::from_certificate(chain.first()?));
        let mut caller =
            caller.ok_or_else(|| io::Error::other("client certificate contains no pgctl identity"))?;
        // Keep a user's certificate chain, so that `verify` can check it again later.
        if caller.role != Role::Agent {
            caller.chain = certificates.unwrap_or_default().to_vec();
        }
        Ok((stream, caller))
    }

    /// Repeats the handshake's verification for a connected user, with the current CAs and the given time.
    /// An agent's connection verifies itself.
    ///
    /// # Errors
    /// The user could no longer open a new connection.
    pub fn verify(&self, caller: &Caller, unix_ms: u64) -> Result<(), TrustError> {
        if caller.role == Role::Agent {
            return Ok(());
        }
        self.verify_chain(
            &caller.chain,
            UnixTime::since_unix_epoch(Duration::from_millis(unix_ms)),
        )
    }

    pub(crate) fn is_agent(&self) -> bool {
        self.principal == Principal::Agent
    }

    /// An agent presents the same certificate as a client and as a server.
    pub(crate) fn verify_chain(&self, chain: &[CertificateDer<'_>], now: UnixTime) -> Result<(), TrustError> {
        let (leaf, intermediates) = chain.split_first().ok_or(TrustError::Untrusted)?;
        let verifier = WebPkiClientVerifier::builder_with_provider(
            self.loaded().roots,
            Arc::new(tls_provider::provider()),
        )
        .build()
        .map_err(|_| TrustError::Untrusted)?;
        match verifier.verify_client_cert(leaf, intermediates, now) {
            Ok(_) => Ok(()),
            Err(rustls::Error::InvalidCertificate(
                CertificateError::Expired | CertificateError::ExpiredContext { .. },
            )) => Err(TrustError::Expired),
            Err(_) => Err(TrustError::Untrusted),
        }
    }

    /// Issues a certificate for a PostgreSQL server with these host names and addresses. Returns `None` without a
    /// cluster secret.
    ///
    /// # Errors
    /// One of the names is not valid in a certificate.
    pub fn server_certificate(&self, names: &[String]) -> Result<Option<ServerCertificate>, TrustError> {
        let secrets = self.loaded().secrets;
        match secrets.is_empty() {
            true => Ok(None),
            false => ServerCertificate::issue(&secrets, names).map(Some),
        }
    }

    /// Returns the CA certificates of the cluster's PostgreSQL servers in PEM format; empty without a cluster secret.
    #[must_use]
    pub fn server_ca_pem(&self) -> String {
        let LoadedCredentials {
            secrets,
            server_ca_pem,
            ..
        } = self.loaded();
        let authorities = secrets
            .iter()
            .filter_map(|secret| ClusterCa::for_servers(secret).ok());
        let pem = server_ca_pem.get_or_init(|| authorities.map(|it| it.certificate().pem()).collect());
        pem.clone()
    }

    /// Returns the trusted CAs. Each reload makes a new `Arc`.
    pub(crate) fn roots(&self) -> Arc<RootCertStore> {
        self.loaded.read().roots.clone()
    }

    fn loaded(&self) -> LoadedCredentials {
        self.loaded.read().clone()
    }
}

impl LoadedCredentials {
    fn read(source: &Source, principal: &Principal) -> Result<LoadedCredentials, TrustError> {
        // Record the files' modification times and sizes before reading, so that a concurrent change causes another
        // reload.
        let file_stamps = source.file_stamps();
        let file = match source {
            Source::File(file) => file,
            Source::PkiFiles(files) => return LoadedCredentials::from_pki(file_stamps, files),
        };
        let text = read_text(file)?;
        let malformed = |why| TrustError::Malformed {
            file: file.display().to_string(),
            why,
        };
        if let Some(credential) = UserCredential::parse(&text) {
            let credential = credential.map_err(malformed)?;
            if *principal == Principal::Agent {
                return Err(malformed(MalformedFile::UserCredentialForAgent));
            }
            return LoadedCredentials::from_user_credential(file_stamps, credential);
        }
        let secrets = Secret::parse_file(&text).map_err(malformed)?;
        LoadedCredentials::from_secrets(file_stamps, secrets, principal)
    }

    fn from_user_credential(
        file_stamps: Vec<FileStamp>,
        credential: UserCredential,
    ) -> Result<LoadedCredentials, TrustError> {
        let roots = roots(&credential.authorities)?;
        Ok(LoadedCredentials {
            file_stamps,
            server_ca_pem: Arc::default(),
            client: client_config(&roots, vec![credential.certificate], credential.key)?,
            server: None,
            roots,
            secrets: Vec::new(),
        })
    }

    /// Trusts the CA of each secret, and issues this process a certificate from the first. `secrets` is not empty.
    fn from_secrets(
        file_stamps: Vec<FileStamp>,
        secrets: Vec<Secret>,
        principal: &Principal,
    ) -> Result<LoadedCredentials, TrustError> {
        let authorities = secrets
            .iter()
            .map(ClusterCa::for_agents)
            .collect::<Result<Vec<_>, TrustError>>()?;
        let trusted: Vec<_> = authorities
            .iter()
            .map(|authority| authority.certificate().der().clone())
            .collect();
        let roots = roots(&trusted)?;
        let is_server = *principal == Principal::Agent;
        let names = match principal {
            Principal::Agent => vec![Caller::AGENT.to_owned()],
            Principal::Admin(name) => Caller::certificate_names(&as_label(name), Role::Admin, None),
        };
        // `None` means that the certificate has no expiry, so it does not depend on correct clocks.
        let leaf = authorities[0].issue(&names, is_server, None)?;
        let (certificate, key) = (leaf.certificate.der().clone(), leaf.private_key());
        let server = match is_server {
            true => Some(server_config(&roots, vec![certificate.clone()], key.clone_key())?),
            false => None,
        };
        Ok(LoadedCredentials {
            file_stamps,
            server_ca_pem: Arc::default(),
            client: client_config(&roots, vec![certificate], key)?,
            server,
            roots,
            secrets,
        })
    }

    fn from_pki(file_stamps: Vec<FileStamp>, files: &PkiFiles) -> Result<LoadedCredentials, TrustError> {
        let roots = roots(&certificates(&files.ca)?)?;
        let chain = certificates(&files.certificate)?;
        let caller = chain.first().and_then(Caller::from_certificate);
        if caller.is_none_or(|caller| caller.role != Role::Agent) {
            return Err(TrustError::File {
                file: files.certificate.display().to_string(),
                why: format!(
                    "an agent's certificate must include {} in its subjectAltNames",
                    Caller::AGENT
                ),
            });
        }
        let key = private_key(&files.key)?;
        Ok(LoadedCredentials {
            file_stamps,
            server_ca_pem: Arc::default(),
            server: Some(server_config(&roots, chain.clone(), key.clone_key())?),
            client: client_config(&roots, chain, key)?,
            roots,
            secrets: Vec::new(),
        })
    }
}

/// Reads the cluster secrets in a file.
pub(crate) fn read_secrets(file: &Path) -> Result<Vec<Secret>, TrustError> {
    Secret::parse_file(&read_text(file)?).map_err(|why| TrustError::Malformed {
        file: file.display().to_string(),
        why,
    })
}

/// Returns the active (first) secret of a file in its text form, to send to a node that joins the cluster.
///
/// # Errors
/// The file is unreadable or contains no secret.
pub fn first_secret(file: &Path) -> Result<String, TrustError> {
    let secrets = read_secrets(file)?;
    let first = secrets.first().map(Secret::to_line);
    first.ok_or_else(|| TrustError::Malformed {
        file: file.display().to_string(),
        why: MalformedFile::Empty,
    })
}

/// Returns the PostgreSQL server CA certificates for the secrets in `file`, in PEM format.
///
/// # Errors
/// The file is unreadable or contains no secret.
pub fn server_ca_pem(file: &Path) -> Result<String, TrustError> {
    let authorities = read_secrets(file)?;
    let pem = |secret: &Secret| Ok(ClusterCa::for_servers(secret)?.certificate().pem());
    authorities.iter().map(pem).collect()
}

fn read_text(file: &Path) -> Result<String, TrustError> {
    limits::read_to_string(file).map_err(|error| TrustError::Unreadable {
        file: file.display().to_string(),
        error,
    })
}

/// Reduces a user name to a DNS label for use in a certificate.
fn as_label(name: &str) -> String {
    let plain = name.chars().map(|c| c.to_ascii_lowercase());
    let plain: String = plain.filter(char::is_ascii_alphanumeric).take(40).collect();
    match plain.is_empty() {
        true => "somebody".to_owned(),
        false => plain,
    }
}

fn roots(authorities: &[CertificateDer<'static>]) -> Result<Arc<RootCertStore>, TrustError> {
    let mut roots = RootCertStore::empty();
    for authority in authorities {
        roots.add(authority.clone())?;
    }
    Ok(Arc::new(roots))
}

fn client_config(
    roots: &Arc<RootCertStore>,
    chain: Vec<CertificateDer<'static>>,
    key: PrivateKeyDer<'static>,
) -> Result<Arc<ClientConfig>, TrustError> {
    let mut config = ClientConfig::builder_with_provider(Arc::new(tls_provider::provider()))
        .with_protocol_versions(&[&TLS13])?
        .with_root_certificates(Arc::clone(roots))
        .with_client_auth_cert(chain, key)?;
    config.alpn_protocols = vec![ALPN_PROTOCOL.to_vec()];
    Ok(Arc::new(config))
}

fn server_config(
    roots: &Arc<RootCertStore>,
    chain: Vec<CertificateDer<'static>>,
    key: PrivateKeyDer<'static>,
) -> Result<Arc<ServerConfig>, TrustError> {
    let provider = Arc::new(tls_provider::provider());
    let verifier = WebPkiClientVerifier::builder_with_provider(Arc::clone(roots), Arc::clone(&provider))
        .build()
        .map_err(|error| TrustError::Certificate(error.to_string()))?;
    let mut config = ServerConfig::builder_with_provider(provider)
        .with_protocol_versions(&[&TLS13])?
        .with_client_cert_verifier(verifier)
        .with_single_cert(chain, key)?;
    // Disable session resumption, so that every connection is authenticated again. A credential may have expired
    // meanwhile.
    config.send_tls13_tickets = 0;
    config.alpn_protocols = vec![ALPN_PROTOCOL.to_vec()];
    Ok(Arc::new(config))
}

/// Rewords common handshake errors to state their cause.
fn explain_tls_error(error: io::Error) -> io::Error {
    use rustls::Error;
    let tls = error.get_ref().and_then(|inner| inner.downcast_ref::<Error>());
    let (kind, why) = match tls {
        Some(Error::InvalidCertificate(CertificateError::UnknownIssuer | CertificateError::BadSignature)) => {
            (
                io::ErrorKind::PermissionDenied,
                "authentication failed: the agent uses a different cluster secret; compare the secret files",
            )
        }
        Some(Error::InvalidMessage(_)) => (
            io::ErrorKind::Unsupported,
            "the port does not accept TLS: specify the agent's peer port (7432 by default), not its HTTP or \
             PostgreSQL port; if this is the peer port, the agent has no cluster secret yet",
        ),
        _ => return error,
    };
    io::Error::new(kind, why)
}

#[cfg(test)]
mod tests;
