//! `pgctl dump restore`: writes a logical dump from a repository to a file, or loads it into a database.
//!
//! A dump holds either one database, for `pg_restore`, or the *global objects*, such as roles, as plain SQL for `psql`.
//!
//! Before anything changes, a `Preflight` lists the changes. Its `pass` asks for confirmation if necessary, and ends a
//! dry run. `Inapplicable` refuses or warns about an option that has no meaning in the given situation.

mod database;
mod partial;

use super::globals;
use crate::failure::Failure;
use crate::globals::Globals;
use crate::inapplicable::Inapplicable;
use crate::load_destination::{Load, Objects};
use crate::local_node::require_volume;
use crate::new_file::NewFile;
use crate::output::{self, Format};
use crate::pg_tools;
use crate::preflight::{Consent, Preflight, Unattended};
use crate::repositories::{OpenedRepository, Repositories, RepositoryArgs, repository_failure};
use crate::table_restore::{Psql, Report};
use clap::ArgGroup;
use database::DatabaseLoad;
use repository::{Dump, DumpFormat, Repository, dumps, read_dump};
use serde::Serialize;
use std::io::Write;
use std::path::{Path, PathBuf};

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

    /// Returns the output file, or else the temporary directory if the load needs one.
    fn written_path(&self, dump: &Dump) -> Option<&PathBuf> {
        match &self.file {
            Some(file) => Some(file),
            None => self.needs_work_dir(dump, self.jobs).then_some(&self.work_dir),
        }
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
    if let Some(path) = args.written_path(&dump) {
        require_volume(&which.config, path)?;
    }
    if args.clean && args.table.is_empty() && !is_global(&dump) {
        warn_about_clean(args);
    }
    match (&args.file, &args.dbname) {
        (Some(file), _) => restore_to_file(format, args, &opened, &dump, file).await,
        (None, Some(connection)) => {
            let target = approved_destination(format, args, &which, &opened, &dump, connection)?;
            if is_global(&dump) {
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

/// Returns whether the dump holds the global objects instead of a database.
fn is_global(dump: &Dump) -> bool {
    dump.database.is_empty()
}

async fn restore_to_file(
    format: Format,
    args: &Args,
    opened: &OpenedRepository,
    dump: &Dump,
    file: &Path,
) -> Result<(), Failure> {
    let new_file = NewFile::create(file, 0o600)?;
    // A new file replaces nothing, so `pass` only describes it, or ends a dry run.
    let consent = Consent {
        yes: true,
        ..args.consent
    };
    Preflight::of_archives([opened])
        .change("write", format!("file {}", file.display()))
        .pass(format, consent, "", Unattended::Proceed)?;
    write(&opened.repository, dump, new_file).await?;
    report_written(format, dump, file)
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
    let hint = if is_global(dump) {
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
    if file.is_none() && !is_global(dump) {
        Inapplicable("with --table").warn("--jobs", has_jobs && !table.is_empty());
        return Ok(());
    }
    let here = match file {
        Some(_) => Inapplicable("with --file"),
        None => Inapplicable("with a dump of global objects"),
    };
    here.refuse("--table", !table.is_empty())?;
    here.refuse("--schema", !schema.is_empty())?;
    if file.is_some() {
        here.refuse("--clean", *clean)?;
        here.warn("--bin-dir", bin_dir.is_some());
    } else {
        // The roles that exist are named, and keep their definitions.
        here.warn("--clean", *clean);
    }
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
    let clean = args.clean && !is_global(dump);
    if !is_global(dump) {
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
