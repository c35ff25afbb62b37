//! Channel binding by a hash of the server's certificate (RFC 5929, `tls-server-end-point`). A man in the middle has a
//! different certificate, and so cannot relay the login.

use crate::tls::x509::{first_element, has_unsupported_key};
use ring::digest::{Algorithm, SHA256, SHA384, SHA512, digest};

/// The hash function for each signature algorithm, by DER-encoded object identifier. The RFC replaces MD5 and SHA-1
/// with SHA-256. It defines no hash for other algorithms such as Ed25519, so those get no channel binding, which
/// servers accept.
const HASHES: [(&[u8], &Algorithm); 9] = [
    // RSA: 1.2.840.113549.1.1.x
    (&[0x2a, 0x86, 0x48, 0x86, 0xf7, 0x0d, 0x01, 0x01, 4], &SHA256),
    (&[0x2a, 0x86, 0x48, 0x86, 0xf7, 0x0d, 0x01, 0x01, 5], &SHA256),
    (&[0x2a, 0x86, 0x48, 0x86, 0xf7, 0x0d, 0x01, 0x01, 11], &SHA256),
    (&[0x2a, 0x86, 0x48, 0x86, 0xf7, 0x0d, 0x01, 0x01, 12], &SHA384),
    (&[0x2a, 0x86, 0x48, 0x86, 0xf7, 0x0d, 0x01, 0x01, 13], &SHA512),
    // ECDSA: 1.2.840.10045.4.1 and 1.2.840.10045.4.3.x
    (&[0x2a, 0x86, 0x48, 0xce, 0x3d, 0x04, 1], &SHA256),
    (&[0x2a, 0x86, 0x48, 0xce, 0x3d, 0x04, 0x03, 2], &SHA256),
    (&[0x2a, 0x86, 0x48, 0xce, 0x3d, 0x04, 0x03, 3], &SHA384),
    (&[0x2a, 0x86, 0x48, 0xce, 0x3d, 0x04, 0x03, 4], &SHA512),
];

/// Hashes a DER certificate with the hash function of its signature algorithm.
pub(crate) fn server_end_point_hash(certificate: &[u8]) -> Option<Vec<u8>> {
    // The handshake signature of an unsupported key is not checked, so the server has not proved that it owns the
    // certificate.
    if has_unsupported_key(certificate) {
        return None;
    }
    let signature = signature_algorithm(certificate)?;
    let (_, algorithm) = HASHES.iter().find(|(id, _)| *id == signature)?;
    Some(digest(algorithm, certificate).as_ref().to_vec())
}

/// Returns the object identifier of the signature algorithm. A certificate is a sequence of the signed part, the
/// algorithm and the signature.
fn signature_algorithm(certificate: &[u8]) -> Option<&[u8]> {
    let signed_part = first_element(first_element(certificate)?.content)?;
    let algorithm = first_element(signed_part.rest)?;
    Some(first_element(algorithm.content)?.content)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn uses_hash_of_signature_algorithm() {
        let signed = |algorithm| {
            let key = rcgen::KeyPair::generate_for(algorithm).expect("a private key should be available");
            let params = rcgen::CertificateParams::new(vec!["db".to_owned()])
                .expect("the certificate name should be valid");
            params
                .self_signed(&key)
                .expect("signing should succeed")
                .der()
                .to_vec()
        };
        for (algorithm, hash) in [
            (&rcgen::PKCS_ECDSA_P256_SHA256, Some(&SHA256)),
            (&rcgen::PKCS_ECDSA_P384_SHA384, Some(&SHA384)),
            (&rcgen::PKCS_ED25519, None),
        ] {
            let certificate = signed(algorithm);
            let expected = hash.map(|hash| digest(hash, &certificate).as_ref().to_vec());
            assert_eq!(server_end_point_hash(&certificate), expected);
        }
    }

    #[test]
    fn malformed_certificate_has_no_hash() {
        // A sequence with an empty signed part and an empty algorithm identifier. Each prefix of it is tested too.
        let certificate = [0x30, 0x06, 0x30, 0x00, 0x30, 0x02, 0x06, 0x00];
        for length in 0..=certificate.len() {
            assert_eq!(server_end_point_hash(&certificate[..length]), None);
        }
        // A length of nine bytes, which overflows.
        assert_eq!(
            server_end_point_hash(&[0x30, 0x89, 1, 2, 3, 4, 5, 6, 7, 8, 9]),
            None
        );
        assert_eq!(server_end_point_hash(&[0xff; 40]), None);
    }
}
