//! Generates the trigger functions that let the old and the new version of an application use one table during a schema
//! change (an `Expansion`). Each changed column has a shadow column: an added column of the new type that the new
//! application uses. The triggers keep the two in sync. `up` converts from the old type to the new, and `down` converts
//! back.
//!
//! While the shadow columns of existing rows are filled (the backfill), there is one trigger. It fires last and
//! computes every shadow column from the old row. Once the new application may write, there are two:
//!
//! * The first fires before the table's own triggers. It copies writes from the new column to the old one, so that
//!   those triggers and CHECK constraints see the column that they expect.
//! * The last fires after them. It copies writes to the old column, whether by the application or by a trigger, to the
//!   new one.
//!
//! Neither fires the other, because both only modify the row that is about to be written.
//!
//! Values are compared by their stored representation (`record_image_ne`), so 1.0 differs from 1.00.

use super::trigger_order::{reject_early_trigger, reject_late_trigger};
use super::{Column, Expansion, SETTINGS, Shadow, Table, literal};
use crate::model::quote;

/// A setting that is `on` in the transactions of a backfill.
const BACKFILL_SETTING: &str = "pgctl.backfill";

/// Returns the names of a version's first and last trigger. PostgreSQL fires triggers in name order, in which `!` comes
/// before letters and digits, and `~` after them.
pub fn trigger_names(expansion: &Expansion) -> (String, String) {
    let (first, last) = bare_trigger_names(&expansion.version);
    (quote(&first), quote(&last))
}

/// Returns the same names without quotes.
pub fn bare_trigger_names(version: &str) -> (String, String) {
    (format!("!pgctl_{version}"), format!("~pgctl_{version}"))
}

/// Returns the SQL name of a trigger function. `table_index` refers to `expansion.tables`, and `position` is
/// `"first"`, `"last"` or `"keys"`.
pub fn function_name(expansion: &Expansion, table_index: usize, position: &str) -> String {
    format!("{}.pgctl_{position}_{table_index}", expansion.schema())
}

/// Returns SQL for the function `pgctl_note`, which records that a version is being written to. It stores the current
/// time in a sequence, at most once per second. A sequence needs no row lock and is stored with the database.
pub fn create_usage_recorder(expansion: &Expansion) -> String {
    format!(
        "CREATE FUNCTION {}.pgctl_note(marker pg_catalog.regclass) RETURNS void LANGUAGE plpgsql SET search_path = pg_catalog, \
         pg_temp AS $pgctl$\nDECLARE now_s bigint := floor(extract(epoch FROM clock_timestamp()))::bigint;\nBEGIN\n  IF \
         coalesce(pg_sequence_last_value(marker), 0) < now_s THEN PERFORM setval(marker, now_s); END IF;\nEND $pgctl$",
        expansion.schema()
    )
}

/// Returns a condition that is always true, and identifies the backfill's transaction to its trigger function.
pub fn mark_backfill() -> String {
    format!("(SELECT pg_catalog.set_config('{BACKFILL_SETTING}', 'on', true)) = 'on'")
}

/// Returns PL/pgSQL that leaves a row to the backfill if the application updates only unrelated columns. Otherwise, the
/// table's triggers would find a difference between `OLD` and `NEW` that the application did not make. A row with a new
/// key is filled immediately, because the backfill may already have passed that key.
fn skip_unrelated_update(table: &Table) -> Option<String> {
    if table.watched_key.is_empty() {
        return None;
    }
    let row = |record: &str| {
        let pairs = table.shadows().flat_map(|(old, new)| [&old.name, &new.name]);
        let fields: Vec<String> = pairs
            .chain(&table.watched_key)
            .map(|name| format!("{record}.{}", quote(name)))
            .collect();
        fields.join(", ")
    };
    // Updates must keep working if a key column is renamed. Every row is then filled.
    Some(format!(
        "  IF TG_OP = 'UPDATE' AND pg_catalog.current_setting('{BACKFILL_SETTING}', true) IS DISTINCT FROM 'on' THEN\n    \
         BEGIN IF NOT pg_catalog.record_image_ne(ROW({}), ROW({})) THEN RETURN NEW; END IF;\n    \
         EXCEPTION WHEN undefined_column THEN END;\n  END IF;",
        row("NEW"),
        row("OLD")
    ))
}

/// Returns the trigger function for the backfill, which computes the shadow columns of written rows.
pub fn backfill_function(expansion: &Expansion, table: &Table, table_index: usize) -> String {
    let assignments = table
        .shadows()
        .map(|(column, shadow)| format!("  NEW.{} := {};", quote(&shadow.name), up(table, column, shadow)));
    let lines: Vec<String> = std::iter::once(reject_late_trigger(expansion))
        .chain(skip_unrelated_update(table))
        .chain(assignments)
        .collect();
    // Widening an integer depends on none of the other settings, and switching them takes time for each row. The writer
    // may lack the privilege to read `pg_trigger`.
    if table.only_widens_integers() {
        return format!(
            "CREATE OR REPLACE FUNCTION {}() RETURNS trigger LANGUAGE plpgsql SECURITY DEFINER \
             SET search_path = pg_catalog, pg_temp AS {}",
            function_name(expansion, table_index, "last"),
            pg_quote::dollar_quoted(
                "pgctl",
                &format!("BEGIN\n{}\n  RETURN NEW;\nEND ", lines.join("\n"))
            )
        );
    }
    create_function_sql(
        expansion,
        &function_name(expansion, table_index, "last"),
        "",
        &lines.join("\n"),
    )
}

/// Returns the trigger function that copies writes by the new application to the old columns.
///
/// It also records which version the write came through, before the table's own triggers can change an old column. In
/// the generated code, `there_N` holds the old value converted to the new type.
pub fn first_trigger_function(expansion: &Expansion, table: &Table, table_index: usize) -> String {
    // An earlier trigger misses only what was written to a shadow column. In an INSERT, the fields of `OLD` are null.
    let written: Vec<String> = table
        .shadows()
        .map(|(_, shadow)| changed_condition(&quote(&shadow.name)))
        .collect();
    let mut lines = vec![format!(
        "  IF {} THEN\n{}\n  END IF;",
        written.join(" OR "),
        reject_early_trigger(expansion)
    )];
    let mut declarations = "  used_old boolean := false;\n  used_new boolean := false;".to_owned();
    for (position, (column, shadow)) in table.shadows().enumerate() {
        let (old, new) = (quote(&column.name), quote(&shadow.name));
        let down = down(table, column, shadow);
        let mut assign_old = format!("NEW.{old} := {down};");
        if table.partitioned {
            // An update that moves a row to another partition inserts it there with both values already correct. So
            // set the old column only if it is null or does not convert to the new one.
            declarations.push_str(&format!("\n  there_{position} {}.{new}%TYPE;", table.sql()));
            assign_old = format!(
                "there_{position} := {}; IF NEW.{old} IS NOT DISTINCT FROM NULL OR record_image_ne(ROW(NEW.{new}), ROW(there_{position})) THEN \
                 {assign_old} END IF;",
                up(table, column, shadow)
            );
        }
        // Set the old column if an INSERT supplies the new one, or if an UPDATE changes only the new one.
        lines.push(format!(
            "  IF TG_OP = 'INSERT' THEN\n    IF NEW.{new} IS DISTINCT FROM NULL THEN {assign_old} used_new := true;\n    \
             ELSIF NEW.{old} IS DISTINCT FROM NULL THEN used_old := true; END IF;\n  \
             ELSIF {new_changed} THEN\n    IF NOT {old_changed} THEN NEW.{old} := {down}; used_new := true; END IF;\n  \
             ELSIF {old_changed} THEN used_old := true;\n  END IF;",
            new_changed = changed_condition(&new),
            old_changed = changed_condition(&old)
        ));
    }
    lines.extend(["old", "new"].map(|version| record_usage_sql(expansion, version)));
    create_function_sql(
        expansion,
        &function_name(expansion, table_index, "first"),
        &declarations,
        &lines.join("\n"),
    )
}

/// Returns the trigger function that copies writes by the old application and its triggers to the shadow columns.
///
/// In the generated code, `back_N` holds the new value converted back to the old type.
pub fn last_trigger_function(expansion: &Expansion, table: &Table, table_index: usize) -> String {
    let mut lines = vec![reject_late_trigger(expansion)];
    let mut declarations = String::new();
    for (position, (column, shadow)) in table.shadows().enumerate() {
        let (old, new) = (quote(&column.name), quote(&shadow.name));
        let (up, down) = (up(table, column, shadow), down(table, column, shadow));
        declarations.push_str(&format!("\n  back_{position} {}.{old}%TYPE;", table.sql()));
        // If both columns were written, the first trigger has already synchronized them, unless a later trigger changed
        // the old column.
        let if_both_written = format!(
            "back_{position} := {down};\n      IF record_image_ne(ROW(NEW.{old}), ROW(back_{position})) THEN NEW.{new} := {up}; END IF;"
        );
        // Set the new column if an INSERT leaves it null, or if an UPDATE changes only the old one. If only the new
        // one differs, a trigger may have restored the old column's previous value.
        lines.push(format!(
            "  IF TG_OP = 'INSERT' THEN\n    IF NEW.{new} IS NOT DISTINCT FROM NULL THEN\n      \
             NEW.{new} := {up};\n    ELSE\n      {if_both_written}\n    END IF;\n  ELSIF {} THEN\n      \
             {if_both_written}\n  ELSIF {} THEN\n    NEW.{new} := {up};\n  END IF;",
            changed_condition(&new),
            changed_condition(&old)
        ));
    }
    create_function_sql(
        expansion,
        &function_name(expansion, table_index, "last"),
        &declarations,
        &lines.join("\n"),
    )
}

/// Returns the expression that computes the new value from the old column of `NEW`.
fn up(table: &Table, column: &Column, shadow: &Shadow) -> String {
    let value = format!("NEW.{}", quote(&column.name));
    conversion_sql(table.name.as_str(), &column.name, &value, shadow.up.as_deref())
}

/// Returns the expression that computes the old value from the shadow column of `NEW`.
fn down(table: &Table, column: &Column, shadow: &Shadow) -> String {
    let value = format!("NEW.{}", quote(&shadow.name));
    conversion_sql(&table.new_name, &column.new_name, &value, shadow.down.as_deref())
}

/// Returns SQL that evaluates `expression` with `table.column` bound to `value`, or `value` itself if there is no
/// expression.
pub fn conversion_sql(table: &str, column: &str, value: &str, expression: Option<&str>) -> String {
    match expression {
        None => value.to_owned(),
        Some(expression) => format!(
            "(SELECT {expression} FROM (SELECT {value} AS {}) AS {})",
            quote(column),
            quote(table)
        ),
    }
}

/// Returns an SQL condition that is true if an UPDATE changes `column`.
fn changed_condition(column: &str) -> String {
    format!("record_image_ne(ROW(NEW.{column}), ROW(OLD.{column}))")
}

/// Returns PL/pgSQL that records the time of the write for `version` (`"old"` or `"new"`) if it was used.
fn record_usage_sql(expansion: &Expansion, version: &str) -> String {
    format!(
        "  IF used_{version} THEN PERFORM {}.pgctl_note({}); END IF;",
        expansion.schema(),
        literal(&expansion.usage_marker(version))
    )
}

/// Wraps the PL/pgSQL `declarations` and `body` in a statement that creates a trigger function.
pub fn create_function_sql(expansion: &Expansion, name: &str, declarations: &str, body: &str) -> String {
    let settings: Vec<String> = SETTINGS
        .iter()
        .map(|(name, value)| format!("SET {name} = {value}"))
        .collect();
    format!(
        "CREATE OR REPLACE FUNCTION {name}() RETURNS trigger LANGUAGE plpgsql SECURITY DEFINER {} AS {}",
        settings.join(" "),
        pg_quote::dollar_quoted(
            &format!("pgctl_{}", expansion.version),
            &format!(
                "\n#variable_conflict use_column\nDECLARE\n{declarations}\nBEGIN\n{body}\n  RETURN NEW;\nEND "
            )
        )
    )
}
