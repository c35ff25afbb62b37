//! What is known of a schema: from a dump, and from the statements judged so far.

pub(crate) mod apply;
mod empty_tables;
pub(crate) mod functions;
mod links;
mod looks;
mod naming;
mod renames;
mod tables;
mod type_change;

pub(crate) use apply::key_names;
use functions::Known;
use links::{Link, Links};
pub use looks::{Function, Trigger};
pub use naming::Names;
pub use type_change::{Change, Domains, type_change};

use crate::model::{Body, Column, Constraint, ConstraintKind, Expr, Name, TypeName};
use std::collections::{BTreeMap, BTreeSet};

#[derive(Debug, Clone, Default)]
pub struct Catalog {
    /// Whether a dump of the schema was given: then what it lacks does not exist.
    pub complete: bool,
    pub tables: BTreeMap<Name, Table>,
    pub indexes: BTreeMap<Name, Index>,
    pub sequences: BTreeMap<Name, Sequence>,
    pub domains: BTreeMap<Name, Domain>,
    /// Other types, and which file made them.
    pub types: BTreeMap<Name, u32>,
    /// Functions that the script or the dump makes.
    pub functions: BTreeMap<String, Function>,
    /// Functions that operators and casts call.
    pub unseen: BTreeSet<String>,
    /// Triggers, and rules, that do more than their table's own statement says.
    pub triggers: Vec<Trigger>,
    /// Published tables, and the publication.
    pub published: BTreeMap<Name, String>,
    /// A publication of all tables.
    pub publishes_all: Option<String>,
    /// The file under judgement, from 1; 0 while what is there already is read. Files that are deployed one by one have numbers of
    /// their own: what an earlier one made may be in use.
    pub file: u32,
    /// The schema that `SET search_path` put first.
    pub search_path: Option<String>,
    links: Links,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    Table,
    View,
    MaterializedView,
}

#[derive(Debug, Clone)]
pub struct Table {
    pub kind: Kind,
    /// The file that made it; 0: it was there before.
    pub made: u32,
    /// No statement since its creation can have added rows.
    pub empty: bool,
    pub columns: Vec<Column>,
    pub constraints: Vec<Constraint>,
    pub parents: Vec<Name>,
    /// Its bound, if it is a partition.
    pub bound: Option<String>,
    pub partition_by: Option<String>,
    /// What a view reads, and its text.
    pub reads: Vec<Name>,
    pub body: Body,
}

#[derive(Debug, Clone)]
pub struct Index {
    pub table: Name,
    pub unique: bool,
    pub method: String,
    pub keys: Vec<Option<String>>,
    pub expressions: Vec<Expr>,
    pub predicate: Option<Expr>,
    /// What makes it: all that follows the table's name.
    pub definition: String,
}

#[derive(Debug, Clone)]
pub struct Sequence {
    pub made: u32,
    pub owned_by: Option<Name>,
}

#[derive(Debug, Clone)]
pub struct Domain {
    pub base: TypeName,
    pub constrained: bool,
    pub made: u32,
}

impl Catalog {
    /// The relation that a written name means.
    #[must_use]
    pub fn resolve(&self, name: &Name) -> Name {
        match &self.search_path {
            Some(schema) if !name.qualified() => {
                let there = Name::new(Some(schema.clone()), name.name.clone());
                if self.is_relation(&there) {
                    there
                } else {
                    name.clone()
                }
            }
            _ => name.clone(),
        }
    }

    /// Whether there is a relation of that name, as far as is known.
    #[must_use]
    pub fn is_relation(&self, name: &Name) -> bool {
        self.tables.contains_key(name) || self.indexes.contains_key(name) || self.sequences.contains_key(name)
    }

    /// The name that a new relation gets.
    #[must_use]
    pub fn place(&self, name: &Name) -> Name {
        match &self.search_path {
            Some(schema) if !name.qualified() => Name::new(Some(schema.clone()), name.name.clone()),
            _ => name.clone(),
        }
    }

    /// Whether a function is volatile, if that is known; the name has its schema if that was written.
    #[must_use]
    pub fn volatile(&self, function: &str) -> Option<bool> {
        match functions::known(function) {
            Some(known) => Some(known == Known::Volatile),
            None => {
                let name = function.rsplit('.').next().unwrap_or_default();
                self.functions.get(name).map(|function| function.volatile)
            }
        }
    }

    #[must_use]
    pub fn table(&self, name: &Name) -> Option<&Table> {
        self.tables.get(name)
    }

    /// The file that made a relation or type; 0 where it was there before, or is not known.
    fn made(&self, name: &Name) -> u32 {
        if let Some(table) = self.tables.get(name) {
            return table.made;
        }
        if let Some(index) = self.indexes.get(name) {
            return self.made(&index.table);
        }
        let sequence = self.sequences.get(name).map(|known| known.made);
        let domain = || self.domains.get(name).map(|known| known.made);
        let ty = || self.types.get(name).copied();
        sequence.or_else(domain).or_else(ty).unwrap_or(0)
    }

    /// Whether nobody can be using the relation or type yet: the file under judgement made it.
    #[must_use]
    pub fn fresh(&self, name: &Name) -> bool {
        let made = self.made(name);
        made > 0 && made == self.file
    }

    /// Whether an earlier file under judgement made it: it is in use if that one has been deployed.
    #[must_use]
    pub fn earlier(&self, name: &Name) -> bool {
        let made = self.made(name);
        made > 0 && made < self.file
    }

    #[must_use]
    pub fn column(&self, table: &Name, column: &str) -> Option<&Column> {
        self.tables
            .get(table)?
            .columns
            .iter()
            .find(|known| known.name == column)
    }

    /// Partitions and inheritance children, all the way down.
    #[must_use]
    pub fn descendants(&self, table: &Name) -> Vec<Name> {
        let mut found: Vec<Name> = Vec::new();
        let mut todo = vec![table.clone()];
        while let Some(parent) = todo.pop() {
            for name in self.links.to(Link::Child, &parent) {
                if !found.contains(name) && name != table {
                    found.push(name.clone());
                    todo.push(name.clone());
                }
            }
        }
        found
    }

    /// The tables and views of a schema.
    pub fn in_schema(&self, schema: &str) -> impl Iterator<Item = &Name> {
        let there = Name::new(Some(schema.to_owned()), "").schema;
        self.tables.keys().filter(move |name| name.schema == there)
    }

    /// The partitions of a table, without theirs.
    pub fn partitions<'a>(&'a self, parent: &'a Name) -> impl Iterator<Item = &'a Name> {
        self.links
            .to(Link::Child, parent)
            .filter(|name| self.tables.get(*name).is_some_and(|table| table.bound.is_some()))
    }

    #[must_use]
    pub fn partitioned(&self, table: &Name) -> bool {
        self.table(table)
            .is_some_and(|known| known.partition_by.is_some())
    }

    /// The default partition of a partitioned table.
    #[must_use]
    pub fn default_partition(&self, parent: &Name) -> Option<Name> {
        self.partitions(parent)
            .find(|name| {
                let bound = self.tables.get(*name).and_then(|table| table.bound.as_deref());
                bound.is_some_and(|bound| bound.eq_ignore_ascii_case("default"))
            })
            .cloned()
    }

    /// The tables whose foreign keys point at `parent`, each with the constraint.
    pub fn referencing<'a>(&'a self, parent: &'a Name) -> impl Iterator<Item = (&'a Name, &'a Constraint)> {
        let there = self.links.to(Link::Key, parent);
        let there = there.filter_map(|name| self.tables.get_key_value(name));
        there.flat_map(move |(name, table)| {
            table
                .constraints
                .iter()
                .filter(move |constraint| {
                    matches!(&constraint.kind, ConstraintKind::ForeignKey { parent: to, .. } if to == parent)
                })
                .map(move |constraint| (name, constraint))
        })
    }

    /// The views that read `table`, directly.
    pub fn views_of<'a>(&'a self, table: &'a Name) -> impl Iterator<Item = &'a Name> {
        self.links.to(Link::Reader, table)
    }

    pub fn indexes_of<'a>(&'a self, table: &'a Name) -> impl Iterator<Item = (&'a Name, &'a Index)> {
        let there = self.links.to(Link::Index, table);
        there.filter_map(|name| self.indexes.get_key_value(name))
    }

    /// The tables with a column of the domain.
    #[must_use]
    pub fn users_of_domain(&self, domain: &Name) -> Vec<Name> {
        let written = domain.folded();
        self.tables
            .iter()
            .filter(|(_, table)| {
                table.kind == Kind::Table && table.columns.iter().any(|column| column.ty.base == written)
            })
            .map(|(name, _)| name.clone())
            .collect()
    }

    /// A constraint of a table by its name.
    #[must_use]
    pub fn constraint(&self, table: &Name, name: &str) -> Option<&Constraint> {
        self.tables
            .get(table)?
            .constraints
            .iter()
            .find(|constraint| constraint.name.as_deref() == Some(name))
    }

    /// The publication that a table is in.
    #[must_use]
    pub fn publication_of(&self, table: &Name) -> Option<&str> {
        self.published
            .get(table)
            .or(self.publishes_all.as_ref())
            .map(String::as_str)
    }

    /// The domain that a type is, if it is one that is known.
    #[must_use]
    pub fn domain_of(&self, ty: &TypeName) -> Option<&Domain> {
        if self.domains.is_empty() {
            return None;
        }
        let (schema, name) = match ty.base.split_once('.') {
            Some((schema, name)) => (Some(schema.to_owned()), name),
            None => (None, ty.base.as_str()),
        };
        self.domains.get(&self.resolve_type(&Name::new(schema, name)))
    }

    /// The type or domain that a written name means.
    #[must_use]
    pub fn resolve_type(&self, name: &Name) -> Name {
        let there = self.place(name);
        if self.domains.contains_key(&there) || self.types.contains_key(&there) {
            there
        } else {
            name.clone()
        }
    }
}

impl Table {
    #[must_use]
    pub fn new(kind: Kind, made: u32) -> Table {
        Table {
            kind,
            made,
            empty: false,
            columns: Vec::new(),
            constraints: Vec::new(),
            parents: Vec::new(),
            bound: None,
            partition_by: None,
            reads: Vec::new(),
            body: Body::default(),
        }
    }

    /// Whether NULL is already impossible in the column.
    #[must_use]
    pub fn is_not_null(&self, column: &str) -> bool {
        let by_column = self
            .columns
            .iter()
            .any(|known| known.name == column && known.not_null());
        by_column
            || self.constraints.iter().any(|constraint| {
                !constraint.not_valid
                    && match &constraint.kind {
                        ConstraintKind::NotNull { column: named } => named == column,
                        ConstraintKind::PrimaryKey { columns, .. } => {
                            columns.iter().any(|name| name == column)
                        }
                        _ => false,
                    }
            })
    }
}
