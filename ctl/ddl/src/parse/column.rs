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

    /// Parses the text after DEFAULT. A keyword ends the expression only after a complete operand, so `NULL` is a
    /// clause in `DEFAULT 0 NULL`, but not in `DEFAULT 'a' || NULL`.
    fn default_expr(&mut self) -> Expr {
        let start = self.rest();
        while !self.done() {
            let is_complete = self
                .consumed_since(start)
                .last()
                .is_some_and(|last| !needs_operand(last));
            if is_complete && (self.at("null") || self.at_any(CLAUSE_KEYWORDS)) {
                break;
            }
            if self.at("case") {
                self.step_over_group("case", "end");
            } else {
                self.step_over();
            }
        }
        self.expr(self.consumed_since(start))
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

/// Returns whether an expression cannot end with `token`: an operator, a dot, or the `FROM` of `IS DISTINCT FROM`.
fn needs_operand(token: &SqlToken<'_>) -> bool {
    token.is("from")
        || token
            .text
            .chars()
            .all(|character| "+-*/<>=~!@#%^&|`?.:".contains(character))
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

#[cfg(test)]
mod tests {
    use crate::model::StatementKind;

    #[test]
    fn a_default_ends_where_the_next_clause_begins() {
        for default in [
            "0",
            "NULL",
            "NULL::text",
            "'a' || NULL",
            "1 IS DISTINCT FROM NULL",
            "coalesce(NULL, random())",
            "ARRAY[NULL, random()]",
            "CASE WHEN random() < 0.5 THEN NULL ELSE 1 END",
            "CASE WHEN random() IS NOT NULL THEN CASE WHEN true THEN 'a' END COLLATE \"C\" END",
        ] {
            for clause in ["", "NULL", "NOT NULL", "UNIQUE", "NULL CHECK (c IS NULL)"] {
                let sql = format!("CREATE TABLE t (c text DEFAULT {default} {clause}, d int)");
                let script = crate::parse::script(&sql);
                let StatementKind::CreateTable { columns, .. } = &script.statements[0].kind else {
                    panic!("could not parse {sql}");
                };
                let parsed = columns[0].default.as_ref().map(|expr| expr.sql.as_str());
                assert_eq!((parsed, columns.len()), (Some(default), 2), "{sql}");
            }
        }
    }
}
