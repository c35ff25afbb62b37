//! Applies statements that create, alter or drop tables, columns and sequences to the catalog, the DDL linter's
//! in-memory model of the schema.
//!
//! A table's `parents` are the tables that it inherits from or is a partition of, and only a partition has a `bound`.
//! `self.file` is the number of the migration file being analyzed. `take_table` and `take_index` remove an entry.

use super::naming::object_name;
use super::{Catalog, Index, Kind, PendingNames, Sequence, Table};
use crate::model::{
    AlteredKind, Column, Constraint, ConstraintKind, DroppedKind, Name, SequenceAction, StatementKind,
    TableAction,
};

impl Catalog {
    pub(super) fn create_table(&mut self, statement: &StatementKind) {
        let StatementKind::CreateTable {
            table: name,
            if_not_exists,
            columns,
            constraints,
            like,
            inherits,
            partition_of,
            bound,
            partition_by,
            from_query,
            ..
        } = statement
        else {
            return;
        };
        let name = self.qualify_new(name);
        if *if_not_exists && self.tables.contains_key(&name) {
            return;
        }
        // This includes IF NOT EXISTS: a table that is not in the catalog is assumed to be created.
        let mut table = Table::new(Kind::Table, self.file);
        table.empty = !from_query;
        table.partition_by.clone_from(partition_by);
        table.parents = inherits.iter().map(|parent| self.resolve(parent)).collect();
        if let Some(parent) = partition_of {
            table.parents.push(self.resolve(parent));
            table.bound = Some(bound.clone());
        }
        // Copy the columns of the tables named in `LIKE`, `INHERITS` and `PARTITION OF`.
        let column_sources: Vec<Name> = like
            .iter()
            .chain(inherits)
            .chain(partition_of)
            .map(|name| self.resolve(name))
            .collect();
        for source in column_sources {
            if let Some(from) = self.tables.get(&source) {
                table.columns.extend(from.columns.iter().cloned());
            }
        }
        self.put_table(name.clone(), table);
        for column in columns {
            // An entry without a type declares no new column.
            if !column.ty.base.is_empty() {
                self.add_column(&name, column);
            }
        }
        for constraint in constraints {
            self.add_constraint(&name, constraint);
        }
    }

    fn add_column(&mut self, table: &Name, column: &Column) {
        // Add the column first, because the generated names of its constraints depend on it.
        self.update_table(table, |entry| {
            entry.columns.retain(|other| other.name != column.name);
            entry.columns.push(column.clone());
        });
        for constraint in &column.constraints {
            self.add_constraint(table, constraint);
        }
        if column.ty.is_serial() || column.generated == Some(crate::model::Generated::Identity) {
            let sequence = table.in_same_schema(object_name(&table.name, &column.name, "seq"));
            self.sequences.insert(
                sequence,
                Sequence {
                    created_in: self.file,
                    owned_by: Some(table.clone()),
                },
            );
        }
    }

    /// Adds a constraint under its explicit or generated name. A UNIQUE or PRIMARY KEY constraint also gets an index of
    /// that name, which replaces the index named in `USING INDEX`.
    fn add_constraint(&mut self, table: &Name, constraint: &Constraint) {
        let mut constraint = constraint.clone();
        let name = self.constraint_name(table, &constraint, &PendingNames::default());
        constraint.name = Some(name.clone());
        if let ConstraintKind::ForeignKey { parent, .. } = &mut constraint.kind {
            *parent = self.resolve(parent);
        }
        match &mut constraint.kind {
            ConstraintKind::Unique { columns, index } | ConstraintKind::PrimaryKey { columns, index } => {
                // With `USING INDEX`, the constraint takes its columns from that index.
                if let Some(adopted_index) = index
                    .as_ref()
                    .and_then(|adopted_index| self.take_index(&table.in_same_schema(adopted_index.clone())))
                {
                    columns.extend(adopted_index.keys.iter().flatten().cloned());
                }
                let index = Index {
                    table: table.clone(),
                    unique: true,
                    method: "btree".to_owned(),
                    keys: columns.iter().cloned().map(Some).collect(),
                    expressions: Vec::new(),
                    predicate: None,
                    definition: String::new(),
                };
                self.put_index(table.in_same_schema(name), index);
            }
            _ => {}
        }
        self.update_table(table, |entry| entry.constraints.push(constraint));
    }

    /// Applies one subcommand. A rename updates `table`, so that later subcommands find the table under its new name.
    pub(super) fn alter_table(&mut self, kind: AlteredKind, table: &mut Name, action: &TableAction) {
        match action {
            TableAction::AddColumn {
                column,
                if_not_exists,
            } => {
                let exists = *if_not_exists && self.column(table, &column.name).is_some();
                if exists || !self.tables.contains_key(table) {
                    return;
                }
                self.add_column(table, column);
            }
            TableAction::AddConstraint(constraint) => self.add_constraint(table, constraint),
            TableAction::AttachPartition { child, bound, .. } => {
                let child = self.resolve(child);
                self.update_table(&child, |entry| {
                    entry.parents.push(table.clone());
                    entry.bound = Some(bound.clone());
                });
            }
            TableAction::DetachPartition { child, .. } => {
                let child = self.resolve(child);
                self.update_table(&child, |entry| {
                    entry.parents.retain(|parent| parent != table);
                    entry.bound = None;
                });
            }
            // `add` is true for `INHERIT` and false for `NO INHERIT`.
            TableAction::Inherit { parent, add } => {
                let parent = self.resolve(parent);
                self.update_table(table, |entry| {
                    entry.parents.retain(|other| *other != parent);
                    if *add {
                        entry.parents.push(parent);
                    }
                });
            }
            // PostgreSQL also accepts ALTER TABLE ... RENAME for an index.
            TableAction::Rename(to) if self.indexes.contains_key(table) => {
                let indexed_table = self.indexes[table].table.clone();
                self.rename_constraint(&indexed_table, &table.name, to);
            }
            TableAction::Rename(to) => {
                let new = table.in_same_schema(to.clone());
                self.rename_table(table, &new);
                *table = new;
            }
            TableAction::SetSchema(schema) => {
                let new = Name::new(Some(schema.clone()), table.name.clone());
                self.rename_table(table, &new);
                *table = new;
            }
            TableAction::RenameColumn { from, to } => self.rename_column(table, from, to),
            TableAction::RenameConstraint { from, to } => self.rename_constraint(table, from, to),
            // The remaining subcommands change at most columns and constraints, which are not tracked for a view.
            _ if kind == AlteredKind::View => {}
            _ => self.alter_columns(table, action),
        }
    }

    /// Applies a subcommand that changes a column or constraint, then removes the indexes that are dropped with it.
    fn alter_columns(&mut self, table: &Name, action: &TableAction) {
        self.update_table(table, |entry| entry.alter(&table.name, action));
        match action {
            TableAction::DropColumn { column, .. } => {
                self.drop_indexes_if(table, |index| index.uses_column(column))
            }
            TableAction::DropConstraint { name, .. } => {
                self.take_index(&table.in_same_schema(name.clone()));
            }
            _ => {}
        }
    }

    fn drop_indexes_if(&mut self, table: &Name, is_dropped: impl Fn(&Index) -> bool) {
        let dropped: Vec<Name> = self
            .indexes_of(table)
            .filter(|(_, index)| is_dropped(index))
            .map(|(name, _)| name.clone())
            .collect();
        for index in dropped {
            self.take_index(&index);
        }
    }

    /// Applies a change of the sequence's name or owning table. Other changes are not tracked.
    pub(super) fn alter_sequence(&mut self, sequence: &Name, action: &SequenceAction) {
        let sequence = self.resolve(sequence);
        match action {
            SequenceAction::OwnedBy(table) => {
                let owner = table.as_ref().map(|table| self.resolve(table));
                if let Some(entry) = self.sequences.get_mut(&sequence) {
                    entry.owned_by = owner;
                }
            }
            SequenceAction::Rename(to) => {
                if let Some(entry) = self.sequences.remove(&sequence) {
                    self.sequences.insert(sequence.in_same_schema(to.clone()), entry);
                }
            }
            _ => {}
        }
    }

    /// Removes an object and everything that PostgreSQL drops with it.
    pub(super) fn drop_object(&mut self, kind: DroppedKind, name: &Name) {
        match kind {
            DroppedKind::Index => {
                self.take_index(name);
            }
            DroppedKind::Sequence => {
                self.sequences.remove(name);
            }
            DroppedKind::Domain | DroppedKind::Type => {
                self.domains.remove(name);
                self.types.remove(name);
            }
            DroppedKind::Table
            | DroppedKind::ForeignTable
            | DroppedKind::View
            | DroppedKind::MaterializedView => self.drop_relation(name),
            DroppedKind::Schema => self.drop_schema(&name.name),
            DroppedKind::Function | DroppedKind::Publication | DroppedKind::Other => {}
        }
    }

    fn drop_relation(&mut self, name: &Name) {
        // Partitions are dropped with their table. Tables that merely inherit from it are not removed here.
        let partitions: Vec<Name> = self
            .descendants(name)
            .into_iter()
            .filter(|child| self.tables.get(child).is_some_and(|table| table.bound.is_some()))
            .collect();
        // CASCADE drops the dependent views. Without CASCADE, a successful drop implies that there are none.
        let views: Vec<Name> = self.views_of(name).cloned().collect();
        for view in views {
            self.drop_relation(&view);
        }
        self.drop_foreign_keys_to(name);
        for table in partitions.iter().chain([name]) {
            self.take_table(table);
            self.drop_indexes_if(table, |_| true);
        }
        self.triggers
            .retain(|trigger| trigger.table != *name && !partitions.contains(&trigger.table));
    }

    fn drop_foreign_keys_to(&mut self, table: &Name) {
        let references_table = |constraint: &Constraint| match &constraint.kind {
            ConstraintKind::ForeignKey { parent, .. } => parent == table,
            _ => false,
        };
        let referencing_tables: Vec<Name> = self.referencing(table).map(|(other, _)| other.clone()).collect();
        for other in referencing_tables {
            self.update_table(&other, |entry| {
                entry
                    .constraints
                    .retain(|constraint| !references_table(constraint));
            });
        }
    }

    fn drop_schema(&mut self, schema: &str) {
        let members: Vec<Name> = self.in_schema(schema).cloned().collect();
        for table in members {
            self.drop_relation(&table);
        }
        // `Name::new` stores the schema `public` as `None`, so normalize the name in the same way.
        let schema = Name::new(Some(schema.to_owned()), "").schema;
        self.types.retain(|ty, _| ty.schema != schema);
        self.domains.retain(|domain, _| domain.schema != schema);
    }
}

impl Table {
    fn alter(&mut self, table_name: &str, action: &TableAction) {
        match action {
            TableAction::DropColumn { column, .. } => {
                self.columns.retain(|other| other.name != *column);
                self.constraints
                    .retain(|constraint| !constraint.uses_column(column));
            }
            TableAction::SetNotNull(column) => self.set_not_null(table_name, column),
            TableAction::DropNotNull(column) => self.drop_not_null(column),
            TableAction::SetType { column, ty, .. } => {
                for other in self.columns.iter_mut().filter(|other| other.name == *column) {
                    other.ty = ty.clone();
                }
            }
            TableAction::AlterConstraint {
                name,
                enforced: Some(enforced),
            } => {
                for constraint in self.all_constraints_mut().filter(|it| has_name(it, name)) {
                    constraint.not_enforced = !enforced;
                }
            }
            TableAction::ValidateConstraint(name) => {
                for constraint in self.constraints.iter_mut().filter(|it| has_name(it, name)) {
                    constraint.not_valid = false;
                }
            }
            TableAction::DropConstraint { name, .. } => self.drop_constraint(name),
            // The other subcommands, such as a change of a default or of storage options, are not tracked.
            _ => {}
        }
    }

    /// Returns the constraints in the column definitions, and those of the table.
    pub(super) fn all_constraints_mut(&mut self) -> impl Iterator<Item = &mut Constraint> {
        let of_columns = self.columns.iter_mut().flat_map(|column| &mut column.constraints);
        of_columns.chain(&mut self.constraints)
    }

    fn set_not_null(&mut self, table_name: &str, column: &str) {
        self.constraints.push(Constraint {
            name: Some(object_name(table_name, column, "not_null")),
            kind: ConstraintKind::NotNull {
                column: column.to_owned(),
            },
            not_valid: false,
            not_enforced: false,
            body: String::new(),
        });
    }

    fn drop_not_null(&mut self, column: &str) {
        let not_null = ConstraintKind::NotNull {
            column: column.to_owned(),
        };
        self.constraints.retain(|constraint| constraint.kind != not_null);
        for other in self.columns.iter_mut().filter(|other| other.name == column) {
            other.constraints.retain(|constraint| constraint.kind != not_null);
        }
    }

    fn drop_constraint(&mut self, name: &str) {
        self.constraints.retain(|constraint| !has_name(constraint, name));
        for column in &mut self.columns {
            column
                .constraints
                .retain(|constraint| !has_name(constraint, name));
        }
    }
}

impl Index {
    fn uses_column(&self, column: &str) -> bool {
        let mut expressions = self.expressions.iter().chain(&self.predicate);
        self.keys.iter().flatten().any(|key| key == column) || expressions.any(|expr| expr.mentions(column))
    }
}

fn has_name(constraint: &Constraint, name: &str) -> bool {
    constraint.name.as_deref() == Some(name)
}
