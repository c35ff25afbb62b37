//! The tokens of a statement, and a cursor over them.

use super::calls::calls;
use crate::model::{Expr, identifier};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum WordKind {
    /// A keyword or an unquoted identifier.
    Plain,
    /// A quoted identifier, such as `"Name"`.
    Quoted,
    String,
    Number,
    Symbol,
}

#[derive(Debug, Clone)]
pub struct Word<'a> {
    pub text: &'a str,
    /// For an identifier, the name as PostgreSQL stores it. For other tokens, the text in lowercase.
    pub folded: String,
    pub kind: WordKind,
    /// The byte offset in the statement.
    pub start: usize,
}

impl<'a> Word<'a> {
    pub fn new(text: &'a str, start: usize) -> Word<'a> {
        let first = text.chars().next().unwrap_or(' ');
        let kind = match first {
            '"' => WordKind::Quoted,
            '\'' | '$' => WordKind::String,
            'e' | 'E' | 'b' | 'B' | 'x' | 'X' | 'n' | 'N' if text[1..].starts_with('\'') => WordKind::String,
            'u' | 'U' if text[1..].starts_with("&'") => WordKind::String,
            'u' | 'U' if text[1..].starts_with("&\"") => WordKind::Quoted,
            c if c.is_ascii_digit() => WordKind::Number,
            c if identifier::is_start(c) => WordKind::Plain,
            _ => WordKind::Symbol,
        };
        let folded = match kind {
            WordKind::Plain | WordKind::Quoted => identifier::fold(text),
            _ => text.to_ascii_lowercase(),
        };
        Word {
            text,
            folded,
            kind,
            start,
        }
    }

    pub fn end(&self) -> usize {
        self.start + self.text.len()
    }

    pub fn is(&self, what: &str) -> bool {
        matches!(self.kind, WordKind::Plain | WordKind::Symbol) && self.folded == what
    }

    pub fn is_name(&self) -> bool {
        matches!(self.kind, WordKind::Plain | WordKind::Quoted)
    }
}

/// A position in a slice of a statement's tokens.
#[derive(Clone, Copy)]
pub struct Cursor<'w, 'a> {
    sql: &'a str,
    words: &'w [Word<'a>],
    at: usize,
}

impl<'w, 'a> Cursor<'w, 'a> {
    pub fn new(sql: &'a str, words: &'w [Word<'a>]) -> Cursor<'w, 'a> {
        Cursor { sql, words, at: 0 }
    }

    /// Returns a new cursor over a slice of the same statement's tokens.
    pub fn over(&self, words: &'w [Word<'a>]) -> Cursor<'w, 'a> {
        Cursor {
            sql: self.sql,
            words,
            at: 0,
        }
    }

    pub fn done(&self) -> bool {
        self.at >= self.words.len()
    }

    pub fn peek(&self) -> Option<&'w Word<'a>> {
        self.words.get(self.at)
    }

    pub fn rest(&self) -> &'w [Word<'a>] {
        self.words.get(self.at..).unwrap_or_default()
    }

    pub fn next(&mut self) -> Option<&'w Word<'a>> {
        let word = self.words.get(self.at);
        self.at += usize::from(word.is_some());
        word
    }

    /// Returns whether the next tokens match the space-separated sequence.
    pub fn at(&self, words: &str) -> bool {
        words
            .split(' ')
            .enumerate()
            .all(|(ahead, word)| self.words.get(self.at + ahead).is_some_and(|next| next.is(word)))
    }

    /// Consumes the space-separated sequence if it comes next.
    pub fn eat(&mut self, words: &str) -> bool {
        let found = self.at(words);
        if found {
            self.at += words.split(' ').count();
        }
        found
    }

    /// Consumes the first alternative that matches.
    pub fn eat_any(&mut self, alternatives: &[&str]) -> bool {
        alternatives.iter().any(|words| self.eat(words))
    }

    /// Consumes and returns the tokens before the first of `stops` that is outside parentheses.
    pub fn until(&mut self, stops: &[&str]) -> &'w [Word<'a>] {
        let begin = self.at;
        while !self.done() && !stops.iter().any(|stop| self.at(stop)) {
            self.step_over();
        }
        &self.words[begin..self.at]
    }

    /// Consumes one token or a whole parenthesized group.
    pub fn step_over(&mut self) {
        if self.at("(") {
            self.parens();
        } else {
            self.next();
        }
    }

    /// Consumes a parenthesized group and returns its contents. Returns an empty slice if the next token is not `(`.
    pub fn parens(&mut self) -> &'w [Word<'a>] {
        if !self.at("(") {
            return &[];
        }
        let begin = self.at + 1;
        let mut depth = 0_usize;
        while let Some(word) = self.next() {
            if word.is("(") {
                depth += 1;
            } else if word.is(")") {
                depth -= 1;
                if depth == 0 {
                    return &self.words[begin..self.at - 1];
                }
            }
        }
        &self.words[begin.min(self.at)..self.at]
    }

    /// Splits the remaining tokens at commas outside parentheses.
    pub fn list(&self) -> Vec<Cursor<'w, 'a>> {
        let mut parts = Vec::new();
        let mut rest = *self;
        while !rest.done() {
            let part = rest.until(&[","]);
            rest.eat(",");
            parts.push(self.over(part));
        }
        parts
    }

    /// Returns the source text that the tokens span.
    pub fn text(&self, words: &[Word<'a>]) -> String {
        match (words.first(), words.last()) {
            (Some(first), Some(last)) => self
                .sql
                .get(first.start..last.end())
                .unwrap_or_default()
                .to_owned(),
            _ => String::new(),
        }
    }

    /// Builds an expression from the tokens.
    pub fn expr(&self, words: &[Word<'a>]) -> Expr {
        let mut expr = Expr {
            sql: self.text(words),
            calls: calls(words),
            ..Expr::default()
        };
        for (at, word) in words.iter().enumerate() {
            if word.is_name() && !words.get(at + 1).is_some_and(|next| next.is("(")) {
                expr.names.push(word.folded.clone());
            }
        }
        expr
    }
}
