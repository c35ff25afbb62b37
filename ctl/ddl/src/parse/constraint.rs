//! Parses the constraints of tables, columns and domains.
//!
//! The parser is a `Cursor` over the statement's tokens. `at` tests for keywords at the current token, and `eat` also
//! consumes them. `rest` returns the remaining tokens, and `parens` consumes a parenthesized group. A call whose result
//! is unused skips syntax that the analysis does not need.

use super::cursor::Cursor;
use super::tokens::SqlToken;
use crate::model::{Constraint, ConstraintKind, Name, quote};

impl<'w, 'a> Cursor<'w, 'a> {
    /// Parses a table constraint, starting at `CONSTRAINT name` or at its first keyword.
    pub fn table_constraint(&mut self) -> Option<Constraint> {
        let name = if self.eat("constraint") {
            self.ident()
        } else {
            None
        };
        let begin = self.rest();
        let kind = if self.eat("not null") {
            ConstraintKind::NotNull {
                column: self.ident()?,
            }
        } else if self.eat("check") {
            let inner = self.parens();
            ConstraintKind::Check(self.expr(inner))
        } else if self.eat("unique") {
            let (columns, index) = self.key_columns_or_index();
            ConstraintKind::Unique { columns, index }
        } else if self.eat("primary key") {
            let (columns, index) = self.key_columns_or_index();
            ConstraintKind::PrimaryKey { columns, index }
        } else if self.eat("foreign key") {
            let columns = self.columns();
            self.eat("references");
            let (parent, parent_columns) = self.parent()?;
            ConstraintKind::ForeignKey {
                columns,
                parent,
                parent_columns,
            }
        } else if self.eat("exclude") {
            self.exclusion()
        } else {
            return None;
        };
        let body = self.text(self.consumed_since(begin));
        Some(self.finish_constraint(name, kind, body))
    }

    /// Parses the rest of `EXCLUDE [USING method] (column WITH operator, ...)`.
    fn exclusion(&mut self) -> ConstraintKind {
        if self.eat("using") {
            self.ident();
        }
        let columns = self.columns();
        if self.eat("where") {
            self.parens();
        }
        ConstraintKind::Exclude { columns }
    }

    /// Parses a column constraint, or returns `None` if none follows. Its body is converted to table-constraint syntax.
    pub fn column_constraint(&mut self, column: &str, name: Option<String>) -> Option<Constraint> {
        let begin = self.rest();
        let kind = self.column_constraint_kind(column)?;
        let body = self.table_constraint_text(self.consumed_since(begin), &kind, column);
        Some(self.finish_constraint(name, kind, body))
    }

    fn column_constraint_kind(&mut self, column: &str) -> Option<ConstraintKind> {
        let columns = vec![column.to_owned()];
        Some(if self.eat("not null") {
            ConstraintKind::NotNull {
                column: column.to_owned(),
            }
        } else if self.eat("check") {
            let inner = self.parens();
            ConstraintKind::Check(self.expr(inner))
        } else if self.eat("unique") {
            self.eat_any(&["nulls not distinct", "nulls distinct"]);
            self.key_columns_or_index();
            ConstraintKind::Unique { columns, index: None }
        } else if self.eat("primary key") {
            self.key_columns_or_index();
            ConstraintKind::PrimaryKey { columns, index: None }
        } else if self.eat("references") {
            let (parent, parent_columns) = self.parent()?;
            ConstraintKind::ForeignKey {
                columns,
                parent,
                parent_columns,
            }
        } else if self.eat("exclude") {
            self.exclusion()
        } else {
            return None;
        })
    }

    /// Turns the `tokens` of a column constraint into the equivalent table constraint. On a column `a`, for example,
    /// `PRIMARY KEY` becomes `PRIMARY KEY (a)`, and `REFERENCES t` becomes `FOREIGN KEY (a) REFERENCES t`.
    fn table_constraint_text(
        &self,
        tokens: &'w [SqlToken<'a>],
        kind: &ConstraintKind,
        column: &str,
    ) -> String {
        // The column follows these keywords, or comes first if there are none.
        let mut cursor = self.subcursor(tokens);
        cursor.eat_any(&[
            "not null",
            "primary key",
            "unique nulls not distinct",
            "unique nulls distinct",
            "unique",
        ]);
        let (keywords, rest) = (self.text(cursor.consumed_since(tokens)), self.text(cursor.rest()));
        let column = quote(column);
        let text = match kind {
            ConstraintKind::NotNull { .. } => format!("{keywords} {column} {rest}"),
            ConstraintKind::Unique { .. } | ConstraintKind::PrimaryKey { .. } => {
                format!("{keywords} ({column}) {rest}")
            }
            ConstraintKind::ForeignKey { .. } => format!("FOREIGN KEY ({column}) {rest}"),
            ConstraintKind::Check(_) | ConstraintKind::Exclude { .. } => rest,
        };
        text.trim().to_owned()
    }

    /// Parses what follows `UNIQUE` or `PRIMARY KEY`. Returns either the key columns, or no columns and the index that
    /// `USING INDEX` names.
    fn key_columns_or_index(&mut self) -> (Vec<String>, Option<String>) {
        // `USING INDEX name` adopts an existing index, whereas `USING INDEX TABLESPACE` is an option of a new one.
        if !self.at("using index tablespace") && self.eat("using index") {
            return (Vec::new(), self.ident());
        }
        self.eat_any(&["nulls not distinct", "nulls distinct"]);
        let columns = self.columns();
        if self.eat("include") {
            self.parens();
        }
        if self.eat("with") {
            self.parens();
        }
        if self.eat("using index tablespace") {
            self.ident();
        }
        (columns, None)
    }

    /// Parses `parent (columns) MATCH ... ON DELETE ...`, and returns the referenced table and columns.
    fn parent(&mut self) -> Option<(Name, Vec<String>)> {
        let parent = self.name()?;
        let columns = self.columns();
        if self.eat("match") {
            self.ident();
        }
        while self.eat_any(&["on delete", "on update"]) {
            if self.eat("set") {
                self.ident();
                self.parens();
            } else if !self.eat("no action") {
                self.ident();
            }
        }
        Some((parent, columns))
    }

    /// Parses the trailing attributes of the constraint, and builds the constraint. `body` is its text so far.
    fn finish_constraint(
        &mut self,
        name: Option<String>,
        kind: ConstraintKind,
        mut body: String,
    ) -> Constraint {
        // `NOT VALID` and `NOT ENFORCED` become flags, `ENFORCED` is skipped, and other attributes stay in the text.
        let (mut not_valid, mut not_enforced) = (false, false);
        loop {
            let from_attribute = self.rest();
            if self.eat("not valid") {
                not_valid = true;
            } else if self.eat("not enforced") {
                not_enforced = true;
            } else if self.eat_any(&[
                "not deferrable",
                "deferrable",
                "initially deferred",
                "initially immediate",
                "no inherit",
                "inherit",
            ]) {
                body.push(' ');
                body.push_str(&self.text(self.consumed_since(from_attribute)));
            } else if !self.eat("enforced") {
                break;
            }
        }
        Constraint {
            name,
            kind,
            not_valid,
            not_enforced,
            body,
        }
    }
}
