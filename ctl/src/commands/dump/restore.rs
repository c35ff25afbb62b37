//! `pgctl dump restore`: writes a logical dump from a repository to a file, or loads it into a database.
//!
//! A dump is normally streamed into `pg_restore`. For parallel jobs, the directory format or a partial restore, it is
//! first written to a temporary directory.
//!
//! A dump whose `database` is empty holds the global objects, such as roles, as plain SQL for `psql`.

mod partial;

use super::globals;
use crate::database_replacement::{LOAD_HINT, Replacement};
use crate::failure::Failure;
use crate::globals::Globals;
use crate::inapplicable::Inapplicable;
use crate::load_destination::{Load, Objects};
use crate::local_node::require_volume;
use crate::new_file::NewFile;
use crate::object_replacement::ObjectReplacement;
use crate::output::{self, Format};
use crate::pg_tools;
use crate::preflight::{Consent, Preflight, Unattended};
use crate::repositories::{OpenedRepository, Repositories, RepositoryArgs, repository_failure};
use crate::table_restore::{self, Archive, Psql, Report, Rows, Selection};
use clap::ArgGroup;
use repository::{Dump, DumpFormat, Repository, dumps, extract_directory_dump, read_dump};
use serde::Serialize;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus, Stdio};

#[derive(Debug, clap::Args)]
#[command(group = ArgGroup::new("to").args(["file", "dbname"]).required(true))]
pub struct Args {
    /// Dump ID, as shown by `pgctl dump list`
    #[arg(value_name = "DUMP")]
    id: String,
    /// Output file, which must not exist
    #[arg(long, value_name = "FILE")]
    file: Option<PathBuf>,
    /// Connection string of the target database; runs pg_restore (psql for global objects) from PATH. It must name
    /// the database, unless that has the source's name
    #[arg(long = "connection", alias = "dbname", value_name = "CONNECTION")]
    dbname: Option<String>,
    /// Restore only this table, as TABLE or SCHEMA.TABLE, with its partitions, indexes and other parts (repeatable)
    #[arg(long, value_name = "TABLE", requires = "dbname")]
    table: Vec<String>,
    /// Restore only this schema (repeatable)
    #[arg(long, value_name = "SCHEMA", requires = "dbname")]
    schema: Vec<String>,
    /// Replace the database, completely or not at all. With --table or --schema, drop those objects first
    #[arg(long, requires = "dbname")]
    clean: bool,
    /// Directory containing pg_restore and psql, of the dumped server's version or later [default: search PATH]
    #[arg(long, value_name = "DIR", requires = "dbname")]
    bin_dir: Option<PathBuf>,
    /// Number of parallel jobs; several need the dump in --scratch. Has no effect with --table, or --schema with --clean
    #[arg(long, value_name = "COUNT", requires = "dbname", default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=64))]
    jobs: u32,
    /// Temporary directory for directory-format dumps, --table, --schema and --jobs; requires free space for the entire
    /// dump
    #[arg(
        long = "scratch",
        alias = "work-dir",
        value_name = "DIR",
        requires = "dbname",
        default_value = "/var/tmp"
    )]
    work_dir: PathBuf,
    #[command(flatten)]
    consent: Consent,
    #[command(flatten)]
    which: RepositoryArgs,
}

impl Args {
    /// Whether only some tables or schemas are restored.
    fn is_partial(&self) -> bool {
        !self.table.is_empty() || !self.schema.is_empty()
    }

    /// Whether `dump` cannot be streamed into a `pg_restore` with this many `jobs`.
    fn needs_work_dir(&self, dump: &Dump, jobs: u32) -> bool {
        jobs > 1 || dump.format == DumpFormat::Directory || self.is_partial()
    }
}

/// The JSON output of the command.
#[derive(Serialize)]
struct Restored<'a> {
    dump: &'a str,
    /// Empty for a dump of global objects.
    database: &'a str,
    bytes: u64,
    /// The output file, or `None` if the dump was loaded into a database.
    file: Option<&'a Path>,
    #[serde(flatten)]
    report: Report,
}

pub async fn run(globals: &Globals, args: &Args) -> Result<(), Failure> {
    let (format, which) = (globals.output, args.which.select(globals).await?);
    let opened = which.open().await?;
    let dump = find_dump(&opened, &args.id).await?;
    check_options(globals, args, &dump)?;
    // The volume that receives the output file or the temporary directory must be mounted.
    let needs_work_dir = args.needs_work_dir(&dump, args.jobs);
    if let Some(path) = args.file.as_ref().or(needs_work_dir.then_some(&args.work_dir)) {
        require_volume(&which.config, path)?;
    }
    if args.clean && args.table.is_empty() && !dump.database.is_empty() {
        warn_about_clean(args);
    }
    match (&args.file, &args.dbname) {
        (Some(file), _) => {
            let new_file = NewFile::create(file, 0o600)?;
            // A new file replaces nothing, so `pass` only describes it, or ends a dry run.
            let consent = Consent {
                yes: true,
                ..args.consent
            };
            Preflight::of_archives([&opened])
                .change("write", format!("file {}", file.display()))
                .pass(format, consent, "", Unattended::Proceed)?;
            write(&opened.repository, &dump, new_file).await?;
            report_written(format, &dump, file)
        }
        (None, Some(connection)) => {
            let target = approved_destination(format, args, &which, &opened, &dump, connection)?;
            if dump.database.is_empty() {
                load_globals(&opened.repository, &dump, &target).await?;
                return report_loaded(format, &dump, Report::default());
            }
            let load = DatabaseLoad {
                format,
                args,
                repository: &opened.repository,
                dump: &dump,
            };
            let report = Box::pin(load.run(&target)).await?;
            report_loaded(format, &dump, report)
        }
        (None, None) => Err(Failure::usage("either --file or --connection is required")),
    }
}

async fn find_dump(opened: &OpenedRepository, id: &str) -> Result<Dump, Failure> {
    let all = dumps(&opened.repository, &opened.incarnation_key)
        .await
        .map_err(repository_failure)?;
    all.into_iter().find(|dump| dump.id == id).ok_or_else(|| {
        Failure::refused(
            "no-such-dump",
            format!("dump \"{id}\" does not exist or is unfinished: see `pgctl dump list`"),
        )
    })
}

/// Warns about the risks of letting `pg_restore --clean` replace existing objects.
fn warn_about_clean(args: &Args) {
    eprintln!("warning: if the dump was taken on a standby, any unlogged tables will be empty");
    if args.jobs > 1 && args.is_partial() {
        eprintln!("warning: --jobs has no effect, because the schema is replaced in one transaction");
    }
}

/// The load of a database's dump, after its destination has been approved.
struct DatabaseLoad<'a> {
    format: Format,
    args: &'a Args,
    repository: &'a Repository,
    dump: &'a Dump,
}

impl DatabaseLoad<'_> {
    async fn run(&self, target: &Psql) -> Result<Report, Failure> {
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
        load(command, self.repository, self.dump).await?;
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

fn print_json(dump: &Dump, file: Option<&Path>, report: Report) -> Result<(), Failure> {
    output::json(&Restored {
        dump: &dump.id,
        database: &dump.database,
        bytes: dump.bytes,
        file,
        report,
    })
}

fn report_loaded(format: Format, dump: &Dump, report: Report) -> Result<(), Failure> {
    match format {
        Format::Json => print_json(dump, None, report),
        Format::Table if !report.row_counts.is_empty() => {
            report.print_counts()?;
            output::line(format!("loaded the tables from dump {}", dump.id))
        }
        Format::Table => output::line(format!(
            "loaded {} from dump {}",
            output::bytes(dump.bytes),
            dump.id
        )),
    }
}

fn report_written(format: Format, dump: &Dump, path: &Path) -> Result<(), Failure> {
    if format == Format::Json {
        return print_json(dump, Some(path), Report::default());
    }
    let file = output::shell_word(&path.to_string_lossy());
    let hint = if dump.database.is_empty() {
        format!("load it with: psql -X -f {file}")
    } else if dump.format == DumpFormat::Directory {
        format!(
            "load it with: mkdir {file}.d && tar -C {file}.d -xf {file} && pg_restore -j 4 -d DATABASE {file}.d"
        )
    } else {
        format!("load it with: pg_restore -d DATABASE {file}")
    };
    output::line(format!("wrote {}; {hint}", output::bytes(dump.bytes)))
}

/// Writes the dump durably to a new file.
async fn write(repository: &Repository, dump: &Dump, mut file: NewFile) -> Result<(), Failure> {
    read_dump(repository, dump, |chunk| file.write(chunk))
        .await
        .map_err(repository_failure)?;
    file.finish()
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

/// Warns about or refuses the options that do not apply to this dump and destination.
fn check_options(globals: &Globals, args: &Args, dump: &Dump) -> Result<(), Failure> {
    // Every field is named, so that a new option does not compile until it is considered here.
    let Args {
        id: _,
        file,
        dbname: _,
        table,
        schema,
        clean,
        bin_dir,
        jobs,
        work_dir: _,
        consent: _,
        which: _,
    } = args;
    let (has_jobs, has_scratch) = (*jobs > 1, globals.is_typed("work_dir"));
    if file.is_none() && !dump.database.is_empty() {
        Inapplicable("with --table").warn("--jobs", has_jobs && !table.is_empty());
        return Ok(());
    }
    let here = match file {
        Some(_) => Inapplicable("with --file"),
        None => Inapplicable("with a dump of global objects"),
    };
    here.refuse("--table", !table.is_empty())?;
    here.refuse("--schema", !schema.is_empty())?;
    here.refuse("--clean", *clean && file.is_some())?;
    // The roles that exist are named, and keep their definitions.
    here.warn("--clean", *clean);
    here.warn("--bin-dir", bin_dir.is_some() && file.is_some());
    here.warn("--jobs", has_jobs);
    here.warn("--scratch", has_scratch);
    Ok(())
}

/// Checks the programs and the destination, and shows what the load changes.
fn approved_destination(
    format: Format,
    args: &Args,
    which: &Repositories,
    opened: &OpenedRepository,
    dump: &Dump,
    connection: &str,
) -> Result<Psql, Failure> {
    let postgres = which.postgres()?;
    os_account::register(&pg_tools::client_account(postgres.os_user.as_deref())?)
        .map_err(|error| Failure::local(error.to_string()))?;
    let psql = postgres.connect(program(args, "psql"), connection);
    let patterns = partial::patterns(args);
    let objects = match dump.database.as_str() {
        "" => Objects::Globals,
        name if patterns.is_empty() => Objects::Database(name),
        name => Objects::Relations(name, patterns),
    };
    let clean = args.clean && !dump.database.is_empty();
    if !dump.database.is_empty() {
        pg_tools::check_runs(&program(args, "pg_restore"))?;
    }
    let destination = Load {
        source: &opened.incarnation_key,
        objects,
        clean,
    }
    .check(&psql)?;
    let consent = Consent {
        yes: args.consent.yes || !clean,
        ..args.consent
    };
    let question = format!("Replace this data in database \"{}\"?", destination.database);
    destination
        .preflight
        .pass(format, consent, &question, Unattended::Proceed)?;
    Ok(with_monetary_locale_of(dump, psql))
}

fn with_monetary_locale_of(dump: &Dump, psql: Psql) -> Psql {
    let Some(locale) = &dump.lc_monetary else {
        return psql;
    };
    psql.with_monetary_locale(locale).unwrap_or_else(|| {
        let locale = output::escape_control(locale);
        eprintln!("warning: cannot set lc_monetary to \"{locale}\" on the destination; check any money values after the load");
        psql
    })
}

/// Loads the roles and tablespaces that the server lacks, and the settings and memberships of all roles.
async fn load_globals(repository: &Repository, dump: &Dump, target: &Psql) -> Result<(), Failure> {
    let mut script = Vec::new();
    read_dump(repository, dump, |chunk| script.write_all(chunk))
        .await
        .map_err(repository_failure)?;
    let (script, skipped) = globals::without_existing(&script, &target.lines(globals::EXISTING)?);
    if !skipped.is_empty() {
        let names = output::escape_control(&skipped.join(", ")).to_string();
        eprintln!("warning: these objects already exist, and were not redefined: {names}");
    }
    target.run(&script)
}

/// Returns the path of the PostgreSQL program `name`: in `--bin-dir`, or else to be searched in `PATH`.
fn program(args: &Args, name: &str) -> PathBuf {
    match &args.bin_dir {
        Some(dir) => dir.join(name),
        None => PathBuf::from(name),
    }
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

/// Streams the dump into `pg_restore`.
async fn load(mut command: Command, repository: &Repository, dump: &Dump) -> Result<(), Failure> {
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
