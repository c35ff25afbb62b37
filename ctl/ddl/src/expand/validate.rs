//! Validates a change for `pgctl ddl expand` against the actual schema (`Facts`), and determines which objects must be
//! migrated.
//!
//! The change creates a new version: a schema of views that the new application uses while the old one keeps using the
//! tables. Contracting the version later makes the change permanent.
//!
//! A rename needs only the views. A column whose type changes also gets a shadow column of the new type, which a
//! backfill fills and triggers keep in sync. Each index and constraint on the column gets a replacement on the shadow
//! column.
//!
//! `TableValidator` builds this plan for one table. It continues after an error, so that all errors are reported
//! together.
//!
//! A *widening* is the special change of integer keys to `bigint`. It needs no views, because applications keep using
//! the tables. The *rollout role* is the database role that runs the change.

mod shadow;
mod triggers;

pub(super) use shadow::{identity_of, not_null_check_name};

use super::change::{Change, TableChange};
use super::facts::{Facts, State, TableFacts, Version};
use super::replacements::{self, PREFIX};
use super::{Column, Expansion, Table, trigger_order};
use crate::model::Name;
use std::collections::BTreeSet;

/// The maximum length of a version name in bytes. It is limited because other names contain it.
const VERSION_MAX: usize = 40;
/// The size up to which a widening rewrites a table without a primary key under its lock.
const REWRITE_BYTES_MAX: u64 = 2 << 20;

/// Risks that the operator has explicitly accepted.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Overrides {
    /// Accepts a published table, because subscribers already have the shadow columns or do not replicate columns that
    /// they lack.
    pub published: bool,
    /// Accepts that a NULL that the new application inserts into a column with a default is replaced by that default.
    pub null_becomes_default: bool,
}

/// An expansion that passed validation.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ValidatedExpansion {
    pub expansion: Expansion,
    /// Caveats to show to the operator before the rollout.
    pub notes: Vec<String>,
}

/// Validates `change` and describes the expansion that implements it.
///
/// # Errors
/// Returns one message for each object that cannot be migrated, with a remedy.
pub fn validate_change(
    version: &str,
    change: &Change,
    facts: &Facts,
    versions: &[Version],
    overrides: Overrides,
) -> Result<ValidatedExpansion, Vec<String>> {
    let mut errors = version_name_errors(version, facts);
    let mut notes = Vec::new();
    // A widening skips the columns that are already `bigint`.
    let change = change.without_wide_columns(facts, &mut errors);

    // First plan the columns of every table.
    let (mut tables, mut validators) = (Vec::new(), Vec::new());
    for (name, requested) in &change.tables {
        let Some(table) = facts.requested(name) else {
            errors.push(format!("table {name} does not exist"));
            continue;
        };
        let mut validator = TableValidator {
            name,
            table,
            facts,
            versions,
            overrides,
            without_view: !needs_view(&change, requested),
            errors: Vec::new(),
            notes: Vec::new(),
        };
        tables.push(validator.plan_table(requested));
        validators.push(validator);
    }
    // Then plan the indexes and constraints. A foreign key depends on the shadow columns of both its tables.
    errors.extend(replacements::plan(&mut tables, facts, versions));
    for (table, mut validator) in tables.iter_mut().zip(validators) {
        for index in &table.indexes {
            errors.extend(replacements::build_error(validator.table, index));
        }
        if table.partitioned {
            validator.plan_partitions(table);
        }
        errors.append(&mut validator.errors);
        notes.append(&mut validator.notes);
    }
    errors.extend(trigger_order::errors(version, &tables, facts));
    if !errors.is_empty() {
        return Err(errors);
    }
    notes.extend(general_notes(&change, &tables));
    Ok(ValidatedExpansion {
        expansion: Expansion {
            version: version.to_owned(),
            server_version: facts.server_version,
            tables,
        },
        notes,
    })
}

/// Returns whether the new application uses a table through a view. A table without a change of its own is listed only
/// because its foreign keys must be replaced.
fn needs_view(change: &Change, requested: &TableChange) -> bool {
    let has_own_change = *requested != TableChange::default();
    has_own_change && !change.widening
}

/// Returns the caveats that concern the whole change.
fn general_notes(change: &Change, tables: &[Table]) -> Vec<String> {
    let mut notes = Vec::new();
    if tables.iter().any(Table::has_shadows) {
        notes.push("contraction moves each changed column to the end of its table, so INSERT and COPY must name their columns".to_owned());
    }
    if tables
        .iter()
        .flat_map(|table| &table.indexes)
        .any(|index| index.unique)
    {
        notes.push("until contraction, an upsert can fail with a duplicate key if other sessions delete and insert that key at the same instant".to_owned());
    }
    if !change.widening {
        notes.push(
            "a view cannot be the target of COPY, and MERGE into a view requires PostgreSQL 17 or later"
                .to_owned(),
        );
    }
    notes
}

fn version_name_errors(version: &str, facts: &Facts) -> Vec<String> {
    let mut errors = Vec::new();
    if !is_valid_version_name(version) {
        errors.push(format!(
            "invalid version name {version:?}: use 1 to {VERSION_MAX} lowercase letters, digits or underscores, not starting with \"pg\", such as app_v2"
        ));
    } else if facts.schemas.iter().any(|schema| schema == version) {
        errors.push(format!(
            "schema \"{version}\" already exists; choose another version name (see `pgctl ddl versions`)"
        ));
    }
    if !facts.may_create {
        errors.push(
            "the rollout role is not permitted to create schemas; use GRANT CREATE ON DATABASE to allow it"
                .to_owned(),
        );
    }
    errors
}

fn is_valid_version_name(version: &str) -> bool {
    let is_allowed = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit() || byte == b'_';
    (1..=VERSION_MAX).contains(&version.len())
        && version.bytes().all(is_allowed)
        && !version.starts_with("pg")
}

/// Collects the errors and notes for one table.
pub(super) struct TableValidator<'a> {
    /// The table's name as written in the change.
    pub name: &'a Name,
    /// The server's description of this table.
    pub table: &'a TableFacts,
    /// The server's description of the database and of all requested tables.
    pub facts: &'a Facts,
    versions: &'a [Version],
    overrides: Overrides,
    /// Whether applications keep using the table itself.
    without_view: bool,
    errors: Vec<String>,
    pub notes: Vec<String>,
}

impl TableValidator<'_> {
    pub fn reject(&mut self, why: impl std::fmt::Display) {
        self.errors.push(format!("{}: {why}", self.name));
    }

    /// Validates the changes to this table, and describes the table's two versions.
    fn plan_table(&mut self, requested: &TableChange) -> Table {
        let table_facts = self.table;
        let changes_types = requested.columns.values().any(|column| column.ty.is_some());
        self.check_table();
        if changes_types {
            self.check_backfill();
            self.check_publications();
        }
        let columns = self.plan_columns(requested);
        self.check_column_names(requested, &columns);
        let mut table = Table {
            schema: table_facts.schema.clone(),
            name: table_facts.name.clone(),
            new_name: requested
                .rename
                .clone()
                .unwrap_or_else(|| table_facts.name.clone()),
            columns,
            grants: table_facts.grants.clone(),
            partitioned: changes_types && table_facts.partitioned(),
            without_view: self.without_view,
            // With the querying role's rights, the view would need SELECT on all of its columns.
            has_owner_view: !self.table.row_security && self.has_column_readers(),
            rewrite: self.may_rewrite(),
            ..Table::default()
        };
        if self.without_view {
            table.columns.retain(|column| column.shadow.is_some());
            table.grants.clear();
        }
        if changes_types {
            self.plan_shadow_updates(&mut table);
        }
        self.note_renamed_columns_in_triggers(&table);
        table
    }

    /// Decides how the shadow columns are filled without disturbing the table's own triggers, and notes how adding them
    /// affects the old application.
    fn plan_shadow_updates(&mut self, table: &mut Table) {
        self.check_whole_row_triggers(table);
        table.suppress_triggers = self.backfill_runs_as_replica(table);
        table.watched_key = self.watched_key(table);
        self.notes.push(format!(
                "{}: the old application's prepared statements with SELECT * or RETURNING * fail once with \"cached plan must \
                 not change result type\", as after any ADD COLUMN",
                self.name
            ));
    }

    /// Describes every column, with a shadow column for each one whose type changes.
    fn plan_columns(&mut self, requested: &TableChange) -> Vec<Column> {
        let table_facts = self.table;
        let mut taken: Vec<String> = table_facts
            .columns
            .iter()
            .map(|column| column.name.clone())
            .collect();
        let mut columns = Vec::new();
        for column in &table_facts.columns {
            let change = requested.columns.get(&column.name).cloned().unwrap_or_default();
            let shadow = change
                .ty
                .is_some()
                .then(|| self.shadow(column, &change, &mut taken));
            columns.push(Column {
                name: column.name.clone(),
                new_name: change.rename.clone().unwrap_or_else(|| column.name.clone()),
                grants: column.grants.clone(),
                shadow,
            });
        }
        columns
    }

    fn check_column_names(&mut self, requested: &TableChange, columns: &[Column]) {
        for name in requested.columns.keys() {
            if self.table.column(name).is_none() {
                self.reject(format!("column {name} does not exist"));
            }
        }
        // A new name must differ from both the old and the new names of all other columns.
        for renamed in columns.iter().filter(|column| column.new_name != column.name) {
            let new_name = &renamed.new_name;
            let mut others = columns.iter().filter(|other| other.name != renamed.name);
            if others.any(|other| other.new_name == *new_name || other.name == *new_name) {
                self.reject(format!("two columns would be named {new_name}"));
            }
        }
    }

    /// Returns the columns of the primary key if the table or one of its partitions has triggers, and otherwise none.
    /// So that those triggers see no change that the application did not make, an update then fills the shadow columns
    /// only if it changes this key or a changing column.
    fn watched_key(&self, table: &Table) -> Vec<String> {
        let has_triggers = self.facts.tree_of(table).any(|it| !it.triggers.is_empty());
        match self.table.indexes.iter().find(|index| index.primary) {
            Some(key) if has_triggers => key.column_names.clone(),
            _ => Vec::new(),
        }
    }

    /// Returns whether some role may select from a column, but not from the whole table.
    fn has_column_readers(&self) -> bool {
        let reads_table = |role: &str| {
            let mut grants = self.table.grants.iter();
            grants.any(|it| it.privilege == "SELECT" && (it.to == role || it.to == "PUBLIC"))
        };
        let mut column_grants = self.table.columns.iter().flat_map(|column| &column.grants);
        column_grants.any(|it| it.privilege == "SELECT" && !reads_table(&it.to))
    }

    /// Returns whether a table rewrite fills the shadow columns instead of a backfill. The server reports `bytes` only
    /// for a table without a primary key.
    fn may_rewrite(&self) -> bool {
        self.without_view && self.table.bytes.is_some_and(|bytes| bytes <= REWRITE_BYTES_MAX)
    }

    /// Rejects tables that cannot have two versions.
    fn check_table(&mut self) {
        let table_facts = self.table;
        // In `pg_class.relkind`, `r` is an ordinary table and `p` is a partitioned one.
        if !matches!(table_facts.kind.as_str(), "r" | "p") {
            self.reject("the relation is not a table");
        }
        if !table_facts.owned {
            self.reject("the rollout role lacks the privileges of the table's owner");
        }
        self.check_row_security();
        self.check_no_uncontracted_version();
        self.check_hierarchy();
    }

    /// Rejects row security that the table's view could not preserve.
    fn check_row_security(&mut self) {
        let view_needs_row_security = self.table.row_security && !self.without_view;
        if view_needs_row_security && self.facts.server_version < 150_000 {
            self.reject(
                "the table uses row security, which views preserve only in PostgreSQL 15 or later (security_invoker)",
            );
        }
        if view_needs_row_security && self.has_column_readers() {
            self.reject(
                "a view cannot preserve both row security and a SELECT privilege on only some columns",
            );
        }
    }

    /// A table can be part of only one version that is not contracted yet.
    fn check_no_uncontracted_version(&mut self) {
        let (table_facts, versions) = (self.table, self.versions);
        let is_this_table =
            |table: &Table| table.schema == table_facts.schema && table.name == table_facts.name;
        let mut uncontracted = versions
            .iter()
            .filter(|version| version.state != State::Contracted);
        if let Some(version) = uncontracted.find(|version| version.expansion.tables.iter().any(is_this_table))
        {
            self.reject(version.next_step());
        }
    }

    /// Rejects a partition, and a table that uses inheritance.
    fn check_hierarchy(&mut self) {
        let table_facts = self.table;
        // `related` means that the table takes part in partitioning or inheritance.
        if table_facts.partition {
            self.reject("the table is a partition; alter the partitioned table instead");
        } else if table_facts.related && !table_facts.partitioned() {
            self.reject("the table uses inheritance; expand supports only standalone and partitioned tables");
        }
    }

    fn check_backfill(&mut self) {
        let table_facts = self.table;
        let has_primary_key = table_facts.keyed;
        if !has_primary_key && !self.may_rewrite() {
            self.reject("the table has no primary key, which the backfill requires; add one");
        }
        if table_facts.forced_row_security {
            self.reject("forced row security would hide rows from the backfill; use a plain ALTER TABLE, or NO FORCE ROW LEVEL SECURITY if no application connects as the table's owner");
        }
    }

    fn check_publications(&mut self) {
        let table_facts = self.table;
        let partitions = self.facts.partitions_of(&table_facts.schema, &table_facts.name);
        let publications: BTreeSet<&str> = std::iter::once(table_facts)
            .chain(partitions)
            .flat_map(|table| table.publications.iter().map(String::as_str))
            .collect();
        if !publications.is_empty() && !self.overrides.published {
            let publications: Vec<&str> = publications.into_iter().collect();
            self.reject(format!(
                "the table is published by {}, and replication would stop on a subscriber without the shadow columns \
                 ({PREFIX}...); add them with the new types on every subscriber, then use --subscribers-ready",
                publications.join(", ")
            ));
        }
    }
}
