//! Supports certificates that libpq accepts and the webpki crate does not: X.509 version 1, and host names in the
//! common name. The commands in PostgreSQL's manual produce both.
//!
//! A certificate is a DER sequence of the signed part, the signature algorithm and the signature. In version 3, the
//! fields of the signed part are, from index 0: version, serial number, algorithm, issuer, validity, subject and public
//! key. Any extensions come last.

use der::asn1::AnyRef;
use der::{Decode, Encode, Reader, SliceReader, Tag};
use rustls::pki_types::{
    AlgorithmIdentifier, CertificateDer, InvalidSignature, SignatureVerificationAlgorithm,
};

// DER tags.
const INTEGER: u8 = 0x02;
const EXTENSIONS: u8 = 0xa3;
const DNS_NAME: u8 = 0x82;
const IP_ADDRESS: u8 = 0x87;

// Object identifiers.
const COMMON_NAME: &[u8] = &[0x55, 4, 3];
const ALTERNATIVE_NAMES: &[u8] = &[0x55, 29, 17];
const NAME_CONSTRAINTS: &[u8] = &[0x55, 29, 30];

// Indexes into the fields of a version 3 certificate.
const SUBJECT_FIELD: usize = 5;
const PUBLIC_KEY_FIELD: usize = 6;

/// The encoded version field of a version 3 certificate.
const VERSION_3: &[u8] = &[0xa0, 3, INTEGER, 1, 2];

/// Adds a version field to a version 1 certificate, so that webpki parses it. Other input is returned unchanged.
/// The issuer's signature then verifies only through [`OriginalSignature`].
pub(crate) fn as_version_3(certificate: &[u8]) -> CertificateDer<'static> {
    add_version_field(certificate)
        .unwrap_or_else(|| certificate.to_vec())
        .into()
}

/// Returns `None` unless the certificate has version 1.
fn add_version_field(certificate: &[u8]) -> Option<Vec<u8>> {
    let signed = first_element(first_element(certificate)?.content)?;
    // A version 1 certificate has no version field, so it starts with its serial number, an `INTEGER`.
    if signed.content.first() != Some(&INTEGER) {
        return None;
    }
    let with_version = sequence(&[VERSION_3, signed.content].concat())?;
    sequence(&[with_version.as_slice(), signed.rest].concat())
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
        .any(|name| name.tag == DNS_NAME && matches_host(name.content, host))
    {
        return true;
    }
    names.iter().all(|name| name.tag != host_tag)
        && common_name(certificate).is_some_and(|name| matches_host(name, host))
}

/// Whether a CA certificate has name constraints, or cannot be parsed.
pub(crate) fn may_constrain_names(certificate: &[u8]) -> bool {
    extensions(certificate, NAME_CONSTRAINTS).is_none_or(|found| !found.is_empty())
}

/// Whether the key is one that OpenSSL supports and ring does not: P-521, or RSA with fewer than 2048 bits.
pub(crate) fn has_unsupported_key(certificate: &[u8]) -> bool {
    is_key_unsupported(&as_version_3(certificate)) == Some(true)
}

/// Inspects the key of a version 3 certificate. Returns `None` if the certificate is malformed.
fn is_key_unsupported(certificate: &[u8]) -> Option<bool> {
    const P521: &[u8] = &[6, 5, 0x2b, 0x81, 4, 0, 0x23];
    const RSA: &[u8] = &[0x2a, 0x86, 0x48, 0x86, 0xf7, 0x0d, 1, 1, 1];
    const MIN_MODULUS_BYTES: usize = 2048 / 8;

    // The field holds the algorithm and the key. The algorithm consists of an identifier and its parameters.
    let public_key_field = fields(certificate)?.get(PUBLIC_KEY_FIELD)?.content;
    let algorithm = first_element(public_key_field)?;
    let algorithm_id = first_element(algorithm.content)?;
    if algorithm_id.content != RSA {
        let parameters = algorithm_id.rest;
        return Some(parameters == P521);
    }
    // The key is a bit string. After the byte that counts unused bits, it holds the modulus and the exponent.
    let key = first_element(algorithm.rest)?;
    let numbers = first_element(key.content.get(1..)?)?;
    let modulus = first_element(numbers.content)?;
    Some(modulus.content.len() < MIN_MODULUS_BYTES)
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
    let subject = fields(certificate)?.get(SUBJECT_FIELD)?.content;
    for attribute_set in elements(subject)? {
        for attribute in elements(attribute_set.content)? {
            let id = first_element(attribute.content)?;
            if id.content == COMMON_NAME {
                let value = first_element(id.rest)?;
                return Some(value.content);
            }
        }
    }
    None
}

fn alternative_names(certificate: &[u8]) -> Option<Vec<Element<'_>>> {
    match extensions(certificate, ALTERNATIVE_NAMES)?.pop() {
        Some(value) => elements(first_element(value)?.content),
        None => Some(Vec::new()),
    }
}

/// The values of the extensions with this identifier; `None` if the certificate is malformed.
fn extensions<'a>(certificate: &'a [u8], wanted: &[u8]) -> Option<Vec<&'a [u8]>> {
    let last_field = fields(certificate)?.pop();
    let Some(extensions_field) = last_field.filter(|field| field.tag == EXTENSIONS) else {
        return Some(Vec::new());
    };
    let mut found = Vec::new();
    for extension in elements(first_element(extensions_field.content)?.content)? {
        let id = first_element(extension.content)?;
        if id.content == wanted {
            // The value is the extension's last element, after an optional "critical" flag.
            found.push(elements(id.rest)?.pop()?.content);
        }
    }
    Some(found)
}

/// One element of DER input.
pub(crate) struct Element<'a> {
    tag: u8,
    /// The bytes of the element, without its tag and length.
    pub content: &'a [u8],
    /// The input that follows the element.
    pub rest: &'a [u8],
}

pub(crate) fn first_element(der: &[u8]) -> Option<Element<'_>> {
    let mut reader = SliceReader::new(der).ok()?;
    let first = AnyRef::decode(&mut reader).ok()?;
    Some(Element {
        tag: *der.first()?,
        content: first.value(),
        rest: reader.read_slice(reader.remaining_len()).ok()?,
    })
}

/// Returns all consecutive elements of `der`.
fn elements(mut der: &[u8]) -> Option<Vec<Element<'_>>> {
    let mut found = Vec::new();
    while !der.is_empty() {
        let element = first_element(der)?;
        der = element.rest;
        found.push(element);
    }
    Some(found)
}

/// Returns the fields of the certificate's signed part, in order.
fn fields(certificate: &[u8]) -> Option<Vec<Element<'_>>> {
    elements(first_element(signed_part(certificate)?)?.content)
}

/// Returns the part of the certificate that its issuer signed (`TBSCertificate`), with its DER header.
fn signed_part(certificate: &[u8]) -> Option<&[u8]> {
    let parts = first_element(certificate)?.content;
    parts.strip_suffix(first_element(parts)?.rest)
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
