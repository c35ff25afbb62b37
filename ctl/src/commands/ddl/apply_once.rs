//! Keeps `pgctl ddl apply` from repeating the files of a directory. Files that are named individually always run.

use super::flyway;
use super::planning::Scripts;
use super::records::{self, Records};
use crate::failure::Failure;
use crate::output::escape_control;
use crate::session::Session;
use ddl::migrate::{Entry, History, KNOWN_TABLES, checksum};
use ddl::plan::{Class, Step, append_record};
use proto::rollout::MigrationsRequest;
use std::collections::HashMap;
use std::path::{Path, PathBuf};

/// The series of the history in which `apply` records files.
const SERIES: &str = "apply";

/// The files that come from directories, and the database's records.
pub struct DirectoryFiles {
    /// The entry that will record each file, by path.
    entries: HashMap<String, Entry>,
    request: MigrationsRequest,
    pub records: Records,
}

impl DirectoryFiles {
    /// Returns `None` if there is nothing to record, or no way to do so.
    pub async fn load(
        session: &Session,
        database: &str,
        paths: &[PathBuf],
        texts: &[(String, String)],
    ) -> Result<Option<DirectoryFiles>, Failure> {
        let entries: HashMap<String, Entry> = texts
            .iter()
            .filter_map(|(path, text)| Some((path.clone(), entry(paths, path, text)?)))
            .collect();
        if entries.is_empty() {
            return Ok(None);
        }
        let request = MigrationsRequest {
            database: database.to_owned(),
            tables: KNOWN_TABLES.map(str::to_owned).into(),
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
        for table in records
            .reply
            .tables
            .iter()
            .filter(|table| !table.columns.is_empty())
        {
            eprintln!(
                "warning: this command ignores table {}, and may repeat the files listed there; use `pgctl ddl migrate`",
                escape_control(&table.name)
            );
        }
        Ok(Some(DirectoryFiles {
            entries,
            request,
            records,
        }))
    }

    /// Returns whether the file has yet to run, and reports an earlier run.
    fn is_pending(&self, path: &str) -> bool {
        let Some(entry) = self.entries.get(path) else {
            return true;
        };
        let earlier: Vec<&Entry> = self
            .records
            .history
            .files
            .iter()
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
        let history = &self.records.history;
        if now.is_none_or(|now| now.history.revision != history.revision) {
            return Err(Failure::refused(
                "migrations-changed",
                ddl::migrate::CONCURRENT_CHANGE,
            ));
        }
        let mut guarded = Vec::new();
        match steps.first().filter(|first| first.class == Class::Transaction) {
            Some(first) => {
                guarded.push(first.clone());
                append_record(&mut guarded, &first.path, vec![history.guard_sql()]);
                guarded[0].undo.clone_from(&first.undo);
                guarded.extend_from_slice(&steps[1..]);
            }
            None => {
                guarded.push(records::step(vec![history.guard_sql()], Vec::new()));
                guarded.extend_from_slice(steps);
            }
        }
        Ok(guarded
            .chunk_by(|left, right| left.path == right.path)
            .flat_map(|file| self.record_file(file))
            .collect())
    }

    fn record_file(&self, own: &[Step]) -> Vec<Step> {
        let mut steps = own.to_vec();
        let Some((path, entry)) = own
            .first()
            .and_then(|step| self.entries.get_key_value(&step.path))
        else {
            return steps;
        };
        let store = |entry: &Entry| Entry::store_sql(std::slice::from_ref(entry));
        append_record(&mut steps, path, vec![store(entry)]);
        // `abort --undo` reverts the record together with the file.
        let own_undo = own.get(steps.len() - 1).map(|last| last.undo.clone());
        if let Some(last) = steps
            .last_mut()
            .filter(|_| !own_undo.as_ref().is_some_and(Vec::is_empty))
        {
            last.undo = own_undo.unwrap_or_default();
            let mut entries = self.records.history.files.iter();
            let earlier = entries.find(|other| other.series == SERIES && other.version == entry.version);
            last.undo.extend([
                "RESET ROLE".to_owned(),
                earlier.map_or_else(|| entry.remove_sql(), store),
            ]);
        }
        steps
    }
}

/// Returns those of `texts` that are to run. Fails if Flyway would treat one of them differently.
pub fn pending(
    scripts: &Scripts,
    texts: &[(String, String)],
    files: Option<&DirectoryFiles>,
) -> Result<Vec<(String, String)>, Failure> {
    let is_pending = |path: &str| scripts.again || files.is_none_or(|files| files.is_pending(path));
    let all = texts
        .iter()
        .map(|(path, text)| flyway::script(path, text, is_pending(path)));
    let all = all.collect::<Result<Vec<_>, _>>()?;
    let no_history = History::default();
    let history = files.map_or(&no_history, |files| &files.records.history);
    let mut named = Vec::new();
    for argument in &scripts.paths {
        let mut own = all.clone();
        own.retain(|script| Path::new(script.path).starts_with(argument));
        match argument.is_dir() {
            true => flyway::check_directory(argument, &own, history)?,
            false => named.extend(own),
        }
    }
    ddl::migrate::flyway::check_named(&named)?;
    let pending = all.iter().filter(|script| script.is_pending);
    Ok(pending
        .map(|script| (script.path.to_owned(), script.text.to_owned()))
        .collect())
}

/// Returns the entry for the file at `path`, if it is in one of the directories among `arguments`.
fn entry(arguments: &[PathBuf], path: &str, text: &str) -> Option<Entry> {
    let mut directories = arguments.iter().filter(|argument| argument.is_dir());
    let (directory, file) =
        directories.find_map(|directory| Some((directory, Path::new(path).strip_prefix(directory).ok()?)))?;
    Some(Entry {
        series: SERIES.to_owned(),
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
