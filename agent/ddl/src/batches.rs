//! Decides whether an UPDATE has the same result when it runs in separately committed batches.
//!
//! The check is conservative and rejects everything that it cannot prove safe, because a batch that reads the output of
//! an earlier batch would write wrong values.

use crate::catalog::Catalog;
use crate::catalog::functions::{Known, known};
use crate::model::{Body, Constraint, ConstraintKind, Name};
use crate::read::{Subquery, UpdateParts, at_one_time, update_parts};
use std::collections::BTreeSet;

/// SQL for the start time of the whole update. The agent sets `pgctl.begun` for each batch. If it is unset, the batch's
/// own start time is used.
const BEGUN: &str =
    "coalesce(nullif(pg_catalog.current_setting('pgctl.begun', true), '')::timestamptz, pg_catalog.now())";

/// Functions of common extensions that read nothing but their arguments.
const PLAIN: [&str; 24] = [
    "akeys",
    "crypt",
    "daitch_mokotoff",
    "digest",
    "dmetaphone",
    "encrypt",
    "decrypt",
    "gen_random_bytes",
    "gen_salt",
    "hmac",
    "hstore",
    "levenshtein",
    "metaphone",
    "nlevel",
    "similarity",
    "soundex",
    "subltree",
    "subpath",
    "text2ltree",
    "unaccent",
    "uuid_generate_v3",
    "uuid_generate_v4",
    "uuid_generate_v5",
    "word_similarity",
];
/// Built-in functions that depend on the transaction or session, or that run their own query.
const NOT_PLAIN: [&str; 11] = [
    "age",
    "currval",
    "lastval",
    "random_normal",
    "set_config",
    "setseed",
    "setval",
    "ts_rewrite",
    "ts_stat",
    "inet_client_port",
    "cursor_to_xml",
];
const OF_MANY: [&str; 14] = [
    "array_agg",
    "avg",
    "bool_and",
    "bool_or",
    "count",
    "every",
    "json_agg",
    "json_object_agg",
    "jsonb_agg",
    "jsonb_object_agg",
    "max",
    "min",
    "string_agg",
    "sum",
];

/// Splits an UPDATE into the parts needed to run it in batches.
///
/// # Errors
/// Returns the reason why the update must run as one statement. The reason is empty if `sql` is not a simple update of
/// one table.
pub fn of(sql: &str, table: &Name, catalog: &Catalog) -> Result<UpdateParts, String> {
    let mut parts = update_parts(sql).ok_or_else(String::new)?;
    let changed = catalog.changed_by_update(table)?;
    calls(&parts.looks.calls, &changed, catalog)?;
    for function in &catalog.unseen {
        if let Some(known) = catalog.functions.get(function)
            && let Some(what) = catalog.looks(&known.body, &changed)
        {
            return Err(format!(
                "{function}(), which operators or casts call, may read {what}, which the update changes"
            ));
        }
    }
    for query in &parts.queries {
        subquery(query, &changed, catalog)?;
    }
    let times = ["'now'", "'today'", "'tomorrow'", "'yesterday'"];
    let lower = parts.looks.sql.to_lowercase();
    if let Some(time) = times.iter().find(|time| lower.contains(**time)) {
        return Err(format!("{time} may return a different time in each batch"));
    }
    if parts.looks.names.iter().any(|name| name == "default") {
        defaults(&parts.columns, table, &changed, catalog)?;
    }
    keys(&parts.columns, table, catalog)?;
    parts.set = at_one_time(&parts.set, BEGUN);
    parts.filter = at_one_time(&parts.filter, BEGUN);
    Ok(parts)
}

fn calls(names: &[String], changed: &BTreeSet<String>, catalog: &Catalog) -> Result<(), String> {
    for call in names {
        let name = call.rsplit('.').next().unwrap_or_default();
        let own = catalog.functions.get(name).filter(|_| known(call).is_none());
        if let Some(function) = own {
            if let Some(what) = catalog.looks(&function.body, changed) {
                return Err(format!("{name}() may read {what}, which the update changes"));
            }
            continue;
        }
        let plain = match known(call) {
            Some(Known::Grammar) => true,
            Some(Known::Steady | Known::Volatile) => {
                !NOT_PLAIN.contains(&name)
                    && !["pg_", "txid_", "lo_"]
                        .iter()
                        .any(|begin| name.starts_with(begin))
                    && !name.contains("_to_xml")
            }
            None => PLAIN.contains(&name) || name.starts_with("st_"),
        };
        if !plain {
            return Err(format!("the data that {name}() reads is unknown"));
        }
    }
    Ok(())
}

fn subquery(query: &Subquery, changed: &BTreeSet<String>, catalog: &Catalog) -> Result<(), String> {
    for name in &query.reads {
        let lower = name.name.to_lowercase();
        let relation = Body {
            words: BTreeSet::from(["from".to_owned(), lower.clone()]),
            hidden: false,
        };
        if catalog.looks(&relation, changed).is_some() {
            return Err(format!(
                "the new values come from {name}, which the update changes"
            ));
        }
        if catalog.called(&lower).next().is_none() {
            return Err(format!("the definition of {name} is unknown"));
        }
    }
    let has = |word: &&str| query.expr.names.iter().any(|name| name == word);
    let volatile = |call: &&String| catalog.volatile(call) != Some(false);
    if let Some(call) = query.expr.calls.iter().find(volatile) {
        return Err(format!("{call}() would return a different value in each batch"));
    }
    let of_many = query
        .expr
        .calls
        .iter()
        .any(|call| OF_MANY.contains(&call.as_str()));
    let some = ["limit", "fetch", "offset", "tablesample", "over"]
        .iter()
        .any(has);
    if (of_many || some) && !query.of_each_row {
        return Err("the subquery would be evaluated again for each batch".to_owned());
    }
    Ok(())
}

/// Checks the default expressions that `SET a = DEFAULT` would evaluate.
fn defaults(
    columns: &[String],
    table: &Name,
    changed: &BTreeSet<String>,
    catalog: &Catalog,
) -> Result<(), String> {
    for column in columns {
        let default = catalog
            .column(table, column)
            .and_then(|column| column.default.as_ref());
        let Some(default) = default else { continue };
        calls(&default.calls, changed, catalog)?;
        if at_one_time(&default.sql, BEGUN) != default.sql {
            return Err(format!(
                "the default of {column} returns a different time in each batch"
            ));
        }
    }
    Ok(())
}

/// Rejects constraints that hold after the whole update but may be violated between two batches.
fn keys(columns: &[String], table: &Name, catalog: &Catalog) -> Result<(), String> {
    let set = |column: &String| columns.contains(column);
    let own = catalog
        .table(table)
        .into_iter()
        .flat_map(|known| &known.constraints);
    for constraint in own {
        let name = constraint.name.as_deref().unwrap_or_default();
        let deferrable = constraint.body.to_lowercase().contains("deferrable")
            && !constraint.body.to_lowercase().contains("not deferrable");
        let broken = match &constraint.kind {
            ConstraintKind::Unique { columns, .. } | ConstraintKind::Exclude { columns } => {
                deferrable && columns.iter().any(set)
            }
            ConstraintKind::ForeignKey { columns, parent, .. } => parent == table && columns.iter().any(set),
            _ => false,
        };
        if broken {
            return Err(format!("constraint {name} may be violated between batches"));
        }
    }
    let refers = |constraint: &&Constraint| matches!(&constraint.kind, ConstraintKind::ForeignKey { parent_columns, .. } if parent_columns.iter().any(set));
    match catalog
        .referencing(table)
        .map(|(_, constraint)| constraint)
        .find(refers)
    {
        Some(constraint) => Err(format!(
            "{} references a column that the update changes",
            constraint.name.as_deref().unwrap_or("a foreign key")
        )),
        None => Ok(()),
    }
}
