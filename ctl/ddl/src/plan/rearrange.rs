//! Rearranges two common transactions that would scan a table under an exclusive lock:
//!
//! * `replace_constraints` handles one that drops a CHECK constraint or foreign key and adds a new one.
//! * `fill_before_not_null` handles Django's sequence for making a column `NOT NULL` with a default.
//!
//! The `division` module can then give their statements an *online form*, an equivalent in several steps that blocks
//! less. A write between the new steps has the result that it would have had before or after the original. A `Source`
//! is a statement of the script with its comments.

use super::effects::Words;
use super::separable::{is_inert, updates_only_nulls};
use super::transactions::{Scope, Source, Transaction};
use crate::catalog::Catalog;
use crate::model::{
    AlteredKind, Constraint, ConstraintKind, Name, Statement, StatementKind, TableAction, TablePart, quote,
};
use crate::parse::{script, update_parts};

/// PostgreSQL's limit for an identifier.
const NAME_BYTES: usize = 63;

/// Returns the table and the subcommands of a plain `ALTER TABLE`.
fn altered(source: &Source) -> Option<(&Name, &[TablePart])> {
    match &source.statement.kind {
        StatementKind::AlterTable {
            kind: AlteredKind::Table,
            table,
            parts,
            only: false,
            if_exists: false,
        } => Some((table, parts)),
        _ => None,
    }
}

/// Returns a statement that alters `table`, in the place of `original`.
fn alter(original: &Source, table: &Name, action: &str) -> Option<Source> {
    let parsed = script(&format!("ALTER TABLE {table} {action}"))
        .statements
        .pop()?;
    Some(Source {
        statement: Statement {
            sql: parsed.sql,
            kind: parsed.kind,
            ..original.statement.clone()
        },
        comments: original.comments.clone(),
    })
}

/// Returns whether an old and a new constraint of this kind can exist together.
fn can_coexist(kind: &ConstraintKind) -> bool {
    matches!(kind, ConstraintKind::Check(_) | ConstraintKind::ForeignKey { .. })
}

/// Returns whether the statement only drops existing check constraints and foreign keys, or adds named ones.
fn replaces_constraints(source: &Source, catalog: &Catalog) -> bool {
    altered(source).is_some_and(|(table, parts)| {
        let table = catalog.resolve(table);
        let is_listed = |part: &TablePart| match &part.action {
            TableAction::DropConstraint { name, cascade: false } => catalog
                .constraint(&table, name)
                .is_some_and(|it| can_coexist(&it.kind)),
            TableAction::AddConstraint(it) => {
                it.name.is_some() && can_coexist(&it.kind) && !it.not_valid && !it.not_enforced
            }
            _ => false,
        };
        // The copies of a foreign key in partitions would keep the temporary name.
        catalog.descendants(&table).is_empty() && !catalog.partitioned(&table) && parts.iter().all(is_listed)
    })
}

/// Adds and validates the new constraints before the old ones are dropped. One that takes an old one's name has a
/// temporary name until then. Also returns the position of the last addition.
pub fn replace_constraints(transaction: &Transaction, catalog: &Catalog) -> Option<(Transaction, usize)> {
    let sources = &transaction.sources;
    let start = sources.iter().position(|it| replaces_constraints(it, catalog))?;
    let length = sources[start..]
        .iter()
        .take_while(|it| replaces_constraints(it, catalog))
        .count();
    let end = start + length;
    let mut swap = ConstraintSwap::default();
    for source in &sources[start..end] {
        swap.add_statement(source, catalog)?;
    }
    if !swap.adds_after_drop {
        return None;
    }
    let last_added = start + swap.adds.len() - 1;
    let rearranged = Transaction {
        scope: transaction.scope,
        sources: [
            &sources[..start],
            &swap.adds,
            &swap.drops,
            &swap.renames,
            &sources[end..],
        ]
        .concat(),
    };
    Some((rearranged, last_added))
}

/// The subcommands that replace constraints, as separate statements. A method returns `None` if they cannot be
/// reordered.
#[derive(Default)]
struct ConstraintSwap {
    adds: Vec<Source>,
    drops: Vec<Source>,
    renames: Vec<Source>,
    added_names: Vec<(Name, String)>,
    dropped_names: Vec<(Name, String)>,
    adds_after_drop: bool,
}

impl ConstraintSwap {
    fn add_statement(&mut self, source: &Source, catalog: &Catalog) -> Option<()> {
        let (table, parts) = altered(source)?;
        for part in parts {
            match &part.action {
                TableAction::DropConstraint { name, .. } => {
                    let key = (catalog.resolve(table), name.clone());
                    if self.added_names.contains(&key) {
                        return None;
                    }
                    self.dropped_names.push(key);
                    self.drops.push(alter(source, table, &part.sql)?);
                }
                TableAction::AddConstraint(constraint) => {
                    self.add_constraint(source, table, constraint, catalog)?
                }
                _ => return None,
            }
        }
        Some(())
    }

    fn add_constraint(
        &mut self,
        source: &Source,
        table: &Name,
        constraint: &Constraint,
        catalog: &Catalog,
    ) -> Option<()> {
        let key = |name: &str| (catalog.resolve(table), name.to_owned());
        let name = constraint.name.as_deref()?;
        let mut first_name = name.to_owned();
        if self.dropped_names.contains(&key(name)) {
            first_name = temporary_name(name);
            let rename = format!("RENAME CONSTRAINT {} TO {}", quote(&first_name), quote(name));
            self.renames.push(alter(source, table, &rename)?);
        }
        let is_taken = catalog.constraint(&catalog.resolve(table), &first_name).is_some();
        if is_taken || self.added_names.contains(&key(&first_name)) {
            return None;
        }
        self.added_names.extend([key(name), key(&first_name)]);
        let add = format!("ADD CONSTRAINT {} {}", quote(&first_name), constraint.body);
        self.adds.push(alter(source, table, &add)?);
        self.adds_after_drop |= !self.drops.is_empty();
        Some(())
    }
}

fn temporary_name(constraint: &str) -> String {
    let mut name = format!("pgctl_new_{constraint}");
    while name.len() > NAME_BYTES {
        name.pop();
    }
    name
}

/// Divides what Django prints for fields that become `NOT NULL` with a default, so that the rows are updated in batches.
pub fn fill_before_not_null(transaction: &Transaction, catalog: &Catalog) -> Option<Vec<Transaction>> {
    let transaction_of = |sources: &[&Source]| Transaction {
        scope: Scope::Implicit,
        sources: sources.iter().copied().cloned().collect(),
    };
    let (mut rest, mut divided) = (transaction.sources.as_slice(), Vec::new());
    while let [set_default, update, check, set_not_null, drop_default, later @ ..] = rest
        && Words::of(&check.statement).begin_with(&["set constraints all immediate"])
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
