//! Loads a database's logical dump with `pg_restore`, for `pgctl dump restore`.
//!
//! | Options              | Method                                                                                 |
//! |----------------------|----------------------------------------------------------------------------------------|
//! | `--table`            | pgctl loads the tables itself, in one transaction.                                     |
//! | no `--clean`         | `pg_restore` loads into the destination, and a failure can leave objects behind.       |
//! | `--clean`            | `pg_restore` loads a new database, which is exchanged for the old one (`Replacement`). |
//! | `--clean`, otherwise | One transaction replaces the objects within the database (`ObjectReplacement`).        |
//!
//! The last method applies with `--schema`, and if the database cannot be exchanged.
//!
//! `--schema` checks the destination's types as `--table` does: before the commit with `--clean`, and otherwise between
//! the definitions and the rows.
//!
//! A dump is normally streamed into `pg_restore`. For parallel jobs, the directory format or a partial restore, it is
//! first written to a temporary directory.

use super::{Args, partial, program};
use crate::database_replacement::{LOAD_HINT, Replacement};
use crate::failure::Failure;
use crate::object_replacement::ObjectReplacement;
use crate::output::Format;
use crate::repositories::repository_failure;
use crate::table_restore::{self, Archive, Entry, Psql, Report, Rows, Section, Selection};
use repository::{Dump, DumpFormat, Repository, extract_directory_dump, read_dump};
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus, Stdio};

/// The load of a database's dump, after its destination has been approved.
pub(super) struct DatabaseLoad<'a> {
    pub format: Format,
    pub args: &'a Args,
    pub repository: &'a Repository,
    pub dump: &'a Dump,
}

impl DatabaseLoad<'_> {
    pub(super) async fn run(&self, target: &Psql) -> Result<Report, Failure> {
        if self.args.is_partial() {
            return self.load_selection(target).await;
        }
        self.load_database(target).await.map(|()| Report::default())
    }

    async fn load_database(&self, target: &Psql) -> Result<(), Failure> {
        let jobs = self.args.jobs;
        if !self.args.clean {
            let loaded = self.load_everything(self.client(target), jobs).await;
            return loaded.map_err(partial_load_failure);
        }
        // For `--clean`, load a new database and exchange it for the old one if possible. Otherwise replace the objects
        // within the database, in one transaction and therefore with one job.
        if let Some(replacement) = Replacement::begin(target)? {
            self.load_everything(self.client(&replacement.new), jobs).await?;
            return replacement.finish();
        }
        let (objects, command) = ObjectReplacement::begin(target)?;
        let restored = self.load_everything(command, 1).await;
        objects.finish(restored)
    }

    async fn load_everything(&self, mut command: Command, jobs: u32) -> Result<(), Failure> {
        if !self.args.needs_work_dir(self.dump, jobs) {
            command.arg("--exit-on-error");
            return load_from_stream(command, self.repository, self.dump).await;
        }
        let work = WorkDir::create_in(&self.args.work_dir, &self.dump.id)?;
        let source = work.fetch(self.repository, self.dump).await?;
        self.load_from_path(command, &source, jobs)
    }

    /// Loads the tables or schemas that the options select.
    async fn load_selection(&self, target: &Psql) -> Result<Report, Failure> {
        let args = self.args;
        let work = WorkDir::create_in(&args.work_dir, &self.dump.id)?;
        let source = work.fetch(self.repository, self.dump).await?;
        let archive = work.open_archive(&source, self.dump, program(args, "pg_restore"))?;
        let selection = Selection::of(
            &archive.toc,
            partial::requested_entries(&archive.toc, args, target)?,
        );
        if args.table.is_empty() {
            return self.load_schemas(&archive, &source, &selection, target);
        }
        table_restore::load(&archive, selection, Rows::Archive, target, args.clean)
    }

    /// Passes the selected entries to `pg_restore`. `source` is the path of `archive`.
    fn load_schemas(
        &self,
        archive: &Archive,
        source: &Path,
        selection: &Selection<'_>,
        target: &Psql,
    ) -> Result<Report, Failure> {
        let mut report = Report::default();
        if self.args.clean {
            selection.check_replaceable(target, &mut report)?;
        }
        for warning in selection.not_restored() {
            report.warn(warning);
        }
        let load = |mut command: Command, entries: &[&Entry], jobs: u32| -> Result<(), Failure> {
            command.arg(archive.use_list(entries)?);
            self.load_from_path(command, source, jobs)
        };
        let check = table_restore::check_definitions(selection);
        if self.args.clean {
            let entries: Vec<&Entry> = selection.entries().collect();
            let (objects, command) = ObjectReplacement::begin_with_check(target, &check)?;
            return objects.finish(load(command, &entries, 1)).map(|()| report);
        }
        let (before_rows, rest): (Vec<&Entry>, Vec<&Entry>) = selection
            .entries()
            .partition(|entry| entry.section == Section::PreData);
        load(self.client(target), &before_rows, 1)
            .and_then(|()| target.lines(&format!("BEGIN;\n{check}\nCOMMIT;")))
            .and_then(|_| load(self.client(target), &rest, self.args.jobs))
            .map_err(partial_load_failure)?;
        Ok(report)
    }

    /// Returns a `pg_restore` that connects to `target` itself.
    fn client(&self, target: &Psql) -> Command {
        let mut command = target.client("pg_restore");
        // With `-o json`, standard output must stay valid JSON.
        if self.format == Format::Json {
            command.stdout(std::io::stderr());
        }
        command
    }

    /// Runs `pg_restore` on a fetched dump. Parallel jobs and partial restores need such seekable files.
    fn load_from_path(&self, mut command: Command, source: &Path, jobs: u32) -> Result<(), Failure> {
        command.arg("--exit-on-error").arg(format!("--jobs={jobs}"));
        let exit_status = command.arg(source).status();
        check_exit_status(&command, self.dump, exit_status)
    }
}

/// Adds to the hint that a failed load may have left objects behind. The load cannot be one transaction, because that
/// could exhaust the server's lock table.
fn partial_load_failure(failure: Failure) -> Failure {
    match failure {
        Failure::Refused { id, message, hint } if id == "local" => Failure::Refused {
            id,
            message,
            hint: format!("The database may be partly loaded; --clean replaces it. {hint}"),
        },
        other => other,
    }
}

/// Streams the dump into `pg_restore`.
async fn load_from_stream(mut command: Command, repository: &Repository, dump: &Dump) -> Result<(), Failure> {
    let mut child = match command.stdin(Stdio::piped()).spawn() {
        Ok(child) => child,
        Err(error) => return check_exit_status(&command, dump, Err(error)),
    };
    let mut input = child
        .stdin
        .take()
        .ok_or_else(|| Failure::local("could not open a pipe to the restore program"))?;
    let streamed = read_dump(repository, dump, |chunk| input.write_all(chunk)).await;
    drop(input);
    let exit_status = child.wait();
    // A failure of the program also makes the writes to its pipe fail, and a damaged dump also makes the program fail.
    if matches!(streamed, Ok(()) | Err(repository::Error::File { .. })) {
        check_exit_status(&command, dump, exit_status)?;
    }
    streamed.map_err(repository_failure)
}

fn check_exit_status(
    command: &Command,
    dump: &Dump,
    exit_status: std::io::Result<ExitStatus>,
) -> Result<(), Failure> {
    let program = command.get_program().to_string_lossy();
    match exit_status {
        Ok(status) if status.success() => Ok(()),
        Ok(status) => Err(Failure::Refused {
            id: "local".to_owned(),
            message: format!("{program} failed ({status}): see its output above"),
            hint: format!(
                "{LOAD_HINT} If it cannot read the dump, select version {} or later with --bin-dir.",
                dump.server_version / 10_000
            ),
        }),
        Err(error) => Err(Failure::local(format!(
            "could not run \"{program}\": {error}; check PATH or use --bin-dir"
        ))),
    }
}

/// A private temporary directory, which is removed on drop.
struct WorkDir(PathBuf);

impl WorkDir {
    fn create_in(dir: &Path, id: &str) -> Result<WorkDir, Failure> {
        let path = dir.join(format!("pgctl-{id}-{}", std::process::id()));
        let path = std::path::absolute(&path).unwrap_or(path);
        let created = os_account::managed::create_dir(&path, 0o700);
        created.map_err(|error| {
            Failure::local(format!(
                "could not create directory \"{}\": {error}; choose another --scratch",
                path.display()
            ))
        })?;
        Ok(WorkDir(path))
    }

    /// Writes the dump into this directory, and returns the path to pass to `pg_restore`.
    async fn fetch(&self, repository: &Repository, dump: &Dump) -> Result<PathBuf, Failure> {
        if dump.format == DumpFormat::Directory {
            extract_directory_dump(repository, dump, &self.0)
                .await
                .map_err(repository_failure)?;
            return Ok(self.0.clone());
        }
        let path = self.0.join("dump");
        let mut file = os_account::create(&path)
            .map_err(|error| Failure::local(format!("could not create the dump's file: {error}")))?;
        read_dump(repository, dump, |chunk| file.write_all(chunk))
            .await
            .map_err(repository_failure)?;
        Ok(path)
    }

    /// Reads the table of contents of the dump that was fetched to `source`.
    fn open_archive(&self, source: &Path, dump: &Dump, pg_restore: PathBuf) -> Result<Archive, Failure> {
        if dump.format == DumpFormat::Directory {
            return Archive::in_directory(source, pg_restore);
        }
        let file = os_account::open(source)
            .map_err(|error| Failure::local(format!("could not open the dump: {error}")))?;
        Archive::in_file(file, pg_restore, &self.0)
    }
}

impl Drop for WorkDir {
    fn drop(&mut self) {
        if let Err(error) = os_account::managed::remove_dir_all(&self.0) {
            eprintln!(
                "could not remove directory \"{}\": {error}; remove it manually",
                self.0.display()
            );
        }
    }
}
