//! TLS to PostgreSQL servers, following "SSL Support" in the libpq manual: the checks that each `sslmode` implies, and
//! the default file locations.

mod channel_binding;
mod connector;
mod options;
#[cfg(test)]
mod revoked_tests;
mod verifier;
mod x509;

pub(crate) use connector::Handshake;
pub use connector::Tls;
pub use options::{TlsError, TlsOptions};

/// How thoroughly a server's certificate is verified.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Verification {
    /// No verification. A man in the middle can read and modify the traffic.
    Disabled,
    /// The certificate must be signed by a trusted CA (`verify-ca`).
    Ca,
    /// The certificate must also match the host name (`verify-full`).
    Full,
}
