//! Parses column definitions in CREATE TABLE and ADD COLUMN.
//!
//! The parser is a `Cursor` over the definition's tokens. `at` tests for keywords at the current token, and `eat` also
//! consumes them. `rest` returns the remaining tokens, and `step_over` skips one token or parenthesized group.

use super::cursor::Cursor;
use super::tokens::SqlToken;
use crate::model::{Column, Expr, Generated, TypeName};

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
        let has_type = !self.done() && !self.at_any(CLAUSE_KEYWORDS) && !self.at("with options");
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
            column.default = Some(self.default_expr());
        } else if self.eat("generated") {
            column.generated = Some(self.generated());
        } else if self.eat("collate") {
            column.collation = self.name().map(|name| name.to_string());
        } else if self.eat_any(&["storage", "compression"]) {
            self.next();
        } else {
            self.step_over();
        }
    }

    /// Parses the text after DEFAULT. The first token belongs to the expression even if it looks like a clause.
    fn default_expr(&mut self) -> Expr {
        let start = self.rest();
        self.step_over();
        self.until(CLAUSE_KEYWORDS);
        self.expr(before_null_clause(self.consumed_since(start)))
    }

    /// Parses the text after GENERATED.
    fn generated(&mut self) -> Generated {
        self.eat_any(&["always as", "by default as"]);
        if self.eat("identity") {
            self.parens();
            return Generated::Identity;
        }
        let inner = self.parens();
        let expr = self.expr(inner);
        let stored = self.eat("stored");
        self.eat("virtual");
        if stored {
            Generated::Stored(expr)
        } else {
            Generated::Virtual(expr)
        }
    }
}

/// Cuts a default expression at a bare `NULL` clause, as in `DEFAULT 0 NULL`.
fn before_null_clause<'w, 'a>(tokens: &'w [SqlToken<'a>]) -> &'w [SqlToken<'a>] {
    let Some(null_at) = (1..tokens.len()).find(|at| tokens[*at].is("null")) else {
        return tokens;
    };
    let previous = &tokens[null_at - 1];
    let is_operand = previous.is("is") || previous.is("not") || previous.text == ",";
    if is_operand { tokens } else { &tokens[..null_at] }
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
