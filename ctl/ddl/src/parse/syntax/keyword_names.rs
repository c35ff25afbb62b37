//! Works around a fault of squawk, the third-party parser: it treats some words as keywords that the server accepts as
//! names, as in `exclude boolean` or `WHERE current`.
//!
//! Such a word is *masked*, that is, replaced with a run of `x`, and the statement is parsed again. The mask has the
//! word's length, so all token offsets stay valid.

use crate::model::is_reserved;
use squawk_syntax::SourceFile;
use std::ops::Range;

/// The maximum number of keywords per statement that are retried as identifiers.
const MAX_KEYWORD_RETRIES: usize = 16;

/// Retries a failed parse, treating the word at or before each error as an identifier.
pub(super) fn reparse_keywords_as_names(sql: &str) -> Option<squawk_syntax::Parse<SourceFile>> {
    let mut patched = sql.to_owned();
    for _ in 0..MAX_KEYWORD_RETRIES {
        let parse = SourceFile::parse(&patched);
        let Some(error_offset) = first_error_offset(&parse) else {
            return Some(parse);
        };
        patched = mask_keyword_near(&patched, error_offset)?;
    }
    None
}

fn first_error_offset(parse: &squawk_syntax::Parse<SourceFile>) -> Option<usize> {
    let errors = parse.errors();
    errors.first().map(|error| usize::from(error.range().start()))
}

/// Replaces the word at an error, or else the word before it, with a run of `x`. Returns the first result that removes
/// the error or moves it forward.
fn mask_keyword_near(sql: &str, error_offset: usize) -> Option<String> {
    let at = error_offset.min(sql.len());
    let end_of_previous_word = sql.get(..at)?.trim_end().len();
    let candidates = [
        word_at(sql, at),
        word_at(sql, end_of_previous_word.checked_sub(1)?),
    ];
    for Range { start: from, end: to } in candidates.into_iter().flatten() {
        let word = sql[from..to].to_ascii_lowercase();
        let is_already_masked = word.bytes().all(|byte| byte == b'x');
        // The server does not accept a reserved word as a name either.
        if is_reserved(&word) || is_already_masked {
            continue;
        }
        let masked = format!("{}{}{}", &sql[..from], "x".repeat(to - from), &sql[to..]);
        if first_error_offset(&SourceFile::parse(&masked)).is_none_or(|next| next > error_offset) {
            return Some(masked);
        }
    }
    None
}

/// Returns the byte range of the unquoted word at offset `at`.
fn word_at(sql: &str, at: usize) -> Option<Range<usize>> {
    let is_word = |byte: &u8| byte.is_ascii_alphanumeric() || *byte == b'_';
    let bytes = sql.as_bytes();
    if !bytes.get(at).is_some_and(is_word) {
        return None;
    }
    let from = bytes[..at]
        .iter()
        .rposition(|byte| !is_word(byte))
        .map_or(0, |end| end + 1);
    let to = bytes[at..]
        .iter()
        .position(|byte| !is_word(byte))
        .map_or(bytes.len(), |end| at + end);
    let is_quoted = matches!(bytes[..from].last(), Some(b'"' | b'\'' | b'$'));
    let is_number = bytes[from].is_ascii_digit();
    if is_quoted || is_number {
        return None;
    }
    (sql.is_char_boundary(from) && sql.is_char_boundary(to)).then_some(from..to)
}
