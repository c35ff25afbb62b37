//! Analyzes a change of a column's type for the DDL linter, and suggests SQL that blocks less (the safe form). Strings
//! such as `H24` are lint rule IDs (see `docs/ddl-rules.md`).
//!
//! A type change can be slow in two ways:
//!
//! * It rewrites the table. The safe form is a shadow column: a second column of the new type that is filled in batches
//!   and then swapped in.
//! * It rebuilds indexes or checks constraints again. The safe form drops them first, and recreates them afterward
//!   without blocking.
//!
//! `self.catalog` models the schema. `danger` and `add_relation_finding` report a finding, whose last argument is the
//! suggested SQL. `Effect::brief` means that the subcommand takes its lock, but neither scans nor rewrites the table.

use super::alter::Effect;
use super::lock::LockMode::AccessExclusive;
use super::safe_sql::SafeSql;
use super::{Analyzer, Severity};
use crate::catalog::{TypeChangeCost, type_change};
use crate::model::{Constraint, ConstraintKind, Expr, Name, TypeName, quote};

/// An `ALTER COLUMN ... TYPE` subcommand.
struct ColumnTypeChange<'a> {
    column: &'a str,
    old_type: Option<&'a TypeName>,
    new_type: &'a TypeName,
    sql: &'a str,
    shadow_column_sql: &'a str,
}

/// How the new type's index operators compare with those of the old type.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Operators {
    Same,
    Different,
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
    /// Analyzes `ALTER COLUMN ... TYPE`, whose text is `sql`. Adds the findings, and returns the effect on the table:
    /// its lock, and whether it is scanned or rewritten.
    pub(super) fn set_type(
        &mut self,
        table: &Name,
        column: &str,
        ty: &TypeName,
        collation: Option<&str>,
        using: Option<&Expr>,
        sql: &str,
    ) -> Effect {
        let old_column = self.catalog.column(table, column).cloned();
        let old_type = old_column.as_ref().map(|old_column| &old_column.ty);
        let cost = self.type_change_cost(column, old_type, ty, using);
        let shadow_column_sql = self.shadow_column(table, column, ty, collation, using);
        let change = ColumnTypeChange {
            column,
            old_type,
            new_type: ty,
            sql,
            shadow_column_sql: &shadow_column_sql,
        };
        let mut effect = self.report_type_rewrite(table, &change, cost);
        let mut rebuilds = DependentRebuilds::default();
        if let Some(operators) = self.operators_without_rewrite(cost) {
            self.find_rebuilt_indexes(table, column, operators, &mut rebuilds);
        }
        if let Some(collation) = collation
            && self.may_be_indexed(table, column)
        {
            self.report_new_collation(table, column, collation);
            effect.scan = true;
        }
        // Report the dependent indexes and constraints, with one safe form that covers them all.
        self.find_revalidated_checks(table, column, &mut rebuilds);
        self.find_revalidated_foreign_keys(table, column, &mut rebuilds);
        if !rebuilds.dangers.is_empty() {
            effect.scan = true;
            let safe_sql = if effect.rewrite || rebuilds.needs_shadow_column {
                shadow_column_sql
            } else {
                // One `ALTER TABLE` drops the table's constraints, changes the type, and adds the constraints again.
                rebuilds
                    .safe_form
                    .actions
                    .insert(rebuilds.leading_drop_count, sql.to_owned());
                self.statements(table, &rebuilds.safe_form).join("\n")
            };
            for (rule, message) in rebuilds.dangers {
                self.danger(table, rule, message, safe_sql.clone());
            }
        }
        effect
    }

    /// Reports a certain or possible rewrite of the table, and returns the effect without the dependent objects.
    fn report_type_rewrite(
        &mut self,
        table: &Name,
        change: &ColumnTypeChange<'_>,
        cost: TypeChangeCost,
    ) -> Effect {
        let (column, ty) = (change.column, change.new_type);
        match cost {
            TypeChangeCost::Rewrite => {
                let from = change
                    .old_type
                    .map_or_else(String::new, |old_type| format!(" from {old_type}"));
                let message = format!(
                    "Changing {column}{from} to {ty} rewrites the table and its indexes while reads and writes are blocked."
                );
                self.danger(table, "H24", message, change.shadow_column_sql.to_owned());
                Effect::rewriting()
            }
            TypeChangeCost::FreeInUtc if !self.context.utc => {
                let message = format!(
                    "Unless the session's time zone is UTC, each value of {column} is converted and the table is rewritten \
                     while reads and writes are blocked."
                );
                let safe_sql = format!(
                    "-- only if the values are meant as UTC:\nSET timezone = 'UTC';\n{}",
                    self.alter(table, &[change.sql.to_owned()])
                );
                self.danger(table, "H25", message, safe_sql);
                Effect::rewriting()
            }
            TypeChangeCost::FreeInUtc | TypeChangeCost::Free { .. } => Effect::brief(AccessExclusive),
            TypeChangeCost::UnknownOftenFree => {
                let message = format!(
                    "The current type of {column} is unknown. Changing to {ty} rewrites the table unless the current type is \
                     varchar, text or the same type with a smaller limit. Use --schema to check."
                );
                self.add_relation_finding(table, "H24", Severity::Warning, message, String::new());
                Effect::brief(AccessExclusive)
            }
            TypeChangeCost::UnknownLikelyRewrite => {
                let message = format!(
                    "The current type of {column} is unknown. Unless it is {ty} with a smaller limit, the table is rewritten \
                     while reads and writes are blocked. Use --schema to check."
                );
                self.danger(table, "H24", message, change.shadow_column_sql.to_owned());
                Effect::rewriting()
            }
        }
    }

    /// Returns `None` if the change may rewrite the table.
    fn operators_without_rewrite(&self, cost: TypeChangeCost) -> Option<Operators> {
        match cost {
            TypeChangeCost::Free { same_operators: true } => Some(Operators::Same),
            TypeChangeCost::Free {
                same_operators: false,
            } => Some(Operators::Different),
            // The operators of `timestamp` and `timestamptz` differ.
            TypeChangeCost::FreeInUtc if self.context.utc => Some(Operators::Different),
            _ => None,
        }
    }

    fn type_change_cost(
        &self,
        column: &str,
        old_type: Option<&TypeName>,
        new_type: &TypeName,
        using: Option<&Expr>,
    ) -> TypeChangeCost {
        // A USING clause that does more than cast the column itself always forces a rewrite.
        let Some(casts) = casts_of_column(using, column) else {
            return TypeChangeCost::Rewrite;
        };
        // A cast to another type on the way can truncate or convert each value.
        let mut from = old_type;
        for to in casts.iter().chain([new_type]) {
            if type_change(self.catalog, from, to) == TypeChangeCost::Rewrite {
                return TypeChangeCost::Rewrite;
            }
            from = Some(to);
        }
        type_change(self.catalog, old_type, new_type)
    }

    /// Without a schema dump, the catalog is not `complete`, so any column may be the key of an index.
    fn may_be_indexed(&self, table: &Name, column: &str) -> bool {
        let is_indexed = self
            .catalog
            .indexes_of(table)
            .any(|(_, index)| index.keys.iter().flatten().any(|key| key == column));
        is_indexed || !self.catalog.complete
    }

    fn report_new_collation(&mut self, table: &Name, column: &str, collation: &str) {
        let message = format!(
            "Collation {collation} changes the sort order, so the indexes on {column} are rebuilt while reads and \
             writes are blocked."
        );
        let safe_sql = format!(
            "CREATE INDEX CONCURRENTLY ON {table} (({} COLLATE {collation}));\n-- then let queries name \
             the collation, and drop the old index CONCURRENTLY",
            quote(column)
        );
        self.danger(table, "H30", message, safe_sql);
    }

    /// Finds the indexes that are rebuilt although the table is not rewritten.
    fn find_rebuilt_indexes(
        &self,
        table: &Name,
        column: &str,
        operators: Operators,
        rebuilds: &mut DependentRebuilds,
    ) {
        for (name, index) in self.catalog.indexes_of(table) {
            let is_key_column = index.keys.iter().flatten().any(|key| key == column);
            let is_in_expression = index.expressions.iter().any(|expr| expr.mentions(column));
            // PostgreSQL rebuilds a partial or expression index that uses the column in any way.
            let is_in_predicate = index.predicate.as_ref().is_some_and(|expr| expr.mentions(column));
            let is_partial_or_expression_index = index.predicate.is_some() || !index.expressions.is_empty();
            // The rule depends on the reason for the rebuild. An index without such a reason is kept.
            let rule = if is_in_expression {
                "H26"
            } else if is_in_predicate || (is_key_column && is_partial_or_expression_index) {
                "H27"
            } else if is_key_column && operators == Operators::Different {
                "H24"
            } else {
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
    fn find_revalidated_checks(&mut self, table: &Name, column: &str, rebuilds: &mut DependentRebuilds) {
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
    fn find_revalidated_foreign_keys(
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
                // The constraint belongs to another table, so it needs statements of its own around the type change.
                // `recreate_constraint` returns two subcommands: one drops the constraint, and one adds it as NOT
                // VALID.
                let [drop, add] = safe_form.actions.as_slice() else {
                    continue;
                };
                rebuilds
                    .safe_form
                    .before
                    .push(self.alter(&referencing, std::slice::from_ref(drop)));
                rebuilds
                    .safe_form
                    .after
                    .push(self.alter(&referencing, std::slice::from_ref(add)));
                rebuilds.safe_form.after.extend(safe_form.after);
            }
        }
    }
}

/// Returns the types to which a USING clause casts `column`, in order, or `None` if it does anything else.
fn casts_of_column<'e>(using: Option<&'e Expr>, column: &str) -> Option<&'e [TypeName]> {
    match using {
        None => Some(&[]),
        Some(expr) if expr.names.first().is_some_and(|name| name == column) => expr.column_casts.as_deref(),
        Some(_) => None,
    }
}

/// The indexes and constraints that a type change rebuilds or revalidates, even without a table rewrite.
#[derive(Default)]
struct DependentRebuilds {
    /// The rule ID and message of each finding.
    dangers: Vec<(&'static str, String)>,
    /// SQL that drops the dependents and recreates them. Its `actions` are subcommands of the `ALTER TABLE` that
    /// changes the type, and `before` and `after` are separate statements around it.
    safe_form: SafeSql,
    /// The number of DROP subcommands at the start of `safe_form.actions`. The type change is inserted after them.
    leading_drop_count: usize,
    /// Whether the dependents cannot be recreated with a few simple statements.
    needs_shadow_column: bool,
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
