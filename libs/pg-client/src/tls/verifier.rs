//! Verifies a PostgreSQL server's certificate for rustls, as strictly as libpq's `sslmode` demands: not at all, by its
//! chain, or by its chain and host name.
//!
//! libpq accepts X.509 version 1 certificates and host names in the common name, which webpki (the verifier behind
//! rustls) does not. The helpers from `x509` add both.

use crate::tls::Verification;
use crate::tls::x509::{
    OriginalSignature, as_version_3, has_unsupported_key, may_constrain_names, names_host,
};
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{verify_server_cert_signed_by_trust_anchor, verify_server_name};
use rustls::crypto::{CryptoProvider, verify_tls12_signature, verify_tls13_signature};
use rustls::pki_types::{CertificateDer, ServerName, SignatureVerificationAlgorithm, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::{CertificateError, DigitallySignedStruct, Error, RootCertStore, SignatureScheme};
use std::sync::Arc;
use webpki::{CertRevocationList, EndEntityCert, ExpirationPolicy, RevocationOptionsBuilder};

#[derive(Debug)]
pub(crate) struct Verifier {
    pub verification: Verification,
    /// Whether the common name can identify the host.
    pub common_name: bool,
    /// The CA certificates, unparsed.
    pub roots: Vec<CertificateDer<'static>>,
    /// The trust anchors, in the form that webpki needs.
    pub store: RootCertStore,
    /// Certificate revocation lists. If there are any, every CA in a chain must have one.
    pub revoked: Vec<CertRevocationList<'static>>,
    pub provider: Arc<CryptoProvider>,
}

impl Verifier {
    /// Returns whether to skip the handshake signature check. Without certificate verification, that signature matters
    /// only for channel binding. A key that cannot be checked gets no channel binding (see
    /// `channel_binding::server_end_point_hash`), but the connection is still encrypted.
    fn only_encrypts(&self, certificate: &[u8]) -> bool {
        self.verification == Verification::Disabled && has_unsupported_key(certificate)
    }

    /// Returns whether libpq's rules, which include the common name, accept a host name that webpki has rejected.
    fn accepts_name_like_libpq(
        &self,
        certificate: &[u8],
        intermediates: &[CertificateDer<'_>],
        server_name: &ServerName<'_>,
    ) -> bool {
        // webpki does not apply name constraints to the common name.
        let constrained = self.roots.iter().any(|ca| may_constrain_names(ca))
            || intermediates.iter().any(|ca| may_constrain_names(ca));
        !constrained && self.common_name && names_host(certificate, &server_name.to_str())
    }

    /// Checks the chain against the revocation lists. Succeeds if there are none.
    fn check_revocation(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
        algorithms: &[&dyn SignatureVerificationAlgorithm],
    ) -> Result<(), Error> {
        let lists: Vec<&CertRevocationList<'_>> = self.revoked.iter().collect();
        let Ok(revocation) = RevocationOptionsBuilder::new(&lists) else {
            return Ok(());
        };
        let revocation = revocation.with_expiration_policy(ExpirationPolicy::Enforce);
        let certificate = EndEntityCert::try_from(end_entity);
        let result = certificate.and_then(|certificate| {
            let result = certificate.verify_for_usage(
                algorithms,
                &self.store.roots,
                intermediates,
                now,
                webpki::KeyUsage::server_auth(),
                Some(revocation.build()),
                None,
            );
            result.map(|_| ())
        });
        result.map_err(|error| match error {
            webpki::Error::CertRevoked => CertificateError::Revoked.into(),
            webpki::Error::UnknownRevocationStatus => CertificateError::UnknownRevocationStatus.into(),
            webpki::Error::CrlExpired { .. } => {
                Error::General("certificate revocation list has expired".to_owned())
            }
            error => Error::General(format!(
                "could not check the certificate revocation lists: {error}"
            )),
        })
    }
}

impl ServerCertVerifier for Verifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        server_name: &ServerName<'_>,
        _ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        if self.verification == Verification::Disabled {
            return Ok(ServerCertVerified::assertion());
        }
        // webpki parses only version 3. Conversion changes the signed bytes, so each algorithm is wrapped in an adapter
        // that checks the signature against the original certificate.
        let converted = as_version_3(end_entity);
        let certificate = ParsedCertificate::try_from(&converted)?;
        let mut adapters = Vec::new();
        for &algorithm in self.provider.signature_verification_algorithms.all {
            adapters.push(OriginalSignature {
                algorithm,
                original: end_entity,
                converted: &converted,
            });
        }
        let algorithms: Vec<_> = adapters
            .iter()
            .map(|adapter| adapter as &dyn SignatureVerificationAlgorithm)
            .collect();
        let chain = verify_server_cert_signed_by_trust_anchor(
            &certificate,
            &self.store,
            intermediates,
            now,
            &algorithms,
        );
        // A certificate that is itself in the root file needs no chain, but must be within its validity period. webpki
        // checks the dates before the chain, so their error is never hidden.
        let is_root = self.roots.iter().any(|root| root == end_entity);
        if !is_root || chain.as_ref().is_err_and(is_out_of_date) {
            chain?;
            self.check_revocation(&converted, intermediates, now, &algorithms)?;
        }
        if self.verification == Verification::Full
            && let Err(mismatch) = verify_server_name(&certificate, server_name)
            && !self.accepts_name_like_libpq(&converted, intermediates, server_name)
        {
            return Err(mismatch);
        }
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        if self.only_encrypts(certificate) {
            return Ok(HandshakeSignatureValid::assertion());
        }
        let algorithms = &self.provider.signature_verification_algorithms;
        verify_tls12_signature(message, &as_version_3(certificate), signed, algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        if self.only_encrypts(certificate) {
            return Ok(HandshakeSignatureValid::assertion());
        }
        let algorithms = &self.provider.signature_verification_algorithms;
        verify_tls13_signature(message, &as_version_3(certificate), signed, algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        let mut schemes = self
            .provider
            .signature_verification_algorithms
            .supported_schemes();
        if self.verification == Verification::Disabled {
            // A P-521 signature cannot be checked, so it is offered only if nothing is verified (see `only_encrypts`).
            schemes.push(SignatureScheme::ECDSA_NISTP521_SHA512);
        }
        schemes
    }
}

fn is_out_of_date(error: &Error) -> bool {
    matches!(
        error,
        Error::InvalidCertificate(
            CertificateError::ExpiredContext { .. } | CertificateError::NotValidYetContext { .. }
        )
    )
}
