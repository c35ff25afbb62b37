//! User credentials: a file with a certificate, its key and the cluster's CA certificates.

use crate::authority::Authority;
use crate::caller::Caller;
use crate::credentials::secrets_in;
use crate::{Role, TrustError};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use std::path::Path;
use std::time::SystemTime;

/// The contents of a credential file.
pub(crate) struct Grant {
    pub certificate: CertificateDer<'static>,
    pub key: PrivateKeyDer<'static>,
    /// The cluster's CA certificates.
    pub authorities: Vec<CertificateDer<'static>>,
}

/// Issues a credential for `name` with `role` that expires at `until`, and returns the content of its file. `secret` is
/// the path of the cluster secret.
///
/// # Errors
/// The secret is unusable, `name` is invalid, or `role` cannot be granted.
pub fn grant(secret: &Path, name: &str, role: Role, until: SystemTime) -> Result<String, TrustError> {
    if !is_credential_name(name) || !Role::GRANTED.contains(&role) {
        return Err(TrustError::Name(name.to_owned()));
    }
    let secrets = secrets_in(secret)?;
    let authorities = secrets
        .iter()
        .map(Authority::of)
        .collect::<Result<Vec<_>, TrustError>>()?;
    let own = authorities[0].issue(&Caller::certificate_names(name, role), false, Some(until))?;
    let mut file = format!("# pgctl credential for {name} with role {role}. Keep this file secret.\n");
    file += &own.certificate.pem();
    file += &own.key.serialize_pem();
    for authority in &authorities {
        file += &authority.certificate().pem();
    }
    Ok(file)
}

/// Whether a credential issued from a cluster secret can have this name.
#[must_use]
pub fn is_credential_name(name: &str) -> bool {
    let edge = |c: Option<char>| c.is_some_and(|c| c.is_ascii_lowercase() || c.is_ascii_digit());
    let plain = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || c == '-';

    name.len() <= 40 && name.chars().all(plain) && edge(name.chars().next()) && edge(name.chars().last())
}

impl Grant {
    /// Parses a credential file. Returns `None` if the text is not in PEM format.
    pub fn read(text: &str) -> Option<Result<Grant, String>> {
        text.contains("-----BEGIN ").then(|| {
            let wrong = |what: &str, error: &dyn std::fmt::Display| {
                format!("could not read the {what} of the credential: {error}")
            };
            let key = PrivateKeyDer::from_pem_slice(text.as_bytes()).map_err(|error| wrong("key", &error))?;
            let certificates = CertificateDer::pem_slice_iter(text.as_bytes());
            let mut certificates = certificates
                .collect::<Result<Vec<_>, _>>()
                .map_err(|error| wrong("certificate", &error))?
                .into_iter();
            let certificate = certificates.next().ok_or("credential contains no certificate")?;
            let authorities: Vec<_> = certificates.collect();
            match authorities.is_empty() {
                true => Err("credential contains no CA certificate; request a new credential".to_owned()),
                false => Ok(Grant {
                    certificate,
                    key,
                    authorities,
                }),
            }
        })
    }
}
