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
    #[arg(value_name = "DUMP")]
    id: String,
    /// The file to write; it must not exist
    #[arg(long, value_name = "FILE")]
    file: Option<PathBuf>,
    /// The database to load it into, as a connection string; runs pg_restore (psql for globals) of your PATH
    #[arg(long, value_name = "CONNECTION")]
    dbname: Option<String>,
    /// Only this table; may be given several times
    #[arg(long, value_name = "TABLE", requires = "dbname")]
    table: Vec<String>,
    /// Only this schema; may be given several times
    #[arg(long, value_name = "SCHEMA", requires = "dbname")]
    schema: Vec<String>,
    /// Drop what is there before it is made anew
    #[arg(long, requires = "dbname")]
    clean: bool,
    /// Where pg_restore and psql are, instead of your PATH: of the dumped server's version or a later one
    #[arg(long, value_name = "DIR", requires = "dbname")]
    bin_dir: Option<PathBuf>,
    /// Load it with so many connections at once; it is written below --work-dir first
    #[arg(long, value_name = "COUNT", requires = "dbname", default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=64))]
    jobs: u32,
    /// Where it is unpacked if it has several files, or with --jobs; needs room for all of it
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
            format!("there is no finished dump {}: see `pgctl dump list`", args.id),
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
        (None, None) => Err(Failure::usage("give --file or --dbname")),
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
        Format::Table => output::line(format!("loaded {} bytes of {}", dump.bytes, dump.id)),
    }
}

fn written(format: Format, dump: &Dump, path: &Path) -> Result<(), Failure> {
    if format == Format::Json {
        return in_json(dump, Some(path));
    }
    let next = if dump.database.is_empty() {
        "load it with: psql -X -f"
    } else if dump.format == DumpFormat::Directory {
        "unpack it into a folder (tar -C FOLDER -xf) and load that with: pg_restore -j 4 -d DATABASE FOLDER;"
    } else {
        "load it with: pg_restore -d DATABASE"
    };
    output::line(format!("{} bytes; {next} {}", dump.bytes, path.display()))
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
            Failure::local(format!("{}: {error}: choose another --work-dir", path.display()))
        })?;
        Ok(Work(path))
    }
}

impl Drop for Work {
    fn drop(&mut self) {
        if let Err(error) = std::fs::remove_dir_all(&self.0) {
            eprintln!("{}: {error}: remove it", self.0.display());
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
            "{program}: {status}: what it said stands above; it must be of version {} or later (--bin-dir)",
            dump.server_version / 10_000
        ))),
        Err(error) => Err(Failure::local(format!("{program}: {error}: is it on your PATH?"))),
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
        .ok_or_else(|| Failure::local("the program has no input"))?;
    let passed = read_dump(repository, dump, |piece| input.write_all(piece)).await;
    drop(input);
    succeeded(&command, dump, child.wait())?;
    passed.map_err(refused)
}
