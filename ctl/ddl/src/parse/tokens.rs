//! The tokens of a statement.

use crate::model::identifier;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SqlTokenKind {
    /// A keyword or an unquoted identifier.
    Plain,
    /// A quoted identifier, such as `"Name"`.
    Quoted,
    String,
    Number,
    Symbol,
}

#[derive(Debug, Clone)]
pub struct SqlToken<'a> {
    pub text: &'a str,
    /// For an identifier, the name as PostgreSQL stores it. For other tokens, the text in lowercase.
    pub folded: String,
    pub kind: SqlTokenKind,
    /// The byte offset in the statement.
    pub start: usize,
}

impl<'a> SqlToken<'a> {
    pub fn new(text: &'a str, start: usize) -> SqlToken<'a> {
        let first = text.chars().next().unwrap_or(' ');
        let kind = match first {
            '"' => SqlTokenKind::Quoted,
            '\'' | '$' => SqlTokenKind::String,
            'e' | 'E' | 'b' | 'B' | 'x' | 'X' | 'n' | 'N' if text[1..].starts_with('\'') => {
                SqlTokenKind::String
            }
            'u' | 'U' if text[1..].starts_with("&'") => SqlTokenKind::String,
            'u' | 'U' if text[1..].starts_with("&\"") => SqlTokenKind::Quoted,
            c if c.is_ascii_digit() => SqlTokenKind::Number,
            c if identifier::is_start(c) => SqlTokenKind::Plain,
            _ => SqlTokenKind::Symbol,
        };
        let folded = match kind {
            SqlTokenKind::Plain | SqlTokenKind::Quoted => identifier::fold(text),
            _ => text.to_ascii_lowercase(),
        };
        SqlToken {
            text,
            folded,
            kind,
            start,
        }
    }

    pub fn end(&self) -> usize {
        self.start + self.text.len()
    }

    /// Returns whether the token is the unquoted word or symbol `what`, which must be lowercase.
    pub fn is(&self, what: &str) -> bool {
        matches!(self.kind, SqlTokenKind::Plain | SqlTokenKind::Symbol) && self.folded == what
    }

    pub fn is_name(&self) -> bool {
        matches!(self.kind, SqlTokenKind::Plain | SqlTokenKind::Quoted)
    }
}
