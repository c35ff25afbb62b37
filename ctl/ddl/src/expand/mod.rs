//! Plans expand and contract: changing a column's type or name while the old and the new application run concurrently.
//! Expansion opens the new schema version (makes it usable next to the old one), and contraction removes one of the two
//! versions.
//!
//! A column whose type changes gets a shadow column, which is a second column of the new type. Two triggers keep the
//! pair in sync. They determine the writer's version from which column changed, not from the session. A pooler may
//! therefore mix transactions of both applications, and functions with a fixed search path work. The new version is a
//! schema of views. The old version is the tables themselves.
//!
//! * `change` parses the requested change.
//! * `facts` defines the server's description of tables and versions.
//! * `validate` determines which objects must be migrated and which block the change.
//! * `time_zones` finds conversions that depend on the time zone.
//! * `partitions` separates inherited objects from those local to a partition.
//! * `references` follows foreign keys to other tables.
//! * `replacements` plans the indexes and constraints of the shadow columns.
//! * `key_locks` keeps upserts working next to a second unique index.
//! * `helpers` provides the SQL functions that steps call.
//! * `rename_columns` renames columns in expressions.
//! * `functions` generates the trigger functions.
//! * `trigger_order` checks that the table's own triggers fire between those functions.
//! * `views` generates a version's views, with defaults and privileges.
//! * `create_version` generates the steps that open a version.
//! * `contract` generates the steps that leave one version.
//! * `reconcile` accounts for migrations between expansion and contraction.
//! * `swap` generates the transactions that replace the old columns.
//! * `usage` generates the checks that a version is unused.

mod change;
mod contract;
mod create_version;
mod facts;
mod functions;
mod helpers;
mod key_locks;
mod partitions;
mod reconcile;
mod references;
mod rename_columns;
mod replacements;
mod swap;
mod time_zones;
mod trial;
mod trigger_order;
mod usage;
mod validate;
mod views;

pub use change::{Change, ColumnChange, TableChange, changes, widening};
pub use contract::{Contraction, contract, finish_widening};
pub use create_version::steps;
pub use facts::{ColumnFacts, Facts, Grant, IndexFacts, State, TableFacts, Version};
pub use validate::{Overrides, ValidatedExpansion, validate_change};

use crate::model::quote;
use crate::plan::{Class, Step};
pub(crate) use pg_quote::literal;
use serde::{Deserialize, Serialize};

/// Describes the objects that exist while two versions are open. It is stored in the database as JSON, so the field
/// names of this struct and its parts, such as `twin`, `above` and `put_off`, are a stored format and cannot change.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Expansion {
    /// The schema that holds the views.
    pub version: String,
    /// The value of `server_version_num`, such as 150018.
    pub server_version: u32,
    pub tables: Vec<Table>,
}

/// A table with two versions.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Table {
    pub schema: String,
    pub name: String,
    /// The table's name in the new version.
    pub new_name: String,
    /// Whether the table is partitioned.
    #[serde(default)]
    pub partitioned: bool,
    /// The SQL names of the current partitions, parents first.
    #[serde(default)]
    pub partitions: Vec<String>,
    /// The columns of the new version, in order.
    pub columns: Vec<Column>,
    pub indexes: Vec<Index>,
    pub constraints: Vec<Constraint>,
    pub grants: Vec<Grant>,
    /// Whether the table has no view, because a key is widened or only its foreign keys are replaced.
    #[serde(default)]
    pub without_view: bool,
    /// Whether the view reads the table with its owner's rights. With the querying role's rights, a role would need
    /// access to every column of the view.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_owner_view: bool,
    /// Whether the backfill runs with `session_replication_role = replica`.
    #[serde(skip)]
    pub suppress_triggers: bool,
    /// The columns of the primary key, if the table has triggers that could notice a row being filled.
    #[serde(skip)]
    pub watched_key: Vec<String>,
    /// The views of earlier versions that are dropped with the old columns.
    #[serde(skip)]
    pub old_views: Vec<String>,
    /// Whether a table rewrite fills the shadow columns instead of a backfill.
    #[serde(skip)]
    pub rewrite: bool,
}

/// A column of both versions.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Column {
    pub name: String,
    /// The column's name in the new version.
    pub new_name: String,
    pub grants: Vec<Grant>,
    /// Set if the column's type changes.
    pub shadow: Option<Shadow>,
}

/// A shadow column, which has the new type and replaces the original column on contraction.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Shadow {
    pub name: String,
    pub ty: String,
    pub old_ty: String,
    /// The expression that computes the new value from the old row. `None` copies the value.
    pub up: Option<String>,
    /// The expression that computes the old value from the new row. `None` copies the value.
    pub down: Option<String>,
    pub default: Option<String>,
    /// The name of the CHECK constraint that proves that the column is never NULL.
    pub not_null: Option<String>,
    /// The SQL name of the sequence that the original column owns.
    pub sequence: Option<String>,
    pub identity: Option<Identity>,
    pub comment: Option<String>,
    /// The column's statistics target (`SET STATISTICS`).
    pub statistics: Option<i32>,
    /// Absent in versions from release 0.3.0 and earlier.
    #[serde(default)]
    pub original: Option<Original>,
    /// The old column at the time of planning.
    #[serde(skip)]
    pub source: ColumnFacts,
}

/// The old column's properties at expansion, from which a contraction detects later migrations.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Original {
    pub default: Option<String>,
    pub not_null: bool,
    pub collation: Option<String>,
    pub storage: Vec<String>,
    pub sequence_grants: Vec<Grant>,
}

/// The information needed to make the shadow column an identity column.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Identity {
    /// ALWAYS or BY DEFAULT.
    pub generated: String,
    /// The unqualified name of the identity sequence.
    pub sequence: String,
    /// A temporary name for use while the sequence is replaced.
    pub twin: String,
    /// The sequence options, as SQL.
    pub options: String,
}

/// An index and its replacement on the shadow columns.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Index {
    pub name: String,
    /// The name of the replacement until contraction renames it to `name`.
    pub twin: String,
    pub unique: bool,
    /// The replacement's definition from USING onward, in terms of the shadow columns.
    pub definition: String,
    /// The constraint that the index enforces.
    pub key: Option<Key>,
    /// For a partitioned table, the indexes of the partitions, parents first.
    #[serde(default)]
    pub parts: Vec<IndexPart>,
    /// The original index at the time of planning.
    #[serde(skip)]
    pub source: IndexFacts,
}

/// A partition's index and its replacement.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct IndexPart {
    /// The SQL name of the partition.
    pub table: String,
    /// Whether this is a leaf partition, which stores rows.
    pub leaf: bool,
    pub name: String,
    /// The qualified SQL name of the replacement.
    pub twin: String,
    /// The unqualified name of the replacement.
    pub twin_name: String,
    /// The SQL name of the parent index's replacement.
    pub above: String,
    /// The replacement's definition from USING onward, in terms of the shadow columns.
    pub definition: String,
    /// The original index at the time of planning.
    #[serde(skip)]
    pub source: IndexFacts,
}

/// A PRIMARY KEY or UNIQUE constraint.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Key {
    pub name: String,
    /// `PRIMARY KEY` or `UNIQUE`.
    pub kind: String,
    /// The constraint's DEFERRABLE clause, as SQL.
    pub put_off: String,
}

/// A CHECK or foreign key constraint and its replacement on the shadow columns.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Constraint {
    pub name: String,
    /// The name of the replacement until contraction renames it to `name`.
    pub twin: String,
    pub definition: String,
    pub validated: bool,
    /// The SQL name of the table that a foreign key references.
    pub parent: Option<String>,
    #[serde(skip)]
    pub comment: Option<String>,
    /// The referenced table, if its referenced columns change too.
    #[serde(skip)]
    pub changing_parent: Option<String>,
}

impl Shadow {
    fn is_bigint(&self) -> bool {
        matches!(self.ty.to_ascii_lowercase().as_str(), "bigint" | "int8")
    }
}

impl Table {
    /// Returns whether each shadow column is a `bigint` that always equals its old column.
    fn only_widens_integers(&self) -> bool {
        self.shadows().all(|(_, it)| {
            it.up.is_none()
                && it.down.is_none()
                && it.is_bigint()
                && references::is_narrow_integer(&it.old_ty)
        })
    }

    /// Returns the SQL name of an object in the table's schema.
    fn qualify(&self, name: &str) -> String {
        format!("{}.{}", quote(&self.schema), quote(name))
    }

    /// Returns the quoted, schema-qualified name.
    #[must_use]
    pub fn sql(&self) -> String {
        format!("{}.{}", quote(&self.schema), quote(&self.name))
    }

    /// Returns the columns that have a shadow column.
    pub fn shadows(&self) -> impl Iterator<Item = (&Column, &Shadow)> {
        self.columns
            .iter()
            .filter_map(|column| column.shadow.as_ref().map(|shadow| (column, shadow)))
    }

    #[must_use]
    pub fn has_shadows(&self) -> bool {
        self.shadows().next().is_some()
    }
}

impl Expansion {
    /// Returns whether applications can use the version. A widening has no views.
    fn has_views(&self) -> bool {
        self.tables.iter().any(|table| !table.without_view)
    }

    /// Returns the statement that records the version's state.
    fn set_state(&self, state: &str) -> String {
        format!(
            "UPDATE pgctl.versions SET state = '{state}', changed = pg_catalog.clock_timestamp() WHERE version = {}",
            literal(&self.version)
        )
    }

    /// Returns the quoted name of the version's schema.
    #[must_use]
    pub fn schema(&self) -> String {
        quote(&self.version)
    }

    /// Returns the quoted, schema-qualified name of a table's view.
    #[must_use]
    pub fn view(&self, table: &Table) -> String {
        format!("{}.{}", self.schema(), quote(&table.new_name))
    }

    /// Returns the name of the sequence that stores the time, in seconds, of the last write through the `"old"` or
    /// `"new"` version.
    #[must_use]
    pub(crate) fn usage_marker(&self, version: &str) -> String {
        format!("{}.pgctl_{version}_use", self.schema())
    }
}

/// Settings with fixed values, so that conversions do not depend on the session. With this search path, names in
/// expressions must be qualified or built in.
pub(crate) const SETTINGS: [(&str, &str); 5] = [
    ("search_path", "pg_catalog, pg_temp"),
    ("timezone", "'UTC'"),
    ("datestyle", "'ISO, YMD'"),
    ("intervalstyle", "'postgres'"),
    ("extra_float_digits", "1"),
];

/// Builds a transactional step that runs with `SETTINGS`. `locks` holds pairs of relation and lock mode, and `undo` the
/// statements that revert the step.
fn transaction(sql: Vec<String>, locks: Vec<(String, String)>, undo: Vec<String>) -> Step {
    let mut step = basic_step(sql, Class::Transaction);
    let pinned = SETTINGS
        .iter()
        .map(|(name, value)| format!("SET {name} = {value}"));
    step.settings = pinned.collect();
    // A step that lists no locks blocks no other session while it waits, so it runs without a lock timeout.
    step.may_wait_for_locks = locks.is_empty();
    step.locks = locks;
    step.undo = undo;
    step
}

/// Builds a step without locks, settings or undo statements. It has no source file, so its path and line are empty.
fn basic_step(sql: Vec<String>, class: Class) -> Step {
    Step {
        sql,
        class,
        ..Step::empty("", 0)
    }
}

/// The step setting that makes the agent run a backfill with `session_replication_role = replica`.
pub const SUPPRESS_TRIGGERS: &str = "SET pgctl.suppress_triggers = on";

/// The undo statement of a step that needs no undo.
const NO_UNDO: &str = "SELECT 1";

/// The version that remains after contraction.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Keep {
    /// Converts the tables to the new version. Its views remain.
    New,
    /// Removes the new version. Rows written through it remain, in the old format.
    Old,
    /// Drops the views of an already contracted version.
    Tables,
}
