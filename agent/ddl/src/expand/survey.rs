//! Validates a requested change against the actual schema, and determines which objects must be migrated.

use super::change::{Change, ColumnChange, TableChange};
use super::facts::{ColumnFacts, ConstraintFacts, Facts, IndexFacts, State, TableFacts, Version};
use super::words::renamed;
use super::{Column, Constraint, Expansion, Identity, Index, Key, Shadow, Table, literal};
use crate::model::{Name, identifier, quote};
use std::collections::{BTreeMap, BTreeSet};

/// The maximum length of a version name in bytes. It is limited because other names contain it.
const VERSION_MAX: usize = 40;
/// The name prefix of shadow columns, indexes and constraints until they replace the originals.
const PREFIX: &str = "pgctl_new_";

/// Risks that the operator has explicitly accepted.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Permits {
    /// Subscribers already have the shadow columns, or do not replicate columns that they lack.
    pub published: bool,
    /// A NULL that the new application inserts into a column with a default is replaced by that default.
    pub null_becomes_default: bool,
}

/// An expansion that passed validation.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Survey {
    pub expansion: Expansion,
    /// Caveats to show to the operator before the rollout.
    pub notes: Vec<String>,
}

/// Validates `change` and describes the expansion that implements it.
///
/// # Errors
/// Returns one message for each object that cannot be migrated, with a remedy.
pub fn survey(
    version: &str,
    change: &Change,
    facts: &Facts,
    versions: &[Version],
    permits: Permits,
) -> Result<Survey, Vec<String>> {
    let mut refusals = name_troubles(version, facts);
    let mut notes = Vec::new();
    let mut tables = Vec::new();
    for (name, wanted) in &change.tables {
        let written = name.to_string();
        let Some(table) = facts.tables.iter().find(|table| table.written == written) else {
            refusals.push(format!("table {written} does not exist"));
            continue;
        };
        let mut surveyor = Surveyor {
            name,
            table,
            facts,
            versions,
            permits,
            refusals: Vec::new(),
            notes: Vec::new(),
        };
        tables.push(surveyor.table(wanted));
        refusals.append(&mut surveyor.refusals);
        notes.append(&mut surveyor.notes);
    }
    if !refusals.is_empty() {
        return Err(refusals);
    }
    notes.push(
        "a view cannot be the target of COPY, and MERGE into a view requires PostgreSQL 17 or later"
            .to_owned(),
    );
    Ok(Survey {
        expansion: Expansion {
            version: version.to_owned(),
            server_version: facts.server_version,
            tables,
        },
        notes,
    })
}

fn name_troubles(version: &str, facts: &Facts) -> Vec<String> {
    let mut troubles = Vec::new();
    let plain = version
        .bytes()
        .all(|byte| byte.is_ascii_lowercase() || byte.is_ascii_digit() || byte == b'_');
    if !plain || version.is_empty() || version.len() > VERSION_MAX || version.starts_with("pg") {
        troubles.push(format!(
            "invalid version name {version:?}: use 1 to {VERSION_MAX} lowercase letters, digits or underscores, not starting with \"pg\", such as app_v2"
        ));
    } else if facts.schemas.iter().any(|schema| schema == version) {
        troubles.push(format!(
            "schema \"{version}\" already exists; choose another version name (see `pgctl ddl versions`)"
        ));
    }
    if !facts.may_create {
        troubles.push(
            "the rollout role is not permitted to create schemas; use GRANT CREATE ON DATABASE to allow it"
                .to_owned(),
        );
    }
    troubles
}

pub(super) struct Surveyor<'a> {
    pub name: &'a Name,
    pub table: &'a TableFacts,
    pub facts: &'a Facts,
    versions: &'a [Version],
    permits: Permits,
    refusals: Vec<String>,
    pub notes: Vec<String>,
}

impl Surveyor<'_> {
    pub fn refuse(&mut self, why: impl std::fmt::Display) {
        self.refusals.push(format!("{}: {why}", self.name));
    }

    fn table(&mut self, wanted: &TableChange) -> Table {
        let facts = self.table;
        let shadowed = wanted.columns.values().any(|column| column.ty.is_some());
        self.table_troubles(shadowed);
        let mut columns = Vec::new();
        let mut taken: Vec<String> = facts.columns.iter().map(|column| column.name.clone()).collect();
        for column in &facts.columns {
            let change = wanted.columns.get(&column.name).cloned().unwrap_or_default();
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
        for name in wanted.columns.keys() {
            if facts.column(name).is_none() {
                self.refuse(format!("column {name} does not exist"));
            }
        }
        for (at, column) in columns.iter().enumerate() {
            let taken = |other: &Column| other.new_name == column.new_name || other.name == column.new_name;
            if column.new_name != column.name
                && columns
                    .iter()
                    .enumerate()
                    .any(|(other, it)| other != at && taken(it))
            {
                self.refuse(format!("two columns would be named {}", column.new_name));
            }
        }
        let mut table = Table {
            schema: facts.schema.clone(),
            name: facts.name.clone(),
            new_name: wanted.rename.clone().unwrap_or_else(|| facts.name.clone()),
            columns,
            grants: facts.grants.clone(),
            ..Table::default()
        };
        if shadowed {
            self.carry(&mut table);
            if facts.partitioned() {
                self.partitions(&mut table);
            }
            self.notes.push(format!(
                "{}: the old application's prepared statements with SELECT * or RETURNING * fail once with \"cached plan must \
                 not change result type\", as after any ADD COLUMN",
                self.name
            ));
            for trigger in facts.triggers.iter().filter(|trigger| trigger.at_any_update) {
                self.notes.push(format!(
                    "{}: trigger {} fires for every backfilled row",
                    self.name, trigger.name
                ));
            }
        }
        for column in table
            .columns
            .iter()
            .filter(|column| column.name != column.new_name)
        {
            for trigger in facts
                .triggers
                .iter()
                .filter(|trigger| trigger.names(&column.name))
            {
                self.notes.push(format!(
                    "{}: the function of trigger {} seems to use column {}, which will not exist after the version is contracted",
                    self.name, trigger.name, column.name
                ));
            }
        }
        table
    }

    fn table_troubles(&mut self, shadowed: bool) {
        let facts = self.table;
        if !matches!(facts.kind.as_str(), "r" | "p") {
            self.refuse("the relation is not a table");
        }
        if !facts.owned {
            self.refuse("the rollout role lacks the privileges of the table's owner");
        }
        if facts.row_security && self.facts.server_version < 150_000 {
            self.refuse(
                "the table uses row security, which views preserve only in PostgreSQL 15 or later (security_invoker)",
            );
        }
        let open = self.versions.iter().find(|version| {
            version.state != State::Contracted
                && version
                    .expansion
                    .tables
                    .iter()
                    .any(|table| table.schema == facts.schema && table.name == facts.name)
        });
        if let Some(open) = open {
            self.refuse(format!(
                "version {} of the table is {}; contract it first (`pgctl ddl contract --version {}`)",
                open.version,
                open.state.name(),
                open.version
            ));
        }
        if facts.partition {
            self.refuse("the table is a partition; alter the partitioned table instead");
        } else if facts.related && !facts.partitioned() {
            self.refuse("the table uses inheritance; expand supports only standalone and partitioned tables");
        }
        if !shadowed {
            return;
        }
        if !facts.keyed {
            self.refuse("the table has no primary key, which the backfill requires; add one");
        }
        if facts.forced_row_security {
            self.refuse("forced row security would hide rows from the backfill; disable it temporarily with ALTER TABLE ... NO FORCE ROW LEVEL SECURITY");
        }
        let partitions = self.facts.partitions_of(&facts.schema, &facts.name);
        let publications: BTreeSet<&str> = std::iter::once(facts)
            .chain(partitions)
            .flat_map(|table| table.publications.iter().map(String::as_str))
            .collect();
        if !publications.is_empty() && !self.permits.published {
            let publications: Vec<&str> = publications.into_iter().collect();
            self.refuse(format!(
                "the table is published by {}, and replication would stop on a subscriber without the shadow columns \
                 ({PREFIX}...); add them with the new types on every subscriber, then use --subscribers-ready",
                publications.join(", ")
            ));
        }
    }

    fn shadow(&mut self, column: &ColumnFacts, change: &ColumnChange, taken: &mut Vec<String>) -> Shadow {
        let name = &column.name;
        let ty = change.ty.clone().unwrap_or_default();
        if column.generated {
            self.refuse(format!(
                "{name} is a generated column; change its expression with `pgctl ddl apply`"
            ));
        }
        if change.up.is_none() || change.down.is_none() {
            let zoned = |ty: &str| {
                ty.starts_with("timestamp") || ty.starts_with("time ") || ty == "timetz" || ty == "date"
            };
            let both = zoned(&column.ty) && zoned(&ty.to_ascii_lowercase());
            let differs = column.ty.contains("with time zone")
                != (ty.to_ascii_lowercase().contains("with time zone")
                    || ty.to_ascii_lowercase().contains("tz"));
            if both && differs {
                self.refuse(format!(
                    "converting column {name} requires a time zone in both directions; add USING {name} AT TIME ZONE 'UTC' \
                     and, above the statement, -- pgctl:down {name} = {name} AT TIME ZONE 'UTC'"
                ));
            }
        }
        let identity = self.identity(column, change);
        let default = match (&change.default, &column.default) {
            // The new application draws values from the same sequence.
            _ if identity.is_some() => column
                .sequence
                .as_ref()
                .map(|sequence| format!("pg_catalog.nextval({}::pg_catalog.regclass)", literal(sequence))),
            (Some(given), _) => given.clone(),
            (None, Some(_)) if change.up.is_some() => {
                self.refuse(format!(
                    "column {name} has a default, and its values are converted; specify the new default with ALTER COLUMN {name} SET DEFAULT ..."
                ));
                None
            }
            (None, old) => old.clone(),
        };
        let not_null = change.not_null.unwrap_or(column.not_null);
        if column.default.is_some() && !not_null && !self.permits.null_becomes_default {
            self.refuse(format!(
                "column {name} is nullable and has a default, so an explicit NULL inserted by the new application is treated \
                 as omitted and becomes the default; use --null-becomes-default if no application inserts NULL, or drop the \
                 default first"
            ));
        }
        if !column.not_null && not_null && change.up.is_none() {
            self.refuse(format!(
                "column {name} is nullable only in the old version; specify a replacement for NULL with USING coalesce({name}, \
                 ...)"
            ));
        }
        if column.not_null && !not_null && change.down.is_none() {
            self.refuse(format!(
                "column {name} is nullable only in the new version; specify a replacement for NULL with -- pgctl:down {name} = \
                 coalesce({name}, ...)"
            ));
        }
        self.expressions(name, change);
        let shadow = free(name, taken);
        let unprefixed = shadow.strip_prefix(PREFIX).unwrap_or(&shadow);
        Shadow {
            not_null: not_null.then(|| format!("pgctl_nn_{unprefixed}")),
            name: shadow,
            ty,
            old_ty: column.ty.clone(),
            up: change.up.clone(),
            down: change.down.clone(),
            default,
            sequence: column.sequence.clone(),
            identity,
            comment: column.comment.clone(),
            // The default statistics target is -1, or NULL from PostgreSQL 17 on.
            statistics: column.statistics.filter(|target| *target >= 0),
        }
    }

    fn identity(&mut self, column: &ColumnFacts, change: &ColumnChange) -> Option<Identity> {
        if column.identity.is_empty() {
            return None;
        }
        if change.up.is_some()
            || change.down.is_some()
            || change.default.is_some()
            || change.not_null == Some(false)
        {
            self.refuse(format!(
                "{} is an identity column: only a change to a larger type is supported, without conversions or a default",
                column.name
            ));
        }
        // The sequence of an identity column is in its table's schema.
        let written = column.sequence.as_deref().unwrap_or_default();
        let own = format!("{}.", quote(&self.table.schema));
        let sequence = written.strip_prefix(&own).unwrap_or(written);
        let sequence = match sequence.strip_prefix('"').and_then(|name| name.strip_suffix('"')) {
            Some(name) => name.replace("\"\"", "\""),
            None => sequence.to_owned(),
        };
        Some(Identity {
            generated: if column.identity == "a" {
                "ALWAYS"
            } else {
                "BY DEFAULT"
            }
            .to_owned(),
            twin: fitted(&format!("{PREFIX}{sequence}")),
            sequence,
            options: column.sequence_options.clone().unwrap_or_default(),
        })
    }

    /// Rejects conversions that use another column. The triggers detect the writing version from which column of the
    /// pair changed, so a change to a third column would be ambiguous.
    fn expressions(&mut self, name: &str, change: &ColumnChange) {
        let new_name = change.rename.as_deref().unwrap_or(name);
        let sides = [
            ("USING", &change.up, name),
            ("pgctl:down", &change.down, new_name),
        ];
        for (what, expression, own) in sides {
            let mut others = Vec::new();
            let columns = &self.table.columns;
            let _ = renamed(expression.as_deref().unwrap_or_default(), |word| {
                if word != own && columns.iter().any(|column| column.name == word) {
                    others.push(word.to_owned());
                }
                None
            });
            for other in others {
                self.refuse(format!(
                    "{what} of {name} uses {other}, but may use only {own}: pgctl detects which version wrote a row from the changed columns"
                ));
            }
        }
    }

    /// Plans replacements for the indexes and constraints on changing columns, and rejects all other dependents.
    fn carry(&mut self, table: &mut Table) {
        let facts = self.table;
        let changed: BTreeMap<i32, (String, String)> = facts
            .columns
            .iter()
            .zip(&table.columns)
            .filter_map(|(facts, column)| {
                let shadow = column.shadow.as_ref()?;
                Some((facts.number, (column.name.clone(), shadow.name.clone())))
            })
            .collect();
        let touched = |numbers: &[i32]| numbers.iter().find_map(|number| changed.get(number));
        let other = |name: &str| {
            changed
                .values()
                .find(|(old, _)| old == name)
                .map(|(_, shadow)| shadow.clone())
        };
        for dependent in &facts.dependents {
            let Some((column, _)) = changed.get(&dependent.column) else {
                continue;
            };
            // Views of earlier versions are dropped when this version is contracted.
            let former = |schema: &String| self.versions.iter().any(|version| version.version == *schema);
            if !dependent.view_schema.as_ref().is_some_and(former) {
                let what = dependent.described();
                let next = if dependent.publication.is_some() {
                    "temporarily publish the whole table to subscribers that have the new columns, or remove the table from the publication"
                } else {
                    "drop it, and recreate it after the version is contracted"
                };
                self.refuse(format!("{what} depends on {column}: {next}"));
            }
        }
        for reference in &facts.referenced_by {
            if let Some((column, _)) = touched(&reference.columns) {
                self.refuse(format!(
                    "foreign key {} of {} references {column}; drop it, and add it again (NOT VALID, then VALIDATE) after the \
                     version is contracted",
                    reference.constraint, reference.table
                ));
            }
        }
        let mut taken = Vec::new();
        for index in &facts.indexes {
            if let Some((column, _)) = touched(index.columns.as_deref().unwrap_or_default()) {
                self.index_troubles(index, column);
                table.indexes.push(Index {
                    name: index.name.clone(),
                    twin: free(&index.name, &mut taken),
                    unique: index.unique,
                    definition: renamed(&index.definition, other),
                    key: index.constraint.as_ref().map(|name| key(name, index)),
                    parts: Vec::new(),
                });
            }
        }
        for constraint in &facts.constraints {
            if touched(constraint.columns.as_deref().unwrap_or_default()).is_some() {
                let definition = self.constraint(constraint, &other);
                table.constraints.push(Constraint {
                    name: constraint.name.clone(),
                    twin: free(&constraint.name, &mut taken),
                    definition,
                    validated: constraint.validated,
                    parent: constraint.parent.clone(),
                });
            }
        }
    }

    fn index_troubles(&mut self, index: &IndexFacts, column: &str) {
        let name = &index.name;
        if index.exclusion {
            self.refuse(format!(
                "exclusion constraint {name} uses {column} and cannot be built concurrently; drop it first"
            ));
        }
        if index.replica_identity {
            self.refuse(format!("the replica identity {name} uses {column}: choose another with ALTER TABLE ... REPLICA IDENTITY"));
        }
        if !index.valid {
            self.refuse(format!("the index {name} is invalid: see `pgctl ddl janitor`"));
        }
    }

    fn constraint(
        &mut self,
        constraint: &ConstraintFacts,
        other: &impl Fn(&str) -> Option<String>,
    ) -> String {
        let definition = constraint.definition.trim_end_matches(" NOT VALID");
        let Some((own, parent)) = definition
            .split_once(" REFERENCES ")
            .filter(|_| constraint.kind == "f")
        else {
            return renamed(definition, other);
        };
        if parent.contains("SET NULL (") || parent.contains("SET DEFAULT (") {
            self.refuse(format!(
                "foreign key {} has a column list in SET NULL or SET DEFAULT; drop it, and add it again after the version is contracted",
                constraint.name
            ));
        }
        format!("{} REFERENCES {parent}", renamed(own, other))
    }
}

fn key(name: &str, index: &IndexFacts) -> Key {
    let kind = if index.primary { "PRIMARY KEY" } else { "UNIQUE" };
    let put_off = match (index.deferrable, index.deferred) {
        (true, true) => "DEFERRABLE INITIALLY DEFERRED",
        (true, false) => "DEFERRABLE",
        _ => "",
    };
    Key {
        name: name.to_owned(),
        kind: kind.to_owned(),
        put_off: put_off.to_owned(),
    }
}

/// Returns an unused name for the replacement of `name`, and adds it to `taken`.
pub(super) fn free(name: &str, taken: &mut Vec<String>) -> String {
    let mut candidate = fitted(&format!("{PREFIX}{name}"));
    let mut number = 1;
    while taken.contains(&candidate) {
        number += 1;
        candidate = fitted(&format!("{PREFIX}{number}_{name}"));
    }
    taken.push(candidate.clone());
    candidate
}

fn fitted(name: &str) -> String {
    identifier::truncate(name).to_owned()
}
