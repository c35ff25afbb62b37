//! `pgctl dump restore`

use crate::failure::Failure;
use crate::new_file::NewFile;
use crate::output::{self, Format};
use crate::repositories::{Which, refused};
use clap::ArgGroup;
use repository::{Dump, DumpFormat, Repository, dumps, read_dump, read_folder};
use serde::Serialize;
use std::io::Write;
use std::os::unix::fs::DirBuilderExt;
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
    /// Connection string of the target database; runs pg_restore (psql for global objects) from PATH
    #[arg(long, value_name = "CONNECTION")]
    dbname: Option<String>,
    /// Restore only this table (repeatable)
    #[arg(long, value_name = "TABLE", requires = "dbname")]
    table: Vec<String>,
    /// Restore only this schema (repeatable)
    #[arg(long, value_name = "SCHEMA", requires = "dbname")]
    schema: Vec<String>,
    /// Drop existing objects before recreating them
    #[arg(long, requires = "dbname")]
    clean: bool,
    /// Directory containing pg_restore and psql, of the dumped server's version or later [default: search PATH]
    #[arg(long, value_name = "DIR", requires = "dbname")]
    bin_dir: Option<PathBuf>,
    /// Number of parallel jobs; with more than one, the dump is first written to --work-dir
    #[arg(long, value_name = "COUNT", requires = "dbname", default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=64))]
    jobs: u32,
    /// Temporary directory for directory-format dumps and --jobs; requires free space for the entire dump
    #[arg(long, value_name = "DIR", requires = "dbname", default_value = "/var/tmp")]
    work_dir: PathBuf,
    #[command(flatten)]
    which: Which,
}

/// What was done, for programs.
#[derive(Serialize)]
struct Restored<'a> {
    dump: &'a str,
    /// Empty for the globals.
    database: &'a str,
    bytes: u64,
    /// Where it was written; none if it was loaded.
    file: Option<&'a Path>,
}

pub async fn run(format: Format, args: &Args) -> Result<(), Failure> {
    let opened = args.which.open().await?;
    let found = dumps(&opened.repository, &opened.line).await.map_err(refused)?;
    let dump = found.into_iter().find(|dump| dump.id == args.id).ok_or_else(|| {
        Failure::refused(
            "no-such-dump",
            format!(
                "dump \"{}\" does not exist or is unfinished: see `pgctl dump list`",
                args.id
            ),
        )
    })?;
    let several = dump.format == DumpFormat::Directory;
    match (&args.file, &args.dbname) {
        (Some(file), _) => {
            write(&opened.repository, &dump, file).await?;
            written(format, &dump, file)
        }
        (None, Some(dbname)) if !dump.database.is_empty() && (args.jobs > 1 || several) => {
            load_unpacked(format, &opened.repository, &dump, dbname, args).await?;
            loaded(format, &dump)
        }
        (None, Some(dbname)) => {
            load(format, &opened.repository, &dump, dbname, args).await?;
            loaded(format, &dump)
        }
        (None, None) => Err(Failure::usage("either --file or --dbname is required")),
    }
}

fn in_json(dump: &Dump, file: Option<&Path>) -> Result<(), Failure> {
    output::json(&Restored {
        dump: &dump.id,
        database: &dump.database,
        bytes: dump.bytes,
        file,
    })
}

fn loaded(format: Format, dump: &Dump) -> Result<(), Failure> {
    match format {
        Format::Json => in_json(dump, None),
        Format::Table => output::line(format!(
            "loaded {} from dump {}",
            output::bytes(dump.bytes),
            dump.id
        )),
    }
}

fn written(format: Format, dump: &Dump, path: &Path) -> Result<(), Failure> {
    if format == Format::Json {
        return in_json(dump, Some(path));
    }
    let next = if dump.database.is_empty() {
        "load it with: psql -X -f"
    } else if dump.format == DumpFormat::Directory {
        "before running `pg_restore -j 4 -d DATABASE DIR`, extract it with: tar -C DIR -xf"
    } else {
        "load it with: pg_restore -d DATABASE"
    };
    output::line(format!(
        "wrote {}; {next} {}",
        output::bytes(dump.bytes),
        path.display()
    ))
}

/// Into a file that is not there yet, durably.
async fn write(repository: &Repository, dump: &Dump, path: &Path) -> Result<(), Failure> {
    let mut file = NewFile::create(path, 0o600)?;
    read_dump(repository, dump, |piece| file.write(piece))
        .await
        .map_err(refused)?;
    file.finish()
}

/// A folder of its own below the one that was given; it goes with the value.
struct Work(PathBuf);

impl Work {
    fn below(folder: &Path, id: &str) -> Result<Work, Failure> {
        let path = folder.join(format!("pgctl-{id}-{}", std::process::id()));
        let made = std::fs::DirBuilder::new().mode(0o700).create(&path);
        made.map_err(|error| {
            Failure::local(format!(
                "could not create directory \"{}\": {error}; choose another --work-dir",
                path.display()
            ))
        })?;
        Ok(Work(path))
    }
}

impl Drop for Work {
    fn drop(&mut self) {
        if let Err(error) = std::fs::remove_dir_all(&self.0) {
            eprintln!(
                "could not remove directory \"{}\": {error}; remove it manually",
                self.0.display()
            );
        }
    }
}

/// By several connections, which need files that they can seek in.
async fn load_unpacked(
    format: Format,
    repository: &Repository,
    dump: &Dump,
    dbname: &str,
    args: &Args,
) -> Result<(), Failure> {
    let work = Work::below(&args.work_dir, &dump.id)?;
    let mut source = work.0.clone();
    if dump.format == DumpFormat::Directory {
        read_folder(repository, dump, &source).await.map_err(refused)?;
    } else {
        source.push("dump");
        write(repository, dump, &source).await?;
    }
    let mut command = pg_restore(dbname, args);
    command.envs(
        args.which
            .postgres()?
            .default_role(&program(args, "psql"), dbname),
    );
    keep_apart(format, &mut command);
    let ended = command.arg(format!("--jobs={}", args.jobs)).arg(&source).status();
    succeeded(&command, dump, ended)
}

/// What the server's program says is no JSON.
fn keep_apart(format: Format, command: &mut Command) {
    if format == Format::Json {
        command.stdout(std::io::stderr());
    }
}

fn program(args: &Args, name: &str) -> PathBuf {
    match &args.bin_dir {
        Some(folder) => folder.join(name),
        None => PathBuf::from(name),
    }
}

fn pg_restore(dbname: &str, args: &Args) -> Command {
    let mut command = Command::new(program(args, "pg_restore"));
    command.args(["--exit-on-error", "--no-password"]);
    command.args(args.table.iter().map(|table| format!("--table={table}")));
    command.args(args.schema.iter().map(|schema| format!("--schema={schema}")));
    if args.clean {
        command.args(["--clean", "--if-exists"]);
    }
    command.arg(format!("--dbname={dbname}"));
    command
}

fn succeeded(command: &Command, dump: &Dump, ended: std::io::Result<ExitStatus>) -> Result<(), Failure> {
    let program = command.get_program().to_string_lossy();
    match ended {
        Ok(status) if status.success() => Ok(()),
        Ok(status) => Err(Failure::local(format!(
            "{program} failed ({status}): see its output above; version {} or later is required (--bin-dir)",
            dump.server_version / 10_000
        ))),
        Err(error) => Err(Failure::local(format!(
            "could not run \"{program}\": {error}; check PATH or use --bin-dir"
        ))),
    }
}

async fn load(
    format: Format,
    repository: &Repository,
    dump: &Dump,
    dbname: &str,
    args: &Args,
) -> Result<(), Failure> {
    let mut command = if dump.database.is_empty() {
        let mut command = Command::new(program(args, "psql"));
        command.args(["-X", "--quiet", "--set=ON_ERROR_STOP=1"]);
        command.arg(format!("--dbname={dbname}"));
        command
    } else {
        pg_restore(dbname, args)
    };
    command.envs(
        args.which
            .postgres()?
            .default_role(&program(args, "psql"), dbname),
    );
    keep_apart(format, &mut command);
    let mut child = match command.stdin(Stdio::piped()).spawn() {
        Ok(child) => child,
        Err(error) => return succeeded(&command, dump, Err(error)),
    };
    let mut input = child
        .stdin
        .take()
        .ok_or_else(|| Failure::local("could not open a pipe to the restore program"))?;
    let passed = read_dump(repository, dump, |piece| input.write_all(piece)).await;
    drop(input);
    succeeded(&command, dump, child.wait())?;
    passed.map_err(refused)
}
