//! Parses queries and the statements that change rows.

use crate::model::StatementKind;
use crate::parse::calls::calls;
use crate::parse::cursor::Cursor;
use crate::parse::tokens::SqlToken;

impl Cursor<'_, '_> {
    /// Parses SELECT, INSERT, UPDATE, DELETE, MERGE or COPY, with an optional WITH clause.
    pub fn query(&mut self) -> Option<StatementKind> {
        let changes = self.changes_in_with();
        let query = self.plain_query()?;
        Some(if changes.is_empty() {
            query
        } else {
            StatementKind::With {
                changes,
                query: Box::new(query),
            }
        })
    }

    /// Returns the data-modifying CTEs, as in `WITH gone AS (DELETE FROM t RETURNING a) SELECT ...`.
    fn changes_in_with(&self) -> Vec<StatementKind> {
        let mut lookahead = *self;
        let mut changes = Vec::new();
        if !lookahead.eat("with") {
            return changes;
        }
        loop {
            // Each CTE is `name AS [NOT] [MATERIALIZED] (query)`. Any other of these keywords starts the main
            // statement.
            lookahead.until(&["as", "select", "insert", "update", "delete", "merge", "values"]);
            if !lookahead.eat("as") {
                return changes;
            }
            lookahead.eat("not");
            lookahead.eat("materialized");
            // Keep the CTE if it changes rows. If it has data-modifying CTEs of its own, flatten them into the list.
            match self.subcursor(lookahead.parens()).query() {
                Some(StatementKind::With {
                    changes: inner,
                    query,
                }) => {
                    changes.extend(inner);
                    changes.extend(Some(*query).filter(changes_rows));
                }
                kind => changes.extend(kind.filter(changes_rows)),
            }
        }
    }

    /// Parses the main statement of a query. A leading WITH clause is skipped, except for the tables that it reads.
    fn plain_query(&mut self) -> Option<StatementKind> {
        let reads = self.reads();
        let strings = self.strings();
        let calls = calls(self.rest());
        if self.eat("with") {
            self.until(&["select", "insert", "update", "delete", "merge", "values"]);
        }
        if self.eat("insert into") {
            let table = self.name()?;
            let from_query = self
                .rest()
                .iter()
                .any(|word| word.is("select") || word.is("table"));
            return Some(StatementKind::Insert {
                table,
                reads,
                from_query,
                strings,
            });
        }
        if self.eat("update") {
            let (table, _) = self.table()?;
            self.until(&["where"]);
            return Some(StatementKind::Update {
                table,
                filtered: self.at("where"),
                strings,
            });
        }
        if self.eat("delete from") {
            let (table, _) = self.table()?;
            self.until(&["where"]);
            return Some(StatementKind::Delete {
                table,
                filtered: self.at("where"),
            });
        }
        // MERGE counts as an UPDATE with a filter.
        if self.eat("merge into") {
            let (table, _) = self.table()?;
            return Some(StatementKind::Update {
                table,
                filtered: true,
                strings,
            });
        }
        if self.eat("copy") {
            let table = self.name();
            self.parens();
            return Some(StatementKind::Copy {
                table,
                into: self.at("from"),
            });
        }
        if self.at_any(&["select", "values", "(", "table"]) {
            let mut reads = reads;
            if self.eat("table") {
                reads.extend(self.name());
            }
            return Some(StatementKind::Query {
                reads,
                locking: has_locking_clause(self.rest()),
                strings,
                calls,
            });
        }
        None
    }
}

/// Returns whether the tokens contain a clause such as `FOR UPDATE`.
fn has_locking_clause(tokens: &[SqlToken<'_>]) -> bool {
    tokens
        .windows(2)
        .any(|pair| pair[0].is("for") && ["update", "share", "no", "key"].iter().any(|it| pair[1].is(it)))
}

fn changes_rows(kind: &StatementKind) -> bool {
    matches!(
        kind,
        StatementKind::Insert { .. } | StatementKind::Update { .. } | StatementKind::Delete { .. }
    )
}
