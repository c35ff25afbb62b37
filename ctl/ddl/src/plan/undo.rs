//! Generates the statement that reverts another, if that needs no knowledge of the previous schema. A rollout (a schema
//! change run in steps) uses it to undo completed steps. `SELECT 1` is the undo statement when nothing needs to be
//! reverted.

use crate::model::{AlteredKind, ConstraintKind, StatementKind, TableAction, TablePart, quote};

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
        } => {
            if let [
                TablePart {
                    action: TableAction::Rename(to),
                    ..
                },
            ] = parts.as_slice()
            {
                let renamed = table.in_same_schema(to.clone());
                return Some(format!("ALTER TABLE {renamed} RENAME TO {}", quote(&table.name)));
            }
            let undone: Option<Vec<String>> = parts.iter().rev().map(undo_subcommand).collect();
            let undone: Vec<String> = undone?.into_iter().filter(|part| !part.is_empty()).collect();
            if undone.is_empty() {
                // The statement only validates constraints. They can stay validated, so there is nothing to revert.
                return Some("SELECT 1".to_owned());
            }
            let only = if *only { "ONLY " } else { "" };
            format!("ALTER TABLE {only}{table} {}", undone.join(", "))
        }
        StatementKind::Analyze { .. } | StatementKind::Comment { .. } => "SELECT 1".to_owned(),
        _ => return None,
    })
}

/// Returns the subcommand that reverts `part`, or an empty string if nothing needs to be reverted.
fn undo_subcommand(part: &TablePart) -> Option<String> {
    Some(match &part.action {
        TableAction::AddColumn {
            column,
            if_not_exists: false,
        } => format!("DROP COLUMN {}", quote(&column.name)),
        TableAction::AddConstraint(constraint) => {
            // With USING INDEX, the constraint takes over an existing index, and dropping it would drop that index too.
            let existing_index = match &constraint.kind {
                ConstraintKind::Unique {
                    index: existing_index,
                    ..
                }
                | ConstraintKind::PrimaryKey {
                    index: existing_index,
                    ..
                } => existing_index.is_some(),
                _ => false,
            };
            let name = constraint.name.as_ref().filter(|_| !existing_index)?;
            format!("DROP CONSTRAINT {}", quote(name))
        }
        TableAction::RenameColumn { from, to } => {
            format!("RENAME COLUMN {} TO {}", quote(to), quote(from))
        }
        TableAction::RenameConstraint { from, to } => {
            format!("RENAME CONSTRAINT {} TO {}", quote(to), quote(from))
        }
        TableAction::ValidateConstraint(_) => String::new(),
        _ => return None,
    })
}
