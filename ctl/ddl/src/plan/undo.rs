//! Generates the statement that reverts another, if that needs no knowledge of the previous schema. A rollout (a schema
//! change run in steps) uses it to undo completed steps. `SELECT 1` is the undo statement when nothing needs to be
//! reverted.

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
            parts,
            if_exists: false,
            only: false,
            ..
        } => undo_actions(table, parts, step, catalog),
        _ => None,
    })
}

/// Reverts the subcommands that `undo_statement` cannot. An *online form* is a sequence of steps that replaces one
/// blocking statement.
fn undo_actions(table: &Name, parts: &[TablePart], step: &Step, catalog: &Catalog) -> Option<String> {
    let resolved = catalog.resolve(table);
    let alter = |action: String| format!("ALTER TABLE {table} {action}");
    let drop_column = |column: &str| alter(format!("DROP COLUMN {}", quote(column)));
    let actions: Vec<&TableAction> = parts.iter().map(|part| &part.action).collect();
    match actions.as_slice() {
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
        // The remaining cases are the later parts of an online form, whose earlier parts are known.
        _ if step.parts_before == 0 => None,
        [TableAction::SetNotNull(column)] => {
            // DROP NOT NULL recurses, and would also remove a NOT NULL that a child table had before.
            let is_nullable = |child: &Name| {
                catalog
                    .table(child)
                    .is_some_and(|child| !child.is_not_null(column))
            };
            let children = catalog.descendants(&resolved);
            children
                .iter()
                .all(is_nullable)
                .then(|| alter(format!("ALTER COLUMN {} DROP NOT NULL", quote(column))))
        }
        [TableAction::DropConstraint { name, .. }] => {
            let body = &catalog.constraint(&resolved, name)?.body;
            Some(alter(format!("ADD CONSTRAINT {} {body} NOT VALID", quote(name))))
        }
        [TableAction::AddConstraint(constraint)]
            if matches!(constraint.kind, ConstraintKind::Unique { .. }) =>
        {
            Some(alter(format!(
                "DROP CONSTRAINT {}",
                quote(constraint.name.as_ref()?)
            )))
        }
        _ => None,
    }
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
            parts,
        } => undo_alter_table(table, *only, parts)?,
        StatementKind::Analyze { .. } | StatementKind::Comment { .. } => NOTHING_TO_UNDO.to_owned(),
        _ => return None,
    })
}

/// Reverts the subcommands in reverse order. `only` is whether the statement has `ONLY`.
fn undo_alter_table(table: &Name, only: bool, parts: &[TablePart]) -> Option<String> {
    if let [part] = parts
        && let TableAction::Rename(to) = &part.action
    {
        let renamed = table.in_same_schema(to.clone());
        return Some(format!("ALTER TABLE {renamed} RENAME TO {}", quote(&table.name)));
    }
    let mut undone = Vec::new();
    for part in parts.iter().rev() {
        // A constraint can stay validated, so there is nothing to revert.
        if !matches!(part.action, TableAction::ValidateConstraint(_)) {
            undone.push(undo_subcommand(part)?);
        }
    }
    if undone.is_empty() {
        return Some(NOTHING_TO_UNDO.to_owned());
    }
    let only = if only { "ONLY " } else { "" };
    Some(format!("ALTER TABLE {only}{table} {}", undone.join(", ")))
}

/// Returns the subcommand that reverts `part`, if there is one.
fn undo_subcommand(part: &TablePart) -> Option<String> {
    Some(match &part.action {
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
