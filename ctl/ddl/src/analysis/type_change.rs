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

mod dependents;

use super::alter::Effect;
use super::lock::LockMode::AccessExclusive;
use super::{Analyzer, Severity};
use crate::catalog::{TypeChangeCost, type_change};
use crate::model::{Expr, Name, TypeName, quote};
use dependents::DependentRebuilds;

/// An `ALTER COLUMN ... TYPE` subcommand.
struct ColumnTypeChange<'a> {
    column: &'a str,
    old_type: Option<&'a TypeName>,
    new_type: &'a TypeName,
    /// The subcommand's text.
    sql: &'a str,
    /// The suggested SQL that makes the same change with a shadow column.
    shadow_column_sql: &'a str,
}

/// How the new type's index operators compare with those of the old type.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Operators {
    Same,
    Different,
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
        self.find_revalidated_checks(table, column, &mut rebuilds);
        self.find_revalidated_foreign_keys(table, column, &mut rebuilds);
        if !rebuilds.dangers.is_empty() {
            effect.scan = true;
            rebuilds.needs_shadow_column |= effect.rewrite;
            self.report_rebuilds(table, &change, rebuilds);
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
}

/// Returns the types to which a USING clause casts `column`, in order, or `None` if it does anything else.
fn casts_of_column<'e>(using: Option<&'e Expr>, column: &str) -> Option<&'e [TypeName]> {
    match using {
        None => Some(&[]),
        Some(expr) if expr.names.first().is_some_and(|name| name == column) => expr.column_casts.as_deref(),
        Some(_) => None,
    }
}
