//! Analyzes all statements other than ALTER TABLE, CREATE TABLE, CREATE INDEX and DROP for the DDL linter. Each method
//! records the statement's locks, scans and rewrites, and reports findings. The submodules handle indexes, row access,
//! types and views.
//!
//! A finding has a lint rule ID such as `H68` (see `docs/ddl-rules.md`), a message, and safer SQL to suggest, which is
//! empty if there is none. `danger` adds a finding of the highest severity.
//!
//! `tree(table, only)` lists a table and, unless `only` is set as in SQL's `ONLY`, its descendants. `catalog.complete`
//! means that the whole schema is known. Otherwise, a relation that the catalog lacks may still exist.

mod indexes;
mod rows;
mod types;
mod views;

use super::lock::LockMode::{
    AccessExclusive, AccessShare, Exclusive, Share, ShareRowExclusive, ShareUpdateExclusive,
};
use super::{Analyzer, LockMode, Severity};
use crate::model::{Name, SequenceAction, Statement, StatementKind};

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
            StatementKind::AlterSequence { sequence, what } => self.alter_sequence(sequence, what),
            StatementKind::CreateTrigger { table, .. } => self.create_trigger(table),
            StatementKind::TableProperty { what, table, name } => {
                self.change_table_property(what, name, table)
            }
            StatementKind::AlterDomain { domain, what } => self.alter_domain(domain, what),
            StatementKind::AlterType { name, what } => self.alter_type(name, what),
            StatementKind::Publication { .. } => self.change_publication(kind),
            StatementKind::LockTable { tables, mode } => self.lock_table(tables, mode),
            StatementKind::RenameSchema { from, to } => self.rename_schema(from, to),
            StatementKind::MoveAllInTablespace { what, tablespace } => {
                self.move_all_in_tablespace(what, tablespace)
            }
            StatementKind::Opaque { what } => self.report_unknown_effects(what),
            StatementKind::With { .. }
            | StatementKind::Query { .. }
            | StatementKind::Insert { .. }
            | StatementKind::Update { .. }
            | StatementKind::Delete { .. }
            | StatementKind::Copy { .. }
            | StatementKind::Truncate { .. } => self.access_rows(statement, kind),
            _ => self.record_harmless_locks(kind),
        }
    }

    /// Records the locks of the statements that never have a finding.
    fn record_harmless_locks(&mut self, kind: &StatementKind) {
        match kind {
            StatementKind::CreateSequence {
                owned_by: Some(table),
                ..
            } => {
                self.lock_relation(table, AccessShare);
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
            // The remaining statements are analyzed elsewhere, or have no lock to record.
            _ => {}
        }
    }

    fn change_publication(&mut self, kind: &StatementKind) {
        let StatementKind::Publication {
            name,
            tables,
            all_tables,
            ..
        } = kind
        else {
            return;
        };
        self.lock_relations(tables, ShareUpdateExclusive);
        if tables.is_empty() && !all_tables {
            return;
        }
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

    fn alter_sequence(&mut self, sequence: &Name, action: &SequenceAction) {
        let sequence = self.catalog.resolve(sequence);
        let mode = match action {
            SequenceAction::Rename(_) | SequenceAction::Other => AccessExclusive,
            SequenceAction::OwnedBy(_) | SequenceAction::Options => ShareRowExclusive,
        };
        self.lock(&sequence, mode);
        if let SequenceAction::OwnedBy(Some(table)) = action {
            self.lock_relation(table, AccessShare);
        }
        let consequence = match action {
            SequenceAction::Rename(_) => "renamed: clients that use the old name fail immediately",
            SequenceAction::Options => "altered: calls to nextval() wait until the transaction commits",
            SequenceAction::OwnedBy(_) | SequenceAction::Other => return,
        };
        let message = format!("{sequence} is {consequence}.");
        self.add_relation_finding(&sequence, "H72", Severity::Warning, message, String::new());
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
        if self.may_schema_be_in_use(from) {
            let message = format!(
                "Schema {from} becomes {to} at commit. Clients that still refer to {from}, directly or through search_path, \
                 then fail."
            );
            self.add_finding("H14", Severity::Danger, message, String::new());
        }
    }

    fn may_schema_be_in_use(&self, schema: &str) -> bool {
        let has_known_relations = self.catalog.in_schema(schema).next().is_some();
        if !has_known_relations {
            return !self.catalog.complete;
        }
        self.catalog
            .in_schema(schema)
            .any(|name| !self.catalog.is_new(name))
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
