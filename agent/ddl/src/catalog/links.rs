//! A reverse index of references between relations. Without it, every statement would need a search of the whole
//! schema.

use super::{Catalog, Index, Kind, Table};
use crate::model::{ConstraintKind, Name};
use std::collections::{BTreeMap, BTreeSet};

/// The way in which a relation refers to a target name.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Link {
    /// The relation inherits from the target or is a partition of it.
    Child,
    /// The relation has a foreign key to the target.
    Key,
    /// The relation is a view that reads the target.
    Reader,
    /// The relation is an index on the target.
    Index,
    /// The relation has a constraint with the target name.
    Constraint,
    /// The target is the relation's own name, in lowercase and without a schema.
    Called,
}

#[derive(Debug, Clone, Default)]
pub struct Links {
    to: BTreeMap<(Link, Name), BTreeSet<Name>>,
    of: BTreeMap<Name, Vec<(Link, Name)>>,
}

impl Links {
    /// Returns the relations that have a link of this kind to `name`.
    pub fn to<'a>(&'a self, link: Link, name: &Name) -> impl Iterator<Item = &'a Name> + use<'a> {
        self.to.get(&(link, name.clone())).into_iter().flatten()
    }

    fn set(&mut self, from: &Name, links: Vec<(Link, Name)>) {
        for old in self.of.remove(from).into_iter().flatten() {
            if let Some(there) = self.to.get_mut(&old) {
                there.remove(from);
                if there.is_empty() {
                    self.to.remove(&old);
                }
            }
        }
        for link in &links {
            self.to.entry(link.clone()).or_default().insert(from.clone());
        }
        if !links.is_empty() {
            self.of.insert(from.clone(), links);
        }
    }
}

impl Catalog {
    /// Modifies a table if it exists, and updates its links.
    pub(super) fn change<T>(&mut self, name: &Name, change: impl FnOnce(&mut Table) -> T) -> Option<T> {
        let known = self.tables.get_mut(name)?;
        let changed = change(known);
        let links = links_of(name, known);
        self.links.set(name, links);
        Some(changed)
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
    pub fn called(&self, name: &str) -> impl Iterator<Item = &Name> + use<'_> {
        self.links.to(Link::Called, &Name::new(None, name))
    }

    /// Returns whether any table in the schema of `name` has a constraint with this name.
    pub(super) fn is_constraint(&self, name: &Name) -> bool {
        self.links.to(Link::Constraint, name).next().is_some()
    }
}

fn links_of(name: &Name, table: &Table) -> Vec<(Link, Name)> {
    let mut links: Vec<(Link, Name)> = table
        .parents
        .iter()
        .map(|parent| (Link::Child, parent.clone()))
        .collect();
    links.push((Link::Called, Name::new(None, name.name.to_lowercase())));
    if table.kind != Kind::Table {
        links.extend(table.reads.iter().map(|read| (Link::Reader, read.clone())));
    }
    for constraint in &table.constraints {
        if let Some(own) = &constraint.name {
            links.push((Link::Constraint, name.beside(own.clone())));
        }
        if let ConstraintKind::ForeignKey { parent, .. } = &constraint.kind {
            links.push((Link::Key, parent.clone()));
        }
    }
    links
}
