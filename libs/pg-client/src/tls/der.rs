//! Reads the DER encoding of certificates.

/// Splits DER input into the content of its first element and the remaining bytes.
pub(crate) fn element(der: &[u8]) -> Option<(&[u8], &[u8])> {
    /// Marks a DER length in long form, whose low bits give the number of length bytes.
    const LONG: u8 = 0x80;
    let (first, rest) = der.get(1..)?.split_first()?;
    let (length, rest) = match first & LONG {
        0 => (usize::from(*first), rest),
        _ => {
            let (bytes, rest) = rest.split_at_checked(usize::from(first & !LONG))?;
            let length = bytes.iter().try_fold(0_usize, |length, byte| {
                Some(length.checked_mul(256)? + usize::from(*byte))
            })?;
            (length, rest)
        }
    };
    rest.split_at_checked(length)
}
