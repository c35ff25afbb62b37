//! Parses the file of a user credential, which grants a user a role without the cluster secret. The file holds the
//! user's certificate, its key and the cluster's CA certificates, in PEM format.

use crate::MalformedFile;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};

/// The contents of a credential file.
pub(crate) struct UserCredential {
    pub certificate: CertificateDer<'static>,
    pub key: PrivateKeyDer<'static>,
    /// The cluster's CA certificates.
    pub authorities: Vec<CertificateDer<'static>>,
}

impl UserCredential {
    /// Parses a credential file. Returns `None` if the text is not in PEM format.
    pub fn parse(text: &str) -> Option<Result<UserCredential, MalformedFile>> {
        text.contains("-----BEGIN ").then(|| {
            let invalid = |part| move |source| MalformedFile::Pem { part, source };
            let key = PrivateKeyDer::from_pem_slice(text.as_bytes()).map_err(invalid("key"))?;
            let certificates = CertificateDer::pem_slice_iter(text.as_bytes());
            let mut certificates = certificates
                .collect::<Result<Vec<_>, _>>()
                .map_err(invalid("certificate"))?
                .into_iter();
            let certificate = certificates.next().ok_or(MalformedFile::NoCertificate)?;
            let authorities: Vec<_> = certificates.collect();
            match authorities.is_empty() {
                true => Err(MalformedFile::NoCa),
                false => Ok(UserCredential {
                    certificate,
                    key,
                    authorities,
                }),
            }
        })
    }
}
