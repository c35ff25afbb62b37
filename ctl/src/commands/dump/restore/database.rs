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
//! A dump is normally streamed into `pg_restore`. For parallel jobs, the directory format or a partial restore, it is
//! first written to a temporary directory.

use super::{Args, partial, program};
use crate::database_replacement::{LOAD_HINT, Replacement};
use crate::failure::Failure;
use crate::object_replacement::ObjectReplacement;
use crate::output::Format;
use crate::repositories::repository_failure;
use crate::table_restore::{self, Archive, Psql, Report, Rows, Selection};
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
        // Selected tables are always loaded in one transaction, which also drops them for `--clean`.
        if !self.args.table.is_empty() {
            return self.load_into(target).await;
        }
        if !self.args.clean {
            return self.load_into(target).await.map_err(partial_load_failure);
        }
        // For `--clean`, load a new database and exchange it for the old one if possible. Otherwise replace the objects
        // within the database, in one transaction and therefore with one job.
        if !self.args.is_partial()
            && let Some(replacement) = Replacement::begin(target)?
        {
            let report = self.load_into(&replacement.new).await?;
            return replacement.finish().map(|()| report);
        }
        let (objects, command) = ObjectReplacement::begin(target)?;
        let restored = self.run_pg_restore(command, target, 1).await;
        objects.finish(restored)
    }

    /// Has `pg_restore` connect to `target` itself.
    async fn load_into(&self, target: &Psql) -> Result<Report, Failure> {
        let mut command = target.client("pg_restore");
        // With `-o json`, standard output must stay valid JSON.
        if self.format == Format::Json {
            command.stdout(std::io::stderr());
        }
        self.run_pg_restore(command, target, self.args.jobs).await
    }

    async fn run_pg_restore(
        &self,
        mut command: Command,
        target: &Psql,
        jobs: u32,
    ) -> Result<Report, Failure> {
        command.arg("--exit-on-error");
        if self.args.needs_work_dir(self.dump, jobs) {
            command.arg(format!("--jobs={jobs}"));
            return load_from_work_dir(command, self.repository, self.dump, target, self.args).await;
        }
        load_from_stream(command, self.repository, self.dump).await?;
        Ok(Report::default())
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

/// Writes the dump to a temporary directory and loads it from there, because parallel jobs and partial restores need
/// seekable files.
async fn load_from_work_dir(
    mut command: Command,
    repository: &Repository,
    dump: &Dump,
    target: &Psql,
    args: &Args,
) -> Result<Report, Failure> {
    let work = WorkDir::create_in(&args.work_dir, &dump.id)?;
    let source = work.fetch(repository, dump).await?;
    let mut report = Report::default();
    if args.is_partial() {
        let archive = work.open_archive(&source, dump, program(args, "pg_restore"))?;
        let selection = Selection::of(
            &archive.toc,
            partial::requested_entries(&archive.toc, args, target)?,
        );
        // pgctl restores selected tables itself, with the rows from this archive. For selected schemas, it passes a
        // list of entries to `pg_restore`.
        if !args.table.is_empty() {
            return table_restore::load(&archive, selection, Rows::Archive, target, args.clean);
        }
        if args.clean {
            selection.check_replaceable(target, &mut report)?;
        }
        for warning in selection.not_restored() {
            report.warn(warning);
        }
        command.arg(archive.use_list(&selection.entries().collect::<Vec<_>>())?);
    }
    let exit_status = command.arg(&source).status();
    check_exit_status(&command, dump, exit_status).map(|()| report)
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
