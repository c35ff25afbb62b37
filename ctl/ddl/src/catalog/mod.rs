//! The catalog: an in-memory model of the schema, built from a dump and from the statements analyzed so far. The DDL
//! linter analyzes each statement against it and then applies the statement to it.

pub(crate) mod apply;
mod dependencies;
mod empty_tables;
pub(crate) mod functions;
mod naming;
mod references;
mod renames;
mod search_path;
mod tables;
mod type_change;

pub use dependencies::{Function, Trigger, UnsafeTrigger};
use functions::FunctionKind;
pub use naming::PendingNames;
use references::{Link, Links};
pub use search_path::SearchPath;
pub use type_change::{Domains, TypeChangeCost, type_change};

use crate::model::{Body, Column, Constraint, ConstraintKind, Expr, Name, TypeName};
use std::collections::{BTreeMap, BTreeSet};

/// The size up to which updating a whole table takes about as long as one batch.
const SMALL_TABLE_BYTES: u64 = 4 << 20;

/// The known objects of the schema.
#[derive(Debug, Clone, Default)]
pub struct Catalog {
    /// Whether a schema dump was loaded. If so, an object that is missing here does not exist.
    pub complete: bool,
    pub tables: BTreeMap<Name, Table>,
    pub indexes: BTreeMap<Name, Index>,
    pub sequences: BTreeMap<Name, Sequence>,
    pub domains: BTreeMap<Name, Domain>,
    /// Types other than domains, each with the number of the file that created it.
    pub types: BTreeMap<Name, u32>,
    /// Functions created by the script or the dump.
    pub functions: BTreeMap<String, Function>,
    /// Functions that operators and casts call.
    pub implicit_functions: BTreeSet<String>,
    /// Triggers and rules, which add side effects to statements on their table.
    pub triggers: Vec<Trigger>,
    /// Maps a table to the publications that list it, in the order in which it was added.
    pub published: BTreeMap<Name, Vec<String>>,
    /// The name of a `FOR ALL TABLES` publication, if there is one.
    pub publishes_all: Option<String>,
    /// The 1-based number of the file being analyzed, or 0 while the existing schema is loaded. Files that are deployed
    /// separately get different numbers, because objects from an earlier file may already be in use.
    pub file: u32,
    pub search_path: SearchPath,
    /// The size in bytes of the tables whose size is known, by `Name::display_name`.
    pub sizes: BTreeMap<String, u64>,
    /// Whether a planned statement, such as `DO`, may have changed the schema in an unknown way.
    pub outdated: bool,
    /// A reverse index of the references between relations.
    links: Links,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    Table,
    View,
    MaterializedView,
}

/// A table, view or materialized view.
#[derive(Debug, Clone)]
pub struct Table {
    pub kind: Kind,
    /// The number of the file that created the table, or 0 if it already existed.
    pub created_in: u32,
    /// Whether the table is known to be empty: no statement since its creation can have added rows.
    pub empty: bool,
    /// Whether a trigger or rule was enabled with `ALWAYS` or `REPLICA`.
    pub fires_on_replica: bool,
    /// Whether row security policies also apply to the owner.
    pub forces_row_security: bool,
    pub columns: Vec<Column>,
    pub constraints: Vec<Constraint>,
    pub parents: Vec<Name>,
    /// The partition bound, if the table is a partition.
    pub bound: Option<String>,
    /// The `PARTITION BY` clause, if the table is partitioned.
    pub partition_by: Option<String>,
    /// For a view, the relations that it reads.
    pub reads: Vec<Name>,
    /// For a view, the words of its query, from which its dependencies are found.
    pub body: Body,
}

#[derive(Debug, Clone)]
pub struct Index {
    pub table: Name,
    pub unique: bool,
    pub method: String,
    /// The column of each key, or `None` for an expression.
    pub keys: Vec<Option<String>>,
    pub expressions: Vec<Expr>,
    pub predicate: Option<Expr>,
    /// The part of `CREATE INDEX` that follows the table name.
    pub definition: String,
}

#[derive(Debug, Clone)]
pub struct Sequence {
    /// The number of the file that created the sequence, or 0 if it already existed.
    pub created_in: u32,
    pub owned_by: Option<Name>,
}

#[derive(Debug, Clone)]
pub struct Domain {
    pub base: TypeName,
    /// Whether the domain has a CHECK or NOT NULL constraint.
    pub constrained: bool,
    /// The number of the file that created the domain, or 0 if it already existed.
    pub created_in: u32,
}

impl Catalog {
    /// Resolves a relation name as written in a statement, using the search path.
    #[must_use]
    pub fn resolve(&self, name: &Name) -> Name {
        self.candidates(name)
            .into_iter()
            .find(|candidate| self.is_relation(candidate))
            .unwrap_or_else(|| name.clone())
    }

    /// Returns an unqualified name in each schema of the search path.
    fn candidates(&self, name: &Name) -> Vec<Name> {
        if name.qualified() {
            return Vec::new();
        }
        let schemas = self
            .search_path
            .schemas(|schema| self.in_schema(schema).next().is_some());
        let qualify = |schema: String| {
            Name::new(
                Some(schema).filter(|schema| schema != "public"),
                name.name.clone(),
            )
        };
        schemas.into_iter().map(qualify).collect()
    }

    /// Returns whether the table and its descendants are known to be small.
    #[must_use]
    pub fn is_small(&self, table: &Name) -> bool {
        let size = |name: &Name| self.sizes.get(&name.display_name());
        let bytes: Option<u64> = self.descendants(table).iter().chain([table]).map(size).sum();
        bytes.is_some_and(|bytes| bytes <= SMALL_TABLE_BYTES)
    }

    /// Returns whether a table, view, index or sequence with this name is known.
    #[must_use]
    pub fn is_relation(&self, name: &Name) -> bool {
        self.tables.contains_key(name) || self.indexes.contains_key(name) || self.sequences.contains_key(name)
    }

    /// Returns the name of a newly created object, qualified by the search path.
    #[must_use]
    pub fn qualify_new(&self, name: &Name) -> Name {
        self.candidates(name)
            .into_iter()
            .next()
            .unwrap_or_else(|| name.clone())
    }

    /// Returns whether a function is volatile, or `None` if it is unknown. The name includes a schema if the call did.
    #[must_use]
    pub fn volatile(&self, function: &str) -> Option<bool> {
        match functions::function_kind(function) {
            Some(kind) => Some(kind == FunctionKind::Volatile),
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

    /// Returns the number of the file that created a relation or type, or 0 if it already existed or is unknown.
    fn created_in(&self, name: &Name) -> u32 {
        if let Some(table) = self.tables.get(name) {
            return table.created_in;
        }
        if let Some(index) = self.indexes.get(name) {
            return self.created_in(&index.table);
        }
        let sequence = self.sequences.get(name).map(|entry| entry.created_in);
        let domain = || self.domains.get(name).map(|entry| entry.created_in);
        let ty = || self.types.get(name).copied();
        sequence.or_else(domain).or_else(ty).unwrap_or(0)
    }

    /// Returns whether the current file created the relation or type, so that no other session can be using it yet.
    #[must_use]
    pub fn is_new(&self, name: &Name) -> bool {
        let created_in = self.created_in(name);
        created_in > 0 && created_in == self.file
    }

    /// Returns whether an earlier analyzed file created the object. If that file is deployed, the object is in use.
    #[must_use]
    pub fn is_from_earlier_file(&self, name: &Name) -> bool {
        let created_in = self.created_in(name);
        created_in > 0 && created_in < self.file
    }

    #[must_use]
    pub fn column(&self, table: &Name, column: &str) -> Option<&Column> {
        self.tables
            .get(table)?
            .columns
            .iter()
            .find(|entry| entry.name == column)
    }

    /// Returns partitions and inheritance children, recursively.
    #[must_use]
    pub fn descendants(&self, table: &Name) -> Vec<Name> {
        let mut found: Vec<Name> = Vec::new();
        let mut todo = vec![table.clone()];
        while let Some(parent) = todo.pop() {
            for name in self.links.referrers(Link::Child, &parent) {
                if !found.contains(name) && name != table {
                    found.push(name.clone());
                    todo.push(name.clone());
                }
            }
        }
        found
    }

    /// Returns the tables and views of a schema.
    pub fn in_schema(&self, schema: &str) -> impl Iterator<Item = &Name> {
        let normalized_schema = Name::new(Some(schema.to_owned()), "").schema;
        self.tables
            .keys()
            .filter(move |name| name.schema == normalized_schema)
    }

    /// Returns the direct partitions of a table.
    pub fn partitions<'a>(&'a self, parent: &'a Name) -> impl Iterator<Item = &'a Name> {
        self.links
            .referrers(Link::Child, parent)
            .filter(|name| self.tables.get(*name).is_some_and(|table| table.bound.is_some()))
    }

    #[must_use]
    pub fn partitioned(&self, table: &Name) -> bool {
        self.table(table)
            .is_some_and(|entry| entry.partition_by.is_some())
    }

    #[must_use]
    pub fn default_partition(&self, parent: &Name) -> Option<Name> {
        self.partitions(parent)
            .find(|name| {
                let bound = self.tables.get(*name).and_then(|table| table.bound.as_deref());
                bound.is_some_and(|bound| bound.eq_ignore_ascii_case("default"))
            })
            .cloned()
    }

    /// Returns each foreign key that references `parent`, with its table.
    pub fn referencing<'a>(&'a self, parent: &'a Name) -> impl Iterator<Item = (&'a Name, &'a Constraint)> {
        let children = self.links.referrers(Link::ForeignKey, parent);
        let children = children.filter_map(|name| self.tables.get_key_value(name));
        children.flat_map(move |(name, table)| {
            table
                .constraints
                .iter()
                .filter(move |constraint| {
                    matches!(&constraint.kind, ConstraintKind::ForeignKey { parent: to, .. } if to == parent)
                })
                .map(move |constraint| (name, constraint))
        })
    }

    /// Returns the views that read `table` directly.
    pub fn views_of<'a>(&'a self, table: &'a Name) -> impl Iterator<Item = &'a Name> {
        self.links.referrers(Link::View, table)
    }

    pub fn indexes_of<'a>(&'a self, table: &'a Name) -> impl Iterator<Item = (&'a Name, &'a Index)> {
        let index_names = self.links.referrers(Link::Index, table);
        index_names.filter_map(|name| self.indexes.get_key_value(name))
    }

    /// Returns the tables that have a column of this domain.
    #[must_use]
    pub fn users_of_domain(&self, domain: &Name) -> Vec<Name> {
        let type_name = domain.folded();
        self.tables
            .iter()
            .filter(|(_, table)| {
                table.kind == Kind::Table && table.columns.iter().any(|column| column.ty.base == type_name)
            })
            .map(|(name, _)| name.clone())
            .collect()
    }

    #[must_use]
    pub fn constraint(&self, table: &Name, name: &str) -> Option<&Constraint> {
        self.tables
            .get(table)?
            .constraints
            .iter()
            .find(|constraint| constraint.name.as_deref() == Some(name))
    }

    /// Returns a publication that includes the table.
    #[must_use]
    pub fn publication_of(&self, table: &Name) -> Option<&str> {
        self.published
            .get(table)
            .and_then(|publications| publications.last())
            .or(self.publishes_all.as_ref())
            .map(String::as_str)
    }

    /// Returns the definition of `ty` if it is a known domain.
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

    /// Resolves a type or domain name as written in a statement, using the search path.
    #[must_use]
    pub fn resolve_type(&self, name: &Name) -> Name {
        let is_type = |name: &Name| self.domains.contains_key(name) || self.types.contains_key(name);
        self.candidates(name)
            .into_iter()
            .find(is_type)
            .unwrap_or_else(|| name.clone())
    }
}

impl Table {
    #[must_use]
    pub fn new(kind: Kind, created_in: u32) -> Table {
        Table {
            kind,
            created_in,
            empty: false,
            fires_on_replica: false,
            forces_row_security: false,
            columns: Vec::new(),
            constraints: Vec::new(),
            parents: Vec::new(),
            bound: None,
            partition_by: None,
            reads: Vec::new(),
            body: Body::default(),
        }
    }

    /// Returns whether a valid constraint already prevents NULL in the column.
    #[must_use]
    pub fn is_not_null(&self, column: &str) -> bool {
        let by_column = self
            .columns
            .iter()
            .any(|entry| entry.name == column && entry.not_null());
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
