//! Supports certificates that libpq accepts and the webpki crate does not: X.509 version 1, and host names in the
//! common name. The commands in PostgreSQL's manual produce both.
//!
//! A certificate is a DER sequence of the signed part, the signature algorithm and the signature. In version 3, the
//! fields of the signed part are, from index 0: version, serial number, algorithm, issuer, validity, subject and public
//! key. Any extensions come last.
//!
//! `element` splits DER input into the content of its first element (`.0`) and the bytes after that element (`.1`).
//! `elements` instead lists all elements, each as its tag (`.0`) and its content (`.1`).
//!
//! The `u8` constants are DER tags. `VERSION_3` is an encoded version field, and the other byte strings are object
//! identifiers.

use der::asn1::AnyRef;
use der::{Decode, Encode, Reader, SliceReader, Tag};
use rustls::pki_types::{
    AlgorithmIdentifier, CertificateDer, InvalidSignature, SignatureVerificationAlgorithm,
};

const INTEGER: u8 = 0x02;
const EXTENSIONS: u8 = 0xa3;
const DNS_NAME: u8 = 0x82;
const IP_ADDRESS: u8 = 0x87;
const VERSION_3: &[u8] = &[0xa0, 3, INTEGER, 1, 2];
const COMMON_NAME: &[u8] = &[0x55, 4, 3];
const ALTERNATIVE_NAMES: &[u8] = &[0x55, 29, 17];
const NAME_CONSTRAINTS: &[u8] = &[0x55, 29, 30];

/// Adds a version field to a version 1 certificate, so that webpki parses it. Other input is returned unchanged.
/// The issuer's signature then verifies only through [`OriginalSignature`].
pub(crate) fn as_version_3(certificate: &[u8]) -> CertificateDer<'static> {
    // A version 1 certificate has no version field, so it starts with its serial number, an `INTEGER`.
    let converted = element(certificate)
        .and_then(|(parts, _)| element(parts))
        .filter(|(fields, _)| fields.first() == Some(&INTEGER))
        .and_then(|(fields, signature)| {
            let signed = sequence(&[VERSION_3, fields].concat())?;
            sequence(&[signed.as_slice(), signature].concat())
        });
    converted.unwrap_or_else(|| certificate.to_vec()).into()
}

/// Verifies the signature of a converted certificate against the bytes that its issuer signed. This leaves path
/// building, validity periods and revocation to webpki.
#[derive(Debug)]
pub(crate) struct OriginalSignature<'a> {
    pub algorithm: &'static dyn SignatureVerificationAlgorithm,
    pub original: &'a [u8],
    pub converted: &'a [u8],
}

impl SignatureVerificationAlgorithm for OriginalSignature<'_> {
    fn verify_signature(&self, key: &[u8], message: &[u8], signature: &[u8]) -> Result<(), InvalidSignature> {
        // If webpki asks about the converted certificate, substitute the original. Other signatures are checked as is.
        let message = match signed_part(self.converted) == Some(message) {
            true => signed_part(self.original).ok_or(InvalidSignature)?,
            false => message,
        };
        self.algorithm.verify_signature(key, message, signature)
    }

    fn public_key_alg_id(&self) -> AlgorithmIdentifier {
        self.algorithm.public_key_alg_id()
    }

    fn signature_alg_id(&self) -> AlgorithmIdentifier {
        self.algorithm.signature_alg_id()
    }
}

/// Returns whether a version 3 certificate names `host`, comparing the text as libpq does. The common name counts only
/// if no subject alternative name has the type of `host`.
pub(crate) fn names_host(certificate: &[u8], host: &str) -> bool {
    let Some(names) = alternative_names(certificate) else {
        return false;
    };
    let host_tag = match host.parse::<std::net::IpAddr>() {
        Ok(_) => IP_ADDRESS,
        Err(_) => DNS_NAME,
    };
    if names
        .iter()
        .any(|(tag, name)| *tag == DNS_NAME && matches_host(name, host))
    {
        return true;
    }
    names.iter().all(|(tag, _)| *tag != host_tag)
        && common_name(certificate).is_some_and(|name| matches_host(name, host))
}

/// Whether a CA certificate has name constraints, or cannot be parsed.
pub(crate) fn may_constrain_names(certificate: &[u8]) -> bool {
    extensions(certificate, NAME_CONSTRAINTS).is_none_or(|found| !found.is_empty())
}

/// Whether the key is one that OpenSSL supports and ring does not: P-521, or RSA with fewer than 2048 bits.
pub(crate) fn has_unsupported_key(certificate: &[u8]) -> bool {
    const P521: &[u8] = &[6, 5, 0x2b, 0x81, 4, 0, 0x23];
    const RSA: &[u8] = &[0x2a, 0x86, 0x48, 0x86, 0xf7, 0x0d, 1, 1, 1];
    let converted = as_version_3(certificate);
    let unsupported = fields(&converted).and_then(|fields| {
        // The public key follows the subject.
        let (algorithm, key) = element(fields.get(6)?.1)?;
        let (id, parameters) = element(algorithm)?;
        if id != RSA {
            return Some(parameters == P521);
        }
        // The key is a bit string. After the byte that counts unused bits, it holds the modulus and the exponent.
        let (numbers, _) = element(element(key)?.0.get(1..)?)?;
        // Compare the length of the modulus in bytes.
        Some(element(numbers)?.0.len() < 2048 / 8)
    });
    unsupported == Some(true)
}

/// Compares a certificate name with `host`, ignoring case. A leading `*.` matches exactly one label.
fn matches_host(name: &[u8], host: &str) -> bool {
    match (name.strip_prefix(b"*."), host.split_once('.')) {
        (Some(wildcard_domain), Some((_, domain))) => {
            !wildcard_domain.is_empty() && wildcard_domain.eq_ignore_ascii_case(domain.as_bytes())
        }
        _ => name.eq_ignore_ascii_case(host.as_bytes()),
    }
}

fn common_name(certificate: &[u8]) -> Option<&[u8]> {
    // The subject follows the version, serial number, algorithm, issuer and validity.
    let subject = fields(certificate)?.get(5)?.1;
    for (_, attributes) in elements(subject)? {
        for (_, attribute) in elements(attributes)? {
            let (id, value) = element(attribute)?;
            if id == COMMON_NAME {
                return Some(element(value)?.0);
            }
        }
    }
    None
}

fn alternative_names(certificate: &[u8]) -> Option<Elements<'_>> {
    match extensions(certificate, ALTERNATIVE_NAMES)?.pop() {
        Some(value) => elements(element(value)?.0),
        None => Some(Vec::new()),
    }
}

/// The values of the extensions with this identifier; `None` if the certificate is malformed.
fn extensions<'a>(certificate: &'a [u8], wanted: &[u8]) -> Option<Vec<&'a [u8]>> {
    let mut found = Vec::new();
    if let Some((EXTENSIONS, list)) = fields(certificate)?.pop() {
        for (_, extension) in elements(element(list)?.0)? {
            let (id, rest) = element(extension)?;
            if id == wanted {
                // The value is the extension's last element, after an optional "critical" flag.
                found.push(elements(rest)?.pop()?.1);
            }
        }
    }
    Some(found)
}

/// Splits DER input into the content of its first element and the remaining bytes.
pub(crate) fn element(der: &[u8]) -> Option<(&[u8], &[u8])> {
    let mut reader = SliceReader::new(der).ok()?;
    let first = AnyRef::decode(&mut reader).ok()?;
    Some((first.value(), reader.read_slice(reader.remaining_len()).ok()?))
}

/// The tag and content of consecutive DER elements.
type Elements<'a> = Vec<(u8, &'a [u8])>;

fn elements(mut der: &[u8]) -> Option<Elements<'_>> {
    let mut found = Vec::new();
    while let Some(&tag) = der.first() {
        let (content, rest) = element(der)?;
        found.push((tag, content));
        der = rest;
    }
    Some(found)
}

/// Returns the fields of the certificate's signed part, in order.
fn fields(certificate: &[u8]) -> Option<Elements<'_>> {
    elements(element(signed_part(certificate)?)?.0)
}

/// Returns the part of the certificate that its issuer signed (`TBSCertificate`), with its DER header.
fn signed_part(certificate: &[u8]) -> Option<&[u8]> {
    let (parts, _) = element(certificate)?;
    parts.strip_suffix(element(parts)?.1)
}

/// Encodes `content` as a DER `SEQUENCE`.
fn sequence(content: &[u8]) -> Option<Vec<u8>> {
    AnyRef::new(Tag::Sequence, content).ok()?.to_der().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_common_name_counts_only_without_an_alternative_name_of_the_same_type() {
        for (common, alternative, host, expected) in [
            ("db.test", None, "DB.test", true),
            ("db.test", None, "other.test", false),
            ("db.test", Some("other.test"), "db.test", false),
            ("db.test", Some("10.0.0.1"), "db.test", true),
            ("10.0.0.1", Some("db.test"), "10.0.0.1", true),
            ("10.0.0.1", Some("10.0.0.2"), "10.0.0.1", false),
            ("*.test", None, "db.test", true),
            ("*.test", None, "a.db.test", false),
        ] {
            let names: Vec<String> = alternative.into_iter().map(str::to_owned).collect();
            let mut params = rcgen::CertificateParams::new(names).unwrap();
            params.distinguished_name.push(rcgen::DnType::CommonName, common);
            let certificate = params.self_signed(&rcgen::KeyPair::generate().unwrap()).unwrap();
            let der: &[u8] = certificate.der();
            assert_eq!(names_host(der, host), expected, "{common} {alternative:?} {host}");
            assert!(!may_constrain_names(der));
            assert!(!has_unsupported_key(der));
            assert!(!names_host(&der[..der.len() - 1], host));
        }
    }
}
