//! Analyzes `ALTER TABLE` for the DDL linter, one subcommand at a time. It records which locks each subcommand takes,
//! whether it scans or rewrites the table, and which findings (lint messages) apply. Strings such as `H14` are lint
//! rule IDs (see `docs/ddl-rules.md`).
//!
//! `self.catalog` models the schema as the earlier statements have left it. `add_relation_finding` reports a finding,
//! and `danger` reports one of the severity `Danger`. Their last argument is suggested SQL, which may be empty. A
//! `TablePart` is one subcommand, with its parsed `action` and its `sql` text.

mod fix;

use super::lock::LockMode::{AccessExclusive, Share, ShareRowExclusive, ShareUpdateExclusive};
use super::safe_sql::{EXPAND_HINT, Replacement, pending_names};
use super::{Analyzer, LockMode, Severity};
use crate::model::{
    AlteredKind, ConstraintKind, Expr, Name, StatementKind, TableAction, TablePart, identifier, quote,
};
use fix::AnalyzedPart;

/// The effect of one subcommand on its table.
pub(super) struct Effect {
    pub lock: LockMode,
    pub rewrite: bool,
    pub scan: bool,
    /// The safer form of the subcommand, from which the automatic fix is built.
    pub replacement: Replacement,
}

impl Effect {
    /// The effect of a subcommand that takes `lock` but neither scans nor rewrites the table.
    pub(super) fn brief(lock: LockMode) -> Effect {
        Effect {
            lock,
            rewrite: false,
            scan: false,
            replacement: Replacement::Unchanged,
        }
    }

    pub(super) fn scanning(lock: LockMode) -> Effect {
        Effect {
            scan: true,
            ..Effect::brief(lock)
        }
    }

    pub(super) fn rewriting() -> Effect {
        Effect {
            rewrite: true,
            ..Effect::scanning(AccessExclusive)
        }
    }
}

impl Analyzer<'_> {
    /// Analyzes every subcommand, applies its effect to the table and its children, and builds the automatic fix.
    pub(super) fn alter_table(&mut self, statement_kind: &StatementKind) {
        let StatementKind::AlterTable {
            kind,
            table,
            only,
            if_exists,
            parts,
        } = statement_kind
        else {
            return;
        };
        let (kind, only) = (*kind, *only);
        let table = self.catalog.resolve(table);
        self.only = only;
        // Note the constraint names that the statement frees and the columns that it adds, for naming suggested
        // objects.
        self.names = pending_names(parts);
        let mut analyzed_parts = Vec::new();
        let mut strongest_lock: Option<LockMode> = None;
        for part in parts {
            let findings_before = self.analysis.findings.len();
            let effect = self.analyze_subcommand(kind, &table, part);
            strongest_lock = strongest_lock.max(Some(effect.lock));
            self.apply_effect(&table, &part.action, &effect);
            analyzed_parts.push(AnalyzedPart {
                part,
                replacement: effect.replacement,
                last_finding: (findings_before..self.analysis.findings.len()).last(),
            });
        }
        if kind != AlteredKind::Table {
            return;
        }
        // A table that this file has created needs no fix, because no other session can be using it yet.
        if !self.catalog.is_new(&table) {
            self.build_fix(&table, *if_exists, &analyzed_parts);
        }
        let blocks_writes = strongest_lock >= Some(Share);
        let locks_children = !only && parts.iter().any(|part| warns_about_child_locks(&part.action));
        if blocks_writes && locks_children {
            self.report_child_locks(&table);
        }
    }

    /// Reports the findings for one subcommand and returns its effect.
    fn analyze_subcommand(&mut self, kind: AlteredKind, relation: &Name, part: &TablePart) -> Effect {
        if kind == AlteredKind::View {
            self.view_action(relation, &part.action)
        } else if self.catalog.indexes.contains_key(relation) {
            // The statement names an index instead of a table.
            Effect::brief(AccessExclusive)
        } else {
            self.action(relation, part)
        }
    }

    /// Records the effect on the table and, if the subcommand recurses, on its children.
    fn apply_effect(&mut self, table: &Name, action: &TableAction, effect: &Effect) {
        let only = self.only || affects_only_parent(action);
        for relation in self.tree(table, only) {
            self.lock(&relation, effect.lock);
            // A partitioned table has no rows of its own to scan or rewrite.
            let entry = self.catalog.table(&relation);
            if entry.is_some_and(|entry| entry.partition_by.is_some()) {
                continue;
            }
            if effect.rewrite {
                self.rewrite(&relation);
            }
            if effect.scan {
                self.scan(&relation);
            }
        }
    }

    fn report_child_locks(&mut self, table: &Name) {
        let children = self.catalog.descendants(table).len();
        if children > 0 {
            let message = format!(
                "{table} has {children} partitions or child tables, and each is locked in the same mode. All locks must be \
                 available at the same time, and max_locks_per_transaction must be high enough."
            );
            self.add_relation_finding(table, "H60", Severity::Warning, message, String::new());
        }
    }

    /// Reports the findings for one subcommand of `ALTER VIEW` and returns its effect.
    fn view_action(&mut self, view: &Name, action: &TableAction) -> Effect {
        match action {
            TableAction::Rename(_) | TableAction::RenameColumn { .. } | TableAction::SetSchema(_) => {
                self.report_old_name_break(view, "renamed", String::new());
            }
            _ => {}
        }
        Effect::brief(AccessExclusive)
    }

    /// Reports that clients of the old name will fail. `what` is "renamed" or "moved", and `suggested_sql` may be
    /// empty.
    fn report_old_name_break(&mut self, relation: &Name, what: &str, suggested_sql: String) {
        let message = format!(
            "Clients that use the old name of the {what} object fail as soon as the change commits. An application cannot be \
             deployed at the same instant."
        );
        self.danger(relation, "H14", message, suggested_sql);
    }

    /// Reports the findings for one subcommand on a table and returns the subcommand's effect.
    fn action(&mut self, table: &Name, part: &TablePart) -> Effect {
        match &part.action {
            TableAction::AddColumn { column, .. } => self.add_column(table, column),
            TableAction::DropColumn { column, .. } => self.drop_column(table, column),
            TableAction::SetIdentity {
                column,
                restart: true,
            } => self.restart_identity(table, column),
            TableAction::SetNotNull(column) => self.set_not_null(table, column),
            TableAction::DropNotNull(column) => self.drop_not_null(table, column),
            TableAction::SetType {
                column,
                ty,
                collation,
                using,
            } => self.set_type(table, column, ty, collation.as_deref(), using.as_ref(), &part.sql),
            TableAction::SetExpression { column, value } => self.set_expression(table, column, value),
            TableAction::SetOptions(names) => self.set_storage_parameters(table, names),
            TableAction::SetStorage(_)
            | TableAction::SetCompression(_)
            | TableAction::ReplicaIdentity(_)
            | TableAction::RowSecurity
            | TableAction::Rule
            | TableAction::Owner => self.brief_exclusive_lock(table),
            TableAction::Trigger => self.enable_or_disable_trigger(table),
            TableAction::AddConstraint(constraint) => self.add_constraint(table, constraint),
            TableAction::ValidateConstraint(name) => self.validate(table, name),
            TableAction::DropConstraint { name, .. } => self.drop_constraint(table, name),
            TableAction::AlterConstraint { name, enforced } => self.alter_constraint(table, name, *enforced),
            TableAction::RenameColumn { from, to } => self.rename_column(table, from, to),
            TableAction::Rename(to) => self.rename_table(table, to),
            TableAction::SetSchema(_) => {
                self.report_old_name_break(table, "moved", String::new());
                Effect::brief(AccessExclusive)
            }
            TableAction::AttachPartition { child, bound, .. } => self.attach(table, child, bound),
            TableAction::DetachPartition {
                child,
                concurrently,
                finalize,
            } => self.detach(table, child, *concurrently, *finalize),
            TableAction::SetLogged(_) | TableAction::SetAccessMethod(_) | TableAction::SetTablespace(_) => {
                self.copy_to_new_storage(table)
            }
            TableAction::Inherit { parent, .. } => {
                self.lock_relation(parent, ShareUpdateExclusive);
                Effect::brief(AccessExclusive)
            }
            // The remaining subcommands only take a lock, and have no finding.
            TableAction::SetStatistics(_) | TableAction::SetColumnOptions(_) | TableAction::ClusterOn => {
                Effect::brief(ShareUpdateExclusive)
            }
            TableAction::SetDefault(_)
            | TableAction::DropDefault(_)
            | TableAction::DropExpression(_)
            | TableAction::AddIdentity(_)
            | TableAction::SetIdentity { restart: false, .. }
            | TableAction::DropIdentity(_)
            | TableAction::RenameConstraint { .. }
            | TableAction::Other => Effect::brief(AccessExclusive),
        }
    }

    fn restart_identity(&mut self, table: &Name, column: &str) -> Effect {
        let message = format!(
            "The identity sequence of {column} restarts under a lock that blocks reads and writes. It may generate \
             values that are already in use."
        );
        self.add_relation_finding(table, "H72", Severity::Warning, message, String::new());
        Effect::brief(AccessExclusive)
    }

    fn drop_not_null(&mut self, table: &Name, column: &str) -> Effect {
        let message =
            format!("Clients that expect a value in {column} may now read NULL. The lock is brief.");
        self.add_relation_finding(table, "H22", Severity::Advice, message, String::new());
        Effect::brief(AccessExclusive)
    }

    fn set_expression(&mut self, table: &Name, column: &str, value: &Expr) -> Effect {
        let message = format!(
            "Changing the expression of {column} rewrites the table while reads and writes are blocked."
        );
        let suggested_sql = self.replace_generated_column(table, column, value);
        self.danger(table, "H31", message, suggested_sql);
        Effect::rewriting()
    }

    fn set_storage_parameters(&mut self, table: &Name, names: &[String]) -> Effect {
        // `user_catalog_table` is the only storage parameter here that needs the stronger lock.
        if names.iter().any(|name| name == "user_catalog_table") {
            self.brief_exclusive_lock(table)
        } else {
            Effect::brief(ShareUpdateExclusive)
        }
    }

    fn enable_or_disable_trigger(&mut self, table: &Name) -> Effect {
        let message = format!(
            "Writes to {table} are blocked while the statement waits for or holds its lock; reads are not. Enabling or \
             disabling a trigger changes which rules are enforced."
        );
        self.add_relation_finding(table, "H54", Severity::Warning, message, String::new());
        Effect::brief(ShareRowExclusive)
    }

    fn rename_column(&mut self, table: &Name, from: &str, to: &str) -> Effect {
        let suggested_sql = format!(
            "{EXPAND_HINT}\n-- Manually: a view provides both names while applications migrate.\n\
             CREATE VIEW {} AS SELECT *, {} AS {} FROM {table};",
            table.in_same_schema(identifier::with_suffix(&table.name, &format!("_with_{to}"))),
            quote(from),
            quote(to)
        );
        self.report_old_name_break(table, "renamed", suggested_sql);
        Effect::brief(AccessExclusive)
    }

    fn rename_table(&mut self, table: &Name, to: &str) -> Effect {
        let suggested_sql = format!(
            "{EXPAND_HINT}\n-- Manually: create an updatable view with the new name; the table keeps its name.\n\
             CREATE VIEW {} AS SELECT * FROM {table};",
            table.in_same_schema(to)
        );
        self.report_old_name_break(table, "renamed", suggested_sql);
        Effect::brief(AccessExclusive)
    }

    fn copy_to_new_storage(&mut self, table: &Name) -> Effect {
        let message = format!(
            "All of {table} is copied to a new file while reads and writes are blocked, and the copy is written to \
             WAL."
        );
        let suggested_sql = format!(
            "-- Create a new table, fill it in batches, and swap the tables in one short transaction.\n\
             CREATE TABLE {} (LIKE {table} INCLUDING ALL);",
            table.in_same_schema(identifier::with_suffix(&table.name, "_new"))
        );
        self.danger(table, "H51", message, suggested_sql);
        Effect::rewriting()
    }

    fn drop_column(&mut self, table: &Name, column: &str) -> Effect {
        let message = format!(
            "Clients that still use {column} fail immediately, dependent indexes and views are dropped, and the data \
                     is lost. The lock is brief."
        );
        self.danger(table, "H13", message, String::new());
        // Dropping the column also drops its foreign keys, which locks the referenced tables.
        let entry = self.catalog.table(table);
        for constraint in entry.into_iter().flat_map(|entry| &entry.constraints) {
            if let ConstraintKind::ForeignKey { columns, parent, .. } = &constraint.kind
                && columns.iter().any(|name| name == column)
            {
                self.lock(parent, AccessExclusive);
            }
        }
        Effect::brief(AccessExclusive)
    }

    /// Analyzes a subcommand whose only risk is the wait for its `ACCESS EXCLUSIVE` lock.
    fn brief_exclusive_lock(&mut self, table: &Name) -> Effect {
        let message = format!(
            "The statement needs a brief ACCESS EXCLUSIVE lock on {table}, and other queries queue behind it while it waits \
             for running transactions."
        );
        self.add_relation_finding(
            table,
            "H53",
            Severity::Advice,
            message,
            "SET lock_timeout = '100ms'; -- and try again".to_owned(),
        );
        Effect::brief(AccessExclusive)
    }
}

/// Returns whether the subcommand never recurses to partitions and child tables.
fn affects_only_parent(action: &TableAction) -> bool {
    matches!(
        action,
        TableAction::AttachPartition { .. }
            | TableAction::DetachPartition { .. }
            | TableAction::Rename(_)
            | TableAction::SetSchema(_)
            | TableAction::ReplicaIdentity(_)
            | TableAction::SetOptions(_)
            | TableAction::Owner
            | TableAction::RowSecurity
            | TableAction::Rule
            | TableAction::ClusterOn
            | TableAction::Inherit { .. }
            | TableAction::SetTablespace(_)
            | TableAction::SetAccessMethod(_)
            | TableAction::SetLogged(_)
    )
}

/// Returns whether rule `H60` warns that the subcommand also locks every partition or child table. This covers only some
/// of the subcommands that recurse, so it is not the opposite of `affects_only_parent`.
fn warns_about_child_locks(action: &TableAction) -> bool {
    matches!(
        action,
        TableAction::AddColumn { .. }
            | TableAction::DropColumn { .. }
            | TableAction::SetType { .. }
            | TableAction::SetNotNull(_)
            | TableAction::AddConstraint(_)
            | TableAction::AlterConstraint {
                enforced: Some(_),
                ..
            }
            | TableAction::DropConstraint { .. }
            | TableAction::RenameColumn { .. }
            | TableAction::Trigger
    )
}
