//! The *history*: `pgctl.migrations`, pgctl's own record of the migration files that have run in a database. This
//! module parses it, and generates the statements that change it.
//!
//! A *series* is the set of entries that belong to one migration tool's version table, or to none.

use super::Error;
use pg_quote::literal;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

/// The files that pgctl has recorded in a database.
#[derive(Debug, Clone, Default, Deserialize)]
pub struct History {
    /// Changes with every write.
    pub revision: String,
    pub files: Vec<Entry>,
}

/// One recorded file. Its key is the series and the version.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Entry {
    /// The name of the version table, `none`, or `apply` for the directories of `pgctl ddl apply`.
    pub series: String,
    pub version: String,
    pub file: String,
    pub checksum: String,
    /// False from the first to the last step of a file that has several.
    pub complete: bool,
}

/// Separates a series' name from the schema that `--search-path` has selected for it.
const IN_SCHEMA: &str = " in schema ";

impl History {
    /// Returns the name of a series whose files change `schema`. `None` is the rollout role's default.
    #[must_use]
    pub fn series_name(name: &str, schema: Option<&str>) -> String {
        schema.map_or(name.to_owned(), |schema| format!("{name}{IN_SCHEMA}{schema}"))
    }

    /// Parses the history. `None` means that the database has none yet.
    ///
    /// # Errors
    /// Fails if the JSON is invalid.
    pub fn parse(json: Option<&str>) -> Result<History, Error> {
        let parsed = json.map_or_else(|| Ok(History::default()), serde_json::from_str);
        parsed.map_err(|error| Error::InvalidHistory(error.to_string()))
    }
}

impl Entry {
    /// Returns whether the file has changed the same schema as those of `series`.
    #[must_use]
    pub fn is_in_schema_of(&self, series: &str) -> bool {
        schema_of(&self.series) == schema_of(series)
    }

    /// Returns the statement that adds or replaces the entries.
    #[must_use]
    pub fn store_sql(entries: &[Entry]) -> String {
        change_sql(&json!(entries))
    }

    /// Returns the statement that removes the entry.
    #[must_use]
    pub fn remove_sql(&self) -> String {
        change_sql(&json!([{ "series": self.series, "version": self.version }]))
    }
}

/// Returns the schema in a name that [`History::series_name`] has built.
fn schema_of(series: &str) -> Option<&str> {
    let (_name, schema) = series.split_once(IN_SCHEMA)?;
    Some(schema)
}

fn change_sql(changes: &Value) -> String {
    format!(
        "SELECT pgctl.record_migrations({})",
        literal(&changes.to_string())
    )
}
