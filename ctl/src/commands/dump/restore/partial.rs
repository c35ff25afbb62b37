//! Resolves `--table` and `--schema` for a partial restore of a dump.

use super::Args;
use crate::failure::Failure;
use crate::load_destination::Pattern;
use crate::table_restore::{Entry, Psql, Toc};

/// Returns patterns for the relations that [`requested_entries`] can select.
pub(super) fn patterns(args: &Args) -> Vec<Pattern> {
    if args.table.is_empty() {
        return args
            .schema
            .iter()
            .map(|schema| Pattern::of_names(Some(schema), None))
            .collect();
    }
    let only_schema = match args.schema.as_slice() {
        [only] => Some(only.as_str()),
        _ => None,
    };
    let pattern = |table: &String| match table.split_once('.') {
        Some((schema, name)) => Pattern::of_names(Some(schema), Some(name)),
        None => Pattern::of_names(only_schema, Some(table)),
    };
    args.table.iter().map(pattern).collect()
}

/// Returns the table-of-contents entries that `--table` and `--schema` select. Fails if a name matches nothing.
pub(super) fn requested_entries<'a>(
    toc: &'a Toc,
    args: &Args,
    target: &Psql,
) -> Result<Vec<&'a Entry>, Failure> {
    let mut candidates = entries_in_schemas(toc, &args.schema, target)?;
    if args.table.is_empty() {
        return Ok(candidates);
    }
    if args.schema.is_empty() {
        candidates.extend(&toc.entries);
    }
    candidates.retain(|entry| entry.is_relation());
    let mut tables = Vec::new();
    for table in &args.table {
        let found = find_relations(&candidates, &target.encode(table, &toc.encoding)?);
        if found.is_empty() {
            return Err(not_found("table", table));
        }
        tables.extend(found);
    }
    Ok(tables)
}

fn entries_in_schemas<'a>(
    toc: &'a Toc,
    schemas: &[String],
    target: &Psql,
) -> Result<Vec<&'a Entry>, Failure> {
    let mut entries = Vec::new();
    for schema in schemas {
        let name = target.encode(schema, &toc.encoding)?;
        let belongs_to_schema =
            |entry: &Entry| entry.schema == name || (entry.kind == "SCHEMA" && entry.name == name);
        // Entries without a schema, such as large objects, have an empty schema name.
        if name.is_empty() || !toc.entries.iter().any(belongs_to_schema) {
            return Err(not_found("schema", schema));
        }
        entries.extend(toc.entries.iter().filter(|entry| entry.schema == name));
    }
    Ok(entries)
}

/// Tries `name` as a bare table name first, then as `SCHEMA.TABLE`.
fn find_relations<'a>(relations: &[&'a Entry], name: &[u8]) -> Vec<&'a Entry> {
    let by_bare_name: Vec<&Entry> = relations
        .iter()
        .copied()
        .filter(|entry| entry.name == name)
        .collect();
    if !by_bare_name.is_empty() {
        return by_bare_name;
    }
    let qualified_name = |entry: &Entry| [entry.schema.as_slice(), entry.name.as_slice()].join(&b'.');
    relations
        .iter()
        .copied()
        .filter(|entry| qualified_name(entry) == name)
        .collect()
}

fn not_found(kind: &str, name: &str) -> Failure {
    Failure::refused(
        &format!("no-such-{kind}"),
        format!("{kind} \"{name}\" is not in the dump"),
    )
}
