//! Checks that the table's own triggers fire between the two that keep each changing column and its *shadow column*, the
//! added column of the new type, in sync.
//!
//! PostgreSQL fires triggers in the byte order of their names. A `BEFORE` row trigger that fires after the last one
//! changes only the old column. One that fires before the first does not see what the new application wrote.
//!
//! An event trigger would need a superuser, so nothing prevents such a trigger while a version is open. Instead, pgctl's
//! trigger functions look for one in `pg_trigger` and reject the write. They miss a trigger that is newer than the
//! snapshot of a `REPEATABLE READ` or `SERIALIZABLE` transaction, and those from earlier releases do not look at all. The
//! contraction therefore checks the triggers again, and also the rows, because the trigger may no longer exist.

use super::facts::Facts;
use super::functions::{bare_trigger_names, conversion_sql};
use super::{Column, Expansion, Shadow, Table, literal};
use crate::model::quote;
use std::collections::BTreeSet;

const REMEDY: &str =
    "use ALTER TRIGGER ... RENAME TO to give it a name that starts with an ASCII letter or digit";

/// Returns the names between which the table's own triggers must sort. A table without a view has no first trigger.
fn bounds(version: &str, table: &Table) -> (String, String) {
    let (first, last) = bare_trigger_names(version);
    (if table.without_view { String::new() } else { first }, last)
}

/// Returns an error for each trigger of `tables` and their partitions that fires too early or too late.
pub fn errors(version: &str, tables: &[Table], facts: &Facts) -> Vec<String> {
    let mut errors = Vec::new();
    for table in tables.iter().filter(|table| table.has_shadows()) {
        let (first, last) = bounds(version, table);
        let mut reported = BTreeSet::new();
        for relation in facts.tree_of(table) {
            for trigger in relation.triggers.iter().filter(|it| it.before_row_write) {
                let (side, bound) = if trigger.name < first {
                    ("before", &first)
                } else if trigger.name > last {
                    ("after", &last)
                } else {
                    continue;
                };
                // Before PostgreSQL 15, a partition's copy of a trigger keeps its name when the original is renamed.
                let is_new = reported.insert(trigger.name.as_str());
                if is_new || !trigger.inherited {
                    errors.push(format!(
                        "{}: trigger {} fires {side} pgctl's trigger {}, so its changes to a row can be lost; {REMEDY}",
                        relation.sql(),
                        quote(&trigger.name),
                        quote(bound)
                    ));
                }
            }
        }
    }
    errors
}

/// Returns SQL that makes the same check when a step runs. It also finds what `Facts` lacks: triggers that are newer
/// than the plan, those of inheritance children, and all of them if the agent is from an earlier release.
///
/// `command` is the `pgctl ddl` command to repeat afterward. Resuming would skip the check of the rows.
pub fn check_triggers<'a>(
    expansion: &Expansion,
    tables: impl IntoIterator<Item = &'a Table>,
    command: &str,
) -> Option<String> {
    let version = &expansion.version;
    let mut roots = Vec::new();
    for table in tables.into_iter().filter(|table| table.has_shadows()) {
        let (first, _) = bounds(version, table);
        roots.push(format!("({}, {})", literal(&table.sql()), literal(&first)));
    }
    if roots.is_empty() {
        return None;
    }
    let (_, last) = bare_trigger_names(version);
    // The bits of `tgtype` are 1 for ROW, 2 for BEFORE, 4 for INSERT and 16 for UPDATE.
    Some(pg_quote::do_block(&format!(
        "DECLARE it record; BEGIN FOR it IN WITH RECURSIVE tree(rel, low) AS (SELECT to_regclass(column1)::oid, column2 \
         FROM (VALUES {roots}) v UNION SELECT inhrelid, low FROM tree JOIN pg_inherits ON inhparent = rel) \
         SELECT tgname, rel FROM tree JOIN pg_trigger ON tgrelid = rel WHERE tgtype & 3 = 3 AND tgtype & 20 <> 0 \
         AND tgenabled <> 'D' AND tgname NOT BETWEEN low::name AND {last} AND tgname <> {keys} ORDER BY tgparentid \
         LOOP RAISE 'trigger % on % does not fire between pgctl''s triggers, so its changes to a row can be lost; \
         {REMEDY}, then run `pgctl ddl abort` and repeat `pgctl ddl {command}`', quote_ident(it.tgname), \
         it.rel::regclass; END LOOP; END",
        roots = roots.join(", "),
        keys = literal(&format!("{last}_keys")),
        last = literal(&last),
    )))
}

/// Returns PL/pgSQL for the first trigger function that rejects the write if another trigger has fired before it.
pub fn reject_early_trigger(expansion: &Expansion) -> String {
    let (first, _) = bare_trigger_names(&expansion.version);
    reject_write(&format!("tgname < {}", literal(&first)), "before")
}

/// Returns PL/pgSQL for the last trigger function that rejects the write if another trigger can fire after it.
pub fn reject_late_trigger(expansion: &Expansion) -> String {
    let (_, last) = bare_trigger_names(&expansion.version);
    reject_write(&format!("tgname > {}", literal(&last)), "after")
}

/// The query runs for each row, so `names` is a single range of the index on `tgrelid` and `tgname`. `TG_RELID` is the
/// partition, which also has its parents' triggers.
fn reject_write(names: &str, side: &str) -> String {
    format!(
        "  DECLARE it name; BEGIN SELECT tgname INTO it FROM pg_trigger WHERE tgrelid = TG_RELID AND {names} \
         AND tgname !~ '^[!~]pgctl_' AND tgtype & 3 = 3 AND tgtype & CASE TG_OP WHEN 'INSERT' THEN 4 ELSE 16 END <> 0 \
         AND tgenabled::text IN ('A', CASE current_setting('session_replication_role') WHEN 'replica' THEN 'R' ELSE 'O' END);\n  \
         IF FOUND THEN RAISE object_not_in_prerequisite_state USING MESSAGE = format('trigger %I on %s fires {side} \
         pgctl''s trigger %I, so its changes to a row can be lost; {REMEDY}', it, TG_RELID::regclass, TG_NAME); END IF; END;"
    )
}

/// Returns SQL for each changing column that fails unless, in every row, one of the two values is the conversion of the
/// other. Every write that passes through both triggers leaves a row in that state.
pub fn check_rows(table: &Table) -> Vec<String> {
    table
        .shadows()
        .map(|(column, shadow)| check_column(table, column, shadow))
        .collect()
}

/// A conversion can fail for a value that the other conversion produced. The block then repeats the comparison row by
/// row, which is slower.
fn check_column(table: &Table, column: &Column, shadow: &Shadow) -> String {
    let (name, old, new) = (table.sql(), quote(&column.name), quote(&shadow.name));
    let (old_value, new_value) = (format!("pgctl_row.{old}"), format!("pgctl_row.{new}"));
    let up = conversion_sql(&table.name, &column.name, &old_value, shadow.up.as_deref());
    let down = conversion_sql(
        &table.new_name,
        &column.new_name,
        &new_value,
        shadow.down.as_deref(),
    );
    let up_matches = equals(&new_value, &up, &shadow.ty);
    let mut down_matches = equals(&old_value, &down, &shadow.old_ty);
    if shadow.down.is_some() {
        // A replacement for NULL, such as `now()`, need not be repeatable.
        down_matches.push_str(&format!(" OR num_nulls({new_value}) > num_nulls({down})"));
    }
    let message = format!(
        "rows of {name} have values in {old} and {new} that do not match, as after a trigger that fired after pgctl's \
         or a write with disabled triggers; update the wrong column of those rows and run `pgctl ddl resume`, or run \
         `pgctl ddl abort` and keep the old values with `pgctl ddl contract --back`"
    );
    pg_quote::do_block(&format!(
        "#variable_conflict use_column\nDECLARE wrong bigint := 0; BEGIN BEGIN SELECT count(*) INTO wrong FROM {name} AS \
         pgctl_row WHERE CASE WHEN {up_matches} THEN false ELSE NOT ({down_matches}) END; \
         EXCEPTION WHEN OTHERS THEN DECLARE pgctl_row record; BEGIN FOR pgctl_row IN SELECT {old}, {new} FROM {name} LOOP \
         BEGIN CONTINUE WHEN ({up_matches}); EXCEPTION WHEN OTHERS THEN END; \
         BEGIN CONTINUE WHEN ({down_matches}); EXCEPTION WHEN OTHERS THEN END; \
         wrong := wrong + 1; END LOOP; END; END; IF wrong > 0 THEN RAISE '% %', wrong, {}; END IF; END",
        literal(&message)
    ))
}

/// Compares stored representations. A cast cannot name a collation, so the type's `COLLATE` clause is cut off.
fn equals(value: &str, converted: &str, ty: &str) -> String {
    let ty = ty.split(" COLLATE ").next().unwrap_or(ty);
    format!("NOT record_image_ne(ROW({value}), ROW(CAST({converted} AS {ty})))")
}
