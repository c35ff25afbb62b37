//! Reads the rows of each tool's version table.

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
                (version, Some(row)) => rows.insert(version, row),
                (version, None) => rows.remove(&version),
            };
        }
        let is_valid =
            self.columns.is_empty() || tool.owns(self) && (tool != Tool::GolangMigrate || rows.len() <= 1);
        is_valid.then_some(rows).ok_or_else(wrong_table)
    }
}

/// Returns the version, without a row if it was reverted. A row that stands for no migration has an empty version.
fn parse_row(tool: Tool, value: &Value) -> Option<(String, Option<Row>)> {
    let text = |column: &str| value[column].as_str().map(str::to_owned);
    let number = |column: &str| value[column].as_i64().map(|it| it.to_string());
    let row = |is_dirty, checksum| {
        Some(Row {
            is_dirty,
            checksum,
            is_baseline: false,
        })
    };
    Some(match tool {
        Tool::GolangMigrate => (number("version")?, row(value["dirty"].as_bool()?, None)),
        // goose creates its table with version 0.
        Tool::Goose if value["version_id"] == 0 || !value["is_applied"].as_bool()? => {
            (number("version_id")?, None)
        }
        Tool::Goose => (number("version_id")?, row(false, None)),
        Tool::Sqlx => (
            number("version")?,
            row(!value["success"].as_bool()?, Some(text("checksum")?)),
        ),
        Tool::Dbmate | Tool::Diesel => (text("version")?, row(false, None)),
        Tool::Prisma if !value["rolled_back_at"].is_null() => (String::new(), None),
        // Prisma's own comparison tolerates other line endings, and Drizzle has none.
        Tool::Prisma => (text("migration_name")?, row(value["finished_at"].is_null(), None)),
        Tool::Drizzle => (number("created_at")?, row(false, None)),
        Tool::Flyway => {
            let version = match text("version") {
                Some(version) => Version::parse(&version)?.to_string(),
                None => text("script")?,
            };
            let kind = text("type").unwrap_or_default();
            let is_baseline = kind.ends_with("BASELINE");
            let is_applied = !["SCHEMA", "DELETE"].contains(&kind.as_str()) && !kind.starts_with("UNDO");
            let row = Row {
                is_dirty: !value["success"].as_bool()?,
                checksum: number("checksum").filter(|_| kind == "SQL"),
                is_baseline,
            };
            (version, is_applied.then_some(row))
        }
        Tool::None => return None,
    })
}
