//! Analyzes the statements that read or write rows for the DDL linter: queries, `INSERT`, `UPDATE`, `DELETE`, `COPY`
//! and `TRUNCATE`. It records their locks, and reports those that change a whole table or call an unknown function.
//!
//! A finding has a lint rule ID such as `H68` (see `docs/ddl-rules.md`), a message, and safer SQL to suggest, which is
//! empty if there is none. `danger` adds a finding of the highest severity.
//!
//! `tree(table, false)` lists a table with its partitions and child tables.

use crate::analysis::lock::LockMode::{AccessExclusive, AccessShare, RowExclusive, RowShare};
use crate::analysis::{Analyzer, Severity};
use crate::batches::{self, Unbatchable};
use crate::catalog::Kind;
use crate::catalog::functions::function_kind;
use crate::model::{Name, Statement, StatementKind};

impl Analyzer<'_> {
    /// `kind` is the kind of `statement` itself, or of one part of its `WITH` query.
    pub(super) fn access_rows(&mut self, statement: &Statement, kind: &StatementKind) {
        match kind {
            StatementKind::Insert { table, reads, .. } => {
                self.lock_for_reading(reads);
                self.lock_relation(table, RowExclusive);
            }
            // `into` means `COPY FROM`, which writes into the table.
            StatementKind::Copy {
                table: Some(table),
                into,
            } => self.lock_relation(table, if *into { RowExclusive } else { AccessShare }),
            StatementKind::Query {
                reads,
                locking,
                calls,
                ..
            } => {
                self.check_calls(calls);
                self.lock_for_reading(reads);
                // The query has a locking clause, such as `FOR UPDATE`.
                if *locking {
                    self.lock_relations(reads, RowShare);
                }
            }
            StatementKind::Update { table, filtered, .. } | StatementKind::Delete { table, filtered } => {
                let table = self.catalog.resolve(table);
                self.lock_for_writing(&table);
                if !filtered {
                    self.report_change_of_all_rows(&table, statement);
                }
            }
            StatementKind::Truncate { tables, cascade } => self.truncate(tables, *cascade),
            StatementKind::With { changes, query } => {
                for kind in changes.iter().chain([&**query]) {
                    self.other(statement, kind);
                }
            }
            _ => {}
        }
    }

    /// Records the lock of `UPDATE` or `DELETE` on each table of the tree. A relation that is unknown counts as a table.
    fn lock_for_writing(&mut self, table: &Name) {
        for relation in self.tree(table, false) {
            let entry = self.catalog.table(&relation);
            if entry.is_none_or(|entry| entry.kind == Kind::Table) {
                self.lock(&relation, RowExclusive);
            }
        }
    }

    /// Reports an `UPDATE` or `DELETE` without a `WHERE` clause, and suggests batches if they have the same result.
    fn report_change_of_all_rows(&mut self, table: &Name, statement: &Statement) {
        let mut message = format!(
            "Every row of {table} is changed in one transaction, which locks the rows until it ends, sends a burst of WAL \
             to the standbys and holds back vacuum."
        );
        if matches!(statement.kind, StatementKind::Delete { .. }) {
            self.danger(table, "H73", message, batched_delete_sql(table));
            return;
        }
        let safe_sql = match batches::split_update(&statement.sql, table, self.catalog) {
            Ok(_) => {
                "-- `pgctl ddl apply` runs this statement in batches by the primary key, if it is alone in its file"
            }
            Err(Unbatchable::NotSimple) => "",
            Err(reason) => {
                message.push_str(&format!(" Batching could change the result: {reason}."));
                ""
            }
        };
        self.danger(table, "H73", message, safe_sql.to_owned());
    }

    /// Records an `ACCESS SHARE` lock on each relation and, for a view, on the relations that it reads.
    pub(in crate::analysis) fn lock_for_reading(&mut self, relations: &[Name]) {
        for relation in relations {
            let relation = self.catalog.resolve(relation);
            self.lock(&relation, AccessShare);
            let view_sources: Vec<Name> = self
                .catalog
                .table(&relation)
                .map(|entry| entry.reads.clone())
                .unwrap_or_default();
            for name in view_sources {
                self.lock(&name, AccessShare);
            }
        }
    }

    /// Reports the first function that a query may call for its side effects.
    fn check_calls(&mut self, calls: &[String]) {
        // Built-in functions (those with a `function_kind`) do not change the schema. Functions that are
        // known not to be volatile, that is, IMMUTABLE or STABLE ones, change nothing.
        let may_have_effects = |function: &&String| {
            function_kind(function).is_none() && self.catalog.volatile(function) != Some(false)
        };
        if let Some(function) = calls.iter().find(may_have_effects) {
            let message = format!(
                "The effects of {function} cannot be analyzed: if it changes the schema or many rows, its locks, \
                 rewrites and scans are unknown. Use `pgctl ddl plan` to trace it on a copy of the schema."
            );
            self.add_finding("H74", Severity::Advice, message, String::new());
        }
    }

    fn truncate(&mut self, tables: &[Name], cascade: bool) {
        for table in tables {
            let table = self.catalog.resolve(table);
            let mut emptied = self.tree(&table, false);
            if cascade {
                self.add_referencing_tables(&mut emptied);
            }
            for relation in &emptied {
                self.lock(relation, AccessExclusive);
            }
            let message = format!(
                "All rows of {table}{} are deleted while reads and writes are blocked.",
                if cascade {
                    " and of every table that refers to it"
                } else {
                    ""
                }
            );
            self.danger(&table, "H62", message, batched_delete_sql(&table));
        }
    }

    /// Adds the tables that reference one of `tables`, following foreign keys transitively.
    fn add_referencing_tables(&self, tables: &mut Vec<Name>) {
        // `tables` also serves as the work queue.
        let mut next_index = 0;
        while let Some(parent) = tables.get(next_index).cloned() {
            next_index += 1;
            for (child, _) in self.catalog.referencing(&parent) {
                if !tables.contains(child) {
                    tables.push(child.clone());
                }
            }
        }
    }
}

fn batched_delete_sql(table: &Name) -> String {
    format!(
        "-- in batches, each committed, until none is left:\nDELETE FROM {table} WHERE ctid IN (SELECT ctid FROM {table} LIMIT \
         1000);"
    )
}
