//! Certificates for a cluster's PostgreSQL servers, so that clients and standbys can verify them.

use crate::ca::{ClusterCa, common_name};
use crate::{Secret, TrustError};
use rcgen::string::Ia5String;
use rcgen::{
    BasicConstraints, CertificateParams, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair, KeyUsagePurpose,
    PKCS_ECDSA_P256_SHA256, SanType,
};

/// A server's certificate chain, its key and the CA certificates, all in PEM format.
#[derive(Clone, PartialEq, Eq)]
pub struct ServerCertificate {
    /// The server's certificate, followed by intermediates that lead to each CA in `authorities`.
    pub chain: String,
    pub key: String,
    /// The CA certificate of every accepted secret. It is the same on all nodes.
    pub authorities: String,
}

impl ServerCertificate {
    /// Issues a certificate for a server with these host names and addresses. It does not expire.
    pub(crate) fn issue(secrets: &[Secret], names: &[String]) -> Result<ServerCertificate, TrustError> {
        let authorities = secrets
            .iter()
            .map(ClusterCa::for_servers)
            .collect::<Result<Vec<_>, TrustError>>()?;
        let first = authorities.first().ok_or(TrustError::Random)?;
        // The CA key is Ed25519, because it must be derived from the secret. SCRAM channel binding uses the hash
        // function of the server certificate's signature, and Ed25519 defines none. An ECDSA intermediate therefore
        // signs the server certificate.
        let intermediate_key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256)?;
        let mut params = CertificateParams::default();
        params.distinguished_name = common_name("pgctl server");
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign];
        params.use_authority_key_identifier_extension = true;
        let intermediate = params.signed_by(&intermediate_key, first.issuer())?;
        // While the cluster secret is rotated, there is one CA per secret, and a client may know only one of them.
        // OpenSSL follows a single path, so each CA is cross-signed by the next. Go and rustls count those certificates
        // against the CA's path length, but they try every path, so each CA also signs the intermediate directly.
        let (mut cross_signed, mut alternatives) = (String::new(), String::new());
        for (previous, next) in authorities.iter().zip(&authorities[1..]) {
            cross_signed.push_str(&previous.cross_signed_by(next)?.pem());
            alternatives.push_str(&params.signed_by(&intermediate_key, next.issuer())?.pem());
        }
        let issuer = Issuer::new(params, intermediate_key);

        let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256)?;
        let mut params = CertificateParams::new(names)?;
        // libpq before version 15 matches an IP address only against DNS names.
        let addresses = names
            .iter()
            .filter(|name| name.parse::<std::net::IpAddr>().is_ok());
        for address in addresses {
            params
                .subject_alt_names
                .push(SanType::DnsName(Ia5String::try_from(address.as_str())?));
        }
        params.distinguished_name = common_name(names.first().map_or("", String::as_str));
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
        params.use_authority_key_identifier_extension = true;
        let leaf = params.signed_by(&key, &issuer)?;
        Ok(ServerCertificate {
            chain: [leaf.pem(), intermediate.pem(), cross_signed, alternatives].concat(),
            key: key.serialize_pem(),
            authorities: authorities
                .iter()
                .map(|authority| authority.certificate().pem())
                .collect(),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use rustls::client::WebPkiServerVerifier;
    use rustls::client::danger::ServerCertVerifier;
    use rustls::pki_types::pem::PemObject;
    use rustls::pki_types::{CertificateDer, ServerName, UnixTime};

    #[test]
    fn the_ca_of_any_listed_secret_verifies_the_server() {
        let secrets: Vec<Secret> = (0..4).map(|_| Secret::generate().unwrap()).collect();
        let issued = ServerCertificate::issue(&secrets[..3], &["db1".to_owned()]).unwrap();
        let chain: Vec<_> = CertificateDer::pem_slice_iter(issued.chain.as_bytes())
            .map(Result::unwrap)
            .collect();
        for (index, secret) in secrets.iter().enumerate() {
            let mut roots = rustls::RootCertStore::empty();
            let ca = ClusterCa::for_servers(secret).unwrap();
            roots.add(ca.certificate().der().clone()).unwrap();
            let provider = tls_provider::provider();
            let verifier = WebPkiServerVerifier::builder_with_provider(roots.into(), provider.into())
                .build()
                .unwrap();
            let name = ServerName::try_from("db1").unwrap();
            let result = verifier.verify_server_cert(&chain[0], &chain[1..], &name, &[], UnixTime::now());
            assert_eq!(result.is_ok(), index < 3, "secret {index}: {result:?}");
        }
    }
}
