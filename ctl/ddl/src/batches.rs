//! Decides whether an UPDATE has the same result when it runs in separately committed batches.
//!
//! The check is conservative and rejects everything that it cannot prove safe, because a batch that reads the output of
//! an earlier batch would write wrong values. It collects the relations that the update changes, including through
//! triggers (`changed`). `find_dependency` then tells whether the body of a function or view may read one of them.

use crate::catalog::functions::{FunctionKind, function_kind};
use crate::catalog::{Catalog, UnsafeTrigger};
use crate::model::{Body, Constraint, ConstraintKind, Name};
use crate::parse::{Subquery, UpdateParts, pin_current_time, update_parts};
use std::collections::BTreeSet;

/// SQL for the start time of the whole update. `pgctl-agent`, which runs the batches, passes that time in the setting
/// `pgctl.begun`. If the setting is missing, the batch's own start time is used.
const START_TIME_SQL: &str =
    "coalesce(nullif(pg_catalog.current_setting('pgctl.begun', true), '')::timestamptz, pg_catalog.now())";

/// Functions of common extensions that read nothing but their arguments.
const SAFE_EXTENSION_FUNCTIONS: [&str; 24] = [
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
const UNSAFE_BUILTINS: [&str; 11] = [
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
const AGGREGATES: [&str; 14] = [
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

/// The reason why an update must run as one statement.
#[derive(Debug, thiserror::Error)]
pub enum Unbatchable {
    #[error("the statement is not a simple update of one table")]
    NotSimple,
    #[error(transparent)]
    Trigger(#[from] UnsafeTrigger),
    #[error("{function}(), which operators or casts call, may read {relation}, which the update changes")]
    ImplicitCallReadsChanges { function: String, relation: String },
    #[error("{function}() may read {relation}, which the update changes")]
    CallReadsChanges { function: String, relation: String },
    #[error("the data that {0}() reads is unknown")]
    UnknownFunction(String),
    #[error("{0} may return a different time in each batch")]
    RelativeTime(&'static str),
    #[error("the new values come from {0}, which the update changes")]
    SubqueryReadsChanges(Name),
    #[error("the definition of {0} is unknown")]
    UnknownRelation(Name),
    #[error("{0}() would return a different value in each batch")]
    VolatileCall(String),
    #[error("the subquery would be evaluated again for each batch")]
    UncorrelatedSubquery,
    #[error("the default of {0} returns a different time in each batch")]
    CurrentTimeInDefault(String),
    #[error("constraint {0} may be violated between batches")]
    Constraint(String),
    #[error("{} references a column that the update changes", .0.as_deref().unwrap_or("a foreign key"))]
    ReferencedColumn(Option<String>),
}

/// Splits an UPDATE into the parts needed to run it in batches.
///
/// # Errors
/// Returns the reason why the update must run as one statement.
pub fn split_update(sql: &str, table: &Name, catalog: &Catalog) -> Result<UpdateParts, Unbatchable> {
    let mut parts = update_parts(sql).ok_or(Unbatchable::NotSimple)?;
    // No function or subquery may read a relation that the update changes. `combined_expr` holds the SET and WHERE
    // clauses as one expression.
    let changed = catalog.changed_by_update(table)?;
    check_calls(&parts.combined_expr.calls, &changed, catalog)?;
    // Any expression may call the functions behind user-defined operators and casts, so check them all.
    for function in &catalog.implicit_functions {
        if let Some(definition) = catalog.functions.get(function)
            && let Some(relation) = catalog.find_dependency(&definition.body, &changed)
        {
            return Err(Unbatchable::ImplicitCallReadsChanges {
                function: function.clone(),
                relation,
            });
        }
    }
    for query in &parts.queries {
        check_subquery(query, &changed, catalog)?;
    }
    // These literals are evaluated anew in each batch.
    let relative_times = ["'now'", "'today'", "'tomorrow'", "'yesterday'"];
    let lower = parts.combined_expr.sql.to_lowercase();
    if let Some(time) = relative_times.iter().find(|time| lower.contains(**time)) {
        return Err(Unbatchable::RelativeTime(time));
    }
    // The word `DEFAULT` evaluates a column's default expression, which needs checks of its own.
    if parts.combined_expr.names.iter().any(|name| name == "default") {
        check_defaults(&parts.columns, table, &changed, catalog)?;
    }
    check_constraints(&parts.columns, table, catalog)?;
    // Replace calls such as `now()` with the start time of the whole update, so that all batches see the same time.
    parts.set = pin_current_time(&parts.set, START_TIME_SQL);
    parts.filter = pin_current_time(&parts.filter, START_TIME_SQL);
    Ok(parts)
}

/// Rejects the functions in `names` that may read a relation in `changed`, or whose inputs are unknown.
fn check_calls(names: &[String], changed: &BTreeSet<String>, catalog: &Catalog) -> Result<(), Unbatchable> {
    for call in names {
        let name = call.rsplit('.').next().unwrap_or_default();
        // `function_kind` knows only built-in functions and those of common extensions. For a user-defined function,
        // inspect its body.
        let user_function = catalog
            .functions
            .get(name)
            .filter(|_| function_kind(call).is_none());
        if let Some(function) = user_function {
            if let Some(relation) = catalog.find_dependency(&function.body, changed) {
                return Err(Unbatchable::CallReadsChanges {
                    function: name.to_owned(),
                    relation,
                });
            }
            continue;
        }
        // The `pg_`, `txid_` and `lo_` functions may depend on server state. `st_` is the prefix of PostGIS functions.
        let is_safe = match function_kind(call) {
            Some(FunctionKind::Keyword) => true,
            Some(FunctionKind::NonVolatile | FunctionKind::Volatile) => {
                !UNSAFE_BUILTINS.contains(&name)
                    && !["pg_", "txid_", "lo_"]
                        .iter()
                        .any(|prefix| name.starts_with(prefix))
                    && !name.contains("_to_xml")
            }
            None => SAFE_EXTENSION_FUNCTIONS.contains(&name) || name.starts_with("st_"),
        };
        if !is_safe {
            return Err(Unbatchable::UnknownFunction(name.to_owned()));
        }
    }
    Ok(())
}

/// Rejects a subquery whose result may differ between batches.
fn check_subquery(
    query: &Subquery,
    changed: &BTreeSet<String>,
    catalog: &Catalog,
) -> Result<(), Unbatchable> {
    for name in &query.reads {
        let lower = name.name.to_lowercase();
        // Model the read as the query `FROM name`, so that the search for dependencies follows views. A `Body` is the
        // set of words in a query, and is `opaque` only if it cannot be analyzed.
        let relation = Body {
            words: BTreeSet::from(["from".to_owned(), lower.clone()]),
            opaque: false,
        };
        if catalog.find_dependency(&relation, changed).is_some() {
            return Err(Unbatchable::SubqueryReadsChanges(name.clone()));
        }
        if catalog.relations_named(&lower).next().is_none() {
            return Err(Unbatchable::UnknownRelation(name.clone()));
        }
    }
    let uses_word = |word: &&str| query.expr.names.iter().any(|name| name == word);
    // A function counts as volatile unless it is known not to be.
    let volatile = |call: &&String| catalog.volatile(call) != Some(false);
    if let Some(call) = query.expr.calls.iter().find(volatile) {
        return Err(Unbatchable::VolatileCall(call.clone()));
    }
    // A subquery that is not correlated with the updated row must not aggregate rows or select a subset of them.
    let has_aggregate = query
        .expr
        .calls
        .iter()
        .any(|call| AGGREGATES.contains(&call.as_str()));
    let depends_on_row_set = ["limit", "fetch", "offset", "tablesample", "over"]
        .iter()
        .any(uses_word);
    if (has_aggregate || depends_on_row_set) && !query.correlated {
        return Err(Unbatchable::UncorrelatedSubquery);
    }
    Ok(())
}

/// Checks the default expressions that `SET a = DEFAULT` would evaluate.
fn check_defaults(
    columns: &[String],
    table: &Name,
    changed: &BTreeSet<String>,
    catalog: &Catalog,
) -> Result<(), Unbatchable> {
    for column in columns {
        let default = catalog
            .column(table, column)
            .and_then(|column| column.default.as_ref());
        let Some(default) = default else { continue };
        check_calls(&default.calls, changed, catalog)?;
        // `pin_current_time` changes the text only if the default reads the current time.
        if pin_current_time(&default.sql, START_TIME_SQL) != default.sql {
            return Err(Unbatchable::CurrentTimeInDefault(column.clone()));
        }
    }
    Ok(())
}

/// Rejects constraints that hold after the whole update but may be violated between two batches.
fn check_constraints(columns: &[String], table: &Name, catalog: &Catalog) -> Result<(), Unbatchable> {
    let is_updated = |column: &String| columns.contains(column);
    let constraints = catalog
        .table(table)
        .into_iter()
        .flat_map(|entry| &entry.constraints);
    for constraint in constraints {
        let name = constraint.name.as_deref().unwrap_or_default();
        let deferrable = constraint.body.to_lowercase().contains("deferrable")
            && !constraint.body.to_lowercase().contains("not deferrable");
        // A deferrable uniqueness or exclusion constraint, and a foreign key to the table itself, may be violated while
        // only some rows are updated.
        let at_risk = match &constraint.kind {
            ConstraintKind::Unique { columns, .. } | ConstraintKind::Exclude { columns } => {
                deferrable && columns.iter().any(is_updated)
            }
            ConstraintKind::ForeignKey { columns, parent, .. } => {
                parent == table && columns.iter().any(is_updated)
            }
            // CHECK, NOT NULL and primary key constraints are not rejected here.
            _ => false,
        };
        if at_risk {
            return Err(Unbatchable::Constraint(name.to_owned()));
        }
    }
    // No foreign key may reference an updated column either.
    let references_updated_column = |constraint: &&Constraint| matches!(&constraint.kind, ConstraintKind::ForeignKey { parent_columns, .. } if parent_columns.iter().any(is_updated));
    match catalog
        .referencing(table)
        .map(|(_, constraint)| constraint)
        .find(references_updated_column)
    {
        Some(constraint) => Err(Unbatchable::ReferencedColumn(constraint.name.clone())),
        None => Ok(()),
    }
}
