//! Parses names, name lists and string literals.
//!
//! The parsers build on three methods of `Cursor`: `at` tests for keywords at the current token, `eat` also consumes
//! them, and `parens` consumes a parenthesized group, if there is one, and returns its contents.

mod from_clause;
mod types;

use super::cursor::Cursor;
use super::tokens::SqlTokenKind;
use crate::model::Name;

impl Cursor<'_, '_> {
    /// Consumes one identifier and returns it case-folded.
    pub fn ident(&mut self) -> Option<String> {
        let word = self.peek()?;
        if !word.is_name() {
            return None;
        }
        self.next();
        Some(word.folded.clone())
    }

    /// Parses an optionally schema-qualified name. A database qualifier is discarded.
    pub fn name(&mut self) -> Option<Name> {
        let mut parts = vec![self.ident()?];
        while self.at(".") {
            self.next();
            match self.ident() {
                Some(part) => parts.push(part),
                None => break,
            }
        }
        let name = parts.pop()?;
        Some(Name::new(parts.pop(), name))
    }

    /// Parses a table reference such as `ONLY t`, `ONLY (t)` or `t *`. Also returns whether ONLY was present.
    pub fn table(&mut self) -> Option<(Name, bool)> {
        let only = self.eat("only");
        let parens = only && self.eat("(");
        let name = self.name()?;
        if parens {
            self.eat(")");
        }
        self.eat("*");
        Some((name, only))
    }

    /// Parses a comma-separated list of names, up to the first token that is not part of one.
    pub fn names(&mut self) -> Vec<Name> {
        let mut names = Vec::new();
        while let Some((name, _)) = self.table() {
            names.push(name);
            self.parens();
            if !self.eat(",") {
                break;
            }
        }
        names
    }

    /// Parses a list such as `(a, b)` and returns its plain column names.
    pub fn columns(&mut self) -> Vec<String> {
        let inner = self.parens();
        self.subcursor(inner)
            .list()
            .into_iter()
            .filter_map(|mut part| part.ident())
            .collect()
    }

    /// Returns the unquoted string literals among the remaining tokens.
    pub fn strings(&self) -> Vec<String> {
        self.rest()
            .iter()
            .filter(|word| word.kind == SqlTokenKind::String)
            .map(|word| unquoted(word.text))
            .collect()
    }
}

/// The text of a plain string literal.
pub fn unquoted(literal: &str) -> String {
    literal
        .trim_start_matches(['e', 'E'])
        .trim_matches('\'')
        .replace("''", "'")
}
