//! The server's description of tables and schema versions. It is the input for planning an expansion, which creates a
//! schema of views for a new application while the old one keeps using the tables.
//!
//! The structs are deserialized from the JSON that two SQL queries return. The field names, such as `written`, `keyed`
//! and `above`, are the keys of that JSON. Agents of other versions produce it too, so they cannot be renamed.

use super::{Expansion, Table};
use crate::model::{Name, identifier, quote};
use serde::{Deserialize, Serialize};

/// The query that returns, for each column, a hash of its properties and of the objects that depend on it.
pub const COLUMN_DIGESTS_SQL: &str = include_str!("../../../../libs/core/src/rollout/column_digests.sql");

/// The result of `facts.sql` in `libs/core/src/rollout`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
pub struct Facts {
    /// The value of `server_version_num`, such as 150018.
    pub server_version: u32,
    /// Whether the role that runs the schema change may create schemas in the database.
    pub may_create: bool,
    /// Whether `tables` includes partitions. Older agents do not report them.
    #[serde(default)]
    pub knows_partitions: bool,
    pub schemas: Vec<String>,
    pub tables: Vec<TableFacts>,
    /// Whether all properties of columns, indexes and constraints are included. Older agents omit some.
    #[serde(default)]
    pub knows_properties: bool,
}

/// The server's description of one table and the objects that depend on it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
pub struct TableFacts {
    /// The table name as given in the request.
    pub written: String,
    pub schema: String,
    pub name: String,
    /// `pg_class.relkind`.
    pub kind: String,
    /// Whether the role that runs the schema change has the privileges of the table's owner.
    pub owned: bool,
    /// Whether the table is a partition, or an inheritance parent or child.
    pub related: bool,
    /// Whether the table is a partition.
    #[serde(default)]
    pub partition: bool,
    /// The schema and name of the requested partitioned table, if this entry is included only as one of its partitions.
    #[serde(default)]
    pub root: Option<(String, String)>,
    /// The partition key columns, including those used in key expressions.
    #[serde(default)]
    pub partition_key: Vec<String>,
    pub row_security: bool,
    pub forced_row_security: bool,
    /// Whether the table has a primary key.
    pub keyed: bool,
    /// The publications that publish all columns of the table, including columns added later.
    pub publications: Vec<String>,
    pub grants: Vec<Grant>,
    pub columns: Vec<ColumnFacts>,
    pub indexes: Vec<IndexFacts>,
    /// CHECK and foreign key constraints.
    pub constraints: Vec<ConstraintFacts>,
    /// The foreign keys that reference this table.
    pub referenced_by: Vec<Reference>,
    pub dependents: Vec<Dependent>,
    pub triggers: Vec<TriggerFacts>,
    /// The name and `ev_enabled` of each rule on UPDATE.
    #[serde(default)]
    pub update_rules: Vec<(String, String)>,
    /// The size with indexes, for an ordinary table without a primary key.
    #[serde(default)]
    pub bytes: Option<u64>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
pub struct ColumnFacts {
    /// The attribute number (`pg_attribute.attnum`).
    pub number: i32,
    pub name: String,
    #[serde(rename = "type")]
    pub ty: String,
    pub not_null: bool,
    /// `a` for ALWAYS, `d` for BY DEFAULT, empty for none.
    pub identity: String,
    pub generated: bool,
    pub default: Option<String>,
    pub comment: Option<String>,
    /// The column's statistics target (`SET STATISTICS`).
    pub statistics: Option<i32>,
    /// The SQL name of the sequence that the column owns.
    pub sequence: Option<String>,
    /// The sequence options of an identity column, as SQL.
    pub sequence_options: Option<String>,
    pub grants: Vec<Grant>,
    /// See `COLUMN_DIGESTS_SQL`.
    #[serde(default)]
    pub digest: String,
    /// Whether the column's catalog rows are newer than the table's shadow columns.
    #[serde(default)]
    pub altered: bool,
    #[serde(default)]
    pub collation: Option<String>,
    /// Options such as `n_distinct`, as SQL.
    #[serde(default)]
    pub options: Option<String>,
    /// The STORAGE and COMPRESSION clauses.
    #[serde(default)]
    pub storage: Vec<String>,
    /// The name and comment of the NOT NULL constraint, since PostgreSQL 18.
    #[serde(default)]
    pub not_null_constraint: Option<(String, Option<String>)>,
    #[serde(default)]
    pub sequence_comment: Option<String>,
    /// The privileges on the identity sequence.
    #[serde(default)]
    pub sequence_grants: Vec<Grant>,
    /// The sequences below `bigint` that the column owns or its default uses.
    #[serde(default)]
    pub narrow_sequences: Vec<String>,
    /// Descriptions of the properties that a replacement cannot have.
    #[serde(default)]
    pub unsupported: Vec<String>,
}

/// A privilege granted on a table or column.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Grant {
    /// The grantee, as SQL.
    pub to: String,
    pub privilege: String,
    pub grantable: bool,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
pub struct IndexFacts {
    pub name: String,
    pub unique: bool,
    pub primary: bool,
    pub exclusion: bool,
    /// The schema and name of the partitioned index to which this index is attached.
    #[serde(default)]
    pub above: Option<(String, String)>,
    pub valid: bool,
    pub replica_identity: bool,
    pub constraint: Option<String>,
    pub deferrable: bool,
    pub deferred: bool,
    /// The index definition from USING onward.
    pub definition: String,
    /// The attribute numbers of all columns that the index uses.
    pub columns: Option<Vec<i32>>,
    /// The names of `columns`.
    #[serde(default)]
    pub column_names: Vec<String>,
    /// For a unique index, each key expression with the collation and operator that test it for equality.
    #[serde(default)]
    pub keys: Vec<(String, String)>,
    #[serde(default)]
    pub predicate: Option<String>,
    #[serde(default)]
    pub comment: Option<String>,
    #[serde(default)]
    pub constraint_comment: Option<String>,
    #[serde(default)]
    pub clustered: bool,
    #[serde(default)]
    pub tablespace: Option<String>,
    /// Descriptions of the properties that a replacement cannot have.
    #[serde(default)]
    pub unsupported: Vec<String>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
pub struct ConstraintFacts {
    pub name: String,
    /// `c` for CHECK or `f` for a foreign key.
    pub kind: String,
    pub definition: String,
    pub columns: Option<Vec<i32>>,
    pub validated: bool,
    /// Whether the constraint is inherited from the parent table.
    #[serde(default)]
    pub inherited: bool,
    /// The SQL name of the table that a foreign key references.
    pub parent: Option<String>,
    /// The schema and name of `parent`.
    #[serde(default)]
    pub target: Option<(String, String)>,
    /// The names of the referenced columns.
    #[serde(default)]
    pub referenced: Vec<String>,
    /// The referenced columns as `definition` lists them.
    #[serde(default)]
    pub referenced_sql: String,
    #[serde(default)]
    pub comment: Option<String>,
    /// Descriptions of the properties that a replacement cannot have.
    #[serde(default)]
    pub unsupported: Vec<String>,
}

/// A foreign key that references the described table.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
pub struct Reference {
    /// The referencing table.
    pub table: String,
    pub constraint: String,
    /// The attribute numbers of the referenced columns.
    pub columns: Vec<i32>,
    /// The schema of the referencing table.
    #[serde(default)]
    pub schema: String,
    /// The bare name of the referencing table.
    #[serde(default)]
    pub name: String,
    /// The names of the referencing columns, in the order of `columns`.
    #[serde(default)]
    pub referencing: Vec<String>,
    /// The unique index to which the foreign key is bound.
    #[serde(default)]
    pub index: String,
}

/// An object that depends on a column and cannot be moved to the column's replacement: a view, policy, trigger,
/// function or statistics object.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
pub struct Dependent {
    /// The column's attribute number.
    pub column: i32,
    /// The server's description of the object.
    pub what: String,
    /// Set, together with `view`, if the object is a view.
    pub view_schema: Option<String>,
    pub view: Option<String>,
    /// Set if the object is a publication whose column list or row filter uses the column.
    #[serde(default)]
    pub publication: Option<String>,
}

/// An enabled trigger.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
pub struct TriggerFacts {
    pub name: String,
    /// Whether the trigger is inherited from the parent table.
    #[serde(default)]
    pub inherited: bool,
    /// Whether the trigger fires on an update of any column.
    pub at_any_update: bool,
    /// Whether this is a `BEFORE` row trigger on `INSERT` or `UPDATE`. Older agents do not report it.
    #[serde(default)]
    pub before_row_write: bool,
    /// The source text of the trigger function.
    pub source: String,
    /// `pg_trigger.tgenabled`: `O` for an ordinary trigger, `R` for REPLICA, or `A` for ALWAYS.
    #[serde(default)]
    pub enabled: String,
}

/// A schema version created by an expansion.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Version {
    /// The schema that holds the version's views.
    pub version: String,
    pub state: State,
    /// The time when the expansion began, in Unix seconds.
    pub begun_unix: i64,
    /// The time of the last state change, in Unix seconds.
    pub changed_unix: i64,
    /// The time of the last write through the old version, in Unix seconds.
    pub old_written_unix: Option<i64>,
    /// The time of the last write through the new version, in Unix seconds.
    pub new_written_unix: Option<i64>,
    pub expansion: Expansion,
}

impl Version {
    /// Names the state, and the command that continues from it.
    pub(super) fn next_step(&self) -> String {
        let name = &self.version;
        let (advice, option) = match self.state {
            State::Expanding => ("finish its rollout first, or remove it with", " --back"),
            State::Open => ("contract it first with", ""),
            State::Contracting => (
                "some tables are already converted to the new version; continue with",
                "",
            ),
            State::Contracted => ("only its views remain; remove them with", " --drop-views"),
        };
        let state = self.state.name();
        format!("version {name} is {state}: {advice} `pgctl ddl contract{option} --version {name}`")
    }
}

/// The lifecycle state of a version.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum State {
    /// The columns of the new type are being filled for existing rows.
    Expanding,
    /// The old and the new application can run concurrently.
    Open,
    /// Some tables have already been converted to the new version.
    Contracting,
    /// All tables are converted to the new version. The views still exist.
    Contracted,
}

impl State {
    /// Returns the value that is stored in `pgctl.versions`.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            State::Expanding => "expanding",
            State::Open => "open",
            State::Contracting => "contracting",
            State::Contracted => "contracted",
        }
    }
}

impl Facts {
    /// Returns the table that was requested under this name.
    pub(super) fn requested(&self, name: &Name) -> Option<&TableFacts> {
        let written = name.to_string();
        self.tables.iter().find(|table| table.written == written)
    }

    pub(super) fn of(&self, table: &Table) -> Option<&TableFacts> {
        self.tables
            .iter()
            .find(|it| it.schema == table.schema && it.name == table.name)
    }

    /// Returns a table and its partitions.
    pub(super) fn tree_of<'a>(&'a self, table: &'a Table) -> impl Iterator<Item = &'a TableFacts> {
        self.of(table)
            .into_iter()
            .chain(self.partitions_of(&table.schema, &table.name))
    }

    /// Returns the partitions of a table, parents first.
    pub fn partitions_of<'a>(
        &'a self,
        schema: &'a str,
        name: &'a str,
    ) -> impl Iterator<Item = &'a TableFacts> {
        self.tables.iter().filter(move |table| {
            table
                .root
                .as_ref()
                .is_some_and(|root| root.0 == schema && root.1 == name)
        })
    }
}

impl ConstraintFacts {
    /// Returns the definition without NOT VALID.
    pub(super) fn bare_definition(&self) -> &str {
        self.definition.trim_end_matches(" NOT VALID")
    }
}

impl Reference {
    /// Returns the referencing table's name, quoted as by [`Table::sql`].
    pub(super) fn table_sql(&self) -> String {
        format!("{}.{}", quote(&self.schema), quote(&self.name))
    }
}

impl TriggerFacts {
    /// Returns whether the function seems to depend on the number and order of the columns, as in
    /// `INSERT INTO history SELECT NEW.*`. A function argument, as in `to_json(NEW.*)`, does not.
    pub(super) fn expands_row(&self) -> bool {
        let source: String = self.source.to_lowercase().split_whitespace().collect();
        ["select", "values(", ","].iter().any(|before| {
            let rows = ["new", "old", "(new)", "(old)"];
            rows.iter()
                .any(|row| source.contains(&format!("{before}{row}.*")))
        })
    }

    /// Returns whether the function seems to pass a whole row to another function, as in `to_jsonb(NEW)`.
    pub(super) fn passes_row(&self) -> bool {
        let source: String = self.source.to_lowercase().split_whitespace().collect();
        ["(new)", "(old)", "(new.*)", "(old.*)"]
            .iter()
            .any(|row| source.contains(row))
    }

    /// Returns whether the trigger function's source contains this identifier.
    #[must_use]
    pub fn mentions(&self, word: &str) -> bool {
        self.source
            .split(|c| !identifier::is_part(c))
            .any(|found| identifier::truncate(found) == word || identifier::fold(found) == word)
    }
}

impl Dependent {
    /// Returns a description for use in messages.
    #[must_use]
    pub fn describe(&self) -> String {
        match (&self.view_schema, &self.view) {
            (Some(schema), Some(view)) => format!("the view {}.{}", quote(schema), quote(view)),
            _ => match &self.publication {
                Some(name) => format!("the column list or row filter of publication {}", quote(name)),
                None => self.what.clone(),
            },
        }
    }
}

impl TableFacts {
    #[must_use]
    pub fn column(&self, name: &str) -> Option<&ColumnFacts> {
        self.columns.iter().find(|column| column.name == name)
    }

    /// Returns the quoted, schema-qualified name.
    #[must_use]
    pub fn sql(&self) -> String {
        format!("{}.{}", quote(&self.schema), quote(&self.name))
    }

    /// Returns whether this is a partitioned table.
    #[must_use]
    pub fn partitioned(&self) -> bool {
        self.kind == "p"
    }
}
