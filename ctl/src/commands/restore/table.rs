//! One table, or one database, as it was.

use super::Args;
use super::scratch::{PORT, Scratch};
use crate::failure::Failure;
use crate::new_file::NewFile;
use crate::output::{self, Format};
use crate::pg_tools;
use serde::Serialize;
use std::path::Path;
use std::process::{Command, Stdio};

#[derive(Serialize)]
struct Done {
    database: String,
    tables: Vec<String>,
    /// The file that was written, or empty.
    file: String,
}

pub(super) async fn run(format: Format, args: &Args, below: &Path) -> Result<(), Failure> {
    let (database, tables) = what(args)?;
    // Before an hour's work, and not after it.
    let file = match &args.dump {
        Some(path) => Some((path, NewFile::create(path, 0o600)?)),
        None => None,
    };
    let scratch = Scratch::restore(args, below).await?;
    eprintln!("extracting data with pg_dump");
    let mut dump = pg_tools::command(&scratch.program("pg_dump"));
    dump.args(["--format=custom", "--no-password"])
        .arg(format!("--username={}", scratch.postgres.superuser()))
        .arg(format!("--host={}", scratch.socket_dir().display()))
        .arg(format!("--port={PORT}"))
        .arg(format!("--dbname={}", quoted(&database)))
        .args(tables.iter().map(|table| format!("--table={table}")))
        .stdin(Stdio::null());
    let file = match (&args.dbname, file) {
        (Some(target), _) => {
            load(&scratch, dump, target, args)?;
            String::new()
        }
        (None, Some((path, file))) => {
            succeeded("pg_dump", dump.stdout(file.output()?).status())?;
            file.finish()?;
            path.display().to_string()
        }
        (None, None) => return Err(Failure::usage("either --dbname or --dump is required")),
    };
    match format {
        Format::Json => output::json(&Done {
            database,
            tables,
            file,
        }),
        Format::Table if file.is_empty() => {
            output::line(format!("loaded the data recovered from database \"{database}\""))
        }
        Format::Table => output::line(format!("load the dump with: pg_restore -d DATABASE {file}")),
    }
}

/// The database, and the tables in it; none means all of it.
fn what(args: &Args) -> Result<(String, Vec<String>), Failure> {
    if let Some(database) = &args.database {
        return Ok((database.clone(), args.table.clone()));
    }
    let mut found: Option<String> = None;
    let mut tables = Vec::new();
    for table in &args.table {
        let (database, rest) = database_of(table)
            .filter(|(_, rest)| rest.contains('.'))
            .ok_or_else(|| {
                Failure::usage(format!(
                    "invalid value for --table: {table}; use DATABASE.SCHEMA.TABLE, or SCHEMA.TABLE with \
                     --database, and quote names as in SQL"
                ))
            })?;
        if found.as_ref().is_some_and(|known| *known != database) {
            return Err(Failure::usage(
                "cannot extract tables from several databases: run the command once per database",
            ));
        }
        found = Some(database);
        tables.push(rest.to_owned());
    }
    match found {
        Some(database) => Ok((database, tables)),
        None => Err(Failure::usage("either --table or --database is required")),
    }
}

/// The name of the database before the first dot that is not in quotes, without its quotes, and what follows. pg_dump reads the names
/// of schema and table as SQL does; that of a database it takes as it is.
fn database_of(table: &str) -> Option<(String, &str)> {
    let Some(quoted) = table.strip_prefix('"') else {
        let (database, rest) = table.split_once('.')?;
        return Some((database.to_owned(), rest));
    };
    let mut name = String::new();
    let mut left = quoted;
    loop {
        let (part, after) = left.split_once('"')?;
        name.push_str(part);
        match after.strip_prefix('"') {
            Some(more) => {
                name.push('"');
                left = more;
            }
            None => return Some((name, after.strip_prefix('.')?)),
        }
    }
}

/// A name that is no connection string, whatever is in it.
fn quoted(database: &str) -> String {
    format!("dbname={}", pg_quote::conninfo_value(database))
}

fn load(scratch: &Scratch, mut dump: Command, target: &str, args: &Args) -> Result<(), Failure> {
    let failed = |program: &'static str| {
        move |error: std::io::Error| Failure::local(format!("could not run {program}: {error}"))
    };
    let mut dumping = dump.stdout(Stdio::piped()).spawn().map_err(failed("pg_dump"))?;
    let made = dumping
        .stdout
        .take()
        .ok_or_else(|| Failure::local("could not open a pipe from pg_dump"))?;
    let mut load = pg_tools::command(&scratch.program("pg_restore"));
    load.args(["--exit-on-error", "--single-transaction", "--no-password"]);
    load.envs(scratch.postgres.default_role(&scratch.program("psql"), target));
    if args.clean {
        load.args(["--clean", "--if-exists"]);
    }
    let loaded = load.arg(format!("--dbname={target}")).stdin(made).status();
    let dumped = dumping.wait();
    // If the one that loads has ended, the other one could not go on: that is the first thing to say.
    succeeded("pg_restore", loaded)?;
    succeeded("pg_dump", dumped)
}

fn succeeded(program: &str, ended: std::io::Result<std::process::ExitStatus>) -> Result<(), Failure> {
    match ended {
        Ok(status) if status.success() => Ok(()),
        Ok(status) => Err(Failure::local(format!(
            "{program} failed ({status}): see its output above"
        ))),
        Err(error) => Err(Failure::local(format!("could not run {program}: {error}"))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_names_of_databases_are_read_as_sql_writes_them() {
        for (table, database, rest) in [
            ("shop.public.orders", "shop", "public.orders"),
            ("my shop.public.orders", "my shop", "public.orders"),
            (
                r#""my shop"."My Schema"."Order Items""#,
                "my shop",
                r#""My Schema"."Order Items""#,
            ),
            (r#""a.b""c".public.t"#, r#"a.b"c"#, "public.t"),
        ] {
            assert_eq!(database_of(table), Some((database.to_owned(), rest)), "{table}");
        }
        for table in ["orders", r#""shop"#, r#""shop"public.t"#] {
            assert_eq!(database_of(table), None, "{table}");
        }
    }
}
