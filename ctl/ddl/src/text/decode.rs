//! Decodes SQL files in UTF-8 or UTF-16.

use super::line_breaks;
use thiserror::Error;

/// The maximum file size in bytes. A larger file is a data dump rather than a schema change.
pub const BYTES_MAX: usize = 256 << 20;

/// The reason why a file could not be decoded as text.
#[derive(Debug, Error, PartialEq, Eq)]
pub enum Unreadable {
    #[error(
        "line {line}: byte {offset} ({byte:#04x}) is not valid UTF-8; save the file as UTF-8 (iconv -f LATIN1 -t UTF-8)"
    )]
    NotUtf8 { line: usize, offset: usize, byte: u8 },
    #[error(
        "line {line}: found a zero byte, so the file is not SQL text; convert a custom-format dump with pg_restore -f -"
    )]
    Binary { line: usize },
    #[error("the file has a UTF-16 byte order mark but is not valid UTF-16; save the file as UTF-8")]
    NotUtf16,
    #[error(
        "the file is larger than {} MB; if it is a dump, omit the data (pg_dump --schema-only)", BYTES_MAX >> 20
    )]
    TooLong,
}

impl Unreadable {
    /// Returns the 1-based line at which decoding failed.
    #[must_use]
    pub fn line(&self) -> usize {
        match self {
            Unreadable::NotUtf8 { line, .. } | Unreadable::Binary { line } => *line,
            Unreadable::NotUtf16 | Unreadable::TooLong => 1,
        }
    }
}

/// Decodes UTF-8 with or without a byte order mark, and UTF-16 with one.
///
/// # Errors
/// Fails if the input is too large, is in neither encoding, or contains a NUL character.
pub fn decode(bytes: &[u8]) -> Result<String, Unreadable> {
    if bytes.len() > BYTES_MAX {
        return Err(Unreadable::TooLong);
    }
    let text = match bytes {
        [0xef, 0xbb, 0xbf, rest @ ..] => utf8(rest)?,
        [0xff, 0xfe, rest @ ..] => utf16(rest, u16::from_le_bytes)?,
        [0xfe, 0xff, rest @ ..] => utf16(rest, u16::from_be_bytes)?,
        _ => utf8(bytes)?,
    };
    match text.find('\0') {
        Some(at) => Err(Unreadable::Binary {
            line: line_of(text.as_bytes(), at),
        }),
        None => Ok(text),
    }
}

fn utf8(bytes: &[u8]) -> Result<String, Unreadable> {
    match std::str::from_utf8(bytes) {
        Ok(text) => Ok(text.to_owned()),
        Err(error) => {
            let offset = error.valid_up_to();
            if bytes[..offset].contains(&0) {
                return Err(Unreadable::Binary {
                    line: line_of(bytes, offset),
                });
            }
            Err(Unreadable::NotUtf8 {
                line: line_of(bytes, offset),
                offset,
                byte: bytes.get(offset).copied().unwrap_or_default(),
            })
        }
    }
}

fn utf16(bytes: &[u8], unit: impl Fn([u8; 2]) -> u16) -> Result<String, Unreadable> {
    let (pairs, []) = bytes.as_chunks::<2>() else {
        return Err(Unreadable::NotUtf16);
    };
    let units: Vec<u16> = pairs.iter().copied().map(unit).collect();
    String::from_utf16(&units).map_err(|_| Unreadable::NotUtf16)
}

fn line_of(bytes: &[u8], offset: usize) -> usize {
    1 + line_breaks(bytes, 0..offset)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn decodes_utf8_and_utf16_and_rejects_other_input() {
        let utf16 = |order: fn(u16) -> [u8; 2], mark: [u8; 2]| -> Vec<u8> {
            mark.into_iter()
                .chain("SELECT 'ü';".encode_utf16().flat_map(order))
                .collect()
        };
        assert_eq!(decode(b"\xef\xbb\xbfSELECT 1").as_deref(), Ok("SELECT 1"));
        assert_eq!(
            decode(&utf16(u16::to_le_bytes, [0xff, 0xfe])).as_deref(),
            Ok("SELECT 'ü';")
        );
        assert_eq!(
            decode(&utf16(u16::to_be_bytes, [0xfe, 0xff])).as_deref(),
            Ok("SELECT 'ü';")
        );
        assert_eq!(decode(b"\xff\xfea"), Err(Unreadable::NotUtf16));
        assert_eq!(decode(b"SELECT 1;\n\0"), Err(Unreadable::Binary { line: 2 }));
        assert_eq!(
            decode(b"-- x\n-- y\nSELECT '\xfc';"),
            Err(Unreadable::NotUtf8 {
                line: 3,
                offset: 18,
                byte: 0xfc
            })
        );
    }
}
