//! A cursor over the tokens of an SQL statement. The other modules of `parse` add methods to it that parse each kind of
//! statement. The syntax has already been checked, so they can skip whatever the analysis does not need.

use super::calls::calls;
use super::tokens::SqlToken;
use crate::model::{Expr, TypeName};

/// The deepest nesting of parentheses in which a cast of a column is recognized.
const MAX_CAST_DEPTH: usize = 8;

/// A position in a slice of a statement's tokens. `'w` is the lifetime of the tokens, and `'a` that of the SQL text.
#[derive(Clone, Copy)]
pub struct Cursor<'w, 'a> {
    sql: &'a str,
    tokens: &'w [SqlToken<'a>],
    at: usize,
}

impl<'w, 'a> Cursor<'w, 'a> {
    pub fn new(sql: &'a str, tokens: &'w [SqlToken<'a>]) -> Cursor<'w, 'a> {
        Cursor { sql, tokens, at: 0 }
    }

    /// Returns a new cursor over a slice of the same statement's tokens.
    pub fn subcursor(&self, tokens: &'w [SqlToken<'a>]) -> Cursor<'w, 'a> {
        Cursor {
            sql: self.sql,
            tokens,
            at: 0,
        }
    }

    pub fn done(&self) -> bool {
        self.at >= self.tokens.len()
    }

    pub fn peek(&self) -> Option<&'w SqlToken<'a>> {
        self.tokens.get(self.at)
    }

    /// Returns the remaining tokens without consuming them.
    pub fn rest(&self) -> &'w [SqlToken<'a>] {
        self.tokens.get(self.at..).unwrap_or_default()
    }

    /// Returns the tokens that were consumed since `rest` returned `start`.
    pub fn consumed_since(&self, start: &'w [SqlToken<'a>]) -> &'w [SqlToken<'a>] {
        &start[..start.len() - self.rest().len()]
    }

    pub fn next(&mut self) -> Option<&'w SqlToken<'a>> {
        let token = self.tokens.get(self.at);
        self.at += usize::from(token.is_some());
        token
    }

    /// Returns whether the next tokens match the space-separated sequence.
    pub fn at(&self, tokens: &str) -> bool {
        tokens.split(' ').enumerate().all(|(ahead, token)| {
            self.tokens
                .get(self.at + ahead)
                .is_some_and(|next| next.is(token))
        })
    }

    pub fn at_any(&self, alternatives: &[&str]) -> bool {
        alternatives.iter().any(|tokens| self.at(tokens))
    }

    /// Consumes the space-separated sequence if it comes next.
    pub fn eat(&mut self, tokens: &str) -> bool {
        let found = self.at(tokens);
        if found {
            self.at += tokens.split(' ').count();
        }
        found
    }

    /// Consumes the first alternative that matches.
    pub fn eat_any(&mut self, alternatives: &[&str]) -> bool {
        alternatives.iter().any(|tokens| self.eat(tokens))
    }

    /// Consumes and returns the tokens before the first of `stops` that is outside parentheses and brackets.
    pub fn until(&mut self, stops: &[&str]) -> &'w [SqlToken<'a>] {
        let begin = self.at;
        while !self.done() && !stops.iter().any(|stop| self.at(stop)) {
            self.step_over();
        }
        &self.tokens[begin..self.at]
    }

    /// Consumes one token, or a whole group in parentheses or brackets.
    pub fn step_over(&mut self) {
        if self.at("[") {
            self.step_over_group("[", "]");
        } else if self.at("(") {
            self.parens();
        } else {
            self.next();
        }
    }

    /// Consumes the tokens from `open`, which comes next, through the matching `close`.
    pub fn step_over_group(&mut self, open: &str, close: &str) {
        let mut depth = 0_usize;
        while let Some(token) = self.next() {
            depth += usize::from(token.is(open));
            depth = depth.saturating_sub(usize::from(token.is(close)));
            if depth == 0 {
                return;
            }
        }
    }

    /// Consumes a parenthesized group and returns its contents. Returns an empty slice if the next token is not `(`.
    pub fn parens(&mut self) -> &'w [SqlToken<'a>] {
        if !self.at("(") {
            return &[];
        }
        let begin = self.at + 1;
        let mut depth = 0_usize;
        while let Some(token) = self.next() {
            if token.is("(") {
                depth += 1;
            } else if token.is(")") {
                depth -= 1;
                if depth == 0 {
                    return &self.tokens[begin..self.at - 1];
                }
            }
        }
        &self.tokens[begin.min(self.at)..self.at]
    }

    /// Splits the remaining tokens at commas outside parentheses and brackets.
    pub fn list(&self) -> Vec<Cursor<'w, 'a>> {
        let mut parts = Vec::new();
        let mut rest = *self;
        while !rest.done() {
            let part = rest.until(&[","]);
            rest.eat(",");
            parts.push(self.subcursor(part));
        }
        parts
    }

    /// Returns the source text that the tokens span.
    pub fn text(&self, tokens: &[SqlToken<'a>]) -> String {
        match (tokens.first(), tokens.last()) {
            (Some(first), Some(last)) => self
                .sql
                .get(first.start..last.end())
                .unwrap_or_default()
                .to_owned(),
            _ => String::new(),
        }
    }

    /// Parses all remaining tokens as a column with any casts and parentheses, and returns the types of the casts.
    fn column_casts(mut self, depth: usize) -> Option<Vec<TypeName>> {
        let is_cast = self.at("cast (") && self.eat("cast");
        let mut casts = if self.at("(") && depth < MAX_CAST_DEPTH {
            let inner = self.parens();
            let mut inner = self.subcursor(inner);
            let operand = inner.until(&["as"]);
            let mut casts = self.subcursor(operand).column_casts(depth + 1)?;
            if is_cast && inner.eat("as") {
                casts.push(inner.type_name()?);
            }
            inner.done().then_some(casts)?
        } else {
            self.next()?.is_name().then(Vec::new)?
        };
        while self.eat_any(&["::", ": :"]) {
            casts.push(self.type_name()?);
        }
        self.done().then_some(casts)
    }

    /// Builds an expression from the tokens.
    pub fn expr(&self, tokens: &[SqlToken<'a>]) -> Expr {
        let mut expr = Expr {
            sql: self.text(tokens),
            calls: calls(tokens),
            column_casts: self.subcursor(tokens).column_casts(0),
            ..Expr::default()
        };
        for (at, token) in tokens.iter().enumerate() {
            if token.is_name() && !tokens.get(at + 1).is_some_and(|next| next.is("(")) {
                expr.names.push(token.folded.clone());
            }
        }
        expr
    }
}
