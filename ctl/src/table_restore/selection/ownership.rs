//! Determines to which object each entry of a `pg_dump` archive belongs. An entry is one item of the archive's table of
//! contents (`Toc`). An object's *parts* are the entries that are restored with it, such as a table's data, indexes and
//! partitions.
//!
//! The archive lists only dependencies, so the owner is inferred from those and from the entry's kind and name.

use crate::table_restore::toc::{Entry, Toc};
use std::collections::BTreeMap;

/// The relations and domains of an archive, by schema and name.
struct Names<'a>(BTreeMap<(&'a [u8], &'a [u8]), &'a Entry>);

impl<'a> Names<'a> {
    fn of(toc: &'a Toc) -> Names<'a> {
        let named = toc
            .entries
            .iter()
            .filter(|entry| entry.is_relation() || entry.kind == "DOMAIN");
        let keyed = named.map(|entry| ((entry.schema.as_slice(), entry.name.as_slice()), entry));
        Names(keyed.collect())
    }

    /// Finds the relation that has the same schema and name as `entry`.
    fn same_name(&self, entry: &'a Entry) -> Option<&'a Entry> {
        self.0
            .get(&(entry.schema.as_slice(), entry.name.as_slice()))
            .copied()
    }

    /// Finds the table of an entry whose name is the table's name, a space and the object's name. A table's name may
    /// contain spaces too, so this tries each space, and prefers a table on which the entry depends.
    fn table_in_name(&self, entry: &'a Entry) -> Option<&'a Entry> {
        let spaces = (0..entry.name.len()).filter(|at| entry.name[*at] == b' ');
        let candidates =
            spaces.filter_map(|at| self.0.get(&(entry.schema.as_slice(), &entry.name[..at])).copied());
        candidates.max_by_key(|table| entry.dependencies.contains(&table.id))
    }
}

/// Maps each entry to its parts. A partition or an inheritance child is a part of each of its parents.
pub(super) fn parts(toc: &Toc) -> BTreeMap<u32, Vec<&Entry>> {
    let names = Names::of(toc);
    let mut parts: BTreeMap<u32, Vec<&Entry>> = BTreeMap::new();
    for entry in &toc.entries {
        // This kind of entry has the name of the partition, and depends on its parent.
        if entry.kind == "TABLE ATTACH" {
            let partition = names.same_name(entry);
            for parent in toc.dependencies(entry).filter(|other| other.is_table()) {
                parts.entry(parent.id).or_default().extend(partition);
            }
        }
        for owner in owners(toc, &names, entry) {
            parts.entry(owner.id).or_default().push(entry);
        }
    }
    parts
}

/// Returns the entries of which `entry` is a part. How they are identified depends on its kind.
fn owners<'a>(toc: &'a Toc, names: &Names<'a>, entry: &'a Entry) -> Vec<&'a Entry> {
    let mut dependencies = toc.dependencies(entry);
    match entry.kind.as_str() {
        "TABLE" | "FOREIGN TABLE" => dependencies.filter(|other| inherits(entry, other)).collect(),
        "TABLE ATTACH"
        | "TABLE DATA"
        | "MATERIALIZED VIEW DATA"
        | "ROW SECURITY"
        | "SEQUENCE SET"
        | "SEQUENCE OWNED BY" => Vec::from_iter(names.same_name(entry)),
        // The dependencies of these entries can include other tables too.
        "DEFAULT" | "CONSTRAINT" | "CHECK CONSTRAINT" | "FK CONSTRAINT" | "TRIGGER" | "RULE" | "POLICY" => {
            Vec::from_iter(names.table_in_name(entry))
        }
        // These belong to the first relation on which they depend.
        "INDEX" | "STATISTICS" | "SEQUENCE" | "PUBLICATION TABLE" => {
            Vec::from_iter(dependencies.find(|other| other.is_relation()))
        }
        // These belong to the object that they describe, which is their first dependency.
        "COMMENT" | "ACL" | "SECURITY LABEL" | "STATISTICS DATA" => dependencies.take(1).collect(),
        // Other kinds, such as schemas, types, functions and views, are not part of another entry.
        _ => Vec::new(),
    }
}

/// Returns whether `table` is a child or a partition of `dependency`. A dependency alone is not enough, because a table
/// also depends on one whose row type it uses. Before version 14, `pg_dump` attaches a partition in the partition's own
/// entry.
fn inherits(table: &Entry, dependency: &Entry) -> bool {
    let name = String::from_utf8_lossy(&dependency.name).replace('"', "\"\"");
    let inherits_clause = table.definition.split_once("\nINHERITS (").map(|(_, rest)| rest);
    let mut attach_lines = table
        .definition
        .lines()
        .filter(|line| line.contains(" ATTACH PARTITION "));
    dependency.is_table()
        && inherits_clause
            .or(attach_lines.next())
            .is_some_and(|text| text.contains(&name))
}
