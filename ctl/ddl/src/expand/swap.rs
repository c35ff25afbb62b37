//! Generates the transactions with which `pgctl ddl contract` makes a change of column types permanent.
//!
//! Until then, each changing column has a *shadow column* of the new type, and each of its indexes and constraints has
//! a *replacement* (`twin`) on the shadow column. The swap drops the old columns, and gives the shadow columns and the
//! replacements the names and properties of the originals.
//!
//! A `Table` is the plan for one table, and `current` is the server's description of it. A table is `without_view` if
//! the new application keeps using it directly. `unused_for_s` is how long the old columns must not have been written.
//!
//! Each transaction does the following for a group of tables:
//!
//! 1. It locks the tables, and checks that they have not changed since planning.
//! 2. It drops the original foreign keys.
//! 3. It drops the triggers and the old columns, and renames the shadow columns.
//! 4. It renames the replacements, and then the tables.
//!
//! The `source` of an index is the server's description of the original. The `parent` of a constraint is the table
//! that a foreign key references, and `changing_parent` is set if the referenced columns change too.

mod column;

use super::create_version::locks_with_partitions;
use super::facts::{COLUMN_DIGESTS_SQL, Facts, IndexFacts, TableFacts};
use super::replacements::is_replacement;
use super::usage::final_write_check;
use super::{Expansion, Table, functions, helpers, key_locks, literal, transaction, trigger_order};
use crate::model::quote;
use crate::plan::Step;
use column::{replace_column, restore_properties};

/// Returns one step for all tables that foreign keys between changing columns connect, and one for each other table.
pub fn steps(expansion: &Expansion, tables: &[Table], facts: &Facts, unused_for_s: Option<u64>) -> Vec<Step> {
    let (connected, single): (Vec<&Table>, Vec<&Table>) = tables
        .iter()
        .filter(|table| is_affected(table))
        .partition(|table| is_connected(table, tables));
    let mut steps = Vec::new();
    if !connected.is_empty() {
        steps.push(group_step(expansion, &connected, facts, unused_for_s));
    }
    for table in single {
        steps.push(group_step(expansion, &[table], facts, unused_for_s));
    }
    steps
}

/// Returns whether the table has a view, a shadow column or a replacement constraint. Other tables need no step.
fn is_affected(table: &Table) -> bool {
    !table.without_view || table.has_shadows() || !table.constraints.is_empty()
}

/// Returns whether `table` must be swapped in one transaction with the other connected `tables`. A table without a view
/// always counts as connected: it has a key that is widened, or a foreign key to a changing column.
fn is_connected(table: &Table, tables: &[Table]) -> bool {
    let references_changing_column = table.constraints.iter().any(|it| it.changing_parent.is_some());
    let name = Some(table.sql());
    let is_referenced = tables
        .iter()
        .flat_map(|it| &it.constraints)
        .any(|it| it.changing_parent == name);
    table.without_view || references_changing_column || is_referenced
}

/// Builds the transaction that locks a group of tables, repeats the checks, and swaps their columns.
fn group_step(expansion: &Expansion, group: &[&Table], facts: &Facts, unused_for_s: Option<u64>) -> Step {
    let relations = relations_to_lock(expansion, group);
    let mut sql = vec![helpers::lock(expansion, &relations)];
    // Under the locks, no write or migration can come between these checks and the swap.
    if group.iter().any(|table| table.has_shadows()) {
        sql.extend(unused_for_s.map(|seconds| final_write_check(expansion, "old", seconds)));
        sql.push(check_unchanged(expansion, group, facts));
        sql.extend(check_trigger_order(expansion, group));
    }
    // A foreign key would keep the column that it references from being dropped, so all tables lose theirs first.
    for &table in group {
        if let Some(current) = facts.of(table) {
            sql.extend(drop_constraints(table, current, group));
        }
    }
    for &table in group {
        let Some(current) = facts.of(table) else { continue };
        if table.has_shadows() {
            sql.extend(replace_columns(expansion, table, current, facts));
        }
        // The originals were dropped with the old columns, so their names are free.
        sql.extend(rename_replacements(table));
    }
    // The statements above use the old table names, so the tables are renamed last.
    sql.extend(group.iter().flat_map(|table| rename_table_and_columns(table)));
    sql.push(expansion.set_state("contracting"));
    transaction(sql, locks_with_partitions(relations, group), Vec::new())
}

fn check_trigger_order(expansion: &Expansion, group: &[&Table]) -> Option<String> {
    let command = format!("contract --version {}", expansion.version);
    trigger_order::check_triggers(expansion, group.iter().copied(), &command)
}

/// Applications lock a view before its table. Dropping a foreign key also locks the referenced table.
fn relations_to_lock(expansion: &Expansion, group: &[&Table]) -> Vec<String> {
    let mut relations = Vec::new();
    for table in group {
        relations.extend((!table.without_view).then(|| expansion.view(table)));
        relations.extend(table.old_views.iter().cloned());
        relations.push(table.sql());
    }
    for parent in group
        .iter()
        .flat_map(|it| &it.constraints)
        .filter_map(|it| it.parent.as_ref())
    {
        if !relations.contains(parent) {
            relations.push(parent.clone());
        }
    }
    relations
}

/// Returns SQL that fails if an old column or one of its objects has changed since planning, which can be hours ago.
///
/// A column's `digest` is a hash of its properties and dependent objects. The SQL loops over rows of table (`column1`),
/// column (`column2`) and planned digest (`column3`), and skips tables that no longer exist.
fn check_unchanged(expansion: &Expansion, group: &[&Table], facts: &Facts) -> String {
    let mut planned = Vec::new();
    for table in group {
        for relation in facts.tree_of(table) {
            for column in table
                .shadows()
                .filter_map(|(column, _)| relation.column(&column.name))
            {
                let values = [&relation.sql(), &column.name, &column.digest].map(|it| literal(it));
                planned.push(format!("({})", values.join(", ")));
            }
        }
    }
    pg_quote::do_block(&format!(
        "DECLARE it record; BEGIN FOR it IN VALUES {} LOOP IF to_regclass(it.column1) IS NOT NULL AND it.column3 IS DISTINCT FROM \
         (SELECT digest FROM ({COLUMN_DIGESTS_SQL}) d WHERE attrelid = to_regclass(it.column1) AND attname = it.column2::name) THEN \
         RAISE 'column % of % has changed since planning; run `pgctl ddl abort`, then `pgctl ddl contract --version {}`', \
         it.column2, it.column1; END IF; END LOOP; END",
        planned.join(", "),
        expansion.version
    ))
}

/// Returns whether these attribute numbers include a shadow column of `table`.
fn uses_shadow(table: &Table, current: &TableFacts, numbers: Option<&[i32]>) -> bool {
    let mut shadows = table
        .shadows()
        .filter_map(|(_, shadow)| current.column(&shadow.name));
    shadows.any(|column| numbers.is_some_and(|numbers| numbers.contains(&column.number)))
}

/// Drops the original foreign keys, and the replacement constraints whose originals were dropped or changed.
fn drop_constraints(table: &Table, current: &TableFacts, group: &[&Table]) -> Vec<String> {
    let mut sql = Vec::new();
    for constraint in &current.constraints {
        if !constraint.inherited
            && uses_shadow(table, current, constraint.columns.as_deref())
            && is_outdated_replacement(group, &table.sql(), &constraint.name)
        {
            sql.push(drop_constraint(&table.sql(), &constraint.name));
        }
    }
    for reference in &current.referenced_by {
        let owner = reference.table_sql();
        if uses_shadow(table, current, Some(&reference.columns))
            && is_outdated_replacement(group, &owner, &reference.constraint)
        {
            sql.push(drop_constraint(&owner, &reference.constraint));
        }
    }
    for foreign_key in table.constraints.iter().filter(|it| it.parent.is_some()) {
        sql.push(drop_constraint(&table.sql(), &foreign_key.name));
    }
    sql
}

/// Returns whether a constraint of the table `owner` is a replacement that the plan no longer includes.
fn is_outdated_replacement(group: &[&Table], owner: &str, constraint: &str) -> bool {
    let mut planned = group
        .iter()
        .filter(|it| it.sql() == owner)
        .flat_map(|it| &it.constraints);
    is_replacement(constraint) && !planned.any(|it| it.twin == constraint)
}

fn drop_constraint(table: &str, constraint: &str) -> String {
    format!(
        "ALTER TABLE IF EXISTS {table} DROP CONSTRAINT IF EXISTS {}",
        quote(constraint)
    )
}

/// Removes the objects that served the two versions of a table, and then replaces each changing column.
fn replace_columns(expansion: &Expansion, table: &Table, current: &TableFacts, facts: &Facts) -> Vec<String> {
    let mut sql = drop_old_views_and_triggers(expansion, table);
    sql.extend(drop_outdated_indexes(table, current));
    for (column, shadow) in table.shadows() {
        if !table.without_view {
            // From now on, the table's own default applies.
            sql.push(format!(
                "ALTER VIEW {} ALTER COLUMN {} DROP DEFAULT",
                expansion.view(table),
                quote(&column.new_name)
            ));
        }
        sql.extend(replace_column(table, column, shadow));
        // `tree_of` lists the table and its partitions.
        for relation in facts.tree_of(table) {
            if let Some(old) = relation.column(&column.name) {
                sql.extend(restore_properties(
                    relation,
                    column,
                    old,
                    relation.column(&shadow.name),
                ));
            }
        }
    }
    sql
}

fn drop_old_views_and_triggers(expansion: &Expansion, table: &Table) -> Vec<String> {
    let name = table.sql();
    // The views of earlier schema versions use the old columns.
    let mut sql: Vec<String> = table
        .old_views
        .iter()
        .map(|view| format!("DROP VIEW {view}"))
        .collect();
    // These triggers keep the columns in sync. The first copies writes that come through the view, so it needs one.
    let (first_trigger, last_trigger) = functions::trigger_names(expansion);
    sql.extend((!table.without_view).then(|| format!("DROP TRIGGER {first_trigger} ON {name}")));
    sql.push(format!("DROP TRIGGER {last_trigger} ON {name}"));
    // This trigger kept upserts working while each unique index existed twice.
    sql.push(key_locks::drop_trigger(expansion, table));
    sql
}

/// Drops the replacement indexes that the plan no longer includes.
fn drop_outdated_indexes(table: &Table, current: &TableFacts) -> Vec<String> {
    current
        .indexes
        .iter()
        .filter(|index| is_replacement(&index.name) && uses_shadow(table, current, index.columns.as_deref()))
        .filter(|index| !table.indexes.iter().any(|planned| planned.twin == index.name))
        .map(|index| format!("DROP INDEX {}", table.qualify(&index.name)))
        .collect()
}

/// Gives the replacement indexes and constraints the names and comments of the originals. The `parts` of an index are
/// those of the partitions.
fn rename_replacements(table: &Table) -> Vec<String> {
    let name = table.sql();
    let mut sql = Vec::new();
    for index in &table.indexes {
        let twin = table.qualify(&index.twin);
        sql.extend(rename_index(&name, &twin, &index.source));
        // The index backs a primary key or unique constraint. `put_off` is its DEFERRABLE clause.
        if let Some(key) = &index.key {
            sql.push(format!(
                "ALTER TABLE {name} ADD CONSTRAINT {} {} USING INDEX {} {}",
                quote(&key.name),
                key.kind,
                quote(&index.name),
                key.put_off
            ));
            sql.extend(constraint_comment(
                table,
                &key.name,
                index.source.constraint_comment.as_deref(),
            ));
        }
        sql.extend(
            index
                .parts
                .iter()
                .flat_map(|part| rename_index(&part.table, &part.twin, &part.source)),
        );
    }
    for constraint in &table.constraints {
        sql.push(format!(
            "ALTER TABLE {name} RENAME CONSTRAINT {} TO {}",
            quote(&constraint.twin),
            quote(&constraint.name)
        ));
        sql.extend(constraint_comment(
            table,
            &constraint.name,
            constraint.comment.as_deref(),
        ));
    }
    sql
}

fn rename_index(table: &str, twin: &str, original: &IndexFacts) -> Vec<String> {
    let name = quote(&original.name);
    let mut sql = Vec::from_iter(comment(&format!("INDEX {twin}"), original.comment.as_deref()));
    sql.push(format!("ALTER INDEX {twin} RENAME TO {name}"));
    sql.extend(
        original
            .clustered
            .then(|| format!("ALTER TABLE {table} CLUSTER ON {name}")),
    );
    sql
}

/// Renames the table, and the columns whose type does not change.
fn rename_table_and_columns(table: &Table) -> Vec<String> {
    let name = table.sql();
    let mut sql = Vec::new();
    for column in table
        .columns
        .iter()
        .filter(|it| it.shadow.is_none() && it.name != it.new_name)
    {
        let (from, to) = (quote(&column.name), quote(&column.new_name));
        sql.push(format!("ALTER TABLE {name} RENAME COLUMN {from} TO {to}"));
    }
    if table.name != table.new_name {
        sql.push(format!("ALTER TABLE {name} RENAME TO {}", quote(&table.new_name)));
    }
    sql
}

fn constraint_comment(table: &Table, constraint: &str, text: Option<&str>) -> Option<String> {
    comment(
        &format!("CONSTRAINT {} ON {}", quote(constraint), table.sql()),
        text,
    )
}

fn comment(object: &str, text: Option<&str>) -> Option<String> {
    text.map(|text| format!("COMMENT ON {object} IS {}", literal(text)))
}
