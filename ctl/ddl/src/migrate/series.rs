//! Determines the state of each file in a migration directory, such as applied, pending or edited.
//!
//! A database has two records of them. The *version table* (`rows`) belongs to the migration tool. The *history*
//! (`entries`) is pgctl's own `pgctl.migrations`, which adds checksums and unfinished files. A *series* is the part of
//! the history that belongs to one version table, or to none.
//!
//! Most tools store a row for each version. golang-migrate stores only the highest one. In Flyway, a *baseline* row
//! stands for all lower versions, and a *repeatable* migration has no version and runs again whenever its file changes.

use super::layout::flyway::Version;
use super::layout::{Directory, Objection};
use super::rows::Row;
use super::{Entry, Error, History, Migration, Tool, VersionTable};
use std::collections::{BTreeMap, BTreeSet};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum State {
    Applied,
    /// Applied by the tool. The history does not have its checksum yet.
    Unrecorded,
    Pending,
    /// Pending, although a later version is applied.
    OutOfOrder,
    /// Pending, although it has run in another series, under another name, or before the version table was dropped.
    Repeated,
    /// Applied with other contents.
    Edited,
    /// Started but not completed.
    Dirty,
    /// Applied, but not in the directory.
    Missing,
}

impl State {
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            State::Applied | State::Unrecorded => "applied",
            State::Pending => "pending",
            State::OutOfOrder => "out-of-order",
            State::Repeated => "repeated",
            State::Edited => "edited",
            State::Dirty => "dirty",
            State::Missing => "missing",
        }
    }

    #[must_use]
    pub fn is_pending(self) -> bool {
        matches!(self, State::Pending | State::OutOfOrder | State::Repeated)
    }
}

/// The state of one version.
#[derive(Debug, Clone)]
pub struct Status {
    pub version: String,
    /// The file's name, if it is known.
    pub file: Option<String>,
    pub state: State,
}

/// The migrations of a directory, with their records in a database.
#[derive(Debug, Clone)]
pub struct Series {
    /// The tool whose version table is maintained.
    pub tool: Tool,
    /// The name of the version table, or `none`.
    pub name: String,
    /// The name in the history.
    pub(super) key: String,
    pub migrations: Vec<Migration>,
    /// Whether the tool's version table has yet to be created.
    pub lacks_table: bool,
    pub(super) history: History,
    /// The entries of this series, by version.
    entries: BTreeMap<String, Entry>,
    /// The rows of the version table, by version.
    pub(super) rows: BTreeMap<String, Row>,
    /// The directory's files that are no migrations. An earlier release may have recorded some.
    other_files: BTreeSet<String>,
}

/// The latest migration that has run. A pending file that precedes it is out of order.
struct LatestRun {
    /// The position in the directory of the last file that has run.
    position: Option<usize>,
    /// The version below which a pending file is out of order, regardless of its position in the directory.
    version: Option<i64>,
}

impl LatestRun {
    fn is_after(&self, position: usize, migration: &Migration) -> bool {
        let has_later_position = self.position.is_some_and(|latest| position < latest);
        let has_higher_version = match (number(&migration.version), self.version) {
            (Some(version), Some(latest)) => version < latest,
            _ => false,
        };
        has_later_position || has_higher_version
    }
}

/// Returns the version as a number, if it is one. In comparisons, `None` is lower than every number.
pub(super) fn number(version: &str) -> Option<i64> {
    version.parse().ok()
}

/// Returns whether the user's `word` is the migration's version, file name, directory name or number.
fn is_named_by(Migration { version, file, .. }: &Migration, word: &str) -> bool {
    let directory = file.name.split('/').next().unwrap_or_default();
    let digits = file
        .name
        .split(|c: char| !c.is_ascii_digit())
        .next()
        .unwrap_or_default();
    let is_same_number = number(word).is_some_and(|wanted| number(digits) == Some(wanted));
    let is_same_flyway_version = Version::parse(word.strip_prefix('V').unwrap_or(word))
        .is_some_and(|wanted| Version::of_file(&file.name) == Some(wanted));
    word == version || word == file.name || word == directory || is_same_number || is_same_flyway_version
}

impl Series {
    /// Without a `table`, only the history records the files. `schema` is the one that the files change, unless that is
    /// the rollout role's default.
    ///
    /// # Errors
    /// Fails if the table is unreadable or belongs to another tool.
    pub fn new(
        directory: &Directory,
        table: Option<&VersionTable>,
        history: History,
        schema: Option<&str>,
    ) -> Result<Series, Error> {
        let tool = table.map_or(Tool::None, |_| directory.tool);
        let name = table.map_or(Tool::None.name(), |table| &table.name).to_owned();
        let key = History::series_name(&name, schema);
        let mut migrations = directory.migrations.clone();
        // The history alone identifies a migration by its file name.
        if tool == Tool::None {
            for migration in &mut migrations {
                migration.version.clone_from(&migration.file.name);
            }
        }
        let entries = history.files.iter().filter(|entry| entry.series == key);
        Ok(Series {
            tool,
            name,
            migrations,
            lacks_table: table.is_some_and(|table| table.columns.is_empty()),
            rows: table
                .map(|table| table.versions(tool))
                .transpose()?
                .unwrap_or_default(),
            entries: entries
                .map(|entry| (entry.version.clone(), entry.clone()))
                .collect(),
            other_files: directory.other_files().map(str::to_owned).collect(),
            key,
            history,
        })
    }

    /// Returns the names of the files that the directory's tool has run, according to `table`.
    ///
    /// # Errors
    /// Fails if the table is unreadable.
    pub fn run_by_tool(directory: &Directory, table: &VersionTable) -> Result<BTreeSet<String>, Error> {
        if !directory.tool.owns(table) {
            return Ok(BTreeSet::new());
        }
        let series = Series::new(directory, Some(table), History::default(), None)?;
        Ok(series
            .select(|state| !state.is_pending())
            .iter()
            .map(|it| it.file.name.clone())
            .collect())
    }

    /// Fails if running the pending files would not have the result that it has with their tool.
    ///
    /// # Errors
    /// Names the first such file.
    pub fn check_supported(&self, directory: &Directory) -> Result<(), Error> {
        let pending = BTreeSet::from_iter(
            self.select(State::is_pending)
                .into_iter()
                .map(|it| it.file.name.as_str()),
        );
        let recorded = BTreeSet::from_iter(self.entries().map(|entry| entry.file.as_str()));
        directory.check(|name| pending.contains(name), &recorded, self.is_new())?;
        // pgctl cannot run a repeatable migration, so none may be due. Its row has the file's name as its version.
        let is_current = |it: &&Migration| {
            let row = self.rows.get(&it.file.name);
            recorded.contains(it.file.name.as_str())
                || row.is_some_and(|row| row.checksum == it.file.tool_checksum)
        };
        match directory.repeatable.iter().find(|it| !is_current(it)) {
            Some(due) => Err(Error::Unsupported(due.file.name.clone(), Objection::Repeatable)),
            None => Ok(()),
        }
    }

    /// Returns whether this series has run a file, and no other series one of the same name.
    #[must_use]
    pub fn is_only_user_of_its_files(&self) -> bool {
        let mut others = self.history.files.iter().filter(|entry| entry.series != self.key);
        !self.entries.is_empty() && !others.any(|other| self.entries().any(|own| own.file == other.file))
    }

    /// Returns whether pgctl has recorded a file of this series.
    #[must_use]
    pub fn has_history(&self) -> bool {
        self.entries().next().is_some()
    }

    /// Returns whether the database has no record of this series.
    #[must_use]
    pub fn is_new(&self) -> bool {
        self.rows.is_empty() && !self.has_history()
    }

    /// Returns the state of each migration, in order, followed by the recorded versions that have no file.
    #[must_use]
    pub fn statuses(&self) -> Vec<Status> {
        let absent = self.absent_statuses();
        let latest = self.latest_run(&absent);
        let mut statuses = Vec::new();
        for (position, migration) in self.migrations.iter().enumerate() {
            let state = match self.recorded_state(&migration.version) {
                State::Applied => self.compare_checksum(migration),
                State::Pending if self.has_run_before(migration, &absent) => State::Repeated,
                State::Pending if latest.is_after(position, migration) => State::OutOfOrder,
                state => state,
            };
            statuses.push(Status {
                version: migration.version.clone(),
                file: Some(migration.file.name.clone()),
                state,
            });
        }
        statuses.extend(absent);
        statuses
    }

    /// Returns the states of the recorded versions that have no file.
    fn absent_statuses(&self) -> Vec<Status> {
        let present: BTreeSet<&String> = self
            .migrations
            .iter()
            .map(|migration| &migration.version)
            .collect();
        let recorded: BTreeSet<&String> = self
            .rows
            .keys()
            .chain(self.entries().map(|entry| &entry.version))
            .collect();
        recorded
            .difference(&present)
            .filter_map(|version| self.absent_status(version))
            .collect()
    }

    /// Finds the latest migration that has run. `absent` has the recorded versions without a file.
    fn latest_run(&self, absent: &[Status]) -> LatestRun {
        let has_run = |migration: &Migration| self.recorded_state(&migration.version) != State::Pending;
        let mut versions = Vec::from_iter(absent.iter().map(|status| &status.version));
        // Drizzle skips a file whose time precedes that of any applied one.
        if self.tool == Tool::Drizzle {
            versions.extend(self.rows.keys());
        }
        LatestRun {
            position: self.migrations.iter().rposition(has_run),
            version: versions.into_iter().filter_map(|version| number(version)).max(),
        }
    }

    /// Returns the migrations whose state satisfies `wanted`, in order.
    pub fn select(&self, wanted: impl Fn(State) -> bool) -> Vec<&Migration> {
        let all = self.migrations.iter().zip(self.statuses());
        all.filter_map(|(migration, status)| wanted(status.state).then_some(migration))
            .collect()
    }

    /// Returns the position of the only migration with this file name, directory name, version or number.
    #[must_use]
    pub fn position(&self, word: &str) -> Option<usize> {
        let mut matches = self
            .migrations
            .iter()
            .enumerate()
            .filter(|(_, migration)| is_named_by(migration, word));
        let (at, _) = matches.next()?;
        matches.next().is_none().then_some(at)
    }

    fn entries(&self) -> impl Iterator<Item = &Entry> {
        self.entries.values()
    }

    fn entry(&self, version: &str) -> Option<&Entry> {
        self.entries.get(version)
    }

    /// Returns `Applied`, `Dirty` or `Pending`. The version table takes precedence over the history. If that table
    /// lacks a version that the history has as complete, the tool may have reverted it.
    fn recorded_state(&self, version: &str) -> State {
        match (self.rows.get(version), self.entry(version)) {
            (Some(row), _) if row.is_dirty => State::Dirty,
            (Some(_), _) => State::Applied,
            (None, Some(entry)) if !entry.complete => State::Dirty,
            (None, Some(_)) if self.tool == Tool::None => State::Applied,
            (None, _) if self.is_implied(version) => State::Applied,
            (None, _) => State::Pending,
        }
    }

    /// Returns whether a version without a row of its own counts as applied.
    fn is_implied(&self, version: &str) -> bool {
        match self.tool {
            Tool::Flyway => self.is_below_baseline(version),
            Tool::GolangMigrate => self.is_implied_by_highest(version),
            _ => false,
        }
    }

    /// golang-migrate stores only the highest version, which implies the lower ones. The exception is a gap in the
    /// history: that file did not exist when pgctl recorded a later one.
    fn is_implied_by_highest(&self, version: &str) -> bool {
        let own = number(version);
        let highest = self.rows.keys().next().and_then(|highest| number(highest));
        let is_later = |entry: &Entry| own < number(&entry.version) && number(&entry.version) <= highest;
        let is_gap = self.entry(version).is_none() && self.entries().any(is_later);
        own < highest && !is_gap
    }

    /// Returns whether the version is at or below one of Flyway's baselines.
    pub(super) fn is_below_baseline(&self, version: &str) -> bool {
        let mut baselines = self.rows.iter().filter(|(_, row)| row.is_baseline);
        baselines.any(|(baseline, _)| Version::parse(version) <= Version::parse(baseline))
    }

    /// Returns the state of a recorded version that has no migration file, or `None` if it is not worth reporting.
    fn absent_status(&self, version: &str) -> Option<Status> {
        let name = self.entry(version).map_or(version, |entry| &entry.file);
        let state = match self.recorded_state(version) {
            // The tool has reverted the version.
            State::Pending => return None,
            // The file exists, but is not a versioned migration.
            State::Applied if self.other_files.contains(name) => return None,
            // A baseline needs no file.
            State::Applied if self.rows.get(version).is_some_and(|row| row.is_baseline) => return None,
            State::Applied => State::Missing,
            state => state,
        };
        let file = self.entry(version).map(|entry| entry.file.clone());
        Some(Status {
            version: version.to_owned(),
            file,
            state,
        })
    }

    /// Returns `Applied`, `Edited` or `Unrecorded` for a file that has run. The tool's checksum decides whether it was
    /// edited. If the tool stores none, the history's does.
    fn compare_checksum(&self, Migration { version, file, .. }: &Migration) -> State {
        let by_tool = self.rows.get(version).and_then(|row| row.checksum.as_ref());
        let entry = self.entry(version).filter(|entry| entry.complete);
        let is_edited = match by_tool {
            Some(checksum) => Some(checksum) != file.tool_checksum.as_ref(),
            None => entry.is_some_and(|entry| entry.checksum != file.checksum),
        };
        if is_edited {
            State::Edited
        } else if entry.is_some_and(|entry| entry.checksum == file.checksum) {
            State::Applied
        } else {
            State::Unrecorded
        }
    }

    /// Returns whether a pending file has already run: see [`State::Repeated`].
    fn has_run_before(&self, Migration { version, file, .. }: &Migration, absent: &[Status]) -> bool {
        // If the table exists without the version, the tool has reverted the file.
        if self.entry(version).is_some() {
            return self.lacks_table;
        }
        self.history.files.iter().any(|entry| {
            if entry.series == self.key {
                // The file was renamed: a file with the same contents has run, and no longer exists.
                entry.checksum == file.checksum && absent.iter().any(|status| status.version == entry.version)
            } else {
                // Another series has run a file of this name in the same schema.
                entry.file == file.name && entry.is_in_schema_of(&self.key)
            }
        })
    }
}
