//! Size limits for input, and single-line display of text from users. `docs/values.md` lists all limits.
//!
//! The limits apply to new input only. Stored data is read regardless of its size.

use std::fs::File;
use std::io::{self, Read};
use std::path::Path;

/// The maximum size of an input file, or of standard input.
pub const FILE_BYTES: usize = 16 << 20;
/// The maximum size of a name, reason or path.
pub const TEXT_BYTES: usize = 4 << 10;

/// Reads `input` to its end.
///
/// # Errors
/// The read fails, or the input exceeds [`FILE_BYTES`].
pub fn read_from(input: impl Read) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    input.take(FILE_BYTES as u64 + 1).read_to_end(&mut bytes)?;
    if bytes.len() > FILE_BYTES {
        let message = format!("input exceeds the size limit of {} MiB", FILE_BYTES >> 20);
        return Err(io::Error::new(io::ErrorKind::FileTooLarge, message));
    }
    Ok(bytes)
}

/// Reads `input` to its end as text.
///
/// # Errors
/// As [`read_from`], or the input is not UTF-8.
pub fn text_from(input: impl Read) -> io::Result<String> {
    io::read_to_string(read_from(input)?.as_slice())
}

/// Replaces [`std::fs::read`] for files that a user supplies. Pipes and devices are allowed.
///
/// # Errors
/// As [`read_from`].
pub fn read(path: impl AsRef<Path>) -> io::Result<Vec<u8>> {
    read_from(File::open(path)?)
}

/// Replaces [`std::fs::read_to_string`] for files that a user supplies.
///
/// # Errors
/// As [`text_from`].
pub fn read_to_string(path: impl AsRef<Path>) -> io::Result<String> {
    text_from(File::open(path)?)
}

/// Parses a command-line value that is stored without passing through `pgctl-agent`, so its size must be checked here.
///
/// # Errors
/// The value exceeds [`TEXT_BYTES`].
pub fn text_argument(text: &str) -> io::Result<String> {
    if text.len() > TEXT_BYTES {
        let message = format!("value exceeds the size limit of {} kB", TEXT_BYTES >> 10);
        return Err(io::Error::new(io::ErrorKind::InvalidInput, message));
    }
    Ok(text.to_owned())
}

/// Keeps at most `bytes` of `text`, and appends the number of omitted bytes.
#[must_use]
pub fn truncate(text: &str, bytes: usize) -> String {
    if text.len() <= bytes {
        return text.to_owned();
    }
    let mut end = bytes;
    while !text.is_char_boundary(end) {
        end -= 1;
    }
    format!("{}... ({} more bytes)", &text[..end], text.len() - end)
}

/// Escapes line breaks and control characters. Compact JSON keeps its meaning.
#[must_use]
pub fn one_line(text: &str) -> String {
    let mut line = String::with_capacity(text.len());
    for c in text.chars() {
        match c {
            '\n' => line.push_str("\\n"),
            '\t' => line.push_str("\\t"),
            c if c.is_control() || matches!(c, '\u{2028}' | '\u{2029}') => {
                line.push_str(&format!("\\u{:04x}", u32::from(c)));
            }
            c => line.push(c),
        }
    }
    line
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn endless_input_is_refused() {
        let error = read_to_string("/dev/zero").expect_err("endless input should be rejected");
        assert_eq!(error.kind(), io::ErrorKind::FileTooLarge);
        assert!(read_from(io::repeat(0).take(FILE_BYTES as u64)).is_ok());
    }

    #[test]
    fn truncation_keeps_whole_characters() {
        assert_eq!(truncate("aé", 3), "aé");
        assert_eq!(truncate("aé", 2), "a... (2 more bytes)");
    }

    #[test]
    fn every_line_break_is_escaped() {
        assert_eq!(one_line("é\r\n\u{85}\u{2028}"), "é\\u000d\\n\\u0085\\u2028");
    }
}
