//! Generates the steps that open a new schema version, so that the new application can use it while the old one keeps
//! running. The old version is the tables themselves, and the new version is a schema of views. The steps leave the old
//! version unchanged, and each can be undone.
//!
//! A column whose type changes gets a *shadow column* of the new type. The steps are, in order:
//!
//! * Register the version.
//! * Add the shadow columns, and a trigger that computes them with the `up` conversion, from the old type to the new.
//!   This trigger is called "last", because it fires after the table's own triggers.
//! * Backfill the shadow columns, that is, fill them in the existing rows, in batches.
//! * Give each index and constraint of a changed column a `twin`, its counterpart on the shadow column.
//! * Create the views, and the "first" trigger, which copies the new application's writes to the old columns with the
//!   `down` conversion.
//!
//! An `Expansion` is the plan for all tables. A table is `without_view` if the new application uses it directly.
//! `transaction` builds a step from its SQL, the locks that it takes, and its undo statements.

mod constraints;
mod indexes;

pub use constraints::{Addition, validate_step};
pub use indexes::table_index_step;

use super::functions::{
    self, backfill_function, conversion_sql, first_trigger_function, last_trigger_function,
};
use super::{
    Expansion, NO_UNDO, SUPPRESS_TRIGGERS, Table, basic_step, helpers, key_locks, literal, transaction,
    trial, trigger_order, views,
};
use crate::model::quote;
use crate::plan::{Class, Step};
use indexes::{check_indexes_valid, create_parent_indexes};

/// Returns the steps that open a version.
///
/// # Errors
/// Fails if the expansion cannot be serialized.
pub fn steps(expansion: &Expansion) -> Result<Vec<Step>, serde_json::Error> {
    let mut steps = vec![register_version_step(expansion)?];
    // A table's position in the expansion is part of the names of its trigger functions.
    let tables = || expansion.tables.iter().enumerate();
    let changing_tables = || tables().filter(|(_, table)| table.has_shadows());

    // Prepare the shadow columns of every table before any table is opened to the new version.
    for (table_index, table) in changing_tables() {
        steps.push(add_shadow_columns(expansion, table, table_index));
        // With `rewrite`, the previous step has already filled the columns.
        if !table.rewrite {
            steps.push(backfill_step(expansion, table));
        }
    }
    for (table_index, table) in changing_tables() {
        // A second unique index would make concurrent upserts fail, so the trigger that prevents this comes first.
        steps.extend(key_locks::step(expansion, table, table_index));
        steps.extend(indexes::build_steps(table));
        steps.push(analyze_step(table));
        steps.push(verify_shadows_step(table));
    }
    // A foreign key needs the values and indexes of both its tables.
    for table in &expansion.tables {
        steps.extend(constraints::addition_steps(expansion, table));
    }

    for (table_index, table) in tables().filter(|(_, table)| !table.without_view) {
        steps.push(open_table_step(expansion, table, table_index));
    }
    steps.push(mark_open_step(expansion));
    Ok(steps)
}

/// Builds the last step, which checks the new partitioned indexes again and records that the version is open.
fn mark_open_step(expansion: &Expansion) -> Step {
    let mut sql: Vec<String> = expansion.tables.iter().filter_map(check_indexes_valid).collect();
    sql.push(expansion.set_state("open"));
    let undo = vec![expansion.set_state("expanding")];
    transaction(sql, Vec::new(), undo)
}

/// Creates the version's schema and records the version in `pgctl.versions`.
fn register_version_step(expansion: &Expansion) -> Result<Step, serde_json::Error> {
    let schema = expansion.schema();
    let version = literal(&expansion.version);
    let mut sql = vec![format!("CREATE SCHEMA {schema}")];
    sql.extend(trigger_order::check_triggers(
        expansion,
        &expansion.tables,
        "expand",
    ));
    sql.extend(expansion.tables.iter().flat_map(try_conversions));
    // A usage marker is a sequence that stores the time of one version's last write.
    for side in ["old", "new"] {
        sql.push(format!(
            "CREATE SEQUENCE {} MINVALUE 0",
            expansion.usage_marker(side)
        ));
    }
    sql.push(functions::create_usage_recorder(expansion));
    // Later steps call these helper functions.
    sql.extend(helpers::create(expansion));
    // Try the indexes and CHECK constraints on an empty copy of each table, to fail before any table has changed.
    let changing = expansion.tables.iter().filter(|table| table.has_shadows());
    sql.extend(changing.filter_map(|table| trial::try_replacements(expansion, table)));
    sql.push(format!(
        "INSERT INTO pgctl.versions (version, state, expansion) VALUES ({version}, 'expanding', {}::jsonb)",
        literal(&serde_json::to_string(expansion)?)
    ));
    let mut undo = drop_helper_objects(expansion);
    undo.push(format!("DROP SCHEMA {schema}"));
    undo.push(format!("DELETE FROM pgctl.versions WHERE version = {version}"));
    Ok(transaction(sql, Vec::new(), undo))
}

/// Runs each `USING` expression on some rows. A mistake that only execution finds, such as a misspelled time zone,
/// would otherwise fail the application's writes from the moment that the trigger exists.
fn try_conversions(table: &Table) -> impl Iterator<Item = String> {
    table.shadows().filter_map(|(column, shadow)| {
        let old = quote(&column.name);
        let value = format!("it.{old}");
        let up = conversion_sql(&table.name, &column.name, &value, Some(shadow.up.as_deref()?));
        Some(format!(
            "SELECT count({up}) FROM (SELECT {old} FROM {} LIMIT 1000) AS it",
            table.sql()
        ))
    })
}

/// Returns the statement that adds the shadow columns of `table` to the table `name`.
pub(super) fn add_columns(name: &str, table: &Table) -> String {
    // The default of a domain would look like a value that the new application wrote.
    let added: Vec<String> = table
        .shadows()
        .map(|(_, shadow)| format!("ADD COLUMN {} {} DEFAULT NULL", quote(&shadow.name), shadow.ty))
        .collect();
    format!("ALTER TABLE {name} {}", added.join(", "))
}

/// Adds the shadow columns and the trigger that maintains them. `table_index` is the table's position in
/// `expansion.tables`.
fn add_shadow_columns(expansion: &Expansion, table: &Table, table_index: usize) -> Step {
    let name = table.sql();
    // Only the "last" trigger is created here.
    let (_, last_trigger) = functions::trigger_names(expansion);
    let mut sql = vec![add_columns(&name, table)];
    if table.partitioned {
        sql.push(check_partitions_unchanged(table));
    }
    if !table.without_view {
        sql.extend(explain_conversions(table));
    }
    if table.rewrite {
        sql.extend(fill_by_rewrite(table));
    }
    // Until the table is opened, the trigger runs the "backfill function", which converts only from old to new.
    sql.push(backfill_function(expansion, table, table_index));
    sql.push(format!(
        "CREATE TRIGGER {last_trigger} BEFORE INSERT OR UPDATE ON {name} FOR EACH ROW EXECUTE FUNCTION {}()",
        functions::function_name(expansion, table_index, "last")
    ));
    // The trigger must also fire for rows applied by a subscription.
    sql.push(format!("ALTER TABLE {name} ENABLE ALWAYS TRIGGER {last_trigger}"));
    if table.partitioned {
        sql.extend(
            table
                .indexes
                .iter()
                .flat_map(|index| create_parent_indexes(table, index)),
        );
    }
    let mut undo = vec![format!("DROP TRIGGER {last_trigger} ON {name}")];
    undo.push(drop_shadow_columns(table));
    transaction(sql, exclusive_locks(table), undo)
}

/// Checks the conversions without running them. Otherwise an invalid one would fail in the application's writes.
fn explain_conversions(table: &Table) -> Vec<String> {
    let name = table.sql();
    let mut sql = Vec::new();
    for (column, shadow) in table.shadows() {
        let (old, new) = (quote(&column.name), quote(&shadow.name));
        let up = conversion_sql(
            &table.name,
            &column.name,
            &format!("it.{old}"),
            shadow.up.as_deref(),
        );
        let down = conversion_sql(
            &table.new_name,
            &column.new_name,
            &format!("it.{new}"),
            shadow.down.as_deref(),
        );
        sql.push(format!("EXPLAIN UPDATE {name} AS it SET {new} = {up}"));
        // Identity values need no reverse conversion, and the server rejects an UPDATE of an identity column.
        if shadow.identity.is_none() {
            sql.push(format!("EXPLAIN UPDATE {name} AS it SET {old} = {down}"));
        }
    }
    sql
}

/// Fills the shadow columns of a small table without a primary key, by a type change that rewrites the table.
fn fill_by_rewrite(table: &Table) -> Vec<String> {
    let name = table.sql();
    let mut sql = Vec::new();
    for (column, shadow) in table.shadows() {
        let (old, new) = (quote(&column.name), quote(&shadow.name));
        sql.push(format!(
            "ALTER TABLE {name} ALTER COLUMN {new} TYPE {} USING {old}",
            shadow.ty
        ));
    }
    sql
}

/// Returns the statements that drop the trigger functions, the usage markers (sequences that store the time of each
/// version's last write), and `pgctl_note`, the function that sets a marker.
pub fn drop_helper_objects(expansion: &Expansion) -> Vec<String> {
    let mut sql = vec![helpers::drop(expansion), key_locks::drop_tables(expansion)];
    for table_index in 0..expansion.tables.len() {
        let names =
            ["first", "last", "keys"].map(|which| functions::function_name(expansion, table_index, which));
        sql.push(format!("DROP FUNCTION IF EXISTS {}", names.join(", ")));
    }
    sql.push(format!(
        "DROP FUNCTION IF EXISTS {}.pgctl_note(pg_catalog.regclass)",
        expansion.schema()
    ));
    for which in ["old", "new"] {
        sql.push(format!(
            "DROP SEQUENCE IF EXISTS {}",
            expansion.usage_marker(which)
        ));
    }
    sql
}

/// Returns the statement that drops a table's shadow columns, with their indexes and constraints.
pub fn drop_shadow_columns(table: &Table) -> String {
    let dropped: Vec<String> = table
        .shadows()
        .map(|(_, shadow)| format!("DROP COLUMN {}", quote(&shadow.name)))
        .collect();
    format!("ALTER TABLE {} {}", table.sql(), dropped.join(", "))
}

/// Lists an `ACCESS EXCLUSIVE` lock on the table and on each partition, as pairs of relation and lock mode.
pub fn exclusive_locks(table: &Table) -> Vec<(String, String)> {
    locks_on_table_and_partitions(table, "AccessExclusiveLock")
}

/// Lists an `ACCESS EXCLUSIVE` lock on each of `relations` and on the partitions of `tables`.
pub fn locks_with_partitions(mut relations: Vec<String>, tables: &[&Table]) -> Vec<(String, String)> {
    relations.extend(tables.iter().flat_map(|table| table.partitions.iter().cloned()));
    relations
        .into_iter()
        .map(|name| (name, "AccessExclusiveLock".to_owned()))
        .collect()
}

/// Lists a lock on the table and on each of its partitions.
fn locks_on_table_and_partitions(table: &Table, mode: &str) -> Vec<(String, String)> {
    std::iter::once(table.sql())
        .chain(table.partitions.iter().cloned())
        .map(|name| (name, mode.to_owned()))
        .collect()
}

/// Builds the backfill step. The assigned NULL is irrelevant, because the trigger computes the value.
fn backfill_step(expansion: &Expansion, table: &Table) -> Step {
    let name = table.sql();
    let set: Vec<String> = table
        .shadows()
        .map(|(_, shadow)| format!("{} = NULL", quote(&shadow.name)))
        .collect();
    let null_tests: Vec<String> = table
        .shadows()
        .map(|(_, shadow)| format!("{} IS NULL", quote(&shadow.name)))
        .collect();
    let set = set.join(", ");
    // `fires_nothing` is a condition that fails the batch if it would fire one of the user's triggers.
    let mut filter = format!(
        "({}) AND {}",
        null_tests.join(" OR "),
        helpers::fires_nothing(expansion, table)
    );
    // With a `watched_key`, the trigger skips updates of unrelated columns, so the backfill must identify itself.
    if !table.watched_key.is_empty() {
        filter = format!("{filter} AND {}", functions::mark_backfill());
    }
    let mut step = basic_step(
        vec![format!("UPDATE {name} SET {set} WHERE {filter}")],
        Class::Backfill {
            table: name,
            set,
            filter,
        },
    );
    step.undo = vec![NO_UNDO.to_owned()];
    step.settings
        .extend(table.suppress_triggers.then(|| SUPPRESS_TRIGGERS.to_owned()));
    step
}

/// Returns SQL that fails if the partitions have changed since planning, because an unplanned partition would lack the
/// new indexes. Failing this early loses no work.
fn check_partitions_unchanged(table: &Table) -> String {
    let name = table.sql();
    let planned: Vec<String> = table
        .partitions
        .iter()
        .map(|partition| literal(partition))
        .collect();
    pg_quote::do_block(&format!(
        "BEGIN IF ARRAY(SELECT relid::pg_catalog.oid FROM pg_catalog.pg_partition_tree({}) WHERE level > 0 ORDER BY 1) <> \
         ARRAY(SELECT pg_catalog.to_regclass(it)::pg_catalog.oid FROM pg_catalog.unnest(ARRAY[{}]::text[]) it ORDER BY 1) THEN RAISE \
         EXCEPTION {}; END IF; END",
        literal(&name),
        planned.join(", "),
        literal(&format!(
            "the partitions of {} have changed since planning; run `pgctl ddl abort --undo` and expand again",
            name.replace('%', "%%")
        ))
    ))
}

fn analyze_step(table: &Table) -> Step {
    let columns: Vec<String> = table.shadows().map(|(_, shadow)| quote(&shadow.name)).collect();
    non_blocking_step(format!("ANALYZE {} ({})", table.sql(), columns.join(", ")))
}

/// Builds a step that checks that every row, backfilled or written since, has the correct shadow value.
fn verify_shadows_step(table: &Table) -> Step {
    let name = table.sql();
    // Compare the stored bytes of each shadow value with a fresh conversion. A cast cannot name a collation, so the
    // type's `COLLATE` clause is cut off.
    let mismatch_tests: Vec<String> = table
        .shadows()
        .map(|(column, shadow)| {
            let value = format!("it.{}", quote(&column.name));
            let up = conversion_sql(&table.name, &column.name, &value, shadow.up.as_deref());
            format!(
                "record_image_ne(ROW(it.{}), ROW(CAST({up} AS {})))",
                quote(&shadow.name),
                shadow.ty.split(" COLLATE ").next().unwrap_or(&shadow.ty)
            )
        })
        .collect();
    non_blocking_step(pg_quote::do_block(&format!(
        "DECLARE wrong bigint; BEGIN SELECT count(*) INTO wrong FROM {name} AS it WHERE {}; IF wrong > 0 THEN RAISE \
         EXCEPTION {}, wrong; END IF; END",
        mismatch_tests.join(" OR "),
        literal(&format!(
            "% rows of {} have a new column value that differs from the converted old value; check that the conversion is deterministic",
            name.replace('%', "%%")
        ))
    )))
}

/// Builds a step that blocks no other session and needs no undo.
fn non_blocking_step(sql: String) -> Step {
    transaction(vec![sql], Vec::new(), vec![NO_UNDO.to_owned()])
}

/// Builds the step that makes the new version writable. Its lock waits for running writers, so that none still uses the
/// one-way backfill function.
fn open_table_step(expansion: &Expansion, table: &Table, table_index: usize) -> Step {
    let name = table.sql();
    // This step adds the "first" trigger.
    let (first_trigger, _) = functions::trigger_names(expansion);
    let mut sql = Vec::new();
    let mut undo = views::drop_view(expansion, table);
    let mut locks = Vec::new();
    if table.has_shadows() {
        locks.extend(locks_on_table_and_partitions(table, "ShareRowExclusiveLock"));
        let function = functions::function_name(expansion, table_index, "first");
        sql.push(first_trigger_function(expansion, table, table_index));
        sql.push(format!(
            "CREATE TRIGGER {first_trigger} BEFORE INSERT OR UPDATE ON {name} FOR EACH ROW EXECUTE FUNCTION {function}()"
        ));
        sql.push(format!(
            "ALTER TABLE {name} ENABLE ALWAYS TRIGGER {first_trigger}"
        ));
        // This replaces the backfill function of the existing "last" trigger.
        sql.push(last_trigger_function(expansion, table, table_index));
        // Check after creating the trigger, whose lock prevents new partitions from being added.
        sql.extend(check_indexes_valid(table));
        undo.push(format!("DROP TRIGGER {first_trigger} ON {name}"));
        undo.push(backfill_function(expansion, table, table_index));
    }
    sql.extend(views::create_view(expansion, table));
    transaction(sql, locks, undo)
}
