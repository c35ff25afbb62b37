//! Decides whether an UPDATE has the same result when it runs in separately committed batches.
//!
//! The check is conservative and rejects everything that it cannot prove safe, because a batch that reads the output of
//! an earlier batch would write wrong values. Each batch also has its own snapshot, so the new values may depend on
//! nothing but the row itself. `changed` holds the relations that the update or other sessions may change.
//!
//! The `Catalog` models the schema. The `combined_expr` of an update is its SET and WHERE clauses as one
//! expression.

mod functions;

use crate::catalog::{Catalog, UnsafeTrigger};
use crate::model::{Constraint, ConstraintKind, Expr, Name};
use crate::parse::{SqlToken, SqlTokenKind, UpdateParts, pin_current_time, update_parts, with_tokens};
use functions::{check_calls, check_implicit_calls};
use std::collections::BTreeSet;

/// SQL for the start time of the whole update. `pgctl-agent`, which runs the batches, passes that time in the setting
/// `pgctl.begun`. If the setting is missing, the batch's own start time is used.
const START_TIME_SQL: &str =
    "coalesce(nullif(pg_catalog.current_setting('pgctl.begun', true), '')::timestamptz, pg_catalog.now())";

/// Functions whose second application changes nothing.
const IDEMPOTENT_FUNCTIONS: [&str; 6] = ["btrim", "coalesce", "lower", "nullif", "trim", "upper"];

/// The reason why an update must run as one statement.
#[derive(Debug, thiserror::Error)]
pub enum Unbatchable {
    #[error("only an UPDATE without an alias, FROM, WITH and RETURNING runs in batches")]
    NotSimple,
    #[error(transparent)]
    Trigger(#[from] UnsafeTrigger),
    #[error(
        "{function}(), which operators or casts call, may read {relation}, which can change between batches"
    )]
    ImplicitCallReadsChanges { function: String, relation: String },
    #[error("{function}() may read {relation}, which can change between batches")]
    CallReadsChanges { function: String, relation: String },
    #[error("the data that {0}() reads is unknown")]
    UnknownFunction(String),
    #[error("{0} may return a different time in each batch")]
    RelativeTime(&'static str),
    #[error("{function}() uses {word}, which may differ between batches")]
    BatchDependent { function: String, word: String },
    #[error("a row security policy would be evaluated again for each batch")]
    Policy,
    #[error("a subquery would be evaluated again for each batch")]
    Subquery,
    #[error("{0} is converted in place, so other sessions could mix converted and unconverted values")]
    Conversion(String),
    #[error("an earlier statement may have changed the table's triggers")]
    OutdatedSchema,
    #[error("batches cannot record their progress after SET ROLE")]
    OtherRole,
    #[error("the default of {0} returns a different time in each batch")]
    CurrentTimeInDefault(String),
    #[error("constraint {0} may be violated between batches")]
    Constraint(String),
    #[error("{} references a column that the update changes", .0.as_deref().unwrap_or("a foreign key"))]
    ReferencedColumn(Option<String>),
}

/// Splits an UPDATE into the parts needed to run it in batches.
///
/// # Errors
/// Returns the reason why the update must run as one statement.
pub fn split_update(sql: &str, table: &Name, catalog: &Catalog) -> Result<UpdateParts, Unbatchable> {
    let mut parts = update_parts(sql).ok_or(Unbatchable::NotSimple)?;
    if catalog.outdated {
        return Err(Unbatchable::OutdatedSchema);
    }
    if catalog.search_path.has_other_role() {
        return Err(Unbatchable::OtherRole);
    }
    // Other sessions may change any relation between two batches, so no function may read one.
    let mut changed = catalog.changed_by_update(table)?;
    changed.extend(catalog.tables.keys().map(|table| table.name.to_lowercase()));
    check_calls(&parts.combined_expr.calls, &changed, catalog)?;
    let calls_without_parentheses = attribute_calls(&parts.combined_expr, table, catalog);
    check_calls(&calls_without_parentheses, &changed, catalog)?;
    if catalog.table(table).is_some_and(|it| it.forces_row_security) {
        return Err(Unbatchable::Policy);
    }
    check_implicit_calls(&changed, catalog)?;
    if parts.has_subquery {
        return Err(Unbatchable::Subquery);
    }
    check_conversions(&parts, table, catalog)?;
    check_relative_times(&parts.combined_expr.sql)?;
    // The word `DEFAULT` evaluates a column's default expression, which needs checks of its own.
    if parts.combined_expr.names.iter().any(|name| name == "default") {
        check_defaults(&parts.columns, table, &changed, catalog)?;
    }
    check_constraints(&parts.columns, table, catalog)?;
    // Replace calls such as `now()` with the start time of the whole update, so that all batches see the same time.
    parts.set = pin_current_time(&parts.set, START_TIME_SQL);
    parts.filter = pin_current_time(&parts.filter, START_TIME_SQL);
    Ok(parts)
}

/// Returns the functions that `expr` may call without parentheses: `t.f` calls `f(t)` unless `f` is a column.
fn attribute_calls(expr: &Expr, table: &Name, catalog: &Catalog) -> Vec<String> {
    let mut names = expr.names.clone();
    names.retain(|name| catalog.functions.contains_key(name) && catalog.column(table, name).is_none());
    names
}

/// Rejects the literals that each batch would evaluate again.
fn check_relative_times(sql: &str) -> Result<(), Unbatchable> {
    let relative_times = ["'now'", "'today'", "'tomorrow'", "'yesterday'"];
    let lower = sql.to_lowercase();
    match relative_times.into_iter().find(|time| lower.contains(*time)) {
        Some(time) => Err(Unbatchable::RelativeTime(time)),
        None => Ok(()),
    }
}

/// Rejects assignments that read an assigned column, such as `balance = balance * 100`. A transfer between an updated
/// row and one of a later batch would change the total. Normalizing a value and adding a constant have no such effect,
/// but on a unique column their success depends on the order of the rows.
fn check_conversions(parts: &UpdateParts, table: &Name, catalog: &Catalog) -> Result<(), Unbatchable> {
    for assignment in &parts.assignments {
        // The first name in an assignment is the column on its left side.
        let Some((target, operands)) = assignment.names.split_first() else {
            continue;
        };
        let mut assigned_operands = operands.iter().filter(|name| parts.columns.contains(name));
        let Some(column) = assigned_operands.next() else {
            continue;
        };
        let reads_only_target = column == target && assigned_operands.next().is_none();
        if !(reads_only_target && is_harmless_conversion(assignment, column, table, catalog)) {
            return Err(Unbatchable::Conversion(column.clone()));
        }
    }
    Ok(())
}

/// Returns whether `assignment` normalizes `column`, or adds a constant to it while it has no unique index.
fn is_harmless_conversion(assignment: &Expr, column: &str, table: &Name, catalog: &Catalog) -> bool {
    let key = Some(column.to_owned());
    let is_unique = catalog
        .indexes_of(table)
        .any(|(_, index)| index.unique && index.keys.contains(&key));
    // The prefix makes the assignment a complete statement. One that cannot be parsed is not harmless.
    with_tokens("UPDATE t SET ", &assignment.sql, |tokens| {
        normalizes(tokens) || (adds_constant(tokens) && !is_unique)
    })
    .unwrap_or(false)
}

/// Recognizes an assignment such as `a = a + 1`.
fn adds_constant(assignment: &[SqlToken<'_>]) -> bool {
    let [_target, _equals, _operand, sign, number] = assignment else {
        return false;
    };
    (sign.is("+") || sign.is("-")) && number.kind == SqlTokenKind::Number
}

/// Recognizes an assignment such as `a = lower(a)`.
fn normalizes(assignment: &[SqlToken<'_>]) -> bool {
    let [_target, _equals, function, open, arguments @ .., _close] = assignment else {
        return false;
    };
    open.is("(")
        && IDEMPOTENT_FUNCTIONS.iter().any(|name| function.is(name))
        && !arguments.is_empty()
        && arguments
            .iter()
            .all(|token| token.kind != SqlTokenKind::Symbol || token.is(","))
}

/// Checks the default expressions that `SET a = DEFAULT` would evaluate.
fn check_defaults(
    columns: &[String],
    table: &Name,
    changed: &BTreeSet<String>,
    catalog: &Catalog,
) -> Result<(), Unbatchable> {
    for column in columns {
        let default = catalog
            .column(table, column)
            .and_then(|column| column.default.as_ref());
        let Some(default) = default else { continue };
        check_calls(&default.calls, changed, catalog)?;
        // `pin_current_time` changes the text only if the default reads the current time.
        if pin_current_time(&default.sql, START_TIME_SQL) != default.sql {
            return Err(Unbatchable::CurrentTimeInDefault(column.clone()));
        }
    }
    Ok(())
}

/// Rejects constraints that hold after the whole update but may be violated between two batches.
fn check_constraints(columns: &[String], table: &Name, catalog: &Catalog) -> Result<(), Unbatchable> {
    let is_updated = |column: &String| columns.contains(column);
    let constraints = catalog
        .table(table)
        .into_iter()
        .flat_map(|entry| &entry.constraints);
    for constraint in constraints {
        if may_be_violated_between_batches(constraint, table, columns) {
            let name = constraint.name.as_deref().unwrap_or_default();
            return Err(Unbatchable::Constraint(name.to_owned()));
        }
    }
    // No foreign key may reference an updated column either.
    for (_, constraint) in catalog.referencing(table) {
        if let ConstraintKind::ForeignKey { parent_columns, .. } = &constraint.kind
            && parent_columns.iter().any(is_updated)
        {
            return Err(Unbatchable::ReferencedColumn(constraint.name.clone()));
        }
    }
    Ok(())
}

/// A deferrable uniqueness or exclusion constraint, and a foreign key to the table itself, may be violated while only
/// some rows have new values in the `updated` columns.
fn may_be_violated_between_batches(constraint: &Constraint, table: &Name, updated: &[String]) -> bool {
    let is_updated = |column: &String| updated.contains(column);
    let body = constraint.body.to_lowercase();
    let is_deferrable = body.contains("deferrable") && !body.contains("not deferrable");
    match &constraint.kind {
        ConstraintKind::Unique { columns, .. } | ConstraintKind::Exclude { columns } => {
            is_deferrable && columns.iter().any(is_updated)
        }
        ConstraintKind::ForeignKey { columns, parent, .. } => {
            parent == table && columns.iter().any(is_updated)
        }
        // CHECK, NOT NULL and primary key constraints are not rejected here.
        _ => false,
    }
}
