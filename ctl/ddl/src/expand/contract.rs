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

use super::create_version::{drop_helper_objects, drop_shadow_columns, exclusive_locks};
use super::facts::{Facts, State, TableFacts, Version};
use super::partitions::{local_dependents, with_current_partitions};
use super::usage::{recent_write_check, watch};
use super::{Expansion, Keep, Shadow, Table, functions, literal, transaction};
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
    let name = &version.version;
    // A version passes from `Expanding` (being built) through `Open` (both versions usable) and `Contracting` (some
    // tables converted) to `Contracted`.
    let state_allows = match options.keep {
        Keep::New => matches!(version.state, State::Open | State::Contracting),
        Keep::Old => matches!(version.state, State::Expanding | State::Open),
        Keep::Tables => version.state == State::Contracted,
    };
    if !state_allows {
        let hint = match version.state {
            State::Expanding => "finish its rollout first, or remove it with `pgctl ddl contract --back`",
            State::Open => "contract it first",
            State::Contracting => {
                "some tables are already converted to the new version; continue with `pgctl ddl contract`"
            }
            State::Contracted => "only its views remain; remove them with `pgctl ddl contract --drop-views`",
        };
        return Err(vec![format!(
            "version {name} is {}: {hint}",
            version.state.name()
        )]);
    }
    let mut errors = Vec::new();
    // The tables that are still to be contracted, each with the views of earlier versions that must be dropped with it.
    let mut remaining = Vec::new();
    for table in &expansion.tables {
        let current = facts
            .tables
            .iter()
            .find(|facts| facts.schema == table.schema && facts.name == table.name);
        match (options.keep, current) {
            // The old columns will be dropped, so nothing on the table or its partitions may still depend on them.
            (Keep::New, Some(current)) if has_expected_columns(table, current) => {
                let old_views = check_new_dependents(table, current, version, versions, &mut errors);
                for partition in facts.partitions_of(&table.schema, &table.name) {
                    let is_replaced = |name: &str| table.shadows().any(|(column, _)| column.name == name);
                    for (object, column) in local_dependents(partition, current, is_replaced) {
                        errors.push(dependent_object_error(&partition.sql(), &object, &column));
                    }
                }
                // Skipping the usage check also skips the check of the triggers.
                if options.unused_for_s.is_some() {
                    errors.extend(broken_trigger_errors(table, current));
                }
                remaining.push((
                    without_dropped_objects(&with_current_partitions(table, facts), current),
                    old_views,
                ));
            }
            // An interrupted attempt has already contracted this table.
            (Keep::New, _) if version.state == State::Contracting => {}
            (Keep::New, _) => errors.push(format!(
                "{}: the table has changed since the version was opened; check its definition",
                table.sql()
            )),
            (Keep::Old, Some(_)) | (Keep::Tables, _) => {
                remaining.push((with_current_partitions(table, facts), Vec::new()))
            }
            // The table no longer exists, so there is nothing to remove from it.
            (Keep::Old, None) => {}
        }
    }
    if !errors.is_empty() {
        return Err(errors);
    }
    let mut steps = Vec::new();
    // The steps are the checks that the removed version is unused (`watch`), one transaction for each table, and a
    // final cleanup.
    if let Some(seconds) = options.unused_for_s {
        steps.extend(watch(expansion, &remaining, options.keep, seconds, version.state));
    }
    for (table, old_views) in &remaining {
        steps.push(match options.keep {
            Keep::New => keep_new_step(expansion, table, old_views, options.unused_for_s),
            Keep::Old => keep_old_step(expansion, table, version.state, options.unused_for_s),
            Keep::Tables => {
                let view = expansion.view(table);
                let lock = vec![(view.clone(), "AccessExclusiveLock".to_owned())];
                transaction(vec![format!("DROP VIEW IF EXISTS {view}")], lock, Vec::new())
            }
        });
    }
    // The cleanup drops the helper objects, and then updates or deletes the version's record.
    let version = literal(&expansion.version);
    let mut cleanup = drop_helper_objects(expansion);
    cleanup.push(match options.keep {
        Keep::New => format!(
            "UPDATE pgctl.versions SET state = 'contracted', changed = pg_catalog.clock_timestamp() WHERE version = {version}"
        ),
        Keep::Old | Keep::Tables => format!("DELETE FROM pgctl.versions WHERE version = {version}"),
    });
    if options.keep != Keep::New {
        // Drop the schema just before the last statement, which deletes the record. There is no CASCADE, because
        // objects that others created in the schema must not be dropped. The server's error names them.
        cleanup.insert(
            cleanup.len() - 1,
            format!("DROP SCHEMA IF EXISTS {}", expansion.schema()),
        );
    }
    steps.push(transaction(cleanup, Vec::new(), Vec::new()));
    Ok(steps)
}

/// Returns whether all recorded columns of the table and their shadow columns still exist.
fn has_expected_columns(table: &Table, facts: &TableFacts) -> bool {
    table.columns.iter().all(|column| {
        let shadow = column.shadow.as_ref();
        facts.column(&column.name).is_some()
            && shadow.is_none_or(|shadow| facts.column(&shadow.name).is_some())
    })
}

/// Omits indexes and constraints whose replacements no longer exist, for example because the operator migrated them
/// manually.
fn without_dropped_objects(table: &Table, facts: &TableFacts) -> Table {
    let mut table = table.clone();
    let has_index = |name: &String| facts.indexes.iter().any(|index| index.name == *name);
    let has_constraint = |name: &String| {
        facts
            .constraints
            .iter()
            .any(|constraint| constraint.name == *name)
    };
    table.indexes.retain(|index| has_index(&index.twin));
    table
        .constraints
        .retain(|constraint| has_constraint(&constraint.twin));
    table
}

/// Adds an error for each object that has come to depend on the old columns since the expansion and would be dropped
/// with them. Returns the dependent views of earlier versions.
fn check_new_dependents(
    table: &Table,
    facts: &TableFacts,
    version: &Version,
    versions: &[Version],
    errors: &mut Vec<String>,
) -> Vec<String> {
    let mut old_views = Vec::new();
    let mut invalid_index_errors = Vec::new();
    let mut report_dependent = |object: String, column: &str| {
        errors.push(dependent_object_error(&table.sql(), &object, column));
    };
    for (column, shadow) in table.shadows() {
        // Dependent objects refer to a column by its attribute number. The fallback 0 is the number of no column.
        let column_number = facts.column(&column.name).map_or(0, |facts| facts.number);
        let uses_column = |columns: &Option<Vec<i32>>| {
            columns
                .as_ref()
                .is_some_and(|columns| columns.contains(&column_number))
        };
        // Each index on the old column needs a valid twin.
        for index in facts.indexes.iter().filter(|index| uses_column(&index.columns)) {
            let planned = table.indexes.iter().find(|planned| planned.name == index.name);
            let twin =
                planned.and_then(|planned| facts.indexes.iter().find(|facts| facts.name == planned.twin));
            match twin {
                Some(twin) if twin.valid => {}
                Some(twin) => invalid_index_errors.push(format!(
                    "{}: index {}, which replaces index {}, is not valid; see `pgctl ddl janitor`",
                    table.sql(),
                    twin.name,
                    index.name
                )),
                None => report_dependent(format!("the index {}", index.name), &column.name),
            }
        }
        // Each constraint on the old column needs a twin.
        for constraint in facts.constraints.iter().filter(|it| uses_column(&it.columns)) {
            let planned = table
                .constraints
                .iter()
                .find(|planned| planned.name == constraint.name);
            let twin =
                planned.and_then(|planned| facts.constraints.iter().find(|facts| facts.name == planned.twin));
            if twin.is_none() {
                report_dependent(format!("the constraint {}", constraint.name), &column.name);
            }
        }
        // The CHECK constraint that stands in for NOT NULL on the shadow column must be validated.
        if let Some(check_name) = &shadow.not_null
            && !facts
                .constraints
                .iter()
                .any(|it| it.name == *check_name && it.validated)
        {
            report_dependent(
                format!("{check_name}, which is missing or not validated,"),
                &shadow.name,
            );
        }
        // No foreign key may reference the old column.
        for reference in facts
            .referenced_by
            .iter()
            .filter(|it| it.columns.contains(&column_number))
        {
            report_dependent(
                format!("the foreign key {} of {}", reference.constraint, reference.table),
                &column.name,
            );
        }
        // Of the other dependents, only the views of earlier versions may be dropped.
        for dependent in facts.dependents.iter().filter(|it| it.column == column_number) {
            let is_earlier_version = |schema: &String| {
                *schema != version.version && versions.iter().any(|version| version.version == *schema)
            };
            match (&dependent.view_schema, &dependent.view) {
                (Some(schema), Some(view)) if is_earlier_version(schema) => {
                    old_views.push(format!("{}.{}", quote(schema), quote(view)));
                }
                _ => report_dependent(dependent.describe(), &column.name),
            }
        }
    }
    errors.extend(invalid_index_errors);
    old_views.sort();
    old_views.dedup();
    old_views
}

fn dependent_object_error(table: &str, object: &str, column: &str) -> String {
    format!(
        "{table}: {object} depends on column {column} and would be dropped with it; create an equivalent for the new column, then drop the original"
    )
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

/// Returns SQL that locks the views and then the table exclusively, in the order in which applications lock them. It
/// then checks again that the removed version (`"old"` or `"new"`) is unused, because no write can intervene under the
/// lock.
fn lock_and_check_unused(
    expansion: &Expansion,
    table: &Table,
    views: &[String],
    removed_version: &str,
    unused_for_s: Option<u64>,
) -> Vec<String> {
    let mut names = views.to_vec();
    names.push(table.sql());
    let mut sql = vec![format!(
        "LOCK TABLE {} IN ACCESS EXCLUSIVE MODE",
        names.join(", ")
    )];
    if let Some(seconds) = unused_for_s.filter(|_| table.has_shadows()) {
        let usage_check = recent_write_check(expansion, removed_version, seconds);
        sql.push(pg_quote::do_block(&format!("BEGIN {usage_check} END")));
    }
    sql
}

/// Lists exclusive locks on the views and the table.
fn exclusive_locks_with_views(table: &Table, views: &[String]) -> Vec<(String, String)> {
    let views = views
        .iter()
        .map(|view| (view.clone(), "AccessExclusiveLock".to_owned()));
    views.chain(exclusive_locks(table)).collect()
}

/// Builds the step that removes a table's view, triggers and shadow columns.
fn keep_old_step(expansion: &Expansion, table: &Table, state: State, unused_for_s: Option<u64>) -> Step {
    // Two triggers keep the old and the shadow columns in sync. They fire before and after the table's own triggers.
    let (first_trigger, last_trigger) = functions::trigger_names(expansion);
    let name = table.sql();
    // While the version is still expanding, the view may not exist yet, so it is not locked.
    let views = if state == State::Open {
        vec![expansion.view(table)]
    } else {
        Vec::new()
    };
    let mut sql = lock_and_check_unused(expansion, table, &views, "new", unused_for_s);
    sql.push(format!("DROP VIEW IF EXISTS {}", expansion.view(table)));
    for trigger in [first_trigger, last_trigger] {
        sql.push(format!("DROP TRIGGER IF EXISTS {trigger} ON {name}"));
    }
    if table.has_shadows() {
        sql.push(drop_shadow_columns(table).replace("DROP COLUMN ", "DROP COLUMN IF EXISTS "));
    }
    transaction(sql, exclusive_locks_with_views(table, &views), Vec::new())
}

/// Builds the step that replaces a table's old columns with the shadow columns and applies the renames. It also drops
/// `old_views`, the views of earlier versions that depend on the old columns.
fn keep_new_step(
    expansion: &Expansion,
    table: &Table,
    old_views: &[String],
    unused_for_s: Option<u64>,
) -> Step {
    let name = table.sql();
    let mut views = vec![expansion.view(table)];
    views.extend(old_views.iter().cloned());
    let mut sql = lock_and_check_unused(expansion, table, &views, "old", unused_for_s);
    let mut locks = exclusive_locks_with_views(table, &views);
    for view in old_views {
        sql.push(format!("DROP VIEW {view}"));
    }
    // Drop the synchronizing triggers and the old columns, and put the shadow columns and twins in their place.
    if table.has_shadows() {
        let (first_trigger, last_trigger) = functions::trigger_names(expansion);
        for trigger in [first_trigger, last_trigger] {
            sql.push(format!("DROP TRIGGER {trigger} ON {name}"));
        }
        for (column, shadow) in table.shadows() {
            sql.extend(prepare_column_drop(expansion, table, &column.new_name, shadow));
        }
        let dropped: Vec<String> = table
            .shadows()
            .map(|(column, _)| format!("DROP COLUMN {}", quote(&column.name)))
            .collect();
        sql.push(format!("ALTER TABLE {name} {}", dropped.join(", ")));
        for (column, shadow) in table.shadows() {
            sql.extend(promote_shadow_column(table, &column.new_name, shadow));
        }
        sql.extend(rename_replacements(table));
        // The tables that the foreign keys reference are locked too.
        let referenced_tables = table.constraints.iter().filter_map(|it| it.parent.clone());
        locks.extend(referenced_tables.map(|parent| (parent, "AccessExclusiveLock".to_owned())));
    }
    // Apply the renames of the other columns and of the table.
    for column in &table.columns {
        if column.shadow.is_none() && column.name != column.new_name {
            let (from, to) = (quote(&column.name), quote(&column.new_name));
            sql.push(format!("ALTER TABLE {name} RENAME COLUMN {from} TO {to}"));
        }
    }
    if table.name != table.new_name {
        sql.push(format!("ALTER TABLE {name} RENAME TO {}", quote(&table.new_name)));
    }
    sql.push(format!(
        "UPDATE pgctl.versions SET state = 'contracting', changed = pg_catalog.clock_timestamp() WHERE version = {}",
        literal(&expansion.version)
    ));
    transaction(sql, locks, Vec::new())
}

/// Returns SQL that moves identity and sequence ownership to the shadow column, so that they survive dropping the old
/// column.
fn prepare_column_drop(expansion: &Expansion, table: &Table, new_name: &str, shadow: &Shadow) -> Vec<String> {
    let mut sql = Vec::new();
    if shadow.default.is_some() {
        // From now on, the table's own default applies.
        sql.push(format!(
            "ALTER VIEW {} ALTER COLUMN {} DROP DEFAULT",
            expansion.view(table),
            quote(new_name)
        ));
    }
    // An identity column gets a new sequence that continues from the old one. Any other sequence changes its owner.
    if let (Some(identity), Some(sequence)) = (&shadow.identity, &shadow.sequence) {
        let (name, column) = (table.sql(), quote(&shadow.name));
        let twin = format!("{}.{}", quote(&table.schema), quote(&identity.twin));
        // The validated CHECK constraint lets this skip the table scan.
        sql.push(format!("ALTER TABLE {name} ALTER COLUMN {column} SET NOT NULL"));
        sql.push(format!(
            "ALTER TABLE {name} ALTER COLUMN {column} ADD GENERATED {} AS IDENTITY (SEQUENCE NAME {twin} {})",
            identity.generated, identity.options
        ));
        sql.push(format!(
            "SELECT pg_catalog.setval({}, pg_catalog.nextval({}))",
            literal(&twin),
            literal(sequence)
        ));
    } else if let Some(sequence) = &shadow.sequence {
        sql.push(format!(
            "ALTER SEQUENCE {sequence} OWNED BY {}.{}",
            table.sql(),
            quote(&shadow.name)
        ));
        if matches!(shadow.ty.to_ascii_lowercase().as_str(), "bigint" | "int8") {
            sql.push(format!("ALTER SEQUENCE {sequence} AS bigint"));
        }
    }
    sql
}

/// Returns SQL that gives the shadow column the name and properties of the dropped column.
fn promote_shadow_column(table: &Table, new_name: &str, shadow: &Shadow) -> Vec<String> {
    let (name, column) = (table.sql(), quote(new_name));
    let mut sql = vec![format!(
        "ALTER TABLE {name} RENAME COLUMN {} TO {column}",
        quote(&shadow.name)
    )];
    if let Some(check_name) = &shadow.not_null {
        // The validated CHECK constraint lets this skip the table scan.
        sql.push(format!("ALTER TABLE {name} ALTER COLUMN {column} SET NOT NULL"));
        sql.push(format!(
            "ALTER TABLE {name} DROP CONSTRAINT {}",
            quote(check_name)
        ));
    }
    if let Some(identity) = &shadow.identity {
        sql.push(format!(
            "ALTER SEQUENCE {}.{} RENAME TO {}",
            quote(&table.schema),
            quote(&identity.twin),
            quote(&identity.sequence)
        ));
    } else if let Some(default) = &shadow.default {
        sql.push(format!(
            "ALTER TABLE {name} ALTER COLUMN {column} SET DEFAULT {default}"
        ));
    }
    if let Some(target) = shadow.statistics {
        sql.push(format!(
            "ALTER TABLE {name} ALTER COLUMN {column} SET STATISTICS {target}"
        ));
    }
    if let Some(comment) = &shadow.comment {
        sql.push(format!(
            "COMMENT ON COLUMN {name}.{column} IS {}",
            literal(comment)
        ));
    }
    sql
}

/// Returns SQL that gives the replacement indexes and constraints the names of the dropped originals.
fn rename_replacements(table: &Table) -> Vec<String> {
    let name = table.sql();
    let mut sql = Vec::new();
    for index in &table.indexes {
        let twin = quote(&index.twin);
        // The twin of a primary key or unique constraint becomes that constraint. `put_off` is its DEFERRABLE clause.
        sql.push(match &index.key {
            Some(key) => format!(
                "ALTER TABLE {name} ADD CONSTRAINT {} {} USING INDEX {twin} {}",
                quote(&key.name),
                key.kind,
                key.put_off
            ),
            None => format!(
                "ALTER INDEX {}.{twin} RENAME TO {}",
                quote(&table.schema),
                quote(&index.name)
            ),
        });
        // `parts` holds the indexes of the partitions.
        let parts = index.parts.iter();
        sql.extend(parts.map(|part| format!("ALTER INDEX {} RENAME TO {}", part.twin, quote(&part.name))));
    }
    for constraint in &table.constraints {
        sql.push(format!(
            "ALTER TABLE {name} RENAME CONSTRAINT {} TO {}",
            quote(&constraint.twin),
            quote(&constraint.name)
        ));
    }
    sql
}
