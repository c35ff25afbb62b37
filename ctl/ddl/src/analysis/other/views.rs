//! Analyzes `CREATE OR REPLACE VIEW` and `REFRESH MATERIALIZED VIEW` for the DDL linter.
//!
//! A finding has a lint rule ID such as `H68` (see `docs/ddl-rules.md`), a message, and safer SQL to suggest, which is
//! empty if there is none. `danger` adds a finding of the highest severity.
//!
//! `catalog.complete` means that the whole schema is known. Otherwise, an object that the catalog lacks may still exist.

use crate::analysis::lock::LockMode::{AccessExclusive, AccessShare, Exclusive};
use crate::analysis::{Analyzer, Severity};
use crate::model::{Name, Statement};
use crate::parse::insert_concurrently;

impl Analyzer<'_> {
    /// Analyzes the `OR REPLACE` of `CREATE VIEW`.
    pub(super) fn replace_view(&mut self, view: &Name) {
        let view = self.catalog.qualify_new(view);
        if self.catalog.table(&view).is_some() {
            self.lock(&view, AccessExclusive);
        } else if self.catalog.complete {
            return;
        }
        let message = format!(
            "If {view} exists, replacing it needs a brief ACCESS EXCLUSIVE lock, and queries on the view queue \
             behind it."
        );
        self.add_relation_finding(&view, "H68", Severity::Advice, message, String::new());
    }

    /// Analyzes `REFRESH MATERIALIZED VIEW`.
    pub(super) fn refresh(
        &mut self,
        view: &Name,
        concurrently: bool,
        with_data: bool,
        statement: &Statement,
    ) {
        let view = self.catalog.resolve(view);
        let reads = self
            .catalog
            .table(&view)
            .map(|entry| entry.reads.clone())
            .unwrap_or_default();
        if with_data {
            for table in reads {
                self.lock(&table, AccessShare);
            }
        }
        if concurrently {
            self.lock(&view, Exclusive);
            return;
        }
        self.lock(&view, AccessExclusive);
        if !with_data {
            let message = format!("{view} is emptied, and queries on it fail until it is refreshed.");
            self.danger(&view, "H67", message, String::new());
            return;
        }
        self.rewrite(&view);
        self.report_blocking_refresh(&view, statement);
    }

    /// Reports a refresh without CONCURRENTLY. `danger_with_fix` also offers the safer SQL as an automatic fix.
    fn report_blocking_refresh(&mut self, view: &Name, statement: &Statement) {
        // CONCURRENTLY requires a unique index on plain columns, without a predicate.
        let has_unique_index = self
            .catalog
            .indexes_of(view)
            .any(|(_, index)| index.unique && index.predicate.is_none() && index.expressions.is_empty());
        let message = format!(
            "Reads of {view} are blocked until the refresh completes. CONCURRENTLY keeps the old rows readable, but requires a \
             unique index on plain columns{}.",
            if has_unique_index { ", which exists" } else { "" }
        );
        let safe_sql =
            insert_concurrently(&statement.sql, "view").map_or_else(String::new, |sql| format!("{sql};"));
        // Add CONCURRENTLY automatically if the unique index exists. Suggest nothing if the index is known to be
        // missing, and only suggest CONCURRENTLY if it may exist.
        if has_unique_index {
            self.danger_with_fix(view, "H67", message, safe_sql, None);
        } else if self.catalog.complete {
            self.danger(view, "H67", message, String::new());
        } else {
            self.danger(view, "H67", message, safe_sql);
        }
    }
}
