//! Checks that the target database's own types and functions cannot change the values that a table or schema restore
//! loads.
//!
//! A restored table uses whichever type has the right name in the target database. The check runs in a
//! transaction, after the tables are created. It follows their columns through the system catalog to every nested type,
//! and to the functions of generated columns, and compares each with its definition in the dump.

use super::psql::objects;
use super::selection::Selection;
use super::toc::Entry;
use std::collections::{BTreeMap, BTreeSet};

/// Returns SQL that raises an error unless the types and functions are known to keep every value.
pub fn check_definitions(selection: &Selection<'_>) -> String {
    let toc = selection.toc;
    let created: BTreeSet<u32> = selection.entries().map(|entry| entry.id).collect();
    let used = used_definitions(selection);
    let mut definitions = Vec::new();
    for entry in &used {
        // An empty definition marks an object that the load creates, which needs no comparison.
        let definition = if created.contains(&entry.id) {
            String::new()
        } else {
            hex::encode(&entry.raw_definition)
        };
        definitions.push(format!("\"{definition}\""));
    }
    let block = format!(
        "DECLARE tables oid[] := ARRAY(SELECT format('%I.%I', nsp, name)::regclass::oid FROM {}); \
         definitions text[] := '{{{}}}'; \
         source jsonb := (SELECT jsonb_agg(s) FROM (SELECT kind, nsp, name, \
           convert_from(decode(definitions[n], 'hex'), '{}') AS definition FROM {}) s);\n{}",
        objects(toc, &selection.tables()),
        definitions.join(","),
        toc.encoding,
        objects(toc, &used),
        include_str!("compatibility.sql")
    );
    format!(
        "SET LOCAL standard_conforming_strings = on; SET LOCAL quote_all_identifiers = off;\n{};",
        pg_quote::do_block(&block)
    )
}

/// Returns the types, functions and relations on which the selected tables depend, at any depth. A relation defines a
/// row type.
fn used_definitions<'a>(selection: &Selection<'a>) -> Vec<&'a Entry> {
    let toc = selection.toc;
    let mut used: BTreeMap<u32, &'a Entry> = BTreeMap::new();
    let mut pending = selection.tables();
    while let Some(entry) = pending.pop() {
        for other in toc.dependencies(entry) {
            if used.insert(other.id, other).is_none() {
                pending.push(other);
            }
        }
    }
    used.into_values()
        .filter(|entry| entry.is_relation() || matches!(entry.kind.as_str(), "TYPE" | "DOMAIN" | "FUNCTION"))
        .collect()
}
