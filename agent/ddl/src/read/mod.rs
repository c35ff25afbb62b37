//! From text to the model. `syntax.rs` is all that knows the parser (squawk's); it says whether a statement is
//! PostgreSQL's grammar and gives its words, and the other files read the words.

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

/// A script, read.
#[derive(Debug, Clone)]
pub struct Script {
    pub statements: Vec<Statement>,
    /// For each statement its comments, in which suppressions are written: line and text.
    pub comments: Vec<Vec<(usize, String)>>,
    /// The lines on which it begins to take the migration back; what stands there is no part of it.
    pub backwards: Vec<usize>,
}

/// Reads a script. Whatever cannot be read becomes a statement that says so.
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

/// Reads the words of `text`, which makes a statement with `before` in front of it; `None` where it does not.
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
