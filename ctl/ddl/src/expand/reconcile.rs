//! Prepares `pgctl ddl contract`, which ends an expand-and-contract migration, by accounting for the migrations that
//! were applied since the expansion. The result must be the same as if they had followed a plain `ALTER TABLE`.
//!
//! The expansion gave each changing column a *shadow column* of the new type, and each of its indexes and constraints a
//! *replacement* (`twin`) on that column. This module plans the replacements again from the current schema, reuses
//! those that still match, and builds the others.
//!
//! `recorded` is a table as the expansion stored it, and `current` is what the server reports about it now.
//!
//! A `Table` is the plan for one table, and a `Version` is the stored record of one expansion. A table is
//! `without_view` if the new application uses it directly instead of through a view.

mod columns;
mod reuse;

use super::create_version::{Addition, table_index_step, validate_step};
use super::facts::{Facts, State, TableFacts, Version};
use super::partitions::{local_dependents, with_current_partitions};
use super::replacements::{self, is_replacement};
use super::{Expansion, Index, Table, key_locks, trigger_order};
use crate::plan::Step;
use columns::update_shadows;
use reuse::{reuse_constraints, reuse_indexes};

/// Returns the tables that remain to be contracted, and the steps that build their missing replacements.
pub fn reconcile(
    version: &Version,
    facts: &Facts,
    versions: &[Version],
) -> Result<(Vec<Table>, Vec<Step>), Vec<String>> {
    let expansion = &version.expansion;
    let mut errors = Vec::new();
    let mut tables = uncontracted_tables(version, facts, &mut errors);
    add_referencing_tables(&mut tables, facts);
    // This sets the indexes and constraints of each table, with new names for all replacements.
    errors.extend(replacements::plan(&mut tables, facts, versions));

    let (mut index_steps, mut constraint_steps) = (Vec::new(), Vec::new());
    for table in &mut tables {
        let Some(current) = facts.of(table) else { continue };
        // A table that the expansion did not know has no recorded replacements.
        let recorded = expansion.tables.iter().find(|it| it.sql() == table.sql());

        for missing in reuse_indexes(table, recorded, current) {
            errors.extend(missing_index_errors(table, &missing, current));
            index_steps.extend(missing_index_steps(expansion, table, &missing));
        }
        reuse_constraints(table, recorded, current);
        constraint_steps.extend(missing_constraint_steps(expansion, table, current));

        errors.extend(partition_errors(table, current, facts));
        // This comes last, because it finds the partitions' indexes by the final names of the replacements.
        *table = with_current_partitions(table, facts);
    }
    errors.extend(referenced_index_errors(&tables, facts));
    errors.extend(trigger_order::errors(&expansion.version, &tables, facts));
    if !errors.is_empty() {
        return Err(errors);
    }

    // All indexes are built first, because a foreign key needs the unique index of the table that it references.
    let mut steps = index_steps;
    steps.extend(constraint_steps);
    Ok((tables, steps))
}

/// Returns the steps that build the replacement of `index`.
fn missing_index_steps(expansion: &Expansion, table: &Table, index: &Index) -> Vec<Step> {
    let mut steps = Vec::new();
    // A second unique index needs the trigger that keeps upserts working. The names of that trigger's objects contain
    // the table's position in the expansion.
    let table_position = expansion.tables.iter().position(|it| it.sql() == table.sql());
    if index.unique
        && let Some(table_position) = table_position
    {
        steps.extend(key_locks::step(expansion, table, table_position));
    }
    steps.push(table_index_step(table, index));
    steps
}

/// Returns the reasons why the missing replacement of `index` cannot be built.
fn missing_index_errors(table: &Table, index: &Index, current: &TableFacts) -> Vec<String> {
    let mut errors = Vec::from_iter(replacements::build_error(current, index));
    if table.partitioned {
        errors.push(dependent_error(current, &format!("the index {}", index.name)));
    }
    errors
}

fn partition_errors(table: &Table, current: &TableFacts, facts: &Facts) -> Vec<String> {
    let is_replaced = |name: &str| table.shadows().any(|(column, _)| column.name == name);
    let mut errors = Vec::new();
    for partition in facts.partitions_of(&table.schema, &table.name) {
        for dependent in local_dependents(partition, current, is_replaced) {
            errors.push(dependent_error(partition, &dependent.object));
        }
    }
    errors
}

fn dependent_error(table: &TableFacts, object: &str) -> String {
    format!(
        "{}: {object} depends on an old column and would be dropped with it; create an equivalent for the new column, then drop the original",
        table.sql()
    )
}

/// Returns the tables with shadow columns or a view that are not contracted yet, with their current column properties.
fn uncontracted_tables(version: &Version, facts: &Facts, errors: &mut Vec<String>) -> Vec<Table> {
    let mut tables = Vec::new();
    for recorded in version
        .expansion
        .tables
        .iter()
        .filter(|it| it.has_shadows() || !it.without_view)
    {
        let Some(current) = facts.of(recorded).filter(|it| has_expected_columns(recorded, it)) else {
            // If the version is `Contracting`, an interrupted attempt has already contracted this table.
            if version.state != State::Contracting {
                errors.push(format!(
                    "{}: the table has changed since the version was opened; check its definition",
                    recorded.sql()
                ));
            }
            continue;
        };
        let mut table = recorded.clone();
        errors.extend(update_shadows(&mut table, current));
        tables.push(table);
    }
    tables
}

/// Adds the remaining tables of `facts`, whose foreign keys may now reference a changing column. Partitions, which have
/// a `root`, are left out.
fn add_referencing_tables(tables: &mut Vec<Table>, facts: &Facts) {
    for other in facts.tables.iter().filter(|it| it.root.is_none()) {
        if !tables.iter().any(|it| it.sql() == other.sql()) {
            tables.push(Table {
                schema: other.schema.clone(),
                name: other.name.clone(),
                new_name: other.name.clone(),
                without_view: true,
                ..Table::default()
            });
        }
    }
}

/// Returns whether all changing columns of the table and their shadow columns still exist.
fn has_expected_columns(table: &Table, facts: &TableFacts) -> bool {
    table.columns.iter().all(|column| match &column.shadow {
        Some(shadow) => facts.column(&column.name).is_some() && facts.column(&shadow.name).is_some(),
        None => column.name == column.new_name || facts.column(&column.name).is_some(),
    })
}

/// Returns the steps that add the replacement constraints that do not exist, and validate those that must be valid.
fn missing_constraint_steps(expansion: &Expansion, table: &Table, current: &TableFacts) -> Vec<Step> {
    let mut steps = Vec::new();
    for addition in Addition::all(expansion, table) {
        let existing = current.constraints.iter().find(|it| it.name == addition.name);
        if existing.is_none() {
            steps.push(addition.step);
        }
        if addition.validated && !existing.is_some_and(|it| it.validated) {
            steps.push(validate_step(table, &addition.name));
        }
    }
    steps
}

/// Rejects an outdated replacement index that cannot be dropped, because a replacement foreign key is bound to it.
fn referenced_index_errors(tables: &[Table], facts: &Facts) -> Vec<String> {
    let is_kept = |name: &String| {
        tables
            .iter()
            .flat_map(|it| &it.constraints)
            .any(|it| it.twin == *name)
    };
    let mut errors = Vec::new();
    for table in tables.iter().filter(|it| it.has_shadows()) {
        for reference in facts.of(table).iter().flat_map(|it| &it.referenced_by) {
            let index = &reference.index;
            let is_outdated = is_replacement(index) && !table.indexes.iter().any(|it| it.twin == *index);
            if is_outdated && is_kept(&reference.constraint) {
                errors.push(format!(
                    "{}: a referenced key was altered after the expansion; make the same change to index {index}",
                    table.sql()
                ));
            }
        }
    }
    errors
}
