//! A checksummed format for small state files, so that corruption is never mistaken for valid content.

/// The first line, which identifies the format.
const FIRST: &str = "sealed";

/// The result of decoding a file that should be checksummed.
#[derive(Debug, PartialEq, Eq)]
pub enum Sealed<'a> {
    /// The checksum matches.
    Whole(&'a str),
    /// The header is missing. The file was written by an older agent, or is corrupt.
    Plain(&'a [u8]),
    /// The header is present, but the checksum does not match.
    Damaged,
}

/// Encodes `text`, which must not contain a line break, between a header line and a checksum line.
#[must_use]
pub fn seal(text: &str) -> String {
    format!("{FIRST}\n{text}\n{:08x}\n", crc32c::crc32c(text.as_bytes()))
}

/// Decodes the output of [`seal`].
#[must_use]
pub fn open(bytes: &[u8]) -> Sealed<'_> {
    let Some(rest) = bytes.strip_prefix(FIRST.as_bytes()) else {
        return Sealed::Plain(bytes);
    };
    let whole = std::str::from_utf8(rest).ok().and_then(|rest| {
        let (text, sum) = rest.strip_prefix('\n')?.split_once('\n')?;
        let right = format!("{:08x}\n", crc32c::crc32c(text.as_bytes()));
        (sum == right).then_some(text)
    });
    whole.map_or(Sealed::Damaged, Sealed::Whole)
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn a_text_is_read_as_it_was_sealed_or_not_at_all(
            (text, found) in "[ -~]{0,60}".prop_flat_map(|text| {
                (Just(text.clone()), mangled::bytes(seal(&text).as_bytes()))
            }),
        ) {
            let sealed = seal(&text);
            prop_assert_eq!(open(sealed.as_bytes()), Sealed::Whole(text.as_str()));
            match open(&found) {
                Sealed::Whole(read) => prop_assert_eq!(read, text.as_str()),
                Sealed::Plain(_) | Sealed::Damaged => {}
            }
        }
    }
}
