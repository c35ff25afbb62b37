//! Who belongs to a cluster, and how that is proved.
//!
//! All nodes have one secret. The rest follows from it: an authority, and a certificate that each process issues to itself
//! when it starts, so that nothing has to be renewed and nothing runs out. Who is no administrator gets a certificate of the
//! same authority, with a role and an end ([`grant`]). Connections speak TLS 1.3, and both sides prove themselves.

mod authority;
mod caller;
mod connector;
mod credentials;
mod door;
mod grant;
mod not_before;
mod pem;
mod secret;
mod servers;
mod stream;
mod trust;

pub use caller::{Caller, Role};
pub use connector::{Connector, Dial, SystemResolver};
pub use credentials::{Credentials, Pki, Who, authorities_of_servers, first_secret};
pub use door::{Door, Visit};
pub use grant::{grant, is_credential_name};
pub use secret::Secret;
pub use servers::ServerCertificate;
pub use stream::Stream;
pub use trust::{Trust, refused};

/// An invitation for this name can be used by any number of nodes until it expires.
pub const ANY_NODE: &str = "any-node";

/// Why somebody cannot be trusted, or cannot prove who it is.
#[derive(Debug, thiserror::Error)]
pub enum TrustError {
    #[error(
        "could not read secret file \"{file}\": {error}; all nodes of a cluster need the same file, which \
         \"pgctl secret new\" creates"
    )]
    Unreadable { file: String, error: std::io::Error },
    #[error("{file}: {why}")]
    File { file: String, why: String },
    #[error("file \"{file}\" contains no valid cluster secret: {why}")]
    Malformed { file: String, why: String },
    #[error(
        "invalid credential name {0:?}: use 1 to 40 lowercase letters, digits or hyphens, with a letter \
         or digit at both ends"
    )]
    Name(String),
    #[error("credential has expired")]
    Expired,
    #[error("credential is no longer valid under the current cluster secret or CA")]
    Untrusted,
    #[error("could not obtain random numbers from the operating system")]
    Random,
    #[error("could not create certificate: {0}")]
    Certificate(String),
}

impl From<rcgen::Error> for TrustError {
    fn from(error: rcgen::Error) -> TrustError {
        TrustError::Certificate(error.to_string())
    }
}

impl From<rustls::Error> for TrustError {
    fn from(error: rustls::Error) -> TrustError {
        TrustError::Certificate(error.to_string())
    }
}
