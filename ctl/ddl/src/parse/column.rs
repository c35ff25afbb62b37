//! Parses column definitions in CREATE TABLE and ADD COLUMN.
//!
//! The parser is a `Cursor` over the definition's tokens. `at` tests for keywords at the current token, and `eat` also
//! consumes them. `rest` returns the remaining tokens, and `step_over` skips one token or parenthesized group.

use super::cursor::Cursor;
use crate::model::{Column, Generated, TypeName};

/// Keywords that start a clause, and thus end a DEFAULT expression. The expression cannot contain a bare NOT, so the
/// next clause is recognized by its first word.
const CLAUSE_KEYWORDS: &[&str] = &[
    "constraint",
    "not null",
    "not valid",
    "not deferrable",
    "not enforced",
    "check",
    "default",
    "generated",
    "unique",
    "primary key",
    "references",
    "collate",
    "deferrable",
    "initially",
    "storage",
    "compression",
];

impl Cursor<'_, '_> {
    /// Parses a column's name, type and clauses, consuming all remaining tokens.
    pub fn column(&mut self) -> Option<Column> {
        let name = self.ident()?;
        // The type is omitted if the name is followed by nothing or directly by a clause. See `untyped`.
        let has_type = !self.done()
            && !CLAUSE_KEYWORDS
                .iter()
                .chain(&["with options"])
                .any(|word| self.at(word));
        let ty = if has_type { self.type_name()? } else { untyped() };
        let mut column = Column {
            name,
            ty,
            collation: None,
            default: None,
            generated: None,
            constraints: Vec::new(),
        };
        while !self.done() {
            self.column_clause(&mut column);
        }
        Some(column)
    }

    /// Parses one clause, such as a constraint or DEFAULT, into `column`. Skips what it does not recognize.
    fn column_clause(&mut self, column: &mut Column) {
        let name = if self.eat("constraint") {
            self.ident()
        } else {
            None
        };
        if let Some(constraint) = self.column_constraint(&column.name, name) {
            column.constraints.push(constraint);
        } else if self.eat("default") {
            // The expression consists of its first token and everything up to the next clause.
            let from_start = self.rest();
            self.step_over();
            let tokens_after_first = self.until(CLAUSE_KEYWORDS).len();
            let consumed = from_start.len() - self.rest().len();
            debug_assert!(
                consumed >= tokens_after_first,
                "the first word is the default's in any case"
            );
            // A bare `NULL` ends the default expression, unless it is the expression's first word. A `NULL` after `IS`,
            // `NOT` or a comma is part of the expression. The search skips the first token, so in `from_start` the
            // position found is that of the token before the `NULL`.
            let expr_tokens = match from_start[1..consumed].iter().position(|word| word.is("null")) {
                Some(before_null)
                    if !from_start[before_null].is("is")
                        && !from_start[before_null].is("not")
                        && from_start[before_null].text != "," =>
                {
                    &from_start[..=before_null]
                }
                _ => &from_start[..consumed],
            };
            column.default = Some(self.expr(expr_tokens));
        } else if self.eat("generated") {
            self.eat_any(&["always as", "by default as"]);
            if self.eat("identity") {
                self.parens();
                column.generated = Some(Generated::Identity);
            } else {
                let inner = self.parens();
                let expr = self.expr(inner);
                let stored = self.eat("stored");
                self.eat("virtual");
                column.generated = Some(if stored {
                    Generated::Stored(expr)
                } else {
                    Generated::Virtual(expr)
                });
            }
        } else if self.eat("collate") {
            column.collation = self.name().map(|name| name.to_string());
        } else if self.eat_any(&["storage", "compression"]) {
            self.next();
        } else {
            self.step_over();
        }
    }
}

/// Returns the placeholder type for a column of a partition or typed table, whose type is defined elsewhere.
fn untyped() -> TypeName {
    TypeName {
        base: String::new(),
        mods: Vec::new(),
        array: false,
        sql: String::new(),
    }
}
