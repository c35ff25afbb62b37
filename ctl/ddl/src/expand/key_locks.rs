//! Keeps `INSERT ... ON CONFLICT` working while `pgctl ddl expand` changes the type of a key column. During that time,
//! the table has both the unique index and its *replacement*, the same index on the added column of the new type.
//!
//! Only one of the two is the statement's arbiter. If two sessions insert the same new key at the same moment, the
//! other index raises a duplicate key error. A trigger therefore makes the second session wait for the first before
//! either reaches an index.
//!
//! The trigger inserts the key into a *key table*, an empty, unlogged table with the same unique index, and deletes it
//! again. That blocks equal keys until the transaction ends. Unlike advisory locks, it needs no shared memory and
//! follows the index's own definition of equality.

use super::create_version::exclusive_locks;
use super::functions::{create_function_sql, function_name};
use super::{Expansion, Index, Table, literal, transaction};
use crate::model::quote;
use crate::plan::Step;
use std::collections::BTreeSet;

/// The name sorts after those of the triggers that synchronize the columns.
fn trigger_name(expansion: &Expansion) -> String {
    quote(&format!("~pgctl_{}_keys", expansion.version))
}

/// Builds the step that installs or replaces the trigger, if the table has a unique index to replace. `table_index` is
/// the table's position in `expansion.tables`, and makes the generated names unique.
pub fn step(expansion: &Expansion, table: &Table, table_index: usize) -> Option<Step> {
    let unique_indexes: Vec<&Index> = table.indexes.iter().filter(|index| index.unique).collect();
    if unique_indexes.is_empty() {
        return None;
    }
    let (name, trigger) = (table.sql(), trigger_name(expansion));
    let mut sql = vec![drop_trigger(expansion, table)];
    let mut body = Vec::new();
    for (position, &index) in unique_indexes.iter().enumerate() {
        let keys = format!("{}.pgctl_keys_{table_index}_{position}", expansion.schema());
        sql.extend(create_key_table(table, index, &keys));
        body.push(lock_key(table, index, &keys));
    }

    let function = function_name(expansion, table_index, "keys");
    let declarations = "pgctl_row tid; pgctl_xmax xid;";
    sql.extend([
        create_function_sql(expansion, &function, declarations, &body.join("\n")),
        // The planner would scan a table that it believes to be empty, including all its dead rows.
        format!("ALTER FUNCTION {function}() SET enable_seqscan = off SET jit = off"),
        format!(
            "CREATE TRIGGER {trigger} BEFORE INSERT OR UPDATE OF {} ON {name} FOR EACH ROW EXECUTE FUNCTION {function}()",
            trigger_columns(table, &unique_indexes)
        ),
        format!("ALTER TABLE {name} ENABLE ALWAYS TRIGGER {trigger}"),
    ]);
    Some(transaction(
        sql,
        exclusive_locks(table),
        vec![drop_trigger(expansion, table)],
    ))
}

/// Returns the statements that create the key table `keys`, with the columns and the definition of the original index
/// (`index.source`).
fn create_key_table(table: &Table, index: &Index, keys: &str) -> Vec<String> {
    let (name, columns) = (table.sql(), column_list(index, ""));
    vec![
        format!("DROP TABLE IF EXISTS {keys}"),
        format!(
            "CREATE UNLOGGED TABLE {keys} WITH (vacuum_truncate = off) AS SELECT {columns} FROM {name} WITH NO DATA"
        ),
        format!("CREATE UNIQUE INDEX ON {keys} {}", index.source.definition),
    ]
}

/// Lists the columns whose update can change a key: those of the indexes, and the added columns of the new type.
fn trigger_columns(table: &Table, unique_indexes: &[&Index]) -> String {
    let mut columns = BTreeSet::new();
    for index in unique_indexes {
        columns.extend(index.source.column_names.iter().map(|name| quote(name)));
    }
    columns.extend(table.shadows().map(|(_, shadow)| quote(&shadow.name)));
    Vec::from_iter(columns).join(", ")
}

/// Returns PL/pgSQL that locks the key of `NEW` in the table `keys`.
///
/// An existing key is not locked, because `DO NOTHING` holds no lock on it either. If its row may be about to be
/// deleted, a row lock that is released immediately waits for the outcome. Only READ COMMITTED can look the key up: an
/// older snapshot proves nothing, and SERIALIZABLE would take predicate locks.
///
/// In the generated code, `pgctl_xmax` is NULL unless the lookup has found a row, and is not zero if another transaction
/// may be deleting that row. `RAISE 'unlock'` rolls back the subtransaction, which releases the row lock.
///
/// The catalog checks keep writes working after a migration renames a column or drops the index.
fn lock_key(table: &Table, index: &Index, keys: &str) -> String {
    let source = &index.source;
    let (new, old) = (column_list(index, "NEW."), column_list(index, "OLD."));
    let columns = column_list(index, "");
    // Match the existing row that has the same key as `NEW`, by the index's own operators and predicate.
    let conditions: Vec<String> = source
        .keys
        .iter()
        .map(|(key, equals)| format!("({key}) {equals} (SELECT {key} FROM (SELECT {new}) n ({columns}))"))
        .chain(source.predicate.clone())
        .collect();
    let names: Vec<String> = source.column_names.iter().map(|name| literal(name)).collect();
    format!(
        "IF (SELECT count(*) FROM pg_attribute WHERE attrelid = to_regclass({table_name}) AND attname IN ({names})) = {count} THEN
IF TG_OP = 'INSERT' OR record_image_ne(ROW({new}), ROW({old})) THEN
  pgctl_xmax := NULL;
  IF current_setting('transaction_isolation') = 'read committed' AND to_regclass({index_name}) IS NOT NULL THEN
    {lookup};
    IF pgctl_xmax <> 0 THEN
      BEGIN {lookup} FOR KEY SHARE; RAISE 'unlock'; EXCEPTION WHEN raise_exception THEN END;
    END IF;
  END IF;
  IF pgctl_xmax IS NULL THEN
    INSERT INTO {keys} VALUES ({new}) RETURNING ctid INTO pgctl_row;
    DELETE FROM {keys} WHERE ctid = pgctl_row;
  END IF;
END IF; END IF;",
        table_name = literal(&table.sql()),
        count = names.len(),
        names = names.join(", "),
        index_name = literal(&table.qualify(&index.name)),
        lookup = format_args!("SELECT xmax INTO pgctl_xmax FROM {} t WHERE {}", table.sql(), conditions.join(" AND ")),
    )
}

/// Lists the columns of the original index, each with a `prefix` such as `NEW.`.
fn column_list(index: &Index, prefix: &str) -> String {
    let names = index.source.column_names.iter();
    Vec::from_iter(names.map(|name| format!("{prefix}{}", quote(name)))).join(", ")
}

pub fn drop_trigger(expansion: &Expansion, table: &Table) -> String {
    format!(
        "DROP TRIGGER IF EXISTS {} ON {}",
        trigger_name(expansion),
        table.sql()
    )
}

/// Drops the version's key tables. They are looked up, because a contraction may have added some.
pub fn drop_tables(expansion: &Expansion) -> String {
    pg_quote::do_block(&format!(
        "DECLARE it regclass; BEGIN FOR it IN SELECT oid FROM pg_class WHERE relnamespace = to_regnamespace({}) AND relkind = 'r' \
         AND relname ~ '^pgctl_keys_[0-9_]+$' LOOP EXECUTE format('DROP TABLE %s', it); END LOOP; END",
        literal(&expansion.schema())
    ))
}
