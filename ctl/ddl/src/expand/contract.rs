//! Generates the steps of a contraction, which ends the period in which two schema versions exist. The steps check that
//! one version is unused and then remove it.
//!
//! An earlier expansion left the tables as the old version, and added a schema of views as the new version. The views
//! use shadow columns, which are added columns of the new type. Each index, constraint or identity sequence of a
//! changed column has a `twin`, its replacement for the shadow column. `Keep` selects what the contraction leaves:
//!
//! * `New` converts the tables to the new version, whose views remain.
//! * `Old` removes the new version.
//! * `Tables` drops the views of a version that is already contracted.
//!
//! A `Table` is a table as the expansion recorded it, and `TableFacts` is what the server reports about it now.
//! `transaction` builds a step from its SQL, the locks that it takes, and its undo statements. The steps here have no
//! undo.

use super::create_version::{drop_helper_objects, drop_shadow_columns, locks_with_partitions};
use super::facts::{Facts, Reference, State, TableFacts, Version};
use super::partitions::with_current_partitions;
use super::reconcile::reconcile;
use super::replacements::is_replacement;
use super::usage::{final_write_check, watch};
use super::{
    Expansion, Keep, NO_UNDO, Table, functions, helpers, key_locks, literal, swap, transaction,
    trigger_order, views,
};
use crate::model::quote;
use crate::plan::Step;

/// Options for contracting a version.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Contraction {
    pub keep: Keep,
    /// How many seconds the removed version must have been unused. `None` skips the check.
    pub unused_for_s: Option<u64>,
}

/// Returns the contraction steps. Usage checks come first. Once the first table is converted, the contraction cannot be
/// undone.
///
/// `facts` is the server's current description of the tables, and `versions` lists all schema versions in the database.
///
/// # Errors
/// Returns the reasons why the version cannot be contracted.
pub fn contract(
    version: &Version,
    facts: &Facts,
    versions: &[Version],
    options: Contraction,
) -> Result<Vec<Step>, Vec<String>> {
    let expansion = &version.expansion;
    let Contraction { keep, unused_for_s } = options;
    if !state_allows(version.state, keep) {
        return Err(vec![version.next_step()]);
    }
    let (tables, builds) = match keep {
        Keep::New => reconcile(version, facts, versions)?,
        Keep::Old | Keep::Tables => (recorded_tables(expansion, facts, keep), Vec::new()),
    };
    let mut steps = Vec::new();
    if let Some(seconds) = unused_for_s {
        // Skipping the usage check also skips the check of the triggers.
        if keep == Keep::New {
            check_triggers(&tables, facts)?;
        }
        steps.extend(watch(expansion, &tables, keep, seconds, version.state));
    }
    if keep != Keep::Tables {
        let mut sql = Vec::new();
        // The old columns are about to be dropped, so the shadow columns must not have missed a write.
        if keep == Keep::New {
            let command = format!("contract --version {}", expansion.version);
            sql.extend(trigger_order::check_triggers(expansion, &tables, &command));
            sql.extend(tables.iter().flat_map(trigger_order::check_rows));
        }
        sql.extend(helpers::create(expansion));
        steps.push(transaction(sql, Vec::new(), vec![NO_UNDO.to_owned()]));
    }
    steps.extend(builds);
    match keep {
        Keep::New => steps.extend(swap::steps(expansion, &tables, facts, unused_for_s)),
        Keep::Old => steps.extend(
            tables
                .iter()
                .map(|table| keep_old_step(version, table, facts, unused_for_s)),
        ),
        Keep::Tables => {
            let with_view = tables.iter().filter(|table| !table.without_view);
            steps.extend(with_view.map(|table| drop_view_step(expansion, table)));
        }
    }
    steps.push(cleanup_step(expansion, keep));
    Ok(steps)
}

/// A version passes from `Expanding` through `Open` and `Contracting` to `Contracted`.
fn state_allows(state: State, keep: Keep) -> bool {
    match keep {
        Keep::New => matches!(state, State::Open | State::Contracting),
        Keep::Old => matches!(state, State::Expanding | State::Open),
        Keep::Tables => state == State::Contracted,
    }
}

/// Returns the expansion's tables with their current partitions. `Keep::Old` skips those that no longer exist.
fn recorded_tables(expansion: &Expansion, facts: &Facts, keep: Keep) -> Vec<Table> {
    expansion
        .tables
        .iter()
        .filter(|table| keep == Keep::Tables || facts.of(table).is_some())
        .map(|table| with_current_partitions(table, facts))
        .collect()
}

fn check_triggers(tables: &[Table], facts: &Facts) -> Result<(), Vec<String>> {
    let mut errors = Vec::new();
    for table in tables {
        if let Some(current) = facts.of(table) {
            errors.extend(broken_trigger_errors(table, current));
        }
    }
    if errors.is_empty() { Ok(()) } else { Err(errors) }
}

fn drop_view_step(expansion: &Expansion, table: &Table) -> Step {
    let view = expansion.view(table);
    let lock = vec![(view.clone(), "AccessExclusiveLock".to_owned())];
    transaction(vec![format!("DROP VIEW IF EXISTS {view}")], lock, Vec::new())
}

/// Returns the steps that contract a widening in the same rollout that expands it. `facts` predates the expansion.
#[must_use]
pub fn finish_widening(expansion: &Expansion, facts: &Facts) -> Vec<Step> {
    let mut steps = swap::steps(expansion, &expansion.tables, facts, None);
    steps.push(cleanup_step(expansion, Keep::New));
    steps
}

/// Drops the helper objects, and the version itself unless views remain.
fn cleanup_step(expansion: &Expansion, keep: Keep) -> Step {
    let mut sql = drop_helper_objects(expansion);
    if keep == Keep::New && expansion.has_views() {
        sql.push(expansion.set_state("contracted"));
    } else {
        // There is no CASCADE, because objects that others created in the schema must not be dropped.
        sql.push(format!("DROP SCHEMA IF EXISTS {}", expansion.schema()));
        sql.push(format!(
            "DELETE FROM pgctl.versions WHERE version = {}",
            literal(&expansion.version)
        ));
    }
    transaction(sql, Vec::new(), Vec::new())
}

/// Returns an error for each trigger whose function appears to use a renamed column. Such a trigger would make every
/// write fail.
fn broken_trigger_errors(table: &Table, facts: &TableFacts) -> Vec<String> {
    let mut broken = Vec::new();
    for column in table
        .columns
        .iter()
        .filter(|column| column.name != column.new_name)
    {
        for trigger in facts
            .triggers
            .iter()
            .filter(|trigger| trigger.mentions(&column.name))
        {
            broken.push(format!(
                "{}: the function of trigger {} seems to use column {}, which is renamed to {}; make it accept both names (for \
                 example with to_jsonb(NEW)), then use --force",
                table.sql(),
                trigger.name,
                column.name,
                column.new_name
            ));
        }
    }
    broken
}

/// Builds the step that removes a table's view, triggers and shadow columns, and the foreign keys that reference those.
fn keep_old_step(version: &Version, table: &Table, facts: &Facts, unused_for_s: Option<u64>) -> Step {
    let (expansion, name) = (&version.expansion, table.sql());
    let mut relations = Vec::new();
    // While the version is still expanding, the view may not exist yet, so it is not locked.
    if version.state == State::Open && !table.without_view {
        relations.push(expansion.view(table));
    }
    relations.push(name.clone());
    let mut incoming = Vec::new();
    if let Some(current) = facts.of(table) {
        incoming = replacement_references(table, current);
        relations.extend(incoming.iter().map(|reference| reference.table_sql()));
        let outgoing = current.constraints.iter().filter(|it| is_replacement(&it.name));
        relations.extend(outgoing.filter_map(|it| it.parent.clone()));
    }
    let mut sql = vec![helpers::lock(expansion, &relations)];
    sql.extend(unused_for_s.map(|seconds| final_write_check(expansion, "new", seconds)));
    sql.extend(views::drop_view(expansion, table));
    for reference in incoming {
        sql.push(format!(
            "ALTER TABLE {} DROP CONSTRAINT IF EXISTS {}",
            reference.table_sql(),
            quote(&reference.constraint)
        ));
    }
    if table.has_shadows() {
        let (first_trigger, last_trigger) = functions::trigger_names(expansion);
        for trigger in [first_trigger, last_trigger] {
            sql.push(format!("DROP TRIGGER IF EXISTS {trigger} ON {name}"));
        }
        sql.push(key_locks::drop_trigger(expansion, table));
        sql.push(drop_shadow_columns(table).replace("DROP COLUMN ", "DROP COLUMN IF EXISTS "));
    }
    transaction(sql, locks_with_partitions(relations, &[table]), Vec::new())
}

/// Returns the replacement foreign keys that reference the table's shadow columns.
fn replacement_references<'a>(table: &Table, current: &'a TableFacts) -> Vec<&'a Reference> {
    table
        .shadows()
        .flat_map(|(_, shadow)| current.references_to(&shadow.name))
        .map(|(reference, _)| reference)
        .filter(|reference| is_replacement(&reference.constraint))
        .collect()
}
