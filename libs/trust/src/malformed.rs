//! The ways in which a secret or credential file can be invalid. No message quotes a secret.

use rustls::pki_types::pem;

/// The reason why the content of a secret or credential file is rejected. Line numbers start at 1.
#[derive(Debug, thiserror::Error)]
pub enum MalformedFile {
    #[error("file is empty; create a secret with \"pgctl secret new\"")]
    Empty,
    #[error("line {line}: a secret must begin with {prefix}; create one with \"pgctl secret new\"")]
    Prefix { line: usize, prefix: &'static str },
    #[error("line {line}: secret is incomplete or malformed; copy the file again")]
    Incomplete { line: usize },
    #[error("line {line}: secret is damaged (checksum mismatch); copy the file again")]
    Checksum { line: usize },
    #[error("could not read the {part} of the credential: {source}")]
    Pem { part: &'static str, source: pem::Error },
    #[error("credential contains no certificate")]
    NoCertificate,
    #[error("credential contains no CA certificate; request a new credential")]
    NoCa,
    #[error("an agent cannot use a user credential")]
    UserCredentialForAgent,
}
