//! Reads a *version table*: the table in which a migration tool, such as Flyway or goose, records the files that it has
//! applied. Each tool has its own columns. A version is *dirty* if its file was started but not completed.

use super::layout::flyway::Version;
use super::{Error, Tool};
use serde_json::Value;
use std::collections::BTreeMap;

/// A version table as the rollout role sees it.
#[derive(Debug, Clone, Default)]
pub struct VersionTable {
    /// The schema-qualified SQL name.
    pub name: String,
    /// Empty if the table does not exist.
    pub columns: Vec<String>,
    /// A JSON array, if the table is readable.
    pub rows: Option<String>,
}

/// A version in a version table.
#[derive(Debug, Clone, Default)]
pub(super) struct Row {
    pub is_dirty: bool,
    pub checksum: Option<String>,
    /// Whether it stands for all lower versions too.
    pub is_baseline: bool,
}

impl VersionTable {
    /// Returns the name of the table's schema, without quotes.
    #[must_use]
    pub fn schema(&self) -> String {
        super::tool::split_name(&self.name).0
    }

    pub(super) fn values(&self) -> Result<Vec<Value>, Error> {
        if self.columns.is_empty() {
            return Ok(Vec::new());
        }
        let values = self
            .rows
            .as_ref()
            .and_then(|json| serde_json::from_str(json).ok());
        values.ok_or_else(|| Error::UnreadableTable(self.name.clone()))
    }

    /// Returns the applied and dirty versions. Flyway's repeatable migrations have their file's name instead.
    pub(super) fn versions(&self, tool: Tool) -> Result<BTreeMap<String, Row>, Error> {
        let mut values = self.values()?;
        // Some tools add a row when they revert a file. The last row of a version counts.
        values.sort_by_key(|value| (value["id"].as_i64(), value["installed_rank"].as_i64()));
        let wrong_table = || Error::WrongTable(self.name.clone(), tool);
        let mut rows = BTreeMap::new();
        for value in &values {
            match parse_row(tool, value).ok_or_else(wrong_table)? {
                RowEffect::Record(version, row) => rows.insert(version, row),
                RowEffect::Remove(version) => rows.remove(&version),
            };
        }
        let exists = !self.columns.is_empty();
        // golang-migrate stores only its highest version.
        let has_extra_rows = tool == Tool::GolangMigrate && rows.len() > 1;
        if exists && (!tool.owns(self) || has_extra_rows) {
            return Err(wrong_table());
        }
        Ok(rows)
    }
}

/// What one row of the table states about a version.
enum RowEffect {
    /// The version is applied or dirty.
    Record(String, Row),
    /// The version was reverted, or the row stands for no migration.
    Remove(String),
}

/// Returns `None` if the row lacks the columns of `tool`.
fn parse_row(tool: Tool, value: &Value) -> Option<RowEffect> {
    let applied = |version: String| RowEffect::Record(version, Row::default());
    Some(match tool {
        Tool::GolangMigrate => {
            let row = Row {
                is_dirty: value["dirty"].as_bool()?,
                ..Row::default()
            };
            RowEffect::Record(number(value, "version")?, row)
        }
        // goose creates its table with version 0.
        Tool::Goose if value["version_id"] == 0 || !value["is_applied"].as_bool()? => {
            RowEffect::Remove(number(value, "version_id")?)
        }
        Tool::Goose => applied(number(value, "version_id")?),
        Tool::Sqlx => {
            let row = Row {
                is_dirty: !value["success"].as_bool()?,
                checksum: Some(text(value, "checksum")?),
                is_baseline: false,
            };
            RowEffect::Record(number(value, "version")?, row)
        }
        Tool::Dbmate | Tool::Diesel => applied(text(value, "version")?),
        // An attempt that was rolled back affects no version.
        Tool::Prisma if !value["rolled_back_at"].is_null() => RowEffect::Remove(String::new()),
        // The checksum is omitted, because Prisma's own comparison tolerates other line endings, and Drizzle has none.
        Tool::Prisma => {
            let row = Row {
                is_dirty: value["finished_at"].is_null(),
                ..Row::default()
            };
            RowEffect::Record(text(value, "migration_name")?, row)
        }
        Tool::Drizzle => applied(number(value, "created_at")?),
        Tool::Flyway => parse_flyway_row(value)?,
        Tool::None => return None,
    })
}

fn parse_flyway_row(value: &Value) -> Option<RowEffect> {
    let version = match text(value, "version") {
        Some(version) => Version::parse(&version)?.to_string(),
        None => text(value, "script")?,
    };
    let is_dirty = !value["success"].as_bool()?;
    let kind = text(value, "type").unwrap_or_default();
    if kind == "SCHEMA" || kind == "DELETE" || kind.starts_with("UNDO") {
        return Some(RowEffect::Remove(version));
    }
    let row = Row {
        is_dirty,
        checksum: number(value, "checksum").filter(|_| kind == "SQL"),
        is_baseline: kind.ends_with("BASELINE"),
    };
    Some(RowEffect::Record(version, row))
}

fn text(row: &Value, column: &str) -> Option<String> {
    row[column].as_str().map(str::to_owned)
}

/// Returns the value of an integer column as text.
fn number(row: &Value, column: &str) -> Option<String> {
    row[column].as_i64().map(|number| number.to_string())
}
