//! The only interface to squawk, a third-party PostgreSQL parser that is pinned to an exact version. It was chosen
//! because it supports most of the grammar of PostgreSQL 19 and tolerates errors.

use super::first_lookalike;
use super::newer_syntax::stand_in;
use super::tokens::{SqlToken, SqlTokenKind};
use crate::model::{identifier, is_reserved};
use crate::text::line_breaks;
use squawk_syntax::{SourceFile, SyntaxKind};

/// The maximum number of tokens passed to the parser. The parser recurses once per nesting level, and each token could
/// open a level.
const MAX_TOKENS: usize = 20_000;
/// The maximum length in bytes of a statement passed to the parser.
const MAX_STATEMENT_BYTES: usize = 1 << 20;

/// The reason why a statement could not be parsed. `line_offset` is the 0-based line within the statement.
pub struct ParseError {
    pub line_offset: usize,
    pub reason: String,
}

/// Checks the syntax of a statement and returns its tokens.
pub fn tokens(sql: &str) -> Result<Vec<SqlToken<'_>>, ParseError> {
    if sql.len() > MAX_STATEMENT_BYTES || estimate_token_count(sql) > MAX_TOKENS {
        return Err(ParseError {
            line_offset: 0,
            reason: format!(
                "statement is too long to analyze: the limit is {MAX_TOKENS} tokens or {} MB",
                MAX_STATEMENT_BYTES >> 20
            ),
        });
    }
    // The parser skips a leading byte order mark, as left by concatenating files. The server does not.
    if sql.starts_with('\u{feff}') {
        return Err(parse_error(sql, 0, "syntax error"));
    }
    let parse = parse_leniently(sql)?;
    let tokens = tokens_of(sql, &parse);
    if tokens.iter().all(|word| word.kind == SqlTokenKind::Symbol) {
        return Err(ParseError {
            line_offset: 0,
            reason: "not an SQL statement".to_owned(),
        });
    }
    Ok(tokens)
}

/// Parses `sql`, and also accepts the valid statements that the parser wrongly rejects.
fn parse_leniently(sql: &str) -> Result<squawk_syntax::Parse<SourceFile>, ParseError> {
    let parse = SourceFile::parse(sql);
    if parse.errors().is_empty() || is_newer_syntax(sql, &parse) {
        return Ok(parse);
    }
    if let Some(reparsed) = reparse_keywords_as_names(sql) {
        return Ok(reparsed);
    }
    let errors = parse.errors();
    let (at, message) = errors.first().map_or((0, ""), |error| {
        (usize::from(error.range().start()), error.message())
    });
    Err(parse_error(sql, at.min(sql.len()), message))
}

/// Returns whether `sql` is a valid statement of a kind that the parser does not know yet.
fn is_newer_syntax(sql: &str, parse: &squawk_syntax::Parse<SourceFile>) -> bool {
    stand_in(sql, &tokens_of(sql, parse)).is_some_and(|older| SourceFile::parse(&older).errors().is_empty())
}

/// Returns the tokens without white space and comments. The tree has all of them even after an error.
fn tokens_of<'a>(sql: &'a str, parse: &squawk_syntax::Parse<SourceFile>) -> Vec<SqlToken<'a>> {
    let mut tokens = Vec::new();
    for token in parse
        .syntax_node()
        .descendants_with_tokens()
        .filter_map(squawk_syntax::SyntaxElement::into_token)
    {
        if matches!(token.kind(), SyntaxKind::WHITESPACE | SyntaxKind::COMMENT) {
            continue;
        }
        let start = usize::from(token.text_range().start());
        let end = usize::from(token.text_range().end());
        if let Some(text) = sql.get(start..end) {
            tokens.push(SqlToken::new(text, start));
            merge_uescape(sql, &mut tokens);
        }
    }
    tokens
}

/// Merges a trailing `U&"name" UESCAPE 'c'` into one identifier.
fn merge_uescape<'a>(sql: &'a str, tokens: &mut Vec<SqlToken<'a>>) {
    if let [.., name, keyword, literal] = tokens.as_mut_slice()
        && name.kind == SqlTokenKind::Quoted
        && keyword.is("uescape")
        && literal.kind == SqlTokenKind::String
        // The escape character is the one before the literal's closing quote.
        && let Some(escape) = literal.text.chars().nth_back(1)
    {
        name.folded = identifier::fold_with_escape(name.text, escape);
        name.text = &sql[name.start..literal.end()];
        tokens.truncate(tokens.len() - 2);
    }
}

/// The maximum number of keywords per statement that are retried as identifiers.
const MAX_KEYWORD_RETRIES: usize = 16;

/// Retries a failed parse, treating the word at or before each error as an identifier.
///
/// The parser treats some words as keywords that the server accepts as names, as in `exclude boolean` or `WHERE
/// current`. The placeholder has the same length, so all token offsets stay valid.
fn reparse_keywords_as_names(sql: &str) -> Option<squawk_syntax::Parse<SourceFile>> {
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
    for (from, to) in candidates.into_iter().flatten() {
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
fn word_at(sql: &str, at: usize) -> Option<(usize, usize)> {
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
    let is_quoted_or_number =
        from > 0 && matches!(bytes[from - 1], b'"' | b'\'' | b'$') || bytes[from].is_ascii_digit();
    (!is_quoted_or_number && sql.is_char_boundary(from) && sql.is_char_boundary(to)).then_some((from, to))
}

/// Builds the error for byte offset `at`. It adds a hint if the statement contains a psql variable or a character that
/// only looks like SQL punctuation or whitespace.
pub fn parse_error(sql: &str, at: usize, message: &str) -> ParseError {
    let line_offset = line_breaks(sql.as_bytes(), 0..at);
    let near: String = sql
        .get(at..)
        .unwrap_or_default()
        .trim_start()
        .chars()
        .take_while(|c| !c.is_whitespace())
        .take(40)
        .collect();
    let mut reason = message.to_owned();
    if !near.is_empty() {
        reason.push_str(&format!(" (near {near})"));
    }
    if has_psql_variable(sql) {
        reason.push_str("; psql :variables are not substituted, so lint the SQL that psql would send");
    }
    match first_lookalike(sql) {
        Some((line_offset, cause)) => ParseError {
            line_offset,
            reason: format!("{reason}; {cause}"),
        },
        None => ParseError { line_offset, reason },
    }
}

/// Counts the words and punctuation bytes, without running the lexer.
fn estimate_token_count(sql: &str) -> usize {
    let mut count = 0;
    let mut in_word = false;
    for byte in sql.bytes() {
        let is_word_byte = byte.is_ascii_alphanumeric() || byte == b'_' || byte >= 0x80;
        if (is_word_byte && !in_word) || (!is_word_byte && !byte.is_ascii_whitespace()) {
            count += 1;
        }
        in_word = is_word_byte;
    }
    count
}

/// Returns whether `sql` contains `:name`, `:'name'` or `:"name"`, as opposed to a `::cast`.
fn has_psql_variable(sql: &str) -> bool {
    let bytes = sql.as_bytes();
    bytes.windows(2).enumerate().any(|(at, pair)| {
        pair[0] == b':'
            && (pair[1].is_ascii_alphabetic() || matches!(pair[1], b'\'' | b'"' | b'{'))
            && (at == 0 || bytes[at - 1] != b':')
    })
}
