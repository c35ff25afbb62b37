//! Keeps `pgctl ddl apply` from repeating the files of a directory. Files that are named individually always run.
//!
//! The database has two kinds of records. The *history* is pgctl's table `pgctl.migrations`, whose entries are grouped
//! into named *series*. A *version table* belongs to a migration tool such as Flyway, and `apply` only reads it.
//!
//! [`DirectoryFiles::load`] reads the records, [`pending`] omits the files that have run, and
//! [`DirectoryFiles::with_records`] adds the statements that record the others.

use super::files::Runnable;
use super::planning::Scripts;
use super::records::{self, Records};
use super::search_path::SearchPath;
use crate::failure::Failure;
use crate::output::escape_control;
use crate::session::Session;
use ddl::migrate::layout::Directory;
use ddl::migrate::{Entry, History, Series, Tool, VersionTable, checksum};
use ddl::plan::{Class, Step, append_record};
use proto::rollout::MigrationsRequest;
use std::collections::{BTreeSet, HashMap};
use std::path::{Path, PathBuf};

/// The series of the history in which `apply` records files.
const SERIES: &str = "apply";

/// The files that come from directories, and the database's records.
pub struct DirectoryFiles {
    /// The entry that will record each file, by path.
    entries: HashMap<String, Entry>,
    request: MigrationsRequest,
    pub records: Records,
    series: String,
    /// One element for each directory, in order. It is `None` if the directory's tool has no version table.
    tables: Vec<Option<ToolTable>>,
}

/// A migration tool and its version table.
struct ToolTable {
    tool: Tool,
    table: VersionTable,
}

impl ToolTable {
    fn find(tool: Tool, records: &Records, search_path: Option<&SearchPath>) -> Option<ToolTable> {
        let name = records::default_table(tool, search_path)?;
        let table = records.table(&name)?;
        Some(ToolTable { tool, table })
    }
}

impl DirectoryFiles {
    /// Returns `None` if there is nothing to record, or no way to do so.
    pub async fn load(
        session: &Session,
        scripts: &Scripts,
        runnable: &Runnable,
    ) -> Result<Option<DirectoryFiles>, Failure> {
        if runnable.directories.is_empty() {
            return Ok(None);
        }
        let directories = runnable.directories.iter().map(|(_, it)| it);
        let search_path = scripts.search_path.as_ref();
        let request = MigrationsRequest {
            database: scripts.database.clone(),
            tables: records::tables(directories.clone(), search_path),
            prepare: false,
        };
        let Some(records) = records::read(session, &request).await? else {
            eprintln!(
                "warning: the primary's agent is too old to record files, so every file runs, even if it ran before"
            );
            return Ok(None);
        };
        if let Some(rollout) = records.unfinished_rollout() {
            return Err(records::blocked_by(rollout));
        }
        warn_about_version_tables(&records);
        let series = History::series_name(SERIES, records.other_schema(search_path));
        let mut entries = HashMap::new();
        for (path, text) in &runnable.texts {
            if let Some(entry) = entry(&series, &scripts.paths, path, text) {
                entries.insert(path.clone(), entry);
            }
        }
        let tables = directories
            .map(|it| ToolTable::find(it.tool, &records, search_path))
            .collect();
        Ok(Some(DirectoryFiles {
            entries,
            tables,
            series,
            request,
            records,
        }))
    }

    fn recorded_in_schema(&self) -> impl Iterator<Item = &Entry> {
        let recorded = self.records.history.files.iter();
        recorded.filter(|entry| entry.is_in_schema_of(&self.series))
    }

    /// Returns whether the file has yet to run, and reports an earlier run.
    fn is_pending(&self, path: &str) -> bool {
        let Some(entry) = self.entries.get(path) else {
            return true;
        };
        let earlier: Vec<&Entry> = self
            .recorded_in_schema()
            .filter(|other| other.file == entry.file)
            .collect();
        let path = escape_control(path);
        if earlier
            .iter()
            .any(|other| other.complete && other.checksum == entry.checksum)
        {
            eprintln!("pgctl: {path}: skipped, because it is already applied; use --again to repeat it");
            return false;
        }
        if !earlier.is_empty() {
            eprintln!("warning: {path} runs in full, although a file of this name has run before");
        }
        true
    }

    /// Creates the history if necessary. Returns `steps` with a check that no other client has recorded files since, and
    /// with each file's record in its last step.
    pub async fn with_records(&self, session: &Session, steps: &[Step]) -> Result<Vec<Step>, Failure> {
        let request = MigrationsRequest {
            prepare: true,
            ..self.request.clone()
        };
        let now = records::read(session, &request).await?;
        if let Some(rollout) = now.as_ref().and_then(Records::unfinished_rollout) {
            return Err(records::blocked_by(rollout));
        }
        let is_unchanged = now.is_some_and(|now| now.history.revision == self.records.history.revision);
        if !is_unchanged {
            return Err(Failure::refused(
                "migrations-changed",
                ddl::migrate::CONCURRENT_CHANGE,
            ));
        }
        let mut guarded = with_guards(steps, self.guards()?);
        for ToolTable { tool, table } in self.tables.iter().flatten() {
            records::take_lock_of(*tool, &self.request.database, &table.name, &mut guarded);
        }
        let steps_by_file = guarded.chunk_by(|left, right| left.path == right.path);
        Ok(steps_by_file.flat_map(|file| self.record_file(file)).collect())
    }

    /// Returns the statements that fail if a version table or the history has changed since it was read.
    fn guards(&self) -> Result<Vec<String>, Failure> {
        let mut guards = Vec::new();
        for ToolTable { tool, table } in self.tables.iter().flatten() {
            if tool.owns(table) && table.rows.is_some() {
                guards.push(table.guard_sql()?);
            }
        }
        guards.push(self.records.history.guard_sql());
        Ok(guards)
    }

    /// Returns one file's steps with the statement that records it, in its last step or in an additional one.
    fn record_file(&self, file_steps: &[Step]) -> Vec<Step> {
        let mut steps = file_steps.to_vec();
        let Some((path, entry)) = file_steps
            .first()
            .and_then(|step| self.entries.get_key_value(&step.path))
        else {
            return steps;
        };
        append_record(&mut steps, path, vec![store_sql(entry)]);
        let record_at = steps.len() - 1;
        // The file has a step at that index unless the record got one of its own.
        let mut undo = match file_steps.get(record_at) {
            // The step is irreversible, and stays so.
            Some(shared_step) if shared_step.undo.is_empty() => return steps,
            Some(shared_step) => shared_step.undo.clone(),
            None => Vec::new(),
        };
        // `abort --undo` reverts the record together with the file.
        undo.extend(["RESET ROLE".to_owned(), self.revert_record_sql(entry)]);
        steps[record_at].undo = undo;
        steps
    }

    fn revert_record_sql(&self, entry: &Entry) -> String {
        let mut recorded = self.records.history.files.iter();
        match recorded.find(|other| other.series == self.series && other.version == entry.version) {
            Some(earlier) => store_sql(earlier),
            None => entry.remove_sql(),
        }
    }
}

fn warn_about_version_tables(records: &Records) {
    let existing = records
        .reply
        .tables
        .iter()
        .filter(|table| !table.columns.is_empty());
    for name in BTreeSet::from_iter(existing.map(|table| &table.name)) {
        eprintln!(
            "warning: this command does not maintain table {}; use `pgctl ddl migrate`",
            escape_control(name)
        );
    }
}

/// Adds `guards` to the first step if it is a transaction, and otherwise as a step before it.
fn with_guards(steps: &[Step], guards: Vec<String>) -> Vec<Step> {
    match steps {
        [first, rest @ ..] if first.class == Class::Transaction => {
            let mut guarded = vec![first.clone()];
            append_record(&mut guarded, &first.path, guards);
            // The guards change nothing, so the step is reverted as before.
            guarded[0].undo.clone_from(&first.undo);
            guarded.extend_from_slice(rest);
            guarded
        }
        _ => {
            let mut guarded = vec![records::step(guards, Vec::new())];
            guarded.extend_from_slice(steps);
            guarded
        }
    }
}

fn store_sql(entry: &Entry) -> String {
    Entry::store_sql(std::slice::from_ref(entry))
}

/// Returns the scripts that are to run. Fails if a directory's tool would treat one of them differently, or has run it.
pub fn pending(
    scripts: &Scripts,
    runnable: &Runnable,
    files: Option<&DirectoryFiles>,
) -> Result<Vec<(String, String)>, Failure> {
    let mut pending = runnable.texts.clone();
    if !scripts.again
        && let Some(files) = files
    {
        pending.retain(|(path, _)| files.is_pending(path));
    }
    let paths = BTreeSet::from_iter(pending.iter().map(|(path, _)| Path::new(path)));
    let history = files.into_iter().flat_map(DirectoryFiles::recorded_in_schema);
    let recorded = BTreeSet::from_iter(history.map(|entry| entry.file.as_str()));
    for (number, (root, directory)) in runnable.directories.iter().enumerate() {
        let is_pending = |name: &str| paths.contains(root.join(name).as_path());
        let is_new = directory.migrations.iter().all(|it| is_pending(&it.file.name));
        directory.check(is_pending, &recorded, is_new)?;
        let tool_table = files.and_then(|files| files.tables[number].as_ref());
        if !scripts.again
            && let Some(ToolTable { table, .. }) = tool_table
        {
            reject_if_run_by_tool(directory, table, is_pending)?;
        }
    }
    Ok(pending)
}

/// Fails if the version `table` of the directory's tool lists a pending file as applied.
fn reject_if_run_by_tool(
    directory: &Directory,
    table: &VersionTable,
    is_pending: impl Fn(&str) -> bool,
) -> Result<(), Failure> {
    if table.rows.is_none() {
        return Ok(());
    }
    let applied = Series::run_by_tool(directory, table)?;
    let Some(name) = applied.iter().find(|name| is_pending(name.as_str())) else {
        return Ok(());
    };
    Err(Failure::Refused {
        id: "migration-other-history".to_owned(),
        message: format!(
            "file {name:?} is already applied, according to table {}",
            table.name
        ),
        hint: "Use `pgctl ddl migrate`. To run all files of the directory, add --again.".to_owned(),
    })
}

/// Returns the entry for the file at `path`, if it is in one of the directories among `arguments`.
fn entry(series: &str, arguments: &[PathBuf], path: &str, text: &str) -> Option<Entry> {
    let mut directories = arguments.iter().filter(|argument| argument.is_dir());
    let (directory, file) =
        directories.find_map(|directory| Some((directory, Path::new(path).strip_prefix(directory).ok()?)))?;
    Some(Entry {
        series: series.to_owned(),
        // The directory's name keeps the entries of `a/1.sql` and `b/1.sql` apart.
        version: Path::new(directory.file_name().unwrap_or_default())
            .join(file)
            .display()
            .to_string(),
        file: file.display().to_string(),
        checksum: checksum(text),
        complete: true,
    })
}
