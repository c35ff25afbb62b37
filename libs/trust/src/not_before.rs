//! Reads `notBefore` from an X.509 version 3 certificate (RFC 5280, section 4.1). webpki does not expose it.

use jiff::civil::{DateTime, date};

/// Splits off the first DER element. Returns its content and the remaining bytes.
fn element(der: &[u8]) -> Option<(&[u8], &[u8])> {
    // After the tag, the length is one byte below 0x80, or 0x81 or 0x82 followed by one or two length bytes.
    match der {
        [_, length @ 0..=0x7f, rest @ ..] | [_, 0x81, length, rest @ ..] => {
            rest.split_at_checked(usize::from(*length))
        }
        [_, 0x82, high, low, rest @ ..] => {
            rest.split_at_checked(usize::from(u16::from_be_bytes([*high, *low])))
        }
        _ => None,
    }
}

/// The start of the validity period, in milliseconds since 1970.
pub(crate) fn unix_ms(certificate: &[u8]) -> Option<u64> {
    let mut fields = element(element(certificate)?.0)?.0;
    // Skip the version, serial number, signature algorithm and issuer.
    for _ in 0..4 {
        fields = element(fields)?.1;
    }
    let time = std::str::from_utf8(element(element(fields)?.0)?.0).ok()?;
    // The year is followed by MMDDHHMMSSZ.
    let (year, rest) = time.split_at_checked(time.len().checked_sub(11)?)?;
    let year = match (year.len(), year.parse::<i16>().ok()?) {
        (2, year @ 0..=49) => 2000 + year,
        (2, year) => 1900 + year,
        (_, year) => year,
    };
    let part = |at: usize| rest.get(at..at + 2)?.parse::<i8>().ok();
    let time = DateTime::new(year, part(0)?, part(2)?, part(4)?, part(6)?, part(8)?, 0).ok()?;
    u64::try_from(time.duration_since(date(1970, 1, 1).at(0, 0, 0, 0)).as_millis()).ok()
}

#[cfg(test)]
mod tests {
    use super::*;
    use rcgen::{CertificateParams, KeyPair, date_time_ymd};
    use std::time::Duration;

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
            assert_eq!(unix_ms(certificate.der()), expected);
        }
        assert_eq!(unix_ms(&[0x30, 0x82, 1]), None);
    }
}
