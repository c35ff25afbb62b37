//! Reorders a transaction that drops a CHECK constraint or foreign key and then adds a new one, so that the new one can
//! be validated without an exclusive lock. The subcommands become separate statements, in this order:
//!
//! 1. Add the new constraints. One that takes an old one's name gets a temporary name.
//! 2. Drop the old constraints.
//! 3. Rename the constraints that have a temporary name.
//!
//! A `Source` is a statement of the script with its comments.

use super::altered;
use crate::catalog::Catalog;
use crate::model::{Constraint, ConstraintKind, Name, Statement, TableAction, quote};
use crate::parse::script;
use crate::plan::transactions::{Source, Transaction};

/// PostgreSQL's limit for an identifier.
const NAME_BYTES: usize = 63;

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
    let Some((table, parts)) = altered(source) else {
        return false;
    };
    let table = catalog.resolve(table);
    // The copies of a foreign key in partitions would keep the temporary name.
    if !catalog.descendants(&table).is_empty() || catalog.partitioned(&table) {
        return false;
    }
    parts
        .iter()
        .all(|part| can_reorder(&part.action, &table, catalog))
}

fn can_reorder(action: &TableAction, table: &Name, catalog: &Catalog) -> bool {
    match action {
        TableAction::DropConstraint { name, cascade: false } => catalog
            .constraint(table, name)
            .is_some_and(|old| can_coexist(&old.kind)),
        TableAction::AddConstraint(new) => {
            let checks_existing_rows = !new.not_valid && !new.not_enforced;
            new.name.is_some() && can_coexist(&new.kind) && checks_existing_rows
        }
        _ => false,
    }
}

/// Reorders the first run of statements that replace constraints. Returns the new transaction and the position of its
/// last `ADD CONSTRAINT`, or `None` if the statements need no reordering or allow none.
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
    added_names: Vec<ConstraintName>,
    dropped_names: Vec<ConstraintName>,
    /// Whether the original order has an addition after a drop. Otherwise, there is nothing to reorder.
    adds_after_drop: bool,
}

/// Identifies a constraint, whose name is unique only within its table.
#[derive(PartialEq)]
struct ConstraintName {
    table: Name,
    name: String,
}

impl ConstraintSwap {
    fn add_statement(&mut self, source: &Source, catalog: &Catalog) -> Option<()> {
        let (table, parts) = altered(source)?;
        for part in parts {
            match &part.action {
                TableAction::DropConstraint { name, .. } => {
                    let key = ConstraintName {
                        table: catalog.resolve(table),
                        name: name.clone(),
                    };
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
        let key = |name: &str| ConstraintName {
            table: catalog.resolve(table),
            name: name.to_owned(),
        };
        let name = constraint.name.as_deref()?;
        let mut initial_name = name.to_owned();
        if self.dropped_names.contains(&key(name)) {
            initial_name = temporary_name(name);
            let rename = format!("RENAME CONSTRAINT {} TO {}", quote(&initial_name), quote(name));
            self.renames.push(alter(source, table, &rename)?);
        }
        let is_taken = catalog
            .constraint(&catalog.resolve(table), &initial_name)
            .is_some();
        if is_taken || self.added_names.contains(&key(&initial_name)) {
            return None;
        }
        self.added_names.extend([key(name), key(&initial_name)]);
        let add = format!("ADD CONSTRAINT {} {}", quote(&initial_name), constraint.body);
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
