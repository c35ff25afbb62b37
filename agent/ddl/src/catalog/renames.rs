//! Applies renames to the catalog. Every reference to the old name must be updated, or later statements would be
//! analyzed against stale dependencies.

use super::links::Link;
use super::{Catalog, Table};
use crate::model::{Constraint, ConstraintKind, Expr, Name, renamed};

impl Catalog {
    pub(super) fn rename_table(&mut self, from: &Name, to: &Name) {
        for link in [Link::Child, Link::Key, Link::Reader] {
            let others: Vec<Name> = self.links.to(link, from).cloned().collect();
            for other in others {
                self.change(&other, |table| point_at(table, from, to));
            }
        }
        let indexes: Vec<Name> = self.links.to(Link::Index, from).cloned().collect();
        for name in indexes {
            if let Some(mut index) = self.take_index(&name) {
                index.table = to.clone();
                // An index is always in its table's schema.
                self.put_index(to.beside(name.name), index);
            }
        }
        for sequence in self.sequences.values_mut() {
            if sequence.owned_by.as_ref() == Some(from) {
                sequence.owned_by = Some(to.clone());
            }
        }
        for trigger in self.triggers.iter_mut().filter(|trigger| trigger.table == *from) {
            trigger.table = to.clone();
        }
        if let Some(publication) = self.published.remove(from) {
            self.published.insert(to.clone(), publication);
        }
        if let Some(mut table) = self.take_table(from) {
            point_at(&mut table, from, to);
            self.put_table(to.clone(), table);
        }
    }

    pub(super) fn rename_column(&mut self, table: &Name, from: &str, to: &str) {
        let mut tree = self.descendants(table);
        tree.push(table.clone());
        for name in tree {
            self.change(&name, |known| {
                for column in &mut known.columns {
                    if column.name == from {
                        to.clone_into(&mut column.name);
                    }
                    for constraint in &mut column.constraints {
                        in_constraint(constraint, from, to);
                    }
                }
                for constraint in &mut known.constraints {
                    in_constraint(constraint, from, to);
                }
            });
            let indexes: Vec<Name> = self.links.to(Link::Index, &name).cloned().collect();
            for index in indexes {
                let Some(index) = self.indexes.get_mut(&index) else {
                    continue;
                };
                in_names(index.keys.iter_mut().flatten(), from, to);
                for expr in index.expressions.iter_mut().chain(&mut index.predicate) {
                    in_expr(expr, from, to);
                }
                index.definition = renamed(&index.definition, from, to);
            }
        }
        let others: Vec<Name> = self.links.to(Link::Key, table).cloned().collect();
        for other in others {
            self.change(&other, |known| {
                for constraint in &mut known.constraints {
                    if let ConstraintKind::ForeignKey {
                        parent,
                        parent_columns,
                        ..
                    } = &mut constraint.kind
                        && parent == table
                        && parent_columns.iter().any(|column| column == from)
                    {
                        in_names(parent_columns.iter_mut(), from, to);
                        let (own, behind) = constraint.body.split_at(
                            constraint
                                .body
                                .to_ascii_lowercase()
                                .find("references")
                                .unwrap_or(0),
                        );
                        constraint.body = format!("{own}{}", renamed(behind, from, to));
                    }
                }
            });
        }
    }

    /// Renames a constraint and its index, which share a name.
    pub(super) fn rename_constraint(&mut self, table: &Name, from: &str, to: &str) {
        self.change(table, |known| {
            let columns = known
                .columns
                .iter_mut()
                .flat_map(|column| &mut column.constraints);
            for constraint in columns.chain(&mut known.constraints) {
                if constraint.name.as_deref() == Some(from) {
                    constraint.name = Some(to.to_owned());
                }
            }
        });
        if let Some(index) = self.take_index(&table.beside(from)) {
            self.put_index(table.beside(to), index);
        }
    }

    pub(super) fn move_type(&mut self, name: &Name, schema: &str) {
        self.rename_type(name, &Name::new(Some(schema.to_owned()), name.name.clone()));
    }

    /// Renames a type or domain, and updates all columns and domains that use it.
    pub(super) fn rename_type(&mut self, from: &Name, to: &Name) {
        if let Some(known) = self.types.remove(from) {
            self.types.insert(to.clone(), known);
        }
        if let Some(known) = self.domains.remove(from) {
            self.domains.insert(to.clone(), known);
        }
        let (old, new) = (from.folded(), to.folded());
        let columns = self.tables.values_mut().flat_map(|table| &mut table.columns);
        let domains = self.domains.values_mut().map(|domain| &mut domain.base);
        for ty in columns.map(|column| &mut column.ty).chain(domains) {
            if ty.base == old {
                ty.base.clone_from(&new);
                ty.sql = format!("{to}{}", if ty.array { "[]" } else { "" });
            }
        }
    }
}

fn point_at(table: &mut Table, from: &Name, to: &Name) {
    for name in table.parents.iter_mut().chain(&mut table.reads) {
        if name == from {
            name.clone_from(to);
        }
    }
    if table.body.words.remove(&from.name.to_lowercase()) {
        table.body.words.insert(to.name.to_lowercase());
    }
    let columns = table
        .columns
        .iter_mut()
        .flat_map(|column| &mut column.constraints);
    for constraint in columns.chain(&mut table.constraints) {
        if let ConstraintKind::ForeignKey { parent, .. } = &mut constraint.kind
            && parent == from
        {
            parent.clone_from(to);
            if let Some(at) = constraint.body.to_ascii_lowercase().find("references") {
                let behind = at + "references".len();
                let rest = constraint.body[behind..].trim_start();
                let end = rest
                    .find(|c: char| c.is_whitespace() || c == '(')
                    .unwrap_or(rest.len());
                constraint.body = format!("{} {to}{}", &constraint.body[..behind], &rest[end..]);
            }
        }
    }
}

fn in_constraint(constraint: &mut Constraint, from: &str, to: &str) {
    let before = constraint
        .body
        .to_ascii_lowercase()
        .find("references")
        .unwrap_or(constraint.body.len());
    let (own, behind) = constraint.body.split_at(before);
    constraint.body = format!("{}{behind}", renamed(own, from, to));
    match &mut constraint.kind {
        ConstraintKind::NotNull { column } => in_names([column].into_iter(), from, to),
        ConstraintKind::Check(expr) => in_expr(expr, from, to),
        ConstraintKind::Unique { columns, .. }
        | ConstraintKind::PrimaryKey { columns, .. }
        | ConstraintKind::Exclude { columns }
        | ConstraintKind::ForeignKey { columns, .. } => in_names(columns.iter_mut(), from, to),
    }
}

fn in_expr(expr: &mut Expr, from: &str, to: &str) {
    if expr.mentions(from) {
        expr.sql = renamed(&expr.sql, from, to);
        in_names(expr.names.iter_mut(), from, to);
    }
}

fn in_names<'a>(names: impl Iterator<Item = &'a mut String>, from: &str, to: &str) {
    for name in names.filter(|name| *name == from) {
        to.clone_into(name);
    }
}
