//! Decides whether the functions that an UPDATE calls return the same results when it runs in separately committed
//! batches. A function is rejected unless it is known to read neither a changing relation nor the state of its
//! transaction or session.
//!
//! `changed` holds the relations that the update or other sessions may change between two batches. The `Catalog` models
//! the schema. A function's `Body` is only the set of words in its definition, so any word may be a call.

use super::Unbatchable;
use crate::catalog::functions::{FunctionKind, function_kind};
use crate::catalog::{Catalog, Function};
use crate::model::Body;
use std::collections::BTreeSet;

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

/// Rejects the functions in `names` that may read a relation in `changed`, or whose inputs are unknown.
pub(super) fn check_calls(
    names: &[String],
    changed: &BTreeSet<String>,
    catalog: &Catalog,
) -> Result<(), Unbatchable> {
    for call in names {
        let name = call.rsplit('.').next().unwrap_or_default();
        // An overload of a built-in function counts too.
        if let Some(function) = catalog.functions.get(name) {
            if let Some(relation) = catalog.find_dependency(&function.body, changed) {
                return Err(Unbatchable::CallReadsChanges {
                    function: name.to_owned(),
                    relation,
                });
            }
            check_body(name, catalog, &mut BTreeSet::new())?;
        } else if !is_safe_builtin(call) {
            return Err(Unbatchable::UnknownFunction(name.to_owned()));
        }
    }
    Ok(())
}

/// Any expression may call the functions behind user-defined operators and casts, so all of them are checked.
pub(super) fn check_implicit_calls(changed: &BTreeSet<String>, catalog: &Catalog) -> Result<(), Unbatchable> {
    for function in &catalog.implicit_functions {
        if let Some(definition) = catalog.functions.get(function)
            && let Some(relation) = catalog.find_dependency(&definition.body, changed)
        {
            return Err(Unbatchable::ImplicitCallReadsChanges {
                function: function.clone(),
                relation,
            });
        }
        check_body(function, catalog, &mut BTreeSet::new())?;
    }
    Ok(())
}

/// Returns whether a built-in function, or one of a common extension, reads nothing that a batch changes.
fn is_safe_builtin(call: &str) -> bool {
    let name = call.rsplit('.').next().unwrap_or_default();
    // The `pg_`, `txid_` and `lo_` functions may depend on server state. `st_` is the prefix of PostGIS functions.
    let has_state_prefix = ["pg_", "txid_", "lo_"]
        .iter()
        .any(|prefix| name.starts_with(prefix));
    let reads_state = has_state_prefix && name != "pg_sleep";
    // Functions such as `query_to_xml` run their own query.
    let exports_tables = name.contains("_to_xml");
    match function_kind(call) {
        Some(FunctionKind::Keyword) => true,
        Some(_) => !UNSAFE_BUILTINS.contains(&name) && !reads_state && !exports_tables,
        // The function is not built in.
        None => SAFE_EXTENSION_FUNCTIONS.contains(&name) || name.starts_with("st_"),
    }
}

/// Rejects a user's function unless it calls only what is known to be safe. It must not read the current
/// time either, because pgctl can fix that time only in the text of the update.
fn check_body<'a>(
    function: &'a str,
    catalog: &'a Catalog,
    visited: &mut BTreeSet<&'a str>,
) -> Result<(), Unbatchable> {
    let Some(Function { body, .. }) = catalog.functions.get(function) else {
        return Ok(());
    };
    if !visited.insert(function) {
        return Ok(());
    }
    if let Some(word) = body
        .words
        .iter()
        .find(|word| is_batch_dependent(word, body, catalog))
    {
        return Err(Unbatchable::BatchDependent {
            function: function.to_owned(),
            word: word.clone(),
        });
    }
    // A call needs no parentheses, so any word may be one.
    body.words
        .iter()
        .try_for_each(|call| check_body(call, catalog, visited))
}

/// Returns whether a word of `body` may stand for a value that differs between batches.
fn is_batch_dependent(word: &str, body: &Body, catalog: &Catalog) -> bool {
    const TIME_AND_SETTING_WORDS: &str = "now today tomorrow yesterday transaction_timestamp statement_timestamp \
        current_timestamp localtimestamp current_date current_time localtime current_setting show";
    const PLPGSQL_KEYWORDS: [&str; 7] = ["assert", "elseif", "elsif", "if", "loop", "return", "while"];
    // A keyword before a parenthesis, as in `IF (...)`, only looks like a call.
    let is_unknown_call = body.calls.contains(word)
        && !catalog.functions.contains_key(word)
        && !PLPGSQL_KEYWORDS.contains(&word)
        && !is_safe_builtin(word);
    let is_system_object = word.starts_with("pg_") && !["pg_catalog", "pg_sleep", "pg_temp"].contains(&word);
    let reads_time_or_setting = TIME_AND_SETTING_WORDS.split(' ').any(|it| it == word);
    is_unknown_call || is_system_object || reads_time_or_setting
}
