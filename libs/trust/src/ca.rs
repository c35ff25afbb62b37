//! Certificate authorities (CAs) derived from the cluster secret. Every process that has the secret derives the same
//! CAs.

use crate::{Secret, TrustError};
use rcgen::{
    BasicConstraints, Certificate, CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose,
    IsCa, Issuer, KeyPair, KeyUsagePurpose, PKCS_ED25519, date_time_ymd,
};
use rustls::pki_types::{PrivateKeyDer, PrivatePkcs8KeyDer};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

/// An Ed25519 key in PKCS #8 (RFC 8410) is this prefix followed by the seed.
const PKCS8_PREFIX: [u8; 16] = [
    0x30, 0x2e, 0x02, 0x01, 0x00, 0x30, 0x05, 0x06, 0x03, 0x2b, 0x65, 0x70, 0x04, 0x22, 0x04, 0x20,
];

/// Builds an Ed25519 key from `seed`. It is encoded here because the keys that rcgen generates use version 2 of PKCS
/// #8, which OpenSSL 3.0 cannot read.
fn key_pair(seed: [u8; 32]) -> Result<KeyPair, TrustError> {
    let der = PrivatePkcs8KeyDer::from([&PKCS8_PREFIX[..], &seed].concat());
    Ok(KeyPair::from_pkcs8_der_and_sign_algo(&der, &PKCS_ED25519)?)
}

/// One of the cluster's two CAs: the one for agents and users, or the one for PostgreSQL servers.
pub(crate) struct ClusterCa {
    issuer: Issuer<'static, KeyPair>,
    certificate: Certificate,
    params: CertificateParams,
}

/// A certificate and its key.
pub(crate) struct IssuedCertificate {
    pub certificate: Certificate,
    pub key: KeyPair,
}

impl IssuedCertificate {
    pub fn private_key(&self) -> PrivateKeyDer<'static> {
        PrivatePkcs8KeyDer::from(self.key.serialize_der()).into()
    }
}

/// The latest expiration time, as a duration since 1970. It exceeds any real credential's, but still fits into a
/// certificate.
const MAX_EXPIRATION: Duration = Duration::from_secs(60_000_000_000);

impl ClusterCa {
    /// Derives the CA for agents and users.
    pub fn for_agents(secret: &Secret) -> Result<ClusterCa, TrustError> {
        ClusterCa::for_purpose(secret, "authority: ed25519", "pgctl cluster", 0)
    }

    /// Derives the CA for PostgreSQL servers. It is separate so that a server's key cannot produce a certificate that
    /// an agent trusts.
    pub fn for_servers(secret: &Secret) -> Result<ClusterCa, TrustError> {
        ClusterCa::for_purpose(secret, "servers: ed25519", "pgctl cluster's servers", 1)
    }

    /// Derives a CA with the common name `name`. `purpose` selects its key, and `path_length` is the number of
    /// intermediate CAs allowed below it.
    fn for_purpose(
        secret: &Secret,
        purpose: &str,
        name: &str,
        path_length: u8,
    ) -> Result<ClusterCa, TrustError> {
        let key = key_pair(secret.derive_key(purpose))?;
        let mut params = CertificateParams::default();
        params.distinguished_name = common_name(name);
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(path_length));
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::DigitalSignature];
        Ok(ClusterCa {
            certificate: params.self_signed(&key)?,
            issuer: Issuer::new(params.clone(), key),
            params,
        })
    }

    /// Returns this CA's name and key, certified by `other`.
    pub fn cross_signed_by(&self, other: &ClusterCa) -> Result<Certificate, TrustError> {
        let mut params = self.params.clone();
        // The two CAs have the same name, so only the key identifier shows that this is not self-signed.
        params.use_authority_key_identifier_extension = true;
        Ok(params.signed_by(self.issuer.key(), &other.issuer)?)
    }

    pub fn issuer(&self) -> &Issuer<'static, KeyPair> {
        &self.issuer
    }

    /// Returns the CA certificate.
    pub fn certificate(&self) -> &Certificate {
        &self.certificate
    }

    /// Issues a certificate with a new key. `names` are the subject alternative names, and the first is also the common
    /// name.
    ///
    /// `server_auth` permits server authentication, which only agents need. Without `until`, the certificate is valid
    /// at any time, so it does not depend on correct clocks.
    pub fn issue(
        &self,
        names: &[String],
        server_auth: bool,
        until: Option<SystemTime>,
    ) -> Result<IssuedCertificate, TrustError> {
        let key = key_pair(Secret::generate()?.derive_key("certificate: ed25519"))?;
        let mut params = CertificateParams::new(names)?;
        params.distinguished_name = common_name(names.first().map_or("", String::as_str));
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
        if server_auth {
            params
                .extended_key_usages
                .push(ExtendedKeyUsagePurpose::ServerAuth);
        }
        if let Some(until) = until {
            let since_1970 = until.duration_since(UNIX_EPOCH).unwrap_or(Duration::ZERO);
            params.not_after = date_time_ymd(1970, 1, 1) + since_1970.min(MAX_EXPIRATION);
        }
        Ok(IssuedCertificate {
            certificate: params.signed_by(&key, &self.issuer)?,
            key,
        })
    }
}

pub(crate) fn common_name(name: &str) -> DistinguishedName {
    let mut distinguished_name = DistinguishedName::new();
    distinguished_name.push(DnType::CommonName, name);
    distinguished_name
}
