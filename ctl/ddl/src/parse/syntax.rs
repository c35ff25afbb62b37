//! The only interface to squawk, a third-party PostgreSQL parser that is pinned to an exact version. It was chosen
//! because it supports most of the grammar of PostgreSQL 19 and tolerates errors.
//!
//! This module checks a statement's syntax and returns its tokens. It also accepts two kinds of valid statement that
//! squawk rejects: those with newer syntax, and those that use certain keywords as names.

mod keyword_names;

use super::first_lookalike;
use super::newer_syntax::stand_in;
use super::tokens::{SqlToken, SqlTokenKind};
use crate::model::identifier;
use crate::text::line_breaks;
use keyword_names::reparse_keywords_as_names;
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

/// Returns whether `sql` is a valid statement of a kind that the parser does not know yet. `stand_in` rewrites such a
/// statement in older syntax, which the parser can check.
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
        let starts_word = is_word_byte && !in_word;
        let is_punctuation = !is_word_byte && !byte.is_ascii_whitespace();
        if starts_word || is_punctuation {
            count += 1;
        }
        in_word = is_word_byte;
    }
    count
}

/// Returns whether `sql` contains `:name`, `:'name'` or `:"name"`, as opposed to a `::cast`.
fn has_psql_variable(sql: &str) -> bool {
    sql.match_indices(':').any(|(at, _)| {
        let is_cast = sql[..at].ends_with(':');
        let starts_name = |c: char| c.is_ascii_alphabetic() || matches!(c, '\'' | '"' | '{');
        !is_cast && sql[at + 1..].starts_with(starts_name)
    })
}
