//! Applies statements to the catalog. Only details that the analysis of later statements needs are tracked.

use super::{Catalog, Domain, Index, Kind, Names, Sequence, Table, Trigger};
use crate::model::{Act, DomainAct, DroppedKind, IndexAct, Name, TypeAct, identifier};

impl Catalog {
    /// Updates the catalog with the effects of a statement.
    pub fn apply(&mut self, act: &Act) {
        self.track_rows(act);
        match act {
            Act::CreateTable { .. } => self.create_table(act),
            Act::AlterTable {
                kind, table, parts, ..
            } => {
                let mut table = self.resolve(table);
                for part in parts {
                    self.alter_table(*kind, &mut table, &part.action);
                }
            }
            Act::CreateIndex {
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
                    .unwrap_or_else(|| self.free_name(&table, &key_names(keys), "idx", &Names::default()));
                let index = Index {
                    table: table.clone(),
                    unique: *unique,
                    method: method.clone(),
                    keys: keys.clone(),
                    expressions: expressions.clone(),
                    predicate: predicate.clone(),
                    definition: definition.clone(),
                };
                self.put_index(table.beside(name), index);
            }
            Act::AlterIndex { index, what } => {
                let index = self.resolve(index);
                if let IndexAct::Rename(to) = what
                    && let Some(table) = self.indexes.get(&index).map(|known| known.table.clone())
                {
                    self.rename_constraint(&table, &index.name, to);
                }
            }
            Act::Drop { kind, names, .. } => {
                for name in names {
                    let name = match kind {
                        DroppedKind::Domain | DroppedKind::Type => self.resolve_type(name),
                        _ => self.resolve(name),
                    };
                    self.forget(*kind, &name);
                }
            }
            Act::CreateView {
                view,
                or_replace,
                materialized,
                reads,
                body,
                ..
            } => {
                let view = self.place(view);
                let read: Vec<Name> = reads.iter().map(|name| self.resolve(name)).collect();
                if *or_replace && self.tables.contains_key(&view) {
                    self.change(&view, |known| {
                        known.reads = read;
                        known.body.clone_from(body);
                    });
                    return;
                }
                let kind = if *materialized {
                    Kind::MaterializedView
                } else {
                    Kind::View
                };
                let mut table = Table::new(kind, self.file);
                table.reads = read;
                table.body.clone_from(body);
                self.put_table(view, table);
            }
            Act::CreateSequence {
                sequence, owned_by, ..
            } => {
                let owned_by = owned_by.as_ref().map(|table| self.resolve(table));
                let name = self.place(sequence);
                self.sequences.insert(
                    name,
                    Sequence {
                        made: self.file,
                        owned_by,
                    },
                );
            }
            Act::AlterSequence { sequence, what } => self.alter_sequence(sequence, what),
            Act::CreateDomain {
                domain,
                ty,
                constrained,
            } => {
                let domain_info = Domain {
                    base: ty.clone(),
                    constrained: *constrained,
                    made: self.file,
                };
                self.domains.insert(self.place(domain), domain_info);
            }
            Act::AlterDomain { domain, what } => {
                let domain = self.resolve_type(domain);
                match what {
                    DomainAct::AddConstraint { .. } | DomainAct::SetNotNull => {
                        if let Some(known) = self.domains.get_mut(&domain) {
                            known.constrained = true;
                        }
                    }
                    DomainAct::Rename(to) => self.rename_type(&domain, &domain.beside(to.clone())),
                    DomainAct::SetSchema(schema) => self.move_type(&domain, schema),
                    _ => {}
                }
            }
            Act::CreateType { name, .. } => {
                self.types.insert(self.place(name), self.file);
            }
            Act::AlterType { name, what } => {
                let name = self.resolve_type(name);
                match what {
                    TypeAct::Rename(to) => self.rename_type(&name, &name.beside(to.clone())),
                    TypeAct::SetSchema(schema) => self.move_type(&name, schema),
                    _ => {}
                }
            }
            Act::CreateFunction { name, volatile, body } => {
                let known = self.functions.entry(name.name.clone()).or_default();
                known.volatile = *volatile;
                // Overloads share one entry, because a call could resolve to any of them.
                known.body.words.extend(body.words.iter().cloned());
                known.body.hidden |= body.hidden;
            }
            Act::CreateOperator { function } => {
                self.unseen.insert(function.clone());
            }
            Act::CreateTrigger {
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
            Act::TableProperty { what, name, table } => {
                let table = self.resolve(table);
                match *what {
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
            Act::Publication {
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
            Act::With { changes, query } => {
                for act in changes.iter().chain([&**query]) {
                    self.apply(act);
                }
            }
            Act::RenameSchema { from, to } => {
                let tables: Vec<Name> = self.in_schema(from).cloned().collect();
                for table in tables {
                    self.rename_table(&table, &Name::new(Some(to.clone()), table.name.clone()));
                }
                let there = Name::new(Some(from.clone()), "").schema;
                let types = self.types.keys().chain(self.domains.keys());
                let types: Vec<Name> = types.filter(|name| name.schema == there).cloned().collect();
                for ty in types {
                    self.move_type(&ty, to);
                }
            }
            Act::Set { name, value, .. } if name == "search_path" => {
                let first = value
                    .split(',')
                    .next()
                    .unwrap_or_default()
                    .trim()
                    .trim_matches(['\'', '"']);
                let plain =
                    first.is_empty() || first == "public" || first == "default" || first == "pg_catalog";
                self.search_path = (!plain).then(|| identifier::truncate(first).to_owned());
            }
            _ => {}
        }
    }
}

/// Returns the part of a generated index name that comes from the keys.
pub(crate) fn key_names(keys: &[Option<String>]) -> String {
    let names: Vec<&str> = keys.iter().map(|key| key.as_deref().unwrap_or("expr")).collect();
    names.join("_")
}
