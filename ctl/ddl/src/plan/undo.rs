//! Generates the statement that reverts another, if that needs no knowledge of the previous schema. A rollout (a schema
//! change run in steps) uses it to undo completed steps. `SELECT 1` is the undo statement when nothing needs to be
//! reverted.
//!
//! An *online form* is a sequence of steps that replaces one blocking statement. For example, `ADD UNIQUE` becomes
//! `CREATE UNIQUE INDEX CONCURRENTLY`, and then `ADD CONSTRAINT ... USING INDEX`. Its later steps work on objects that
//! its earlier steps have prepared, so they can be reverted even where the same statement on its own cannot.

use super::Step;
use crate::catalog::Catalog;
use crate::model::{AlteredKind, ConstraintKind, Name, StatementKind, TableAction, TablePart, quote};

pub const NOTHING_TO_UNDO: &str = "SELECT 1";

/// Like `undo_statement`, but also uses the schema before the statement, and the step to which it is being added.
pub fn undo_in_step(kind: &StatementKind, step: &Step, catalog: &Catalog) -> Option<String> {
    undo_statement(kind).or_else(|| match kind {
        StatementKind::CreateIndex {
            index: Some(index),
            table,
            concurrently: false,
            if_not_exists: false,
            ..
        } => Some(format!("DROP INDEX {}", table.in_same_schema(index.as_str()))),
        StatementKind::AlterTable {
            table,
            parts: subcommands,
            if_exists: false,
            only: false,
            ..
        } => undo_actions(table, subcommands, step, catalog),
        _ => None,
    })
}

/// Reverts the `ALTER TABLE` subcommands that `undo_statement` cannot.
fn undo_actions(table: &Name, subcommands: &[TablePart], step: &Step, catalog: &Catalog) -> Option<String> {
    let actions: Vec<&TableAction> = subcommands.iter().map(|subcommand| &subcommand.action).collect();
    if let Some(undo) = undo_default_of_new_column(table, &actions, step) {
        return Some(undo);
    }
    let continues_online_form = step.parts_before > 0;
    match actions.as_slice() {
        [action] if continues_online_form => undo_later_online_step(table, action, catalog),
        _ => None,
    }
}

/// Reverts a change to the default of a column that the same statement or step adds.
fn undo_default_of_new_column(table: &Name, actions: &[&TableAction], step: &Step) -> Option<String> {
    let drop_column = |column: &str| format!("ALTER TABLE {table} DROP COLUMN {}", quote(column));
    match actions {
        // Dropping a new column also removes its default.
        [
            TableAction::AddColumn {
                column,
                if_not_exists: false,
            },
            TableAction::SetDefault(name),
        ] if column.name == *name => Some(drop_column(name)),
        // An earlier statement of this step has added the column, so the undo drops it anyway.
        [TableAction::SetDefault(column) | TableAction::DropDefault(column)]
            if step.undo.contains(&drop_column(column)) =>
        {
            Some(NOTHING_TO_UNDO.to_owned())
        }
        _ => None,
    }
}

/// Reverts `action`, the only subcommand of a step of an online form other than the first.
fn undo_later_online_step(table: &Name, action: &TableAction, catalog: &Catalog) -> Option<String> {
    let resolved = catalog.resolve(table);
    let subcommand = match action {
        TableAction::SetNotNull(column) => {
            // DROP NOT NULL recurses, and would also remove a NOT NULL that a child table had before.
            let is_nullable = |child: &Name| {
                catalog
                    .table(child)
                    .is_some_and(|child| !child.is_not_null(column))
            };
            if !catalog.descendants(&resolved).iter().all(is_nullable) {
                return None;
            }
            format!("ALTER COLUMN {} DROP NOT NULL", quote(column))
        }
        TableAction::DropConstraint { name, .. } => {
            let body = &catalog.constraint(&resolved, name)?.body;
            format!("ADD CONSTRAINT {} {body} NOT VALID", quote(name))
        }
        // With USING INDEX, dropping the constraint also drops the index, so `undo_subcommand` refuses. Here it is
        // safe: an earlier step of the online form has built the index, so no index of the original schema is lost.
        TableAction::AddConstraint(constraint)
            if matches!(constraint.kind, ConstraintKind::Unique { .. }) =>
        {
            format!("DROP CONSTRAINT {}", quote(constraint.name.as_ref()?))
        }
        _ => return None,
    };
    Some(format!("ALTER TABLE {table} {subcommand}"))
}

/// Returns the statement that reverts `statement_kind`, or `None` if there is none or it would be slow.
pub fn undo_statement(statement_kind: &StatementKind) -> Option<String> {
    Some(match statement_kind {
        StatementKind::CreateTable {
            table,
            if_not_exists: false,
            temporary: false,
            ..
        } => format!("DROP TABLE {table}"),
        StatementKind::CreateView {
            view,
            or_replace: false,
            if_not_exists: false,
            materialized,
            ..
        } => {
            let kind = if *materialized {
                "MATERIALIZED VIEW"
            } else {
                "VIEW"
            };
            format!("DROP {kind} {view}")
        }
        StatementKind::CreateSequence {
            sequence,
            if_not_exists: false,
            ..
        } => format!("DROP SEQUENCE {sequence}"),
        StatementKind::CreateDomain { domain, .. } => format!("DROP DOMAIN {domain}"),
        StatementKind::CreateType { name, .. } => format!("DROP TYPE {name}"),
        StatementKind::AlterTable {
            kind: AlteredKind::Table,
            table,
            only,
            if_exists: false,
            parts: subcommands,
        } => undo_alter_table(table, *only, subcommands)?,
        StatementKind::Analyze { .. } | StatementKind::Comment { .. } => NOTHING_TO_UNDO.to_owned(),
        _ => return None,
    })
}

/// Reverts the subcommands in reverse order. `only` is whether the statement has `ONLY`.
fn undo_alter_table(table: &Name, only: bool, subcommands: &[TablePart]) -> Option<String> {
    if let [subcommand] = subcommands
        && let TableAction::Rename(to) = &subcommand.action
    {
        let renamed = table.in_same_schema(to.clone());
        return Some(format!("ALTER TABLE {renamed} RENAME TO {}", quote(&table.name)));
    }
    let mut undone = Vec::new();
    for subcommand in subcommands.iter().rev() {
        // A constraint can stay validated, so there is nothing to revert.
        if !matches!(subcommand.action, TableAction::ValidateConstraint(_)) {
            undone.push(undo_subcommand(subcommand)?);
        }
    }
    if undone.is_empty() {
        return Some(NOTHING_TO_UNDO.to_owned());
    }
    let only = if only { "ONLY " } else { "" };
    Some(format!("ALTER TABLE {only}{table} {}", undone.join(", ")))
}

/// Returns the subcommand that reverts `subcommand`, if there is one.
fn undo_subcommand(subcommand: &TablePart) -> Option<String> {
    Some(match &subcommand.action {
        TableAction::AddColumn {
            column,
            if_not_exists: false,
        } => format!("DROP COLUMN {}", quote(&column.name)),
        TableAction::AddConstraint(constraint) => {
            // With USING INDEX, the constraint takes over an existing index, and dropping it would drop that index too.
            if let ConstraintKind::Unique { index: Some(_), .. }
            | ConstraintKind::PrimaryKey { index: Some(_), .. } = constraint.kind
            {
                return None;
            }
            let name = constraint.name.as_ref()?;
            format!("DROP CONSTRAINT {}", quote(name))
        }
        TableAction::RenameColumn { from, to } => {
            format!("RENAME COLUMN {} TO {}", quote(to), quote(from))
        }
        TableAction::RenameConstraint { from, to } => {
            format!("RENAME CONSTRAINT {} TO {}", quote(to), quote(from))
        }
        _ => return None,
    })
}
