//! Applies statements to the catalog, the DDL linter's in-memory model of the schema. Only details that the analysis of
//! later statements needs are tracked.
//!
//! `resolve` finds the existing object that a name refers to, and `qualify_new` gives a new object's name its schema.
//! New objects record `self.file`, the number of the migration file that creates them.

use super::{Catalog, Domain, Index, Kind, Sequence, Table, Trigger};
use crate::model::{
    AlteredKind, Body, DomainAction, DroppedKind, IndexAction, Name, StatementKind, TableAction, TablePart,
    TypeAction, TypeName,
};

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
            } => self.apply_alter_table(*kind, table, parts),
            StatementKind::CreateIndex { .. } => self.create_index(statement),
            StatementKind::AlterIndex { index, what } => self.alter_index(index, what),
            StatementKind::Drop { kind, names, .. } => self.drop_objects(*kind, names),
            StatementKind::CreateView { .. } => self.create_view(statement),
            StatementKind::CreateSequence {
                sequence, owned_by, ..
            } => self.create_sequence(sequence, owned_by.as_ref()),
            StatementKind::AlterSequence { sequence, what } => self.alter_sequence(sequence, what),
            StatementKind::CreateDomain {
                domain,
                ty,
                constrained,
            } => self.create_domain(domain, ty, *constrained),
            StatementKind::AlterDomain { domain, what } => self.alter_domain(domain, what),
            StatementKind::CreateType { name, .. } => {
                self.types.insert(self.qualify_new(name), self.file);
            }
            StatementKind::AlterType { name, what } => self.alter_type(name, what),
            StatementKind::CreateFunction { name, volatile, body } => {
                self.create_function(name, *volatile, body)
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
            StatementKind::TableProperty { what, name, table } => {
                self.change_table_property(what, name, table)
            }
            StatementKind::Publication {
                name,
                tables,
                drops_tables,
                all_tables,
                ..
            } => {
                if *all_tables {
                    self.publishes_all = Some(name.clone());
                }
                for table in tables {
                    let table = self.resolve(table);
                    let publications = self.published.entry(table).or_default();
                    publications.retain(|publication| publication != name);
                    if !*drops_tables {
                        publications.push(name.clone());
                    }
                }
            }
            // Apply the data-modifying statements of the `WITH` clause, and then the main statement.
            StatementKind::With { changes, query } => {
                for statement in changes.iter().chain([&**query]) {
                    self.apply(statement);
                }
            }
            StatementKind::RenameSchema { from, to } => self.rename_schema(from, to),
            // The remaining statements, such as queries and transaction control, change nothing that is tracked here.
            _ => {}
        }
    }

    fn apply_alter_table(&mut self, kind: AlteredKind, table: &Name, parts: &[TablePart]) {
        let mut table = self.resolve(table);
        for part in parts {
            self.alter_table(kind, &mut table, &part.action);
            self.track_table_flags(&table, part);
        }
    }

    /// Tracks the properties that the parsed action omits, and that are therefore read from the subcommand's text.
    fn track_table_flags(&mut self, table: &Name, part: &TablePart) {
        let second_word = part
            .sql
            .split_whitespace()
            .nth(1)
            .unwrap_or_default()
            .to_lowercase();
        match part.action {
            // In ENABLE REPLICA TRIGGER and ENABLE ALWAYS RULE, another word precedes the kind of object.
            TableAction::Trigger | TableAction::Rule if second_word != "trigger" && second_word != "rule" => {
                self.update_table(table, |entry| entry.fires_on_replica = true);
            }
            TableAction::RowSecurity if part.sql.to_lowercase().contains("force") => {
                // The subcommand is FORCE ROW LEVEL SECURITY or NO FORCE ROW LEVEL SECURITY.
                let is_no_force = second_word == "force";
                self.update_table(table, |entry| entry.forces_row_security = !is_no_force);
            }
            _ => {}
        }
    }

    fn create_index(&mut self, statement: &StatementKind) {
        let StatementKind::CreateIndex {
            index,
            table,
            unique,
            method,
            keys,
            expressions,
            predicate,
            definition,
            ..
        } = statement
        else {
            return;
        };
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

    /// Only a rename is tracked. An index and the constraint that it backs share their name.
    fn alter_index(&mut self, index: &Name, action: &IndexAction) {
        let index = self.resolve(index);
        if let IndexAction::Rename(to) = action
            && let Some(table) = self.indexes.get(&index).map(|entry| entry.table.clone())
        {
            self.rename_constraint(&table, &index.name, to);
        }
    }

    fn drop_objects(&mut self, kind: DroppedKind, names: &[Name]) {
        for name in names {
            let name = match kind {
                DroppedKind::Domain | DroppedKind::Type => self.resolve_type(name),
                _ => self.resolve(name),
            };
            self.drop_object(kind, &name);
        }
    }

    fn create_view(&mut self, statement: &StatementKind) {
        let StatementKind::CreateView {
            view,
            or_replace,
            materialized,
            reads,
            body,
            ..
        } = statement
        else {
            return;
        };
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

    fn create_sequence(&mut self, sequence: &Name, owned_by: Option<&Name>) {
        let owned_by = owned_by.map(|table| self.resolve(table));
        let name = self.qualify_new(sequence);
        self.sequences.insert(
            name,
            Sequence {
                created_in: self.file,
                owned_by,
            },
        );
    }

    fn create_domain(&mut self, name: &Name, base: &TypeName, constrained: bool) {
        let domain = Domain {
            base: base.clone(),
            constrained,
            created_in: self.file,
        };
        self.domains.insert(self.qualify_new(name), domain);
    }

    fn create_function(&mut self, name: &Name, volatile: bool, body: &Body) {
        // Overloads share one entry, because a call could resolve to any of them.
        let entry = self.functions.entry(name.name.clone()).or_default();
        entry.volatile = volatile;
        entry.body.words.extend(body.words.iter().cloned());
        entry.body.calls.extend(body.calls.iter().cloned());
        // A body is `opaque` if it cannot be analyzed, for example because it uses dynamic SQL.
        entry.body.opaque |= body.opaque;
    }

    fn alter_domain(&mut self, domain: &Name, action: &DomainAction) {
        let domain = self.resolve_type(domain);
        match action {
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

    fn alter_type(&mut self, name: &Name, action: &TypeAction) {
        let name = self.resolve_type(name);
        match action {
            TypeAction::Rename(to) => self.rename_type(&name, &name.in_same_schema(to.clone())),
            TypeAction::SetSchema(schema) => self.move_type(&name, schema),
            _ => {}
        }
    }

    /// Applies `DROP TRIGGER`, or a command on a rule or policy.
    fn change_table_property(&mut self, command: &str, name: &str, table: &Name) {
        let table = self.resolve(table);
        match command {
            // A rule is tracked as a statement-level trigger without a function.
            "CREATE RULE" => self.triggers.push(Trigger {
                name: name.to_owned(),
                table,
                on_update: true,
                each_row: false,
                function: String::new(),
            }),
            "DROP TRIGGER" | "DROP RULE" => self
                .triggers
                .retain(|trigger| trigger.name != name || trigger.table != table),
            _ => {}
        }
    }

    fn rename_schema(&mut self, from: &str, to: &str) {
        let tables: Vec<Name> = self.in_schema(from).cloned().collect();
        for table in tables {
            self.rename_table(&table, &Name::new(Some(to.to_owned()), table.name.clone()));
        }
        // `Name::new` stores the schema `public` as `None`, so normalize the old name in the same way.
        let old_schema = Name::new(Some(from.to_owned()), "").schema;
        let types = self.types.keys().chain(self.domains.keys());
        let types: Vec<Name> = types.filter(|name| name.schema == old_schema).cloned().collect();
        for ty in types {
            self.move_type(&ty, to);
        }
    }
}
