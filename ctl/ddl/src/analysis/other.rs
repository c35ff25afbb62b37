//! Analyzes all statements other than ALTER TABLE, CREATE TABLE, CREATE INDEX and DROP for the DDL linter. Each method
//! records the statement's locks, scans and rewrites, and reports findings.
//!
//! A finding has a lint rule ID such as `H68` (see `docs/ddl-rules.md`), a severity, a message, and safer SQL to
//! suggest, which is `String::new()` if there is none. `danger` adds a finding of the highest severity.
//! `danger_with_fix` also offers the safer SQL as an automatic fix, unless its last argument gives a reason against
//! that.
//!
//! `tree(table, only)` lists a table and, unless `only` is set as in SQL's `ONLY`, its descendants. `catalog.complete`
//! means that the whole schema is known. Otherwise, a relation that the catalog lacks may still exist.

mod indexes;
mod types;

use super::lock::LockMode::{
    AccessExclusive, AccessShare, Exclusive, RowExclusive, RowShare, Share, ShareRowExclusive,
    ShareUpdateExclusive,
};
use super::{Analyzer, LockMode, Severity};
use crate::batches::{self, Unbatchable};
use crate::catalog::Kind;
use crate::catalog::functions::function_kind;
use crate::model::{Name, SequenceAction, Statement, StatementKind};
use crate::parse::insert_concurrently;

impl Analyzer<'_> {
    /// Analyzes a statement according to `kind`, which is the kind of `statement` itself or of one part of its `WITH`
    /// query. The `what` field of an ALTER statement holds its action.
    pub(super) fn other(&mut self, statement: &Statement, kind: &StatementKind) {
        match kind {
            StatementKind::AlterIndex { index, what } => self.alter_index(index, what),
            StatementKind::Reindex {
                target,
                name,
                concurrently,
            } => self.reindex(*target, name.as_ref(), *concurrently, statement),
            StatementKind::Repack {
                command,
                tables,
                concurrently,
            } => self.repack(command, tables, *concurrently),
            StatementKind::Truncate { tables, cascade } => self.truncate(tables, *cascade),
            StatementKind::RefreshView {
                view,
                concurrently,
                with_data,
            } => self.refresh(view, *concurrently, *with_data, statement),
            StatementKind::CreateView {
                view,
                or_replace,
                reads,
                ..
            } => {
                self.lock_for_reading(reads);
                if *or_replace {
                    self.replace_view(view);
                }
            }
            StatementKind::CreateSequence {
                owned_by: Some(table),
                ..
            } => {
                self.lock_relation(table, AccessShare);
            }
            StatementKind::AlterSequence { sequence, what } => self.alter_sequence(sequence, what),
            StatementKind::CreateTrigger { table, .. } => self.create_trigger(table),
            StatementKind::TableProperty { what, table, name } => {
                self.change_table_property(what, name, table)
            }
            StatementKind::AlterDomain { domain, what } => self.alter_domain(domain, what),
            StatementKind::AlterType { name, what } => self.alter_type(name, what),
            StatementKind::Publication {
                name,
                tables,
                all_tables,
                ..
            } => {
                self.lock_relations(tables, ShareUpdateExclusive);
                if *all_tables || !tables.is_empty() {
                    self.report_publication(name);
                }
            }
            StatementKind::CreateStatistics { table: Some(table) }
            | StatementKind::Comment { table: Some(table) } => {
                self.lock_relation(table, ShareUpdateExclusive);
            }
            StatementKind::Analyze { tables } | StatementKind::Vacuum { tables } => {
                self.lock_relations(tables, ShareUpdateExclusive)
            }
            // `GRANT` locks its tables only from PostgreSQL 18 on.
            StatementKind::Grant { tables } if self.context.version >= 18 => {
                self.lock_relations(tables, AccessShare)
            }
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
                self.change_rows(table, *filtered, statement);
            }
            StatementKind::LockTable { tables, mode } => self.lock_table(tables, mode),
            StatementKind::With { changes, query } => {
                for kind in changes.iter().chain([&**query]) {
                    self.other(statement, kind);
                }
            }
            StatementKind::RenameSchema { from, to } => self.rename_schema(from, to),
            StatementKind::MoveAllInTablespace { what, tablespace } => {
                self.move_all_in_tablespace(what, tablespace)
            }
            StatementKind::Opaque { what } => self.report_unknown_effects(what),
            // The remaining statements are analyzed elsewhere, or have no lock or finding to record.
            _ => {}
        }
    }

    fn report_publication(&mut self, name: &str) {
        let message = format!(
            "Publication {name} takes a lock on each table that blocks VACUUM, VALIDATE and CREATE INDEX \
             CONCURRENTLY, and later DDL on these tables must be applied to the subscribers first."
        );
        self.add_finding("H69", Severity::Warning, message, String::new());
    }

    /// `what` is a command such as `DO`, whose effects its text does not show.
    fn report_unknown_effects(&mut self, what: &str) {
        let message = format!(
            "The effects of {what} cannot be analyzed, so its locks, rewrites and scans are unknown. Write the \
             statements out, or trace it on a copy of the schema."
        );
        self.add_finding("H74", Severity::Warning, message, String::new());
    }

    /// Analyzes the `OR REPLACE` of `CREATE VIEW`.
    fn replace_view(&mut self, view: &Name) {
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

    fn alter_sequence(&mut self, sequence: &Name, action: &SequenceAction) {
        let sequence = self.catalog.resolve(sequence);
        // An empty text means that the action has no consequence worth reporting.
        let (mode, consequence) = match action {
            SequenceAction::Rename(_) => (
                AccessExclusive,
                "renamed: clients that use the old name fail immediately",
            ),
            SequenceAction::Other => (AccessExclusive, ""),
            SequenceAction::OwnedBy(_) => (ShareRowExclusive, ""),
            SequenceAction::Options => (
                ShareRowExclusive,
                "altered: calls to nextval() wait until the transaction commits",
            ),
        };
        self.lock(&sequence, mode);
        if let SequenceAction::OwnedBy(Some(table)) = action {
            self.lock_relation(table, AccessShare);
        }
        if !consequence.is_empty() {
            let message = format!("{sequence} is {consequence}.");
            self.add_relation_finding(&sequence, "H72", Severity::Warning, message, String::new());
        }
    }

    fn create_trigger(&mut self, table: &Name) {
        let table = self.catalog.resolve(table);
        for relation in self.tree(&table, false) {
            self.lock(&relation, ShareRowExclusive);
        }
        let message = format!(
            "Writes to {table} are blocked while the statement waits for or holds its lock; reads are not. After the \
             commit, every write runs the trigger."
        );
        self.add_relation_finding(
            &table,
            "H54",
            Severity::Warning,
            message,
            "SET lock_timeout = '100ms'; -- and try again".to_owned(),
        );
    }

    /// Analyzes `DROP TRIGGER`, or a command on a rule or policy.
    fn change_table_property(&mut self, command: &str, name: &str, table: &Name) {
        let table = self.catalog.resolve(table);
        let (relations, rule, severity) = match command {
            "DROP TRIGGER" => (self.tree(&table, false), "H55", Severity::Warning),
            _ => (self.tree(&table, true), "H53", Severity::Advice),
        };
        for relation in &relations {
            self.lock(relation, AccessExclusive);
        }
        let message = format!(
            "{command} {name} needs a brief ACCESS EXCLUSIVE lock on {table}, and other queries queue behind it \
             while it waits for running transactions."
        );
        let safe_sql = "SET lock_timeout = '100ms'; -- and try again".to_owned();
        self.add_relation_finding(&table, rule, severity, message, safe_sql);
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

    /// `what` is the kind of relation that is moved, in the plural.
    fn move_all_in_tablespace(&mut self, what: &str, tablespace: &str) {
        let message = format!(
            "All {what} in {tablespace} are locked together and copied in turn. Reads and writes are blocked until the \
             last copy completes, so move them one by one."
        );
        self.add_finding("H51", Severity::Danger, message, String::new());
        // The relations are not listed, so record the rewrite and the scan under the tablespace's name.
        self.analysis.rewrites.insert(Name::plain(tablespace));
        self.analysis.scans.insert(Name::plain(tablespace));
    }

    /// Reports that the rename breaks clients, unless the schema is known to be empty or to contain only new relations.
    fn rename_schema(&mut self, from: &str, to: &str) {
        let mut relations = self.catalog.in_schema(from).peekable();
        let unused = if relations.peek().is_some() {
            relations.all(|name| self.catalog.is_new(name))
        } else {
            self.catalog.complete
        };
        if !unused {
            let message = format!(
                "Schema {from} becomes {to} at commit. Clients that still refer to {from}, directly or through search_path, \
                 then fail."
            );
            self.add_finding("H14", Severity::Danger, message, String::new());
        }
    }

    /// Like `lock`, but takes the name as it was written, and resolves its schema first.
    pub(super) fn lock_relation(&mut self, table: &Name, mode: LockMode) {
        let table = self.catalog.resolve(table);
        self.lock(&table, mode);
    }

    fn lock_relations(&mut self, tables: &[Name], mode: LockMode) {
        for table in tables {
            self.lock_relation(table, mode);
        }
    }

    /// Analyzes a command that rewrites whole tables, such as `VACUUM FULL` or `CLUSTER`.
    fn repack(&mut self, command: &str, tables: &[Name], concurrently: bool) {
        for table in tables {
            let table = self.catalog.resolve(table);
            self.lock(&table, AccessExclusive);
            if concurrently {
                let message = format!(
                    "REPACK (CONCURRENTLY) locks {table} exclusively only to swap its files, and loses its work if that \
                     lock times out. Afterward, a transaction with an older snapshot sees the table as empty."
                );
                self.add_relation_finding(&table, "H50", Severity::Advice, message, String::new());
                continue;
            }
            self.rewrite(&table);
            let message = format!("{command} rewrites {table} while reads and writes are blocked.");
            let safe_sql = if self.context.version >= 19 {
                format!(
                    "-- for a logged, unpartitioned table with a primary key\nREPACK (CONCURRENTLY) {table};"
                )
            } else {
                format!(
                    "-- outside of the database, with the extension pg_repack: pg_repack --table={table}\nVACUUM (ANALYZE) {table};"
                )
            };
            self.danger(&table, "H50", message, safe_sql);
        }
        if tables.is_empty() && !concurrently {
            let message = format!(
                "{command} without a table name processes the whole database, blocking reads and writes on each table in turn."
            );
            self.add_finding("H50", Severity::Danger, message, String::new());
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

    /// Analyzes `REFRESH MATERIALIZED VIEW`.
    fn refresh(&mut self, view: &Name, concurrently: bool, with_data: bool, statement: &Statement) {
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
        // CONCURRENTLY requires a unique index on plain columns, without a predicate.
        let has_unique_index = self
            .catalog
            .indexes_of(&view)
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
            self.danger_with_fix(&view, "H67", message, safe_sql, None);
        } else if self.catalog.complete {
            self.danger(&view, "H67", message, String::new());
        } else {
            self.danger(&view, "H67", message, safe_sql);
        }
    }

    /// Analyzes `UPDATE` and `DELETE`. `filtered` is whether the statement has a `WHERE` clause.
    fn change_rows(&mut self, table: &Name, filtered: bool, statement: &Statement) {
        let table = self.catalog.resolve(table);
        for relation in self.tree(&table, false) {
            if self
                .catalog
                .table(&relation)
                .is_none_or(|entry| entry.kind == Kind::Table)
            {
                self.lock(&relation, RowExclusive);
            }
        }
        if !filtered {
            let mut message = format!(
                "Every row of {table} is changed in one transaction, which locks the rows until it ends, sends a burst of WAL \
                 to the standbys and holds back vacuum."
            );
            // Suggest batches. For an `UPDATE`, `split_update` checks whether pgctl can batch it without changing the
            // result.
            let safe_sql = match statement.kind {
                StatementKind::Delete { .. } => batched_delete_sql(&table),
                _ => match batches::split_update(&statement.sql, &table, self.catalog) {
                    Ok(_) => "-- `pgctl ddl apply` runs this statement in batches by the primary key, if it is alone in its file"
                        .to_owned(),
                    Err(Unbatchable::NotSimple) => String::new(),
                    Err(reason) => {
                        message.push_str(&format!(" Batching could change the result: {reason}."));
                        String::new()
                    }
                },
            };
            self.danger(&table, "H73", message, safe_sql);
        }
    }

    fn lock_table(&mut self, tables: &[Name], mode: &str) {
        let Some(mode) = LockMode::from_keywords(mode) else {
            return;
        };
        for table in tables {
            let table = self.catalog.resolve(table);
            for relation in self.tree(&table, false) {
                self.lock(&relation, mode);
            }
            // Lock modes are ordered by strength. From SHARE on, they block writes.
            if mode >= Share {
                let severity = if mode >= Exclusive {
                    Severity::Danger
                } else {
                    Severity::Warning
                };
                let message = format!(
                    "The lock blocks {} on {table} until the transaction ends.",
                    mode.blocks()
                );
                self.add_relation_finding(
                    &table,
                    "H73",
                    severity,
                    message,
                    "SET lock_timeout = '100ms'; -- before LOCK".to_owned(),
                );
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
