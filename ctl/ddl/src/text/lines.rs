//! Line endings. PostgreSQL accepts LF, CRLF and CR, also mixed in one script.

use std::ops::Range;

/// The characters that end a line, and with it a `--` comment.
pub const NEWLINE: [char; 2] = ['\n', '\r'];

/// Whether `at` is the last byte of a line ending.
fn ends_line(bytes: &[u8], at: usize) -> bool {
    bytes[at] == b'\n' || (bytes[at] == b'\r' && bytes.get(at + 1) != Some(&b'\n'))
}

/// The number of lines that end within `range`.
pub fn line_breaks(bytes: &[u8], range: Range<usize>) -> usize {
    range.filter(|at| ends_line(bytes, *at)).count()
}

/// The lines of `text`, each with its line ending.
pub fn lines(mut text: &str) -> impl Iterator<Item = &str> {
    std::iter::from_fn(move || {
        let last = (0..text.len()).find(|at| ends_line(text.as_bytes(), *at));
        let (line, rest) = text.split_at(last.map_or(text.len(), |at| at + 1));
        text = rest;
        (!line.is_empty()).then_some(line)
    })
}

/// The ending of the first line, or LF if it has none.
pub fn line_ending(text: &str) -> &str {
    let first = lines(text).next().unwrap_or_default();
    first.find(NEWLINE).map_or("\n", |at| &first[at..])
}
