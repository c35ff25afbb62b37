//! Parses scripts into the statement model.
//!
//! Only `syntax.rs` uses the third-party squawk parser, which checks that a statement is valid PostgreSQL syntax and
//! returns its tokens. The other modules build the model from those tokens.

mod alter;
mod calls;
mod column;
mod constraint;
mod create;
mod cursor;
mod fragments;
mod index_names;
mod lookalikes;
mod names;
mod newer_syntax;
mod other;
mod statement;
mod syntax;
mod tokens;

pub use fragments::{
    IndexParts, KeyParts, UpdateParts, index_parts, insert_concurrently, key_parts, pin_current_time,
    update_parts, without_if_not_exists,
};
pub(crate) use index_names::key_names;
pub(crate) use lookalikes::first_lookalike;
pub(crate) use tokens::{SqlToken, SqlTokenKind};

use crate::model::{Statement, StatementKind};
use crate::text::{Comment, Segment, SegmentKind, split, strip_down_sections};

/// A parsed script.
#[derive(Debug, Clone)]
pub struct Script {
    pub statements: Vec<Statement>,
    /// For each statement, the line and text of its comments, which may contain suppressions.
    pub comments: Vec<Vec<(usize, String)>>,
    /// The lines at which down migration sections (the SQL that reverts a migration) begin. Those sections are not
    /// parsed.
    pub down_sections: Vec<usize>,
}

/// Parses a script. A statement that cannot be parsed becomes a `StatementKind::Unparsed`.
#[must_use]
pub fn script(text: &str) -> Script {
    let (text, down_sections) = strip_down_sections(text);
    all_statements(&text, down_sections)
}

/// Parses a script whose down sections are already removed.
pub(crate) fn all_statements(text: &str, down_sections: Vec<usize>) -> Script {
    let mut statements = Vec::new();
    let mut comments = Vec::new();
    for piece in split(text) {
        comments.push(owned_comments(&piece.comments));
        statements.push(statement(&piece));
    }
    Script {
        statements,
        comments,
        down_sections,
    }
}

/// Calls `read` with the tokens of the fragment `text`. Returns `None` unless `before` followed by `text` is a valid
/// statement.
pub(crate) fn with_tokens<T>(before: &str, text: &str, read: impl FnOnce(&[SqlToken<'_>]) -> T) -> Option<T> {
    let sql = format!("{before}{text}");
    let tokens = syntax::tokens(&sql).ok()?;
    let first = tokens.iter().position(|token| token.start >= before.len())?;
    Some(read(&tokens[first..]))
}

/// The statement up to its last token, so that an appended semicolon does not become part of a comment.
pub(crate) fn without_trailing_comment(sql: &str) -> &str {
    let end = with_tokens("", sql, |tokens| tokens.last().map(SqlToken::end)).flatten();
    &sql[..end.unwrap_or(sql.len())]
}

fn owned_comments(comments: &[Comment<'_>]) -> Vec<(usize, String)> {
    comments
        .iter()
        .map(|comment| (comment.line, comment.text.to_owned()))
        .collect()
}

fn parse(sql: &str) -> Result<StatementKind, syntax::ParseError> {
    let tokens = syntax::tokens(sql)?;
    let kind = statement::read(sql, &tokens);
    if lookalikes::hides_column_type(&kind, &tokens) {
        return Err(syntax::parse_error(sql, sql.len(), "column has no data type"));
    }
    Ok(kind)
}

fn statement(piece: &Segment<'_>) -> Statement {
    let kind = match piece.kind {
        SegmentKind::PsqlCommand => {
            StatementKind::PsqlCommand(piece.text.split_whitespace().next().unwrap_or("\\").to_owned())
        }
        SegmentKind::Unterminated(what) => StatementKind::Unparsed {
            line: piece.line,
            reason: format!("unterminated {what}; the rest of the file was not read"),
        },
        SegmentKind::Sql => match parse(piece.text) {
            Ok(kind) => kind,
            Err(error) => StatementKind::Unparsed {
                line: piece.line + error.line_offset,
                reason: error.reason,
            },
        },
    };
    Statement {
        line: piece.line,
        start: piece.start,
        end: piece.end,
        sql: piece.text.to_owned(),
        kind,
    }
}
