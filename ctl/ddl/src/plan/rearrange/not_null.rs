//! Divides the transaction with which Django makes a column `NOT NULL` with a default, so that the rows can be updated
//! in batches. For each such column, Django prints five statements:
//!
//! | Statement                                             | New transaction |
//! |-------------------------------------------------------|-----------------|
//! | `ALTER TABLE t ALTER COLUMN c SET DEFAULT value`      | first           |
//! | `UPDATE t SET c = value WHERE c IS NULL`              | first           |
//! | `SET CONSTRAINTS ALL IMMEDIATE`                       | omitted         |
//! | `ALTER TABLE t ALTER COLUMN c SET NOT NULL`           | first           |
//! | `ALTER TABLE t ALTER COLUMN c DROP DEFAULT`           | second          |
//!
//! A `Source` is a statement of the script with its comments.

use super::altered;
use crate::catalog::Catalog;
use crate::model::{Name, Statement, StatementKind, TableAction};
use crate::parse::update_parts;
use crate::plan::effects::Words;
use crate::plan::separable::{is_inert, updates_only_nulls};
use crate::plan::transactions::{Scope, Source, Transaction};

/// Returns the divided transactions, or `None` if `transaction` does not have the form that Django prints.
pub fn fill_before_not_null(transaction: &Transaction, catalog: &Catalog) -> Option<Vec<Transaction>> {
    let transaction_of = |sources: &[&Source]| Transaction {
        scope: Scope::Implicit,
        sources: sources.iter().copied().cloned().collect(),
    };
    let mut rest = transaction.sources.as_slice();
    let mut divided = Vec::new();
    while let [
        set_default,
        update,
        set_constraints,
        set_not_null,
        drop_default,
        later @ ..,
    ] = rest
        && Words::of(&set_constraints.statement).begin_with(&["set constraints all immediate"])
        && fills_with_default([set_default, update, set_not_null, drop_default], catalog)
    {
        divided.extend([
            transaction_of(&[set_default, update, set_not_null]),
            transaction_of(&[drop_default]),
        ]);
        rest = later;
    }
    // The remaining statements join the last transaction, provided that they do not depend on any rows.
    if !rest.iter().all(|it| is_inert(&it.statement.kind)) {
        return None;
    }
    divided.last_mut()?.sources.extend_from_slice(rest);
    Some(divided)
}

/// Returns whether the four statements concern the same column of a large, existing table.
fn fills_with_default(
    [set_default, update, set_not_null, drop_default]: [&Source; 4],
    catalog: &Catalog,
) -> bool {
    let Some((table, [part])) = altered(set_default) else {
        return false;
    };
    let TableAction::SetDefault(column) = &part.action else {
        return false;
    };
    let Some((_, default)) = part.sql.split_once(" SET DEFAULT ") else {
        return false;
    };
    let resolved = catalog.resolve(table);
    replaces_nulls(&update.statement, table, column, default)
        && has_only_action(set_not_null, table, &TableAction::SetNotNull(column.clone()))
        && has_only_action(drop_default, table, &TableAction::DropDefault(column.clone()))
        && !catalog.is_small(&resolved)
        && !catalog.is_new(&resolved)
}

/// Returns whether the statement is `UPDATE table SET "column" = value WHERE column IS NULL`.
fn replaces_nulls(statement: &Statement, table: &Name, column: &str, value: &str) -> bool {
    let assignment = format!("\"{column}\" = {value}");
    matches!(&statement.kind, StatementKind::Update { table: updated, .. } if updated == table)
        && update_parts(&statement.sql).is_some_and(|update| update.set == assignment)
        && updates_only_nulls(statement, column)
}

fn has_only_action(source: &Source, table: &Name, action: &TableAction) -> bool {
    matches!(altered(source), Some((name, [part])) if name == table && part.action == *action)
}
