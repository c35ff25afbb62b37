//! Parses scripts into the statement model.
//!
//! Only `syntax.rs` uses the squawk parser. It checks that a statement is valid PostgreSQL syntax and returns its
//! tokens. The other modules build the model from those tokens.

mod alter;
mod calls;
mod column;
mod constraint;
mod create;
mod lookalikes;
mod names;
mod other;
mod pieces;
mod statement;
mod syntax;
mod words;

pub(crate) use lookalikes::first_lookalike;
pub use pieces::{
    IndexParts, KeyParts, Subquery, UpdateParts, at_one_time, concurrently, index_parts, key_parts,
    update_parts, without_if_not_exists,
};
pub(crate) use words::{Word, WordKind};

use crate::model::{Act, Statement};
use crate::text::{Comment, Piece, PieceKind, forward, split};

/// A parsed script.
#[derive(Debug, Clone)]
pub struct Script {
    pub statements: Vec<Statement>,
    /// For each statement, the line and text of its comments, which may contain suppressions.
    pub comments: Vec<Vec<(usize, String)>>,
    /// The lines at which down migration sections begin. Those sections are not parsed.
    pub backwards: Vec<usize>,
}

/// Parses a script. A statement that cannot be parsed becomes an `Act::Unread`.
#[must_use]
pub fn script(text: &str) -> Script {
    let mut statements = Vec::new();
    let mut comments = Vec::new();
    let (text, backwards) = forward(text);
    for piece in split(&text) {
        comments.push(own(&piece.comments));
        statements.push(statement(&piece));
    }
    Script {
        statements,
        comments,
        backwards,
    }
}

/// Calls `read` with the tokens of the fragment `text`. Returns `None` unless `before` followed by `text` is a valid
/// statement.
pub(crate) fn with_words<T>(before: &str, text: &str, read: impl FnOnce(&[Word<'_>]) -> T) -> Option<T> {
    let sql = format!("{before}{text}");
    let words = syntax::words(&sql).ok()?;
    let first = words.iter().position(|word| word.start >= before.len())?;
    Some(read(&words[first..]))
}

/// The statement up to its last token, so that an appended semicolon does not become part of a comment.
pub(crate) fn without_trailing_comment(sql: &str) -> &str {
    let end = with_words("", sql, |words| words.last().map(Word::end)).flatten();
    &sql[..end.unwrap_or(sql.len())]
}

fn own(comments: &[Comment<'_>]) -> Vec<(usize, String)> {
    comments
        .iter()
        .map(|comment| (comment.line, comment.text.to_owned()))
        .collect()
}

fn parse(sql: &str) -> Result<Act, syntax::Trouble> {
    let words = syntax::words(sql)?;
    let act = statement::read(sql, &words);
    if lookalikes::hides_column_type(&act, &words) {
        return Err(syntax::trouble(sql, sql.len(), "column has no data type"));
    }
    Ok(act)
}

fn statement(piece: &Piece<'_>) -> Statement {
    let act = match piece.kind {
        PieceKind::Meta => Act::Meta(piece.text.split_whitespace().next().unwrap_or("\\").to_owned()),
        PieceKind::Unended(what) => Act::Unread {
            line: piece.line,
            reason: format!("unterminated {what}; the rest of the file was not read"),
        },
        PieceKind::Sql => match parse(piece.text) {
            Ok(act) => act,
            Err(trouble) => Act::Unread {
                line: piece.line + trouble.line_offset,
                reason: trouble.reason,
            },
        },
    };
    Statement {
        line: piece.line,
        start: piece.start,
        end: piece.end,
        sql: piece.text.to_owned(),
        act,
    }
}
