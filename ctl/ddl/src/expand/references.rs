//! Finds the tables that `pgctl ddl expand` must also change, because their foreign keys reference a column whose type
//! changes.
//!
//! A `Change` is what the user has requested, and `Facts` is the server's description of the tables. A *widening* is a
//! change that turns an integer key into `bigint`, together with all columns that reference it.

use super::facts::{Facts, Reference, TableFacts};
use super::{Change, Expansion};
use crate::model::Name;

/// The type to which a key is widened.
pub(super) const WIDE_TYPE: &str = "bigint";

pub(super) fn is_narrow_integer(ty: &str) -> bool {
    matches!(ty, "smallint" | "integer")
}

impl Change {
    /// Returns the names under which to request the tables' [`Facts`].
    #[must_use]
    pub fn table_names(&self) -> Vec<String> {
        self.tables.keys().map(ToString::to_string).collect()
    }

    /// Adds the tables that reference a changing column, because their foreign keys must be replaced. A widening also
    /// changes the referencing columns. If this returns true, fetch the facts again and repeat it.
    pub fn follow_references(&mut self, facts: &Facts) -> bool {
        let before = self.clone();
        for (name, requested) in &before.tables {
            let Some(table) = facts.requested(name) else {
                continue;
            };
            for (column, _) in requested.columns.iter().filter(|(_, change)| change.ty.is_some()) {
                for (reference, referencing_column) in table.references_to(column) {
                    let child = Name::new(Some(reference.schema.clone()), reference.name.as_str());
                    let child = self.tables.entry(child).or_default();
                    if self.widening {
                        child.column(referencing_column).ty = Some(WIDE_TYPE.to_owned());
                    }
                }
            }
        }
        *self != before
    }

    /// Removes from a widening the columns that are already wide, and rejects those that are not integers.
    pub(super) fn without_wide_columns(&self, facts: &Facts, errors: &mut Vec<String>) -> Change {
        let mut change = self.clone();
        if !self.widening {
            return change;
        }
        for (name, requested) in &mut change.tables {
            requested.columns.retain(|column, _| {
                let Some(column) = facts.requested(name).and_then(|table| table.column(column)) else {
                    return true;
                };
                if column.ty != WIDE_TYPE && !is_narrow_integer(&column.ty) {
                    errors.push(format!(
                        "{name}: cannot widen column {} of type {}; use a script for types other than smallint and integer",
                        column.name, column.ty
                    ));
                }
                column.ty != WIDE_TYPE
            });
        }
        if change.tables.values().all(|table| table.columns.is_empty()) {
            errors.push(format!(
                "the column and all columns that reference it are already {WIDE_TYPE}"
            ));
        }
        change
    }
}

impl TableFacts {
    /// Returns the foreign keys that reference a column, each with its referencing column.
    pub(super) fn references_to(&self, column: &str) -> Vec<(&Reference, &String)> {
        let number = self.column(column).map(|column| column.number);
        let references = self.referenced_by.iter().filter_map(|reference| {
            let position = reference.columns.iter().position(|it| Some(*it) == number)?;
            Some((reference, reference.referencing.get(position)?))
        });
        references.collect()
    }
}

impl Expansion {
    /// Returns the tables whose [`Facts`] a contraction needs: those of the version, and those that reference its
    /// changing columns according to `known`.
    #[must_use]
    pub fn table_names(&self, known: &Facts) -> Vec<String> {
        let mut names: Vec<String> = self.tables.iter().map(super::Table::sql).collect();
        for table in &self.tables {
            let Some(facts) = known.of(table) else { continue };
            for (column, shadow) in table.shadows() {
                let references = [&column.name, &shadow.name]
                    .into_iter()
                    .flat_map(|name| facts.references_to(name));
                names.extend(references.map(|(reference, _)| reference.table_sql()));
            }
        }
        names.sort();
        names.dedup();
        names
    }
}
