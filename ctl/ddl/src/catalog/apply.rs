//! Applies statements to the catalog, the DDL linter's in-memory model of the schema. Only details that the analysis of
//! later statements needs are tracked.
//!
//! `resolve` finds the existing object that a name refers to, and `qualify_new` gives a new object's name its schema.
//! New objects record `self.file`, the number of the migration file that creates them.

use super::{Catalog, Domain, Index, Kind, Sequence, Table, Trigger};
use crate::model::{DomainAction, DroppedKind, IndexAction, Name, StatementKind, TableAction, TypeAction};

impl Catalog {
    /// Updates the catalog with the effects of a statement.
    pub fn apply(&mut self, statement: &StatementKind) {
        // Note the tables that may no longer be empty.
        self.track_rows(statement);
        self.search_path.apply(statement);
        match statement {
            StatementKind::CreateTable { .. } => self.create_table(statement),
            StatementKind::AlterTable {
                kind, table, parts, ..
            } => {
                let mut table = self.resolve(table);
                for part in parts {
                    self.alter_table(*kind, &mut table, &part.action);
                    let mode = part
                        .sql
                        .split_whitespace()
                        .nth(1)
                        .unwrap_or_default()
                        .to_lowercase();
                    if matches!(part.action, TableAction::Trigger | TableAction::Rule)
                        && mode != "trigger"
                        && mode != "rule"
                    {
                        self.update_table(&table, |entry| entry.fires_on_replica = true);
                    }
                    // The second word of NO FORCE ROW LEVEL SECURITY is "force".
                    if part.action == TableAction::RowSecurity && part.sql.to_lowercase().contains("force") {
                        self.update_table(&table, |entry| entry.forces_row_security = mode != "force");
                    }
                }
            }
            StatementKind::CreateIndex {
                index,
                table,
                unique,
                method,
                keys,
                expressions,
                predicate,
                definition,
                ..
            } => {
                let table = self.resolve(table);
                let name = index
                    .clone()
                    .unwrap_or_else(|| self.index_name(&table, definition));
                let index = Index {
                    table: table.clone(),
                    unique: *unique,
                    method: method.clone(),
                    keys: keys.clone(),
                    expressions: expressions.clone(),
                    predicate: predicate.clone(),
                    definition: definition.clone(),
                };
                self.put_index(table.in_same_schema(name), index);
            }
            // Only a rename is tracked. An index and the constraint that it backs share their name.
            StatementKind::AlterIndex { index, what } => {
                let index = self.resolve(index);
                if let IndexAction::Rename(to) = what
                    && let Some(table) = self.indexes.get(&index).map(|entry| entry.table.clone())
                {
                    self.rename_constraint(&table, &index.name, to);
                }
            }
            StatementKind::Drop { kind, names, .. } => {
                for name in names {
                    let name = match kind {
                        DroppedKind::Domain | DroppedKind::Type => self.resolve_type(name),
                        _ => self.resolve(name),
                    };
                    self.drop_object(*kind, &name);
                }
            }
            StatementKind::CreateView {
                view,
                or_replace,
                materialized,
                reads,
                body,
                ..
            } => {
                let view = self.qualify_new(view);
                let source_relations: Vec<Name> = reads.iter().map(|name| self.resolve(name)).collect();
                // Views are stored among the tables. `reads` lists the relations that a view reads, and `body` holds
                // the words of its query.
                if *or_replace && self.tables.contains_key(&view) {
                    self.update_table(&view, |entry| {
                        entry.reads = source_relations;
                        entry.body.clone_from(body);
                    });
                    return;
                }
                let kind = if *materialized {
                    Kind::MaterializedView
                } else {
                    Kind::View
                };
                let mut table = Table::new(kind, self.file);
                table.reads = source_relations;
                table.body.clone_from(body);
                self.put_table(view, table);
            }
            StatementKind::CreateSequence {
                sequence, owned_by, ..
            } => {
                let owned_by = owned_by.as_ref().map(|table| self.resolve(table));
                let name = self.qualify_new(sequence);
                self.sequences.insert(
                    name,
                    Sequence {
                        created_in: self.file,
                        owned_by,
                    },
                );
            }
            StatementKind::AlterSequence { sequence, what } => self.alter_sequence(sequence, what),
            StatementKind::CreateDomain {
                domain,
                ty,
                constrained,
            } => {
                let domain_info = Domain {
                    base: ty.clone(),
                    constrained: *constrained,
                    created_in: self.file,
                };
                self.domains.insert(self.qualify_new(domain), domain_info);
            }
            StatementKind::AlterDomain { domain, what } => {
                let domain = self.resolve_type(domain);
                match what {
                    DomainAction::AddConstraint { .. } | DomainAction::SetNotNull => {
                        if let Some(entry) = self.domains.get_mut(&domain) {
                            entry.constrained = true;
                        }
                    }
                    DomainAction::Rename(to) => self.rename_type(&domain, &domain.in_same_schema(to.clone())),
                    DomainAction::SetSchema(schema) => self.move_type(&domain, schema),
                    _ => {}
                }
            }
            StatementKind::CreateType { name, .. } => {
                self.types.insert(self.qualify_new(name), self.file);
            }
            StatementKind::AlterType { name, what } => {
                let name = self.resolve_type(name);
                match what {
                    TypeAction::Rename(to) => self.rename_type(&name, &name.in_same_schema(to.clone())),
                    TypeAction::SetSchema(schema) => self.move_type(&name, schema),
                    _ => {}
                }
            }
            StatementKind::CreateFunction { name, volatile, body } => {
                let entry = self.functions.entry(name.name.clone()).or_default();
                entry.volatile = *volatile;
                // Overloads share one entry, because a call could resolve to any of them.
                entry.body.words.extend(body.words.iter().cloned());
                entry.body.calls.extend(body.calls.iter().cloned());
                // A body is `opaque` if it cannot be analyzed, for example because it uses dynamic SQL.
                entry.body.opaque |= body.opaque;
            }
            // Record the function behind the operator, which a statement can call without naming it.
            StatementKind::CreateOperator { function } => {
                self.implicit_functions.insert(function.clone());
            }
            StatementKind::CreateTrigger {
                name,
                table,
                on_update,
                each_row,
                function,
            } => self.triggers.push(Trigger {
                name: name.clone(),
                table: self.resolve(table),
                on_update: *on_update,
                each_row: *each_row,
                function: function.clone(),
            }),
            // This is `DROP TRIGGER`, or a command on a rule or policy. `what` names the command.
            StatementKind::TableProperty { what, name, table } => {
                let table = self.resolve(table);
                match *what {
                    // A rule is tracked as a statement-level trigger without a function.
                    "CREATE RULE" => self.triggers.push(Trigger {
                        name: name.clone(),
                        table,
                        on_update: true,
                        each_row: false,
                        function: String::new(),
                    }),
                    "DROP TRIGGER" | "DROP RULE" => self
                        .triggers
                        .retain(|trigger| trigger.name != *name || trigger.table != table),
                    _ => {}
                }
            }
            StatementKind::Publication {
                name,
                tables,
                all_tables,
                ..
            } => {
                if *all_tables {
                    self.publishes_all = Some(name.clone());
                }
                for table in tables {
                    self.published.insert(self.resolve(table), name.clone());
                }
            }
            // Apply the data-modifying statements of the `WITH` clause, and then the main statement.
            StatementKind::With { changes, query } => {
                for statement in changes.iter().chain([&**query]) {
                    self.apply(statement);
                }
            }
            StatementKind::RenameSchema { from, to } => {
                let tables: Vec<Name> = self.in_schema(from).cloned().collect();
                for table in tables {
                    self.rename_table(&table, &Name::new(Some(to.clone()), table.name.clone()));
                }
                // `Name::new` stores the schema `public` as `None`, so normalize the old name in the same way.
                let old_schema = Name::new(Some(from.clone()), "").schema;
                let types = self.types.keys().chain(self.domains.keys());
                let types: Vec<Name> = types.filter(|name| name.schema == old_schema).cloned().collect();
                for ty in types {
                    self.move_type(&ty, to);
                }
            }
            // The remaining statements, such as queries and transaction control, change nothing that is tracked here.
            _ => {}
        }
    }
}
