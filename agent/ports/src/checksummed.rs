//! A checksummed format for small state files, so that corruption is never mistaken for valid content.

/// The first line, which identifies the format.
const HEADER: &str = "sealed";

/// The result of decoding a file that should be checksummed.
#[derive(Debug, PartialEq, Eq)]
pub enum Checksummed<'a> {
    /// The checksum matches.
    Valid(&'a str),
    /// The header is missing. The file was written by an older agent, or is corrupt.
    Plain(&'a [u8]),
    /// The header is present, but the checksum does not match.
    Damaged,
}

/// Encodes `text`, which must not contain a line break, between a header line and a checksum line.
#[must_use]
pub fn encode(text: &str) -> String {
    format!("{HEADER}\n{text}\n{:08x}\n", crc32c::crc32c(text.as_bytes()))
}

/// Decodes the output of [`encode`].
#[must_use]
pub fn decode(bytes: &[u8]) -> Checksummed<'_> {
    let Some(rest) = bytes.strip_prefix(HEADER.as_bytes()) else {
        return Checksummed::Plain(bytes);
    };
    let verified = std::str::from_utf8(rest).ok().and_then(|rest| {
        let (text, checksum) = rest.strip_prefix('\n')?.split_once('\n')?;
        let expected = format!("{:08x}\n", crc32c::crc32c(text.as_bytes()));
        (checksum == expected).then_some(text)
    });
    verified.map_or(Checksummed::Damaged, Checksummed::Valid)
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn corruption_is_never_decoded_as_other_text(
            (text, found) in "[ -~]{0,60}".prop_flat_map(|text| {
                (Just(text.clone()), mangled::bytes(encode(&text).as_bytes()))
            }),
        ) {
            let encoded = encode(&text);
            prop_assert_eq!(decode(encoded.as_bytes()), Checksummed::Valid(text.as_str()));
            match decode(&found) {
                Checksummed::Valid(read) => prop_assert_eq!(read, text.as_str()),
                Checksummed::Plain(_) | Checksummed::Damaged => {}
            }
        }
    }
}
