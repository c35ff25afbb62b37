//! Generates the safer SQL for table changes. It is the one place that quotes names, preserves ONLY and chooses unused
//! names for that SQL.

use super::Judge;
use crate::catalog::Names;
use crate::model::{Constraint, ConstraintKind, Name, TableAction, TablePart, quote};
use crate::read::key_parts;

/// Replaces one ALTER TABLE subcommand with statements that hold blocking locks only briefly.
#[derive(Debug, Clone, Default)]
pub(super) struct Recipe {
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
pub(super) enum Instead {
    /// The subcommand is harmless or has no safer equivalent.
    Itself,
    Recipe(Recipe),
    /// A safer form exists in general but cannot be used here, for the given reason.
    Nothing(&'static str),
}

pub(super) const IN_TRANSACTION: &str =
    "the statement is in a transaction, which would also hold the locks of the safer form until commit";

impl Judge<'_> {
    /// Builds `ALTER TABLE t ...;`, with ONLY if the original statement has it.
    pub(super) fn alter(&self, table: &Name, actions: &[String]) -> String {
        let only = if self.only { "ONLY " } else { "" };
        format!("ALTER TABLE {only}{table} {};", actions.join(", "))
    }

    /// Returns the replacement as standalone statements.
    pub(super) fn statements(&self, table: &Name, recipe: &Recipe) -> Vec<String> {
        let mut all = recipe.before.clone();
        if !recipe.actions.is_empty() {
            all.push(self.alter(table, &recipe.actions));
        }
        all.extend(recipe.after.iter().cloned());
        all
    }

    /// Returns the constraint's explicit or generated name, and reserves it.
    pub(super) fn name_for(&mut self, table: &Name, constraint: &Constraint) -> String {
        let name = self.catalog.constraint_name(table, constraint, &self.names);
        self.names.given.push(name.clone());
        name
    }

    fn free_name(&mut self, table: &Name, second: &str, label: &str) -> String {
        let name = self.catalog.free_name(table, second, label, &self.names);
        self.names.given.push(name.clone());
        name
    }

    /// Adds the constraint as NOT VALID, which skips the scan, and then validates it without blocking reads or writes.
    pub(super) fn not_valid_first(&mut self, table: &Name, constraint: &Constraint) -> Recipe {
        let name = quote(&self.name_for(table, constraint));
        Recipe {
            actions: vec![format!("ADD CONSTRAINT {name} {} NOT VALID", constraint.body)],
            after: vec![self.alter(table, &[format!("VALIDATE CONSTRAINT {name}")])],
            ..Recipe::default()
        }
    }

    /// Makes a column NOT NULL without a blocking scan (H20).
    pub(super) fn not_null(&mut self, table: &Name, column: &str) -> Recipe {
        // On 18, a temporary CHECK must not take the name that the server gives to the NOT NULL constraint.
        let reserved = self.at.version >= 18 && self.at.fix_version < 18;
        let label = if reserved { "not_null_check" } else { "not_null" };
        let name = quote(&self.free_name(table, column, label));
        let validate = self.alter(table, &[format!("VALIDATE CONSTRAINT {name}")]);
        let quoted = quote(column);
        if self.at.fix_version >= 18 {
            return Recipe {
                actions: vec![format!("ADD CONSTRAINT {name} NOT NULL {quoted} NOT VALID")],
                after: vec![validate],
                ..Recipe::default()
            };
        }
        let check = format!("ADD CONSTRAINT {name} CHECK ({quoted} IS NOT NULL) NOT VALID");
        Recipe {
            before: vec![self.alter(table, &[check]), validate],
            columns: vec![column.to_owned()],
            actions: vec![format!("ALTER COLUMN {quoted} SET NOT NULL")],
            after: vec![self.alter(table, &[format!("DROP CONSTRAINT {name}")])],
        }
    }

    /// Adds a UNIQUE or PRIMARY KEY constraint using an index that is first built concurrently.
    ///
    /// # Errors
    /// Returns the reason why that is not possible.
    pub(super) fn key(&mut self, table: &Name, constraint: &Constraint) -> Result<Recipe, &'static str> {
        let Some(parts) = key_parts(&constraint.body) else {
            return Err("a concurrently built index cannot express all options of the constraint");
        };
        if self.catalog.partitioned(table) {
            return Err("CONCURRENTLY is not supported on a partitioned table");
        }
        let name = self.name_for(table, constraint);
        // The name may still belong to a constraint that the same statement drops. The index then gets a temporary
        // name, and USING INDEX renames it.
        let taken =
            self.names.dropped.contains(&name) || self.catalog.is_relation(&table.beside(name.as_str()));
        let primary = matches!(constraint.kind, ConstraintKind::PrimaryKey { .. });
        let (what, label) = if primary {
            ("PRIMARY KEY", "pkey")
        } else {
            ("UNIQUE", "key")
        };
        let index = if taken {
            let dropped = std::mem::take(&mut self.names.dropped);
            self.names.given.extend(dropped.iter().cloned());
            let index = self.free_name(table, "", label);
            self.names.given.retain(|given| !dropped.contains(given));
            self.names.dropped = dropped;
            index
        } else {
            name.clone()
        };
        let index = quote(&index);
        let mut recipe = Recipe {
            before: vec![format!(
                "CREATE UNIQUE INDEX CONCURRENTLY {index} ON {table} {};",
                parts.definition
            )],
            columns: parts.columns,
            ..Recipe::default()
        };
        if let ConstraintKind::PrimaryKey { columns, .. } = &constraint.kind {
            for column in columns {
                if !self.is_not_null(table, column) {
                    let not_null = self.not_null(table, column);
                    if self.at.fix_version >= 18 {
                        recipe.before.extend(self.statements(table, &not_null));
                    } else {
                        // The primary key makes its columns NOT NULL, and the CHECK constraint lets it skip the scan.
                        recipe.before.extend(not_null.before);
                        recipe.after.extend(not_null.after);
                    }
                }
            }
        }
        let action = format!(
            "ADD CONSTRAINT {} {what} USING INDEX {index} {}",
            quote(&name),
            parts.marks
        );
        recipe.actions.push(action.trim_end().to_owned());
        Ok(recipe)
    }

    pub(super) fn is_not_null(&self, table: &Name, column: &str) -> bool {
        self.catalog
            .table(table)
            .is_some_and(|known| known.is_not_null(column))
    }

    /// Creates an index ON ONLY a partitioned table, then builds and attaches each partition's index concurrently.
    pub(super) fn index_by_parts(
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
        steps.extend(self.parts_of_index(index, table, kind, keys, definition));
        steps
    }

    fn parts_of_index(
        &mut self,
        index: &str,
        table: &Name,
        kind: &str,
        keys: &str,
        definition: &str,
    ) -> Vec<String> {
        let mut steps = Vec::new();
        let partitions: Vec<Name> = self.catalog.partitions(table).cloned().collect();
        for partition in partitions {
            let own = self.free_name(&partition, keys, "idx");
            if self.catalog.partitioned(&partition) {
                steps.extend(self.index_by_parts(
                    &own,
                    &partition,
                    kind.starts_with("UNIQUE"),
                    keys,
                    definition,
                ));
            } else {
                steps.push(format!(
                    "CREATE {kind} CONCURRENTLY {} ON {partition} {definition};",
                    quote(&own)
                ));
            }
            steps.push(format!(
                "ALTER INDEX {} ATTACH PARTITION {};",
                table.beside(index),
                partition.beside(own)
            ));
        }
        steps
    }

    /// Adds a UNIQUE or PRIMARY KEY constraint to ONLY a partitioned table, then adds and attaches each partition's.
    pub(super) fn key_by_parts(&mut self, table: &Name, constraint: &Constraint) -> Vec<String> {
        let (Some(parts), false) = (key_parts(&constraint.body), self.only) else {
            return Vec::new();
        };
        let mut steps = Vec::new();
        if let ConstraintKind::PrimaryKey { columns, .. } = &constraint.kind {
            for column in columns {
                if !self.is_not_null(table, column) {
                    let not_null = self.not_null(table, column);
                    steps.extend(self.statements(table, &not_null));
                }
            }
        }
        let name = self.name_for(table, constraint);
        steps.push(format!(
            "ALTER TABLE ONLY {table} ADD CONSTRAINT {} {};",
            quote(&name),
            constraint.body
        ));
        steps.extend(self.keys_of_partitions(&name, table, constraint, &parts.definition));
        steps
    }

    fn keys_of_partitions(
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
            let own = self.name_for(&partition, &unnamed);
            let quoted = quote(&own);
            if self.catalog.partitioned(&partition) {
                steps.push(format!(
                    "ALTER TABLE ONLY {partition} ADD CONSTRAINT {quoted} {};",
                    constraint.body
                ));
                steps.extend(self.keys_of_partitions(&own, &partition, constraint, definition));
            } else {
                let what = if matches!(constraint.kind, ConstraintKind::PrimaryKey { .. }) {
                    "PRIMARY KEY"
                } else {
                    "UNIQUE"
                };
                steps.push(format!(
                    "CREATE UNIQUE INDEX CONCURRENTLY {quoted} ON {partition} {definition};"
                ));
                steps.push(format!(
                    "ALTER TABLE {partition} ADD CONSTRAINT {quoted} {what} USING INDEX {quoted};"
                ));
            }
            steps.push(format!(
                "ALTER INDEX {} ATTACH PARTITION {};",
                table.beside(name),
                partition.beside(own)
            ));
        }
        steps
    }

    /// Adds a foreign key to a partitioned table before PostgreSQL 18. It is validated on each partition first, so the
    /// parent's constraint needs no scan.
    pub(super) fn foreign_key_by_parts(&mut self, table: &Name, constraint: &Constraint) -> Vec<String> {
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

/// Collects the constraint names that an ALTER TABLE frees and the columns that it adds.
pub(super) fn names_of(parts: &[TablePart]) -> Names {
    let mut names = Names::default();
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
pub(super) fn leaves_alone(action: &TableAction, columns: &[String]) -> bool {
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
