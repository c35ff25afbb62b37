//! Rearranges two common transactions that would scan a table under an exclusive lock, so that `division` finds their
//! online form. A write between the new steps has the result that it would have had before or after the original.

use super::effects::Words;
use super::separable::{is_inert, updates_only_nulls};
use super::transactions::{Scope, Source, Transaction};
use crate::catalog::Catalog;
use crate::model::{
    AlteredKind, ConstraintKind, Name, Statement, StatementKind, TableAction, TablePart, quote,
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
    let (mut added, mut dropped, mut renamed) = (Vec::new(), Vec::new(), Vec::new());
    let (mut added_names, mut dropped_names) = (Vec::new(), Vec::new());
    let mut is_reordered = false;
    for source in &sources[start..start + length] {
        let (table, parts) = altered(source)?;
        let key = |name: &str| (catalog.resolve(table), name.to_owned());
        for part in parts {
            match &part.action {
                TableAction::DropConstraint { name, .. } if !added_names.contains(&key(name)) => {
                    dropped_names.push(key(name));
                    dropped.push(alter(source, table, &part.sql)?);
                }
                TableAction::AddConstraint(constraint) => {
                    let name = constraint.name.as_deref()?;
                    let mut first_name = name.to_owned();
                    if dropped_names.contains(&key(name)) {
                        first_name = format!("pgctl_new_{name}");
                        while first_name.len() > NAME_BYTES {
                            first_name.pop();
                        }
                        let rename = format!("RENAME CONSTRAINT {} TO {}", quote(&first_name), quote(name));
                        renamed.push(alter(source, table, &rename)?);
                    }
                    let is_taken = catalog.constraint(&catalog.resolve(table), &first_name).is_some();
                    if is_taken || added_names.contains(&key(&first_name)) {
                        return None;
                    }
                    added_names.extend([key(name), key(&first_name)]);
                    let add = format!("ADD CONSTRAINT {} {}", quote(&first_name), constraint.body);
                    added.push(alter(source, table, &add)?);
                    is_reordered |= !dropped.is_empty();
                }
                _ => return None,
            }
        }
    }
    let last_added = start + added.len().checked_sub(1).filter(|_| is_reordered)?;
    let rearranged = Transaction {
        scope: transaction.scope,
        sources: [
            &sources[..start],
            &added,
            &dropped,
            &renamed,
            &sources[start + length..],
        ]
        .concat(),
    };
    Some((rearranged, last_added))
}

/// Divides what Django prints for fields that become `NOT NULL` with a default, so that the rows are updated in batches.
pub fn fill_before_not_null(transaction: &Transaction, catalog: &Catalog) -> Option<Vec<Transaction>> {
    let of = |sources: &[&Source]| Transaction {
        scope: Scope::Implicit,
        sources: sources.iter().copied().cloned().collect(),
    };
    let (mut rest, mut divided) = (transaction.sources.as_slice(), Vec::new());
    while let [set_default, update, check, set_not_null, drop_default, later @ ..] = rest
        && Words::of(&check.statement).begin_with(&["set constraints all immediate"])
        && fills_with_default([set_default, update, set_not_null, drop_default], catalog).is_some()
    {
        divided.extend([of(&[set_default, update, set_not_null]), of(&[drop_default])]);
        rest = later;
    }
    divided.last_mut()?.sources.extend_from_slice(rest);
    rest.iter()
        .all(|it| is_inert(&it.statement.kind))
        .then_some(divided)
}

fn fills_with_default(
    [set_default, update, set_not_null, drop_default]: [&Source; 4],
    catalog: &Catalog,
) -> Option<()> {
    let (table, [part]) = altered(set_default)? else {
        return None;
    };
    let TableAction::SetDefault(column) = &part.action else {
        return None;
    };
    let only_does = |source, action: TableAction| {
        altered(source).is_some_and(|(of, parts)| of == table && matches!(parts, [it] if it.action == action))
    };
    let assignment = format!("\"{column}\" = {}", part.sql.split_once(" SET DEFAULT ")?.1);
    let is_match = matches!(&update.statement.kind, StatementKind::Update { table: updated, .. } if updated == table)
        && update_parts(&update.statement.sql)?.set == assignment
        && updates_only_nulls(&update.statement, column)
        && only_does(set_not_null, TableAction::SetNotNull(column.clone()))
        && only_does(drop_default, TableAction::DropDefault(column.clone()));
    let table = catalog.resolve(table);
    (is_match && !catalog.is_small(&table) && !catalog.is_new(&table)).then_some(())
}
