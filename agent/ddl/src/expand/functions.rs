//! Generates the trigger functions that keep old and shadow columns in sync.
//!
//! During the backfill there is one trigger. It fires last and computes every shadow column from the old row. Once the
//! version is open, there are two:
//!
//! * The first fires before the table's own triggers. It copies writes from the new column to the old one, so that
//!   those triggers and CHECK constraints see the column that they expect.
//! * The last fires after them. It copies writes to the old column, whether by the application or by a trigger, to the
//!   new one.
//!
//! Neither fires the other, because both only modify the row that is about to be written.
//!
//! Values are compared by their stored representation, so 1.0 differs from 1.00.

use super::{Column, Expansion, SETTINGS, Shadow, Table, literal};
use crate::model::quote;

/// Returns the names of a version's first and last trigger. PostgreSQL fires triggers in name order.
pub fn triggers(expansion: &Expansion) -> (String, String) {
    let version = &expansion.version;
    (
        quote(&format!("!pgctl_{version}")),
        quote(&format!("~pgctl_{version}")),
    )
}

/// Returns the SQL name of a trigger function. `which` is `first` or `last`.
pub fn name(expansion: &Expansion, number: usize, which: &str) -> String {
    format!("{}.pgctl_{which}_{number}", expansion.schema())
}

/// Returns SQL for a function that stores the current time in a sequence, at most once per second. A sequence needs no
/// row lock and is stored with the database.
pub fn note(expansion: &Expansion) -> String {
    format!(
        "CREATE FUNCTION {}.pgctl_note(marker pg_catalog.regclass) RETURNS void LANGUAGE plpgsql SET search_path = pg_catalog, \
         pg_temp AS $pgctl$\nDECLARE now_s bigint := floor(extract(epoch FROM clock_timestamp()))::bigint;\nBEGIN\n  IF \
         coalesce(pg_sequence_last_value(marker), 0) < now_s THEN PERFORM setval(marker, now_s); END IF;\nEND $pgctl$",
        expansion.schema()
    )
}

/// Returns the trigger function for the backfill, which recomputes the shadow columns on every write.
pub fn filling(expansion: &Expansion, table: &Table, number: usize) -> String {
    let lines: Vec<String> = table
        .shadows()
        .map(|(column, shadow)| format!("  NEW.{} := {};", quote(&shadow.name), up(table, column, shadow)))
        .collect();
    function(expansion, &name(expansion, number, "last"), "", &lines.join("\n"))
}

/// Returns the trigger function that copies writes by the new application to the old columns.
pub fn first(expansion: &Expansion, table: &Table, number: usize) -> String {
    let mut lines = Vec::new();
    let mut declared = "  used boolean := false;".to_owned();
    for (at, (column, shadow)) in table.shadows().enumerate() {
        let (old, new) = (quote(&column.name), quote(&shadow.name));
        let down = down(table, column, shadow);
        let mut take = format!("NEW.{old} := {down};");
        if table.partitioned {
            // An update that moves a row to another partition inserts it there with both values already correct.
            declared.push_str(&format!("\n  there_{at} {}.{new}%TYPE;", table.sql()));
            take = format!(
                "there_{at} := {}; IF NEW.{old} IS NOT DISTINCT FROM NULL OR record_image_ne(ROW(NEW.{new}), ROW(there_{at})) THEN \
                 {take} END IF;",
                up(table, column, shadow)
            );
        }
        lines.push(format!(
            "  IF TG_OP = 'INSERT' THEN\n    IF NEW.{new} IS DISTINCT FROM NULL THEN {take} used := true; END IF;\n  \
             ELSIF {} AND NOT {} THEN\n    NEW.{old} := {down}; used := true;\n  END IF;",
            changed(&new),
            changed(&old)
        ));
    }
    lines.push(noted(expansion, "new"));
    function(
        expansion,
        &name(expansion, number, "first"),
        &declared,
        &lines.join("\n"),
    )
}

/// Returns the trigger function that copies writes by the old application and its triggers to the shadow columns.
pub fn last(expansion: &Expansion, table: &Table, number: usize) -> String {
    let mut lines = Vec::new();
    let mut declared = "  used boolean := false;".to_owned();
    for (at, (column, shadow)) in table.shadows().enumerate() {
        let (old, new) = (quote(&column.name), quote(&shadow.name));
        let (up, down) = (up(table, column, shadow), down(table, column, shadow));
        declared.push_str(&format!("\n  back_{at} {}.{old}%TYPE;", table.sql()));
        // If both columns were written, the first trigger has already synchronized them, unless a later trigger changed
        // the old column.
        let both = format!(
            "back_{at} := {down};\n      IF record_image_ne(ROW(NEW.{old}), ROW(back_{at})) THEN NEW.{new} := {up}; END IF;"
        );
        lines.push(format!(
            "  IF TG_OP = 'INSERT' THEN\n    IF NEW.{new} IS NOT DISTINCT FROM NULL THEN\n      used := used OR NEW.{old} IS \
             DISTINCT FROM NULL;\n      NEW.{new} := {up};\n    ELSE\n      {both}\n    END IF;\n  ELSIF {} THEN\n    IF NOT {} \
             THEN\n      NEW.{new} := {up}; used := true;\n    ELSE\n      {both}\n    END IF;\n  END IF;",
            changed(&old),
            changed(&new)
        ));
    }
    lines.push(noted(expansion, "old"));
    function(
        expansion,
        &name(expansion, number, "last"),
        &declared,
        &lines.join("\n"),
    )
}

/// Returns the expression that computes the new value from the old column of `NEW`.
fn up(table: &Table, column: &Column, shadow: &Shadow) -> String {
    let value = format!("NEW.{}", quote(&column.name));
    computed(table.name.as_str(), &column.name, &value, shadow.up.as_deref())
}

/// Returns the expression that computes the old value from the shadow column of `NEW`.
fn down(table: &Table, column: &Column, shadow: &Shadow) -> String {
    let value = format!("NEW.{}", quote(&shadow.name));
    computed(&table.new_name, &column.new_name, &value, shadow.down.as_deref())
}

/// Returns SQL that evaluates `expression` with `table.column` bound to `value`, or `value` itself if there is no
/// expression.
pub fn computed(table: &str, column: &str, value: &str, expression: Option<&str>) -> String {
    match expression {
        None => value.to_owned(),
        Some(expression) => format!(
            "(SELECT {expression} FROM (SELECT {value} AS {}) AS {})",
            quote(column),
            quote(table)
        ),
    }
}

fn changed(column: &str) -> String {
    format!("record_image_ne(ROW(NEW.{column}), ROW(OLD.{column}))")
}

fn noted(expansion: &Expansion, which: &str) -> String {
    format!(
        "  IF used THEN PERFORM {}.pgctl_note({}); END IF;",
        expansion.schema(),
        literal(&expansion.marker(which))
    )
}

fn function(expansion: &Expansion, name: &str, declared: &str, body: &str) -> String {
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
                "\n#variable_conflict use_column\nDECLARE\n{declared}\nBEGIN\n{body}\n  RETURN NEW;\nEND "
            )
        )
    )
}
