//! A reverse index of references between the relations in the catalog, the DDL linter's in-memory model of the schema.
//! Without it, every statement would need a search of the whole schema.
//!
//! The `put_`, `take_` and `update_` methods insert, remove and modify relations while keeping the index current.

use super::{Catalog, Index, Kind, Table};
use crate::model::{ConstraintKind, Name};
use std::collections::{BTreeMap, BTreeSet};

/// The way in which a relation refers to a target name.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Link {
    /// The relation inherits from the target or is a partition of it.
    Child,
    /// The relation has a foreign key to the target.
    ForeignKey,
    /// The relation is a view that reads the target.
    View,
    /// The relation is an index on the target.
    Index,
    /// The relation has a constraint with the target name.
    Constraint,
    /// The target is the relation's own name, in lowercase and without a schema.
    LowercaseName,
}

/// The references between relations, indexed in both directions.
#[derive(Debug, Clone, Default)]
pub struct Links {
    /// For each link kind and target, the relations that refer to the target.
    incoming: BTreeMap<(Link, Name), BTreeSet<Name>>,
    /// For each relation, the kind and target of its links.
    outgoing: BTreeMap<Name, Vec<(Link, Name)>>,
}

impl Links {
    /// Returns the relations that have a link of this kind to `name`.
    pub fn referrers<'a>(&'a self, link: Link, name: &Name) -> impl Iterator<Item = &'a Name> + use<'a> {
        self.incoming.get(&(link, name.clone())).into_iter().flatten()
    }

    /// Replaces all outgoing links of the relation `from`.
    fn set(&mut self, from: &Name, links: Vec<(Link, Name)>) {
        for old in self.outgoing.remove(from).into_iter().flatten() {
            if let Some(sources) = self.incoming.get_mut(&old) {
                sources.remove(from);
                if sources.is_empty() {
                    self.incoming.remove(&old);
                }
            }
        }
        for link in &links {
            self.incoming
                .entry(link.clone())
                .or_default()
                .insert(from.clone());
        }
        if !links.is_empty() {
            self.outgoing.insert(from.clone(), links);
        }
    }
}

impl Catalog {
    /// Modifies a table if it exists, and updates its links.
    pub(super) fn update_table<T>(&mut self, name: &Name, change: impl FnOnce(&mut Table) -> T) -> Option<T> {
        let table = self.tables.get_mut(name)?;
        let result = change(table);
        let links = links_of(name, table);
        self.links.set(name, links);
        Some(result)
    }

    pub(super) fn put_table(&mut self, name: Name, table: Table) {
        self.links.set(&name, links_of(&name, &table));
        self.tables.insert(name, table);
    }

    pub(super) fn take_table(&mut self, name: &Name) -> Option<Table> {
        let table = self.tables.remove(name)?;
        self.links.set(name, Vec::new());
        Some(table)
    }

    pub(super) fn put_index(&mut self, name: Name, index: Index) {
        self.links.set(&name, vec![(Link::Index, index.table.clone())]);
        self.indexes.insert(name, index);
    }

    pub(super) fn take_index(&mut self, name: &Name) -> Option<Index> {
        let index = self.indexes.remove(name)?;
        self.links.set(name, Vec::new());
        Some(index)
    }

    /// Returns the tables and views in any schema whose lowercase name is `name`.
    pub fn relations_named(&self, name: &str) -> impl Iterator<Item = &Name> + use<'_> {
        self.links.referrers(Link::LowercaseName, &Name::new(None, name))
    }

    /// Returns whether any table in the schema of `name` has a constraint with this name.
    pub(super) fn is_constraint(&self, name: &Name) -> bool {
        self.links.referrers(Link::Constraint, name).next().is_some()
    }
}

fn links_of(name: &Name, table: &Table) -> Vec<(Link, Name)> {
    let mut links: Vec<(Link, Name)> = table
        .parents
        .iter()
        .map(|parent| (Link::Child, parent.clone()))
        .collect();
    links.push((Link::LowercaseName, Name::new(None, name.name.to_lowercase())));
    if table.kind != Kind::Table {
        links.extend(table.reads.iter().map(|read| (Link::View, read.clone())));
    }
    for constraint in &table.constraints {
        if let Some(constraint_name) = &constraint.name {
            links.push((Link::Constraint, name.in_same_schema(constraint_name.clone())));
        }
        if let ConstraintKind::ForeignKey { parent, .. } = &constraint.kind {
            links.push((Link::ForeignKey, parent.clone()));
        }
    }
    links
}
