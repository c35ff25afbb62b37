//! Generates replacement SQL that makes the same table change without blocking reads or writes for long. The DDL linter
//! shows it in findings and uses it for automatic fixes. Only this module quotes names, preserves `ONLY` and chooses
//! unused names for that SQL.
//!
//! The methods extend `Analyzer`, which analyzes one statement. Its `names` field holds the names that the statement
//! assigns or frees. `context.version` is the server's major version, and `context.fix_version` is the oldest one that
//! must accept the SQL.

use super::Analyzer;
use crate::catalog::PendingNames;
use crate::model::{Constraint, ConstraintKind, Name, TableAction, TablePart, quote};
use crate::parse::key_parts;

/// Replaces one ALTER TABLE subcommand with statements that hold blocking locks only briefly.
#[derive(Debug, Clone, Default)]
pub(super) struct SafeSql {
    /// Statements that run before the ALTER TABLE.
    pub before: Vec<String>,
    /// Columns that the `before` statements need unchanged.
    pub columns: Vec<String>,
    /// Subcommands of the ALTER TABLE.
    pub actions: Vec<String>,
    /// Statements that run after the ALTER TABLE.
    pub after: Vec<String>,
}

/// The automatic fix for one subcommand.
#[derive(Debug, Clone)]
pub(super) enum Replacement {
    /// The subcommand is harmless or has no safer equivalent.
    Unchanged,
    SafeSql(SafeSql),
    /// A safer form exists in general but cannot be used here, for the given reason.
    Unavailable(&'static str),
}

/// The reason why a statement inside a transaction block is not fixed automatically.
pub(super) const IN_TRANSACTION: &str =
    "the statement is in a transaction, which would also hold the locks of the safer form until commit";

/// Recommends `pgctl ddl expand` for a change that would break applications.
pub(super) const EXPAND_HINT: &str = "-- To run the old and new applications side by side, pass this statement to expand (docs/ddl.md):\n\
                                       --   pgctl ddl expand --database NAME --version NAME FILE";

impl Analyzer<'_> {
    /// Builds `ALTER TABLE t ...;`, with ONLY if the original statement has it.
    pub(super) fn alter(&self, table: &Name, actions: &[String]) -> String {
        let only = if self.only { "ONLY " } else { "" };
        format!("ALTER TABLE {only}{table} {};", actions.join(", "))
    }

    /// Returns the replacement as standalone statements.
    pub(super) fn statements(&self, table: &Name, safe_form: &SafeSql) -> Vec<String> {
        let mut all = safe_form.before.clone();
        if !safe_form.actions.is_empty() {
            all.push(self.alter(table, &safe_form.actions));
        }
        all.extend(safe_form.after.iter().cloned());
        all
    }

    /// Returns the constraint's explicit or generated name, and reserves it.
    pub(super) fn name_for(&mut self, table: &Name, constraint: &Constraint) -> String {
        let name = self.catalog.constraint_name(table, constraint, &self.names);
        self.names.assigned.push(name.clone());
        name
    }

    /// Chooses an unused name of the form `table_middle_suffix`, and reserves it. `middle` is usually a column name,
    /// and `suffix` is a word such as `idx`.
    fn reserve_name(&mut self, table: &Name, middle: &str, suffix: &str) -> String {
        let name = self.catalog.choose_name(table, middle, suffix, &self.names);
        self.names.assigned.push(name.clone());
        name
    }

    /// Adds the constraint as NOT VALID, which skips the scan, and then validates it without blocking reads or writes.
    pub(super) fn not_valid_first(&mut self, table: &Name, constraint: &Constraint) -> SafeSql {
        let name = quote(&self.name_for(table, constraint));
        SafeSql {
            actions: vec![format!("ADD CONSTRAINT {name} {} NOT VALID", constraint.body)],
            after: vec![self.alter(table, &[format!("VALIDATE CONSTRAINT {name}")])],
            ..SafeSql::default()
        }
    }

    /// Makes a column NOT NULL without a blocking scan, by first validating a NOT VALID constraint.
    pub(super) fn not_null(&mut self, table: &Name, column: &str) -> SafeSql {
        // SQL that must also work before PostgreSQL 18 uses a temporary CHECK constraint. If the server is 18 or later,
        // that constraint must not take the name that the server gives to the NOT NULL constraint.
        let server_needs_default_name = self.context.version >= 18 && self.context.fix_version < 18;
        let suffix = if server_needs_default_name {
            "not_null_check"
        } else {
            "not_null"
        };
        let name = quote(&self.reserve_name(table, column, suffix));
        let validate = self.alter(table, &[format!("VALIDATE CONSTRAINT {name}")]);
        let quoted = quote(column);
        // From PostgreSQL 18 on, a NOT NULL constraint can itself be added as NOT VALID.
        if self.context.fix_version >= 18 {
            return SafeSql {
                actions: vec![format!("ADD CONSTRAINT {name} NOT NULL {quoted} NOT VALID")],
                after: vec![validate],
                ..SafeSql::default()
            };
        }
        // On older versions, a temporary validated CHECK constraint lets SET NOT NULL skip the scan.
        let check = format!("ADD CONSTRAINT {name} CHECK ({quoted} IS NOT NULL) NOT VALID");
        SafeSql {
            before: vec![self.alter(table, &[check]), validate],
            columns: vec![column.to_owned()],
            actions: vec![format!("ALTER COLUMN {quoted} SET NOT NULL")],
            after: vec![self.alter(table, &[format!("DROP CONSTRAINT {name}")])],
        }
    }

    /// Adds a UNIQUE or PRIMARY KEY constraint using an index that is first built concurrently.
    pub(super) fn key_with_concurrent_index(&mut self, table: &Name, constraint: &Constraint) -> Replacement {
        // Split the constraint into the index's `definition`, its `columns`, and `attributes` such as `DEFERRABLE`.
        let Some(parts) = key_parts(&constraint.body) else {
            return Replacement::Unavailable(
                "a concurrently built index cannot express all options of the constraint",
            );
        };
        if self.catalog.partitioned(table) {
            return Replacement::Unavailable("CONCURRENTLY is not supported on a partitioned table");
        }
        let name = self.name_for(table, constraint);
        // The name may still belong to a constraint that the same statement drops. The index then gets a temporary
        // name, and USING INDEX renames it.
        let name_is_taken = self.names.dropped.contains(&name)
            || self.catalog.is_relation(&table.in_same_schema(name.as_str()));
        let index = if name_is_taken {
            self.reserve_temporary_index_name(table, constraint)
        } else {
            name.clone()
        };
        let index = quote(&index);
        let mut safe_form = SafeSql {
            before: vec![format!(
                "CREATE UNIQUE INDEX CONCURRENTLY {index} ON {table} {};",
                parts.definition
            )],
            columns: parts.columns,
            ..SafeSql::default()
        };
        // A primary key needs NOT NULL columns. Prepare those too, so that adding it does not scan the table.
        for column in self.nullable_primary_key_columns(table, constraint) {
            let not_null = self.not_null(table, column);
            if self.context.fix_version >= 18 {
                safe_form.before.extend(self.statements(table, &not_null));
            } else {
                // The primary key makes its columns NOT NULL, and the CHECK constraint lets it skip the scan.
                safe_form.before.extend(not_null.before);
                safe_form.after.extend(not_null.after);
            }
        }
        let keyword = key_keyword(constraint);
        let action = format!(
            "ADD CONSTRAINT {} {keyword} USING INDEX {index} {}",
            quote(&name),
            parts.attributes
        );
        safe_form.actions.push(action.trim_end().to_owned());
        Replacement::SafeSql(safe_form)
    }

    /// The index is built before the statement drops any constraint, so the dropped names count as still in use.
    fn reserve_temporary_index_name(&mut self, table: &Name, key: &Constraint) -> String {
        let suffix = match key.kind {
            ConstraintKind::PrimaryKey { .. } => "pkey",
            _ => "key",
        };
        let dropped = std::mem::take(&mut self.names.dropped);
        self.names.assigned.extend(dropped.iter().cloned());
        let index = self.reserve_name(table, "", suffix);
        self.names.assigned.retain(|given| !dropped.contains(given));
        self.names.dropped = dropped;
        index
    }

    /// The result is empty if `key` is not a primary key.
    fn nullable_primary_key_columns<'k>(&self, table: &Name, key: &'k Constraint) -> Vec<&'k String> {
        let ConstraintKind::PrimaryKey { columns, .. } = &key.kind else {
            return Vec::new();
        };
        columns
            .iter()
            .filter(|column| !self.is_not_null(table, column))
            .collect()
    }

    pub(super) fn is_not_null(&self, table: &Name, column: &str) -> bool {
        self.catalog
            .table(table)
            .is_some_and(|entry| entry.is_not_null(column))
    }

    /// Creates an index ON ONLY a partitioned table, then builds and attaches each partition's index concurrently.
    /// `keys` is the column part of the generated index names, and `definition` is the SQL after the table name.
    pub(super) fn partitioned_index_sql(
        &mut self,
        index: &str,
        table: &Name,
        unique: bool,
        keys: &str,
        definition: &str,
    ) -> Vec<String> {
        let kind = if unique { "UNIQUE INDEX" } else { "INDEX" };
        let mut steps = vec![format!(
            "CREATE {kind} {} ON ONLY {table} {definition};",
            quote(index)
        )];
        let partitions: Vec<Name> = self.catalog.partitions(table).cloned().collect();
        for partition in partitions {
            let child_name = self.reserve_name(&partition, keys, "idx");
            if self.catalog.partitioned(&partition) {
                steps.extend(self.partitioned_index_sql(&child_name, &partition, unique, keys, definition));
            } else {
                steps.push(format!(
                    "CREATE {kind} CONCURRENTLY {} ON {partition} {definition};",
                    quote(&child_name)
                ));
            }
            steps.push(format!(
                "ALTER INDEX {} ATTACH PARTITION {};",
                table.in_same_schema(index),
                partition.in_same_schema(child_name)
            ));
        }
        steps
    }

    /// Adds a UNIQUE or PRIMARY KEY constraint to the partitioned table alone (`ONLY`), then adds the constraint to
    /// each partition and attaches its index.
    pub(super) fn partitioned_key_sql(&mut self, table: &Name, constraint: &Constraint) -> Vec<String> {
        // There is no replacement if an index cannot express the constraint, or if the statement already has `ONLY`.
        let Some(parts) = key_parts(&constraint.body) else {
            return Vec::new();
        };
        if self.only {
            return Vec::new();
        }
        let mut steps = Vec::new();
        for column in self.nullable_primary_key_columns(table, constraint) {
            let not_null = self.not_null(table, column);
            steps.extend(self.statements(table, &not_null));
        }
        let name = self.name_for(table, constraint);
        steps.push(format!(
            "ALTER TABLE ONLY {table} ADD CONSTRAINT {} {};",
            quote(&name),
            constraint.body
        ));
        steps.extend(self.add_and_attach_child_keys(&name, table, constraint, &parts.definition));
        steps
    }

    /// Adds the constraint to each partition of `table`, recursively, and attaches its index to the parent's index
    /// `name`.
    fn add_and_attach_child_keys(
        &mut self,
        name: &str,
        table: &Name,
        constraint: &Constraint,
        definition: &str,
    ) -> Vec<String> {
        let mut steps = Vec::new();
        let partitions: Vec<Name> = self.catalog.partitions(table).cloned().collect();
        for partition in partitions {
            let unnamed = Constraint {
                name: None,
                ..constraint.clone()
            };
            let child_name = self.name_for(&partition, &unnamed);
            let quoted = quote(&child_name);
            if self.catalog.partitioned(&partition) {
                steps.push(format!(
                    "ALTER TABLE ONLY {partition} ADD CONSTRAINT {quoted} {};",
                    constraint.body
                ));
                steps.extend(self.add_and_attach_child_keys(&child_name, &partition, constraint, definition));
            } else {
                let keyword = key_keyword(constraint);
                steps.push(format!(
                    "CREATE UNIQUE INDEX CONCURRENTLY {quoted} ON {partition} {definition};"
                ));
                steps.push(format!(
                    "ALTER TABLE {partition} ADD CONSTRAINT {quoted} {keyword} USING INDEX {quoted};"
                ));
            }
            steps.push(format!(
                "ALTER INDEX {} ATTACH PARTITION {};",
                table.in_same_schema(name),
                partition.in_same_schema(child_name)
            ));
        }
        steps
    }

    /// Adds a foreign key to a partitioned table before PostgreSQL 18. It is validated on each partition first, so the
    /// parent's constraint needs no scan.
    pub(super) fn partitioned_foreign_key_sql(
        &mut self,
        table: &Name,
        constraint: &Constraint,
    ) -> Vec<String> {
        let name = quote(&self.name_for(table, constraint));
        let body = &constraint.body;
        let mut steps = Vec::new();
        for partition in self.catalog.descendants(table) {
            if !self.catalog.partitioned(&partition) {
                steps.push(format!(
                    "ALTER TABLE {partition} ADD CONSTRAINT {name} {body} NOT VALID;"
                ));
                steps.push(format!("ALTER TABLE {partition} VALIDATE CONSTRAINT {name};"));
            }
        }
        steps.push(format!("ALTER TABLE {table} ADD CONSTRAINT {name} {body};"));
        steps
    }
}

fn key_keyword(key: &Constraint) -> &'static str {
    match key.kind {
        ConstraintKind::PrimaryKey { .. } => "PRIMARY KEY",
        _ => "UNIQUE",
    }
}

/// Collects the constraint names that an ALTER TABLE frees and the columns that it adds.
pub(super) fn pending_names(parts: &[TablePart]) -> PendingNames {
    let mut names = PendingNames::default();
    for part in parts {
        match &part.action {
            TableAction::DropConstraint { name, .. } => names.dropped.push(name.clone()),
            TableAction::AddColumn { column, .. } => names.columns.push(column.name.clone()),
            _ => {}
        }
    }
    names
}

/// Returns whether statements that use `columns` can be moved before `action` without changing the result.
pub(super) fn is_independent(action: &TableAction, columns: &[String]) -> bool {
    match action {
        TableAction::AddColumn { column, .. } => !columns.contains(&column.name),
        // A column has only one NOT NULL constraint, and the steps for a primary key may also add it.
        TableAction::SetNotNull(column) => !columns.contains(column),
        TableAction::AddConstraint(_)
        | TableAction::DropConstraint { .. }
        | TableAction::ValidateConstraint(_)
        | TableAction::SetDefault(_)
        | TableAction::DropDefault(_)
        | TableAction::SetStatistics(_)
        | TableAction::SetOptions(_) => true,
        _ => false,
    }
}
