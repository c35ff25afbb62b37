//! Finds the indexes and constraints that `ALTER COLUMN ... TYPE` rebuilds or validates again, for the DDL linter.
//! Strings such as `H26` are lint rule IDs (see `docs/ddl-rules.md`), and `self.catalog` models the schema.
//!
//! The suggested SQL drops these dependents, changes the type, and recreates them without blocking. Where that is not
//! possible, it uses a *shadow column*: a second column of the new type that is filled in batches and then swapped in.

use super::{ColumnTypeChange, Operators};
use crate::analysis::Analyzer;
use crate::analysis::lock::LockMode::AccessExclusive;
use crate::analysis::safe_sql::SafeSql;
use crate::catalog::Index;
use crate::model::{Constraint, ConstraintKind, Name, quote};

/// The indexes and constraints that a type change rebuilds or revalidates, even without a table rewrite.
#[derive(Default)]
pub(super) struct DependentRebuilds {
    /// The rule ID and message of each finding.
    pub dangers: Vec<(&'static str, String)>,
    /// SQL that drops the dependents and recreates them. Its `actions` are subcommands of the `ALTER TABLE` that
    /// changes the type, and `before` and `after` are separate statements around it.
    safe_form: SafeSql,
    /// The number of DROP subcommands at the start of `safe_form.actions`. The type change is inserted after them.
    leading_drop_count: usize,
    /// Whether the dependents cannot be recreated with a few simple statements.
    pub needs_shadow_column: bool,
}

impl DependentRebuilds {
    /// Adds a constraint of the altered table, which is dropped and added again in the statement that changes the type.
    fn add_local_constraint(&mut self, safe_form: SafeSql) {
        let mut actions = safe_form.actions.into_iter();
        if let Some(drop) = actions.next() {
            self.safe_form.actions.insert(self.leading_drop_count, drop);
            self.leading_drop_count += 1;
        }
        self.safe_form.actions.extend(actions);
        self.safe_form.after.extend(safe_form.after);
    }
}

/// A foreign key that uses the changed column, on either side.
struct AffectedForeignKey {
    /// The table that has the constraint.
    referencing: Name,
    /// The table at the other end, as seen from the altered table.
    other_table: Name,
    constraint: Constraint,
}

impl Analyzer<'_> {
    /// Reports each dependent, with one suggestion that covers them all.
    pub(super) fn report_rebuilds(
        &mut self,
        table: &Name,
        change: &ColumnTypeChange<'_>,
        mut rebuilds: DependentRebuilds,
    ) {
        let safe_sql = if rebuilds.needs_shadow_column {
            change.shadow_column_sql.to_owned()
        } else {
            // One `ALTER TABLE` drops the table's constraints, changes the type, and adds the constraints again.
            let actions = &mut rebuilds.safe_form.actions;
            actions.insert(rebuilds.leading_drop_count, change.sql.to_owned());
            self.statements(table, &rebuilds.safe_form).join("\n")
        };
        for (rule, message) in rebuilds.dangers {
            self.danger(table, rule, message, safe_sql.clone());
        }
    }

    /// Finds the indexes that are rebuilt although the table is not rewritten.
    pub(super) fn find_rebuilt_indexes(
        &self,
        table: &Name,
        column: &str,
        operators: Operators,
        rebuilds: &mut DependentRebuilds,
    ) {
        for (name, index) in self.catalog.indexes_of(table) {
            let Some(rule) = rebuild_rule(index, column, operators) else {
                continue;
            };
            let message = format!(
                "The table is not rewritten, but {name} depends on {column} and is rebuilt while reads and writes are blocked."
            );
            rebuilds.dangers.push((rule, message));
            // A constraint's index has no definition of its own, and cannot be dropped without the constraint.
            rebuilds.needs_shadow_column |= index.definition.is_empty() || self.catalog.partitioned(table);
            let kind = if index.unique { "UNIQUE INDEX" } else { "INDEX" };
            rebuilds
                .safe_form
                .before
                .push(format!("DROP INDEX CONCURRENTLY {name};"));
            rebuilds.safe_form.after.push(format!(
                "CREATE {kind} CONCURRENTLY {} ON {table} {};",
                quote(&name.name),
                index.definition
            ));
        }
    }

    /// Adds to `rebuilds` the valid, enforced CHECK constraints that use `column`. PostgreSQL checks them again.
    pub(super) fn find_revalidated_checks(
        &mut self,
        table: &Name,
        column: &str,
        rebuilds: &mut DependentRebuilds,
    ) {
        let checks: Vec<Constraint> = self
            .catalog
            .table(table)
            .into_iter()
            .flat_map(|entry| &entry.constraints)
            .filter(|constraint| !constraint.not_valid && !constraint.not_enforced)
            .filter(
                |constraint| matches!(&constraint.kind, ConstraintKind::Check(expr) if expr.mentions(column)),
            )
            .cloned()
            .collect();
        for check in checks {
            let name = check.name.clone().unwrap_or_default();
            let message = format!(
                "CHECK constraint {name} uses {column}, so every row is checked again while reads and writes are blocked."
            );
            rebuilds.dangers.push(("H28", message));
            rebuilds.add_local_constraint(self.recreate_constraint(table, &check));
        }
    }

    /// Returns the table's own foreign keys on `column`, and then those of other tables that reference it.
    fn foreign_keys_using(&self, table: &Name, column: &str) -> Vec<AffectedForeignKey> {
        let includes_column = |columns: &[String]| columns.iter().any(|name| name == column);
        let mut foreign_keys = Vec::new();
        let mut in_primary_key = false;
        for constraint in self
            .catalog
            .table(table)
            .into_iter()
            .flat_map(|entry| &entry.constraints)
        {
            match &constraint.kind {
                ConstraintKind::PrimaryKey { columns, .. } => in_primary_key |= includes_column(columns),
                ConstraintKind::ForeignKey { columns, parent, .. } if includes_column(columns) => {
                    foreign_keys.push(AffectedForeignKey {
                        referencing: table.clone(),
                        other_table: parent.clone(),
                        constraint: constraint.clone(),
                    });
                }
                _ => {}
            }
        }
        for (child, constraint) in self.catalog.referencing(table) {
            let ConstraintKind::ForeignKey { parent_columns, .. } = &constraint.kind else {
                continue;
            };
            // A foreign key without a column list references the primary key.
            let references_column = if parent_columns.is_empty() {
                in_primary_key
            } else {
                includes_column(parent_columns)
            };
            if references_column && child != table {
                foreign_keys.push(AffectedForeignKey {
                    referencing: child.clone(),
                    other_table: child.clone(),
                    constraint: constraint.clone(),
                });
            }
        }
        foreign_keys
    }

    /// Adds to `rebuilds` the foreign keys that use `column`, and records the locks and scans of checking them again.
    pub(super) fn find_revalidated_foreign_keys(
        &mut self,
        table: &Name,
        column: &str,
        rebuilds: &mut DependentRebuilds,
    ) {
        for foreign_key in self.foreign_keys_using(table, column) {
            let AffectedForeignKey {
                referencing,
                other_table,
                constraint,
            } = foreign_key;
            self.lock(&other_table, AccessExclusive);
            self.scan_for_foreign_key(&referencing, &other_table);
            let message = format!(
                "{column} is part of a foreign key between {table} and {other_table}: both are locked against reads and writes \
                 while every row is checked again."
            );
            rebuilds.dangers.push(("H29", message));
            rebuilds.needs_shadow_column |= self.catalog.partitioned(&referencing);
            let safe_form = self.recreate_constraint(&referencing, &constraint);
            if referencing == *table {
                rebuilds.add_local_constraint(safe_form);
            } else {
                self.add_constraint_of_other_table(&referencing, safe_form, rebuilds);
            }
        }
    }

    /// A constraint of another table needs statements of its own around the type change. Its `safe_form` has two
    /// subcommands: one drops the constraint, and one adds it as NOT VALID.
    fn add_constraint_of_other_table(
        &self,
        table: &Name,
        safe_form: SafeSql,
        rebuilds: &mut DependentRebuilds,
    ) {
        let [drop, add] = safe_form.actions.as_slice() else {
            return;
        };
        let combined = &mut rebuilds.safe_form;
        combined
            .before
            .push(self.alter(table, std::slice::from_ref(drop)));
        combined.after.push(self.alter(table, std::slice::from_ref(add)));
        combined.after.extend(safe_form.after);
    }
}

/// Returns the lint rule that explains why the index is rebuilt, or `None` if it is kept.
fn rebuild_rule(index: &Index, column: &str, operators: Operators) -> Option<&'static str> {
    let is_key_column = index.keys.iter().flatten().any(|key| key == column);
    let is_in_expression = index.expressions.iter().any(|expr| expr.mentions(column));
    // PostgreSQL rebuilds a partial or expression index that uses the column in any way.
    let is_in_predicate = index.predicate.as_ref().is_some_and(|expr| expr.mentions(column));
    let is_partial_or_expression_index = index.predicate.is_some() || !index.expressions.is_empty();
    if is_in_expression {
        Some("H26")
    } else if is_in_predicate || (is_key_column && is_partial_or_expression_index) {
        Some("H27")
    } else if is_key_column && operators == Operators::Different {
        Some("H24")
    } else {
        None
    }
}
