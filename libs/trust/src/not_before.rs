//! Reads the validity period of an X.509 certificate (RFC 5280, section 4.1). webpki does not expose it.

use der::asn1::{AnyRef, GeneralizedTime, UtcTime};
use der::{Decode, Reader, SliceReader, Tag, Tagged};
use jiff::Timestamp;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;

/// Why a certificate is not valid at some time.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum OutsideValidity {
    #[error("expired at {0}")]
    Expired(Timestamp),
    #[error("is not valid before {0}")]
    NotYetValid(Timestamp),
}

/// Checks that the first certificate in `pem` is valid at `now_ms`, in milliseconds since 1970. A certificate that
/// cannot be parsed is left for its user to reject.
///
/// # Errors
/// `now_ms` is outside the validity period.
pub fn check_validity(pem: &[u8], now_ms: u64) -> Result<(), OutsideValidity> {
    let Ok(certificate) = CertificateDer::from_pem_slice(pem) else {
        return Ok(());
    };
    if let Some(end) = not_after_ms(&certificate)
        && end < now_ms
        && let Some(end) = timestamp(end)
    {
        return Err(OutsideValidity::Expired(end));
    }
    if let Some(start) = not_before_ms(&certificate)
        && start > now_ms
        && let Some(start) = timestamp(start)
    {
        return Err(OutsideValidity::NotYetValid(start));
    }
    Ok(())
}

/// Returns the end of validity of the first certificate in `pem`, if it should have been renewed by `now_ms`: less than a
/// tenth of its lifetime is left, and at most two weeks.
#[must_use]
pub fn imminent_expiration(pem: &[u8], now_ms: u64) -> Option<Timestamp> {
    const TWO_WEEKS_MS: u64 = 14 * 86_400_000;
    let certificate = CertificateDer::from_pem_slice(pem).ok()?;
    let end = not_after_ms(&certificate)?;
    let lifetime = end.checked_sub(not_before_ms(&certificate)?)?;
    let remaining = end.checked_sub(now_ms)?;
    if remaining < TWO_WEEKS_MS.min(lifetime / 10) {
        timestamp(end)
    } else {
        None
    }
}

/// Returns whether `now_ms` is known to be within the validity period.
pub(crate) fn is_valid_at(certificate: &[u8], now_ms: u64) -> bool {
    not_before_ms(certificate).is_some_and(|start| start <= now_ms)
        && not_after_ms(certificate).is_some_and(|end| now_ms <= end)
}

/// The start of the validity period, in milliseconds since 1970.
pub(crate) fn not_before_ms(certificate: &[u8]) -> Option<u64> {
    let (not_before, _) = validity(certificate)?;
    time_ms(not_before)
}

/// The end of the validity period, in milliseconds since 1970.
fn not_after_ms(certificate: &[u8]) -> Option<u64> {
    let (_, not_after) = validity(certificate)?;
    time_ms(not_after)
}

fn timestamp(ms: u64) -> Option<Timestamp> {
    Timestamp::from_millisecond(i64::try_from(ms).ok()?).ok()
}

/// Returns the elements `notBefore` and `notAfter`.
fn validity(certificate: &[u8]) -> Option<(AnyRef<'_>, AnyRef<'_>)> {
    let signed_part = children(AnyRef::from_der(certificate).ok()?).next()?;
    // Skip the version, which a version 1 certificate omits, and then the serial number, algorithm and issuer.
    let mut fields = children(signed_part).skip_while(|field| field.tag().is_context_specific());
    let mut period = children(fields.nth(3)?);
    Some((period.next()?, period.next()?))
}

/// Returns the elements of a sequence, up to the first malformed one.
fn children(sequence: AnyRef<'_>) -> impl Iterator<Item = AnyRef<'_>> {
    let mut reader = SliceReader::new(sequence.value()).ok();
    std::iter::from_fn(move || reader.as_mut()?.decode().ok())
}

/// Converts a time to milliseconds since 1970.
fn time_ms(time: AnyRef<'_>) -> Option<u64> {
    let since_1970 = match time.tag() {
        Tag::UtcTime => UtcTime::try_from(time).ok()?.to_unix_duration(),
        _ => GeneralizedTime::try_from(time).ok()?.to_unix_duration(),
    };
    u64::try_from(since_1970.as_millis()).ok()
}

#[cfg(test)]
mod tests {
    use super::*;
    use rcgen::{CertificateParams, KeyPair, date_time_ymd};
    use std::time::Duration;

    #[test]
    fn a_certificate_is_valid_only_within_its_period() {
        let key = KeyPair::generate().expect("the key should be generated");
        let mut params = CertificateParams::default();
        (params.not_before, params.not_after) = (date_time_ymd(2000, 1, 1), date_time_ymd(2010, 1, 1));
        let pem = params.self_signed(&key).expect("a certificate").pem();
        let in_year = |year: u64| check_validity(pem.as_bytes(), (year - 1970) * 366 * 86_400_000);
        assert!(matches!(in_year(1990), Err(OutsideValidity::NotYetValid(_))));
        assert_eq!(in_year(2005), Ok(()));
        // The certificate ends on day 14,610 since 1970.
        let warns = |day: u64| imminent_expiration(pem.as_bytes(), day * 86_400_000).is_some();
        assert_eq!([14_590, 14_600, 14_620].map(warns), [false, true, false]);
        assert!(matches!(in_year(2020), Err(OutsideValidity::Expired(_))));
    }

    #[test]
    fn both_time_formats_are_read() {
        let key = KeyPair::generate().expect("the key should be generated");
        for year in [1975, 2026, 2051] {
            let mut params = CertificateParams::default();
            params.not_before = date_time_ymd(year, 11, 23) + Duration::from_secs(45_296);
            let expected = u64::try_from(params.not_before.unix_timestamp() * 1_000).ok();
            let certificate = params
                .self_signed(&key)
                .expect("the certificate should be created");
            assert_eq!(not_before_ms(certificate.der()), expected);
        }
        assert_eq!(not_before_ms(&[0x30, 0x82, 1]), None);
    }
}
