//! TLS to PostgreSQL servers, as libpq's manual has it (34.19): what `sslmode` asks of a certificate, and in which files it looks.

mod binding;
mod connector;
mod options;
#[cfg(test)]
mod revoked_tests;
mod verifier;
mod x509;

pub(crate) use connector::Handshake;
pub use connector::Tls;
pub use options::{TlsError, TlsOptions};

/// What is asked of a server's certificate.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Demand {
    /// Nothing: whoever is in between can read and write.
    Nothing,
    /// That an authority has signed it.
    Authority,
    /// That it is the certificate of this very host, too.
    Host,
}
