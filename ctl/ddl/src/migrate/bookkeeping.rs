//! Generates the SQL that records which migration files have run.
//!
//! There are two records. The *version table* belongs to the directory's migration tool, and is written as that tool
//! would write it. The *history* is pgctl's own `pgctl.migrations`. A `Series` is a directory's migrations together
//! with both records. A migration is *dirty* from its first step to its last, unless it runs as one transaction.
//!
//! A *rollout* runs the files in steps, each of which commits separately. `self.rows` holds the rows of the version
//! table as they were at planning, and `self.name` is that table's SQL name. The tool itself may run meanwhile, so the
//! SQL first checks that the records are still as planned.

use super::series::number;
use super::{Entry, Error, File, History, Migration, Series, Tool, VersionTable};
use pg_quote::literal;

/// The error message of a rollout that was planned from records that have since changed.
pub const CONCURRENT_CHANGE: &str = "the recorded migrations changed concurrently";

/// The step that precedes a file's own steps.
#[derive(Debug)]
pub struct Start {
    pub sql: Vec<String>,
    pub undo: Vec<String>,
}

/// What a record states about a migration.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Progress {
    Dirty,
    Complete,
}

/// Returns a statement that raises `CONCURRENT_CHANGE` if the SQL `condition` is true.
fn fail_if(condition: &str) -> String {
    let body = format!("BEGIN IF {condition} THEN RAISE '{CONCURRENT_CHANGE}'; END IF; END");
    format!("/* migration bookkeeping */ DO {}", literal(&body))
}

impl History {
    /// Returns a statement that fails if the history has changed since it was read.
    #[must_use]
    pub fn guard_sql(&self) -> String {
        fail_if(&format!(
            "pgctl.migration_history() ->> 'revision' <> {}",
            literal(&self.revision)
        ))
    }
}

impl VersionTable {
    /// Returns a statement that fails if the table's tool has run a file since the table was read.
    ///
    /// # Errors
    /// Fails if the table is unreadable.
    pub fn guard_sql(&self) -> Result<String, Error> {
        let (table, row_count) = (&self.name, self.values()?.len());
        // A table without columns did not exist when it was read.
        let has_changed = if self.columns.is_empty() {
            format!("to_regclass({}) IS NOT NULL", literal(table))
        } else if self.rows.is_some() && row_count > 0 {
            format!("(SELECT count(*) FROM {table}) <> {row_count}")
        } else {
            format!("EXISTS (SELECT FROM {table})")
        };
        Ok(fail_if(&has_changed))
    }
}

fn tool_checksum(file: &File) -> &str {
    file.tool_checksum.as_deref().unwrap_or_default()
}

impl Series {
    /// Returns the step that checks that `migration` is still pending. Unless the file runs as one transaction, the step
    /// also marks it as dirty.
    #[must_use]
    pub fn start(&self, migration: &Migration, is_atomic: bool) -> Start {
        let mut sql = self.prepare();
        sql.extend(self.fail_if_applied(migration));
        if is_atomic {
            return Start {
                sql,
                undo: Vec::new(),
            };
        }
        sql.extend(self.write_version(migration, Progress::Dirty));
        sql.push(Entry::store_sql(&[self.new_entry(migration, Progress::Dirty)]));
        Start {
            sql,
            undo: self.mark_pending(migration),
        }
    }

    /// Returns the statements that commit with the last step of `migration`.
    #[must_use]
    pub fn finish(&self, migration: &Migration) -> Vec<String> {
        self.fail_if_applied(migration)
            .into_iter()
            .chain(self.mark_applied(&[migration]))
            .collect()
    }

    /// Returns the statements that check that the records are unchanged, and create the version table if necessary.
    #[must_use]
    pub fn prepare(&self) -> Vec<String> {
        let mut sql = vec![self.history.guard_sql()];
        if self.lacks_table {
            sql.extend(self.create_version_table());
        } else if self.tool == Tool::GolangMigrate {
            sql.push(self.fail_if_golang_migrate_row_changed());
        }
        sql
    }

    fn create_version_table(&self) -> Vec<String> {
        let Some(columns) = version_table_columns(self.tool) else {
            return Vec::new();
        };
        let table = &self.name;
        let mut sql = vec![fail_if(&format!("to_regclass({}) IS NOT NULL", literal(table)))];
        // Drizzle keeps its table in a schema of its own.
        if self.tool == Tool::Drizzle {
            sql.push(create_schema_of(table));
        }
        sql.push(format!("CREATE TABLE {table} ({columns})"));
        // goose starts its table with version 0.
        if self.tool == Tool::Goose {
            sql.push(format!(
                "INSERT INTO {table} (version_id, is_applied) VALUES (0, true)"
            ));
        }
        sql
    }

    /// golang-migrate keeps at most one row, with its highest version. This compares that row as text.
    fn fail_if_golang_migrate_row_changed(&self) -> String {
        let table = &self.name;
        let seen = match self.rows.first_key_value() {
            Some((version, row)) => format!("{version} {}", row.is_dirty),
            None => String::new(),
        };
        fail_if(&format!(
            "coalesce((SELECT version || ' ' || dirty FROM {table}), '') <> '{seen}'"
        ))
    }

    /// Returns the statements that record `migrations` as applied with their present contents.
    #[must_use]
    pub fn mark_applied(&self, migrations: &[&Migration]) -> Vec<String> {
        let entries: Vec<Entry> = migrations
            .iter()
            .map(|migration| self.new_entry(migration, Progress::Complete))
            .collect();
        let versions = migrations
            .iter()
            .flat_map(|migration| self.write_version(migration, Progress::Complete));
        versions.chain([Entry::store_sql(&entries)]).collect()
    }

    /// Returns the statements that make a dirty migration pending again.
    #[must_use]
    pub fn mark_pending(&self, migration: &Migration) -> Vec<String> {
        let (table, version) = (&self.name, &migration.version);
        let mut sql = vec![self.new_entry(migration, Progress::Dirty).remove_sql()];
        match self.tool {
            Tool::Sqlx => sql.push(format!(
                "DELETE FROM {table} WHERE version = {version} AND NOT success"
            )),
            Tool::Flyway => sql.push(format!(
                "DELETE FROM {table} WHERE script = {} AND NOT success",
                literal(&migration.file.name)
            )),
            Tool::Prisma => sql.push(format!(
                "UPDATE {table} SET rolled_back_at = now() WHERE {}",
                unfinished_in_prisma(version)
            )),
            Tool::GolangMigrate => {
                let change = match self.last_applied_before(version) {
                    Some(previous) => format!("UPDATE {table} SET version = {previous}, dirty = false"),
                    None => format!("DELETE FROM {table}"),
                };
                sql.push(format!("{change} WHERE version = {version} AND dirty"));
            }
            Tool::Goose | Tool::Dbmate | Tool::Diesel | Tool::Drizzle | Tool::None => {}
        }
        sql
    }

    fn last_applied_before(&self, version: &str) -> Option<i64> {
        let version = number(version)?;
        self.statuses()
            .into_iter()
            .filter(|status| !status.state.is_pending())
            .filter_map(|status| number(&status.version))
            .filter(|other| *other < version)
            .max()
    }

    fn new_entry(&self, Migration { version, file, .. }: &Migration, progress: Progress) -> Entry {
        Entry {
            series: self.key.clone(),
            version: version.clone(),
            file: file.name.clone(),
            checksum: file.checksum.clone(),
            complete: progress == Progress::Complete,
        }
    }

    /// Returns whether golang-migrate's only row has a higher version, which must stay.
    fn is_superseded(&self, version: &str) -> bool {
        self.rows.keys().any(|highest| number(highest) > number(version))
    }

    /// Guards against the tool itself having run the file in the meantime.
    fn fail_if_applied(&self, Migration { version, file, .. }: &Migration) -> Option<String> {
        let table = &self.name;
        let condition = match self.tool {
            Tool::None => return None,
            Tool::GolangMigrate if self.is_superseded(version) => return None,
            Tool::GolangMigrate => format!("version > {version} OR version = {version} AND NOT dirty"),
            Tool::Goose => {
                format!("is_applied AND id = (SELECT max(id) FROM {table} WHERE version_id = {version})")
            }
            Tool::Sqlx => format!("version = {version} AND success"),
            Tool::Dbmate | Tool::Diesel => format!("version = {}", literal(version)),
            Tool::Flyway => {
                let last = format!(
                    "SELECT max(installed_rank) FROM {table} WHERE version = {}",
                    literal(&FlywayName::of(file).version)
                );
                format!("success AND type IN ('SQL', 'SQL_BASELINE') AND installed_rank = ({last})")
            }
            Tool::Prisma => format!(
                "migration_name = {} AND finished_at IS NOT NULL AND rolled_back_at IS NULL",
                literal(version)
            ),
            Tool::Drizzle => format!("created_at = {version}"),
        };
        Some(fail_if(&format!(
            "EXISTS (SELECT FROM {table} WHERE {condition})"
        )))
    }

    /// Returns the statements that record `progress` in the version table, as the tool would.
    fn write_version(&self, Migration { version, file, .. }: &Migration, progress: Progress) -> Vec<String> {
        let is_dirty = progress == Progress::Dirty;
        let table = &self.name;
        match self.tool {
            Tool::None => Vec::new(),
            Tool::GolangMigrate if self.is_superseded(version) => Vec::new(),
            Tool::GolangMigrate => vec![
                format!("DELETE FROM {table}"),
                format!("INSERT INTO {table} (version, dirty) VALUES ({version}, {is_dirty})"),
            ],
            // These tools have no dirty flag.
            Tool::Goose | Tool::Dbmate | Tool::Diesel | Tool::Drizzle
                if is_dirty || self.rows.contains_key(version) =>
            {
                Vec::new()
            }
            Tool::Goose => vec![format!(
                "INSERT INTO {table} (version_id, is_applied) VALUES ({version}, true)"
            )],
            Tool::Dbmate | Tool::Diesel => vec![format!(
                "INSERT INTO {table} (version) VALUES ({})",
                literal(version)
            )],
            Tool::Drizzle => vec![format!(
                "INSERT INTO {table} (hash, created_at) VALUES ('{}', {version})",
                tool_checksum(file)
            )],
            Tool::Prisma => self.write_prisma_version(version, file, progress),
            Tool::Flyway => self.write_flyway_version(version, file, progress),
            Tool::Sqlx => vec![self.write_sqlx_version(version, file, progress)],
        }
    }

    fn write_prisma_version(&self, version: &str, file: &File, progress: Progress) -> Vec<String> {
        if self.rows.get(version).is_some_and(|row| !row.is_dirty) {
            return Vec::new();
        }
        let table = &self.name;
        let finished_at_and_steps = match progress {
            Progress::Dirty => "NULL, 0",
            Progress::Complete => "clock_timestamp(), 1",
        };
        vec![
            format!("DELETE FROM {table} WHERE {}", unfinished_in_prisma(version)),
            format!(
                "INSERT INTO {table} (id, checksum, migration_name, finished_at, applied_steps_count) \
                 VALUES (gen_random_uuid(), '{}', {}, {finished_at_and_steps})",
                tool_checksum(file),
                literal(version)
            ),
        ]
    }

    fn write_sqlx_version(&self, version: &str, file: &File, progress: Progress) -> String {
        let (table, success) = (&self.name, progress == Progress::Complete);
        let (_, title) = file.name.split_once('_').unwrap_or_default();
        let description = title
            .trim_end_matches(".sql")
            .trim_end_matches(".up")
            .replace('_', " ");
        // sqlx uses -1 for an execution time that was not measured.
        format!(
            "INSERT INTO {table} (version, description, success, checksum, execution_time) \
             VALUES ({version}, {}, {success}, {}, -1) \
             ON CONFLICT (version) DO UPDATE SET success = excluded.success, checksum = excluded.checksum",
            literal(&description),
            literal(tool_checksum(file))
        )
    }

    fn write_flyway_version(&self, version: &str, file: &File, progress: Progress) -> Vec<String> {
        let (table, script, checksum) = (&self.name, literal(&file.name), tool_checksum(file));
        let FlywayName {
            version: stored_version,
            description,
        } = FlywayName::of(file);
        let stored_version = literal(&stored_version);
        match self.rows.get(version) {
            // The row of a failed attempt is replaced below.
            Some(row) if row.is_dirty => {}
            // The version is already applied, so only its checksum may have to change.
            Some(_) => {
                return vec![format!(
                    "UPDATE {table} SET checksum = {checksum} WHERE version = {stored_version} AND type = 'SQL'"
                )];
            }
            // A baseline row stands for all lower versions.
            None if self.is_below_baseline(version) => return Vec::new(),
            None => {}
        }
        // Baseline migrations have names such as `B1__name.sql`.
        let is_baseline = file
            .name
            .rsplit('/')
            .next()
            .is_some_and(|name| name.starts_with('B'));
        vec![
            format!("DELETE FROM {table} WHERE version = {stored_version} AND NOT success"),
            format!(
                "INSERT INTO {table} (installed_rank, version, description, type, script, checksum, installed_by, execution_time, \
                 success) SELECT coalesce(max(installed_rank), 0) + 1, {stored_version}, left({}, 200), '{}', \
                 {script}, {checksum}, current_user, 0, {} FROM {table}",
                literal(&description),
                if is_baseline { "SQL_BASELINE" } else { "SQL" },
                progress == Progress::Complete
            ),
        ]
    }
}

fn version_table_columns(tool: Tool) -> Option<&'static str> {
    let columns = match tool {
        Tool::GolangMigrate => "version bigint PRIMARY KEY, dirty boolean NOT NULL",
        Tool::Goose => {
            "id integer GENERATED BY DEFAULT AS IDENTITY PRIMARY KEY, version_id bigint NOT NULL, \
             is_applied boolean NOT NULL, tstamp timestamp NOT NULL DEFAULT now()"
        }
        Tool::Sqlx => {
            "version bigint PRIMARY KEY, description text NOT NULL, installed_on timestamptz NOT NULL DEFAULT now(), \
             success boolean NOT NULL, checksum bytea NOT NULL, execution_time bigint NOT NULL"
        }
        Tool::Dbmate => "version varchar PRIMARY KEY",
        Tool::Flyway => {
            "installed_rank integer PRIMARY KEY, version varchar(50), description varchar(200) NOT NULL, \
             type varchar(20) NOT NULL, script varchar(1000) NOT NULL, checksum integer, installed_by varchar(100) NOT NULL, \
             installed_on timestamp NOT NULL DEFAULT now(), execution_time integer NOT NULL, success boolean NOT NULL"
        }
        Tool::Prisma => {
            "id varchar(36) PRIMARY KEY, checksum varchar(64) NOT NULL, finished_at timestamptz, \
             migration_name varchar(255) NOT NULL, logs text, rolled_back_at timestamptz, \
             started_at timestamptz NOT NULL DEFAULT now(), applied_steps_count integer NOT NULL DEFAULT 0"
        }
        Tool::Diesel => {
            "version varchar(50) PRIMARY KEY, run_on timestamp NOT NULL DEFAULT CURRENT_TIMESTAMP"
        }
        Tool::Drizzle => "id serial PRIMARY KEY, hash text NOT NULL, created_at bigint",
        Tool::None => return None,
    };
    Some(columns)
}

/// Returns the statement that creates the schema of `table` if it is missing.
fn create_schema_of(table: &str) -> String {
    let (schema, _) = super::tool::split_name(table);
    let schema = pg_quote::identifier(&schema);
    let create = format!(
        "BEGIN IF to_regnamespace({}) IS NULL THEN CREATE SCHEMA {schema}; END IF; END",
        literal(&schema)
    );
    format!("DO {}", literal(&create))
}

fn unfinished_in_prisma(name: &str) -> String {
    format!(
        "migration_name = {} AND finished_at IS NULL AND rolled_back_at IS NULL",
        literal(name)
    )
}

/// The version and the description as Flyway stores them: `1.2` and `add users` for `V1_2__add_users.sql`.
struct FlywayName {
    version: String,
    description: String,
}

impl FlywayName {
    fn of(file: &File) -> FlywayName {
        let name = file.name.rsplit('/').next().unwrap_or_default();
        // Remove the extension and the prefix letter.
        let stem = name
            .rsplit_once('.')
            .and_then(|(stem, _)| stem.get(1..))
            .unwrap_or_default();
        let (version, description) = stem.split_once("__").unwrap_or((stem, ""));
        FlywayName {
            version: version.replace('_', "."),
            description: description.replace('_', " "),
        }
    }
}
