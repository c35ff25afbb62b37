//! Extracts tables or a database from a temporary point-in-time restore (`pgctl restore --scratch`).
//!
//! The backup is restored into a temporary server. `pg_dump` then extracts the data, which is either loaded into a live
//! database (`--connection`) or written to a file (`--file`).
//!
//! A whole database needs only one `pg_dump`. For tables, the database's definitions are dumped first, to find the
//! tables and their related objects (the `Selection`). Here an `Archive` is a custom-format dump, and an `Entry` is an
//! item of its table of contents (`toc`), such as a table or an index.

mod names;

use super::request::{ExtractOutput, ExtractRequest, Target};
use super::temp_server::{Environment, PlannedServer, RestoredServer};
use crate::database_replacement::{self, LOAD_HINT, Replacement};
use crate::failure::Failure;
use crate::globals::Globals;
use crate::load_destination::{Kinship, Load, Objects, Pattern};
use crate::new_file::NewFile;
use crate::object_replacement::ObjectReplacement;
use crate::output::{self, Format};
use crate::preflight::{Preflight, Unattended};
use crate::table_restore::{self, Archive, Entry, Psql, Report, Rows, Selection, succeeded};
use pg_temp_server::PORT;
use repository::RecoveryTarget;
use serde::Serialize;
use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsString;
use std::fs::File;
use std::os::unix::ffi::OsStringExt;
use std::path::Path;
use std::process::{Command, Stdio};

#[derive(Serialize)]
struct Extracted {
    database: String,
    tables: Vec<String>,
    /// The file that was written, or empty.
    file: String,
    /// The commits that a restore without a target may lack.
    #[serde(skip_serializing_if = "Option::is_none")]
    lacks: Option<String>,
    #[serde(flatten)]
    report: Report,
}

impl Extracted {
    fn print(&self, format: Format) -> Result<(), Failure> {
        if format == Format::Json {
            return output::json(self);
        }
        self.report.print_counts()?;
        let Extracted { database, file, .. } = self;
        if file.is_empty() {
            output::line(format!("loaded the data recovered from database \"{database}\""))
        } else {
            output::line(format!("load the dump with: pg_restore -d DATABASE {file}"))
        }
    }
}

/// Where the extracted data goes.
enum Sink<'a> {
    Database { psql: Psql, name: String, clean: bool },
    File(&'a Path, NewFile),
}

impl Sink<'_> {
    /// Returns the path of the file, or an empty string.
    fn file_name(&self) -> String {
        match self {
            Sink::Database { .. } => String::new(),
            Sink::File(path, _) => path.display().to_string(),
        }
    }
}

/// An output that can take the data.
struct CheckedOutput<'a> {
    sink: Sink<'a>,
    preflight: Preflight,
    /// Set for `--clean`.
    replaced: Option<Replaced>,
}

/// The database in which data is replaced.
struct Replaced {
    database: String,
    /// Whether it is the source database itself, another one of its cluster, or unrelated.
    kinship: Kinship,
}

impl Replaced {
    /// Returns the confirmation prompt, and what happens if no user can answer it.
    fn question(&self, danger: Option<&str>) -> (String, Unattended) {
        let question = format!("Replace this data in database \"{}\"?", self.database);
        match danger {
            Some(danger) => (format!("{danger} {question}"), Unattended::Refuse),
            None => (question, Unattended::Proceed),
        }
    }
}

pub(super) async fn run(globals: &Globals, request: &ExtractRequest) -> Result<(), Failure> {
    let format = globals.output;
    let (database, tables) = names::database_and_tables(request)?;
    let environment = Environment::check(globals, request).await?;
    let CheckedOutput {
        sink,
        preflight,
        replaced,
    } = check_output(request, &environment, &database, &tables)?;
    let planned = PlannedServer::new(globals, request, &environment).await?;
    for line in planned.planned.describe() {
        eprintln!("{line}");
    }
    let lacks = planned.planned.lacks.clone();
    // Prompt only if existing data is replaced.
    let mut consent = request.consent;
    consent.yes |= replaced.is_none();
    let (question, unattended) = match &replaced {
        Some(replaced) => replaced.question(danger(&request.target, replaced.kinship, lacks.is_some())),
        None => (String::new(), Unattended::Proceed),
    };
    planned
        .describe(preflight)
        .pass(format, consent, &question, unattended)?;

    let temp_server = planned.start().await?;
    eprintln!("extracting data with pg_dump");
    let file = sink.file_name();
    let extracted = Source::new(&temp_server, &database).and_then(|source| source.extract(&tables, sink));
    let report = match extracted {
        Ok(report) => report,
        Err(failure) => {
            // Another attempt can then skip the restore.
            temp_server.keep();
            return Err(failure);
        }
    };
    let extracted = Extracted {
        database,
        tables,
        file,
        lacks,
        report,
    };
    extracted.print(format)
}

/// Creates the output file, or checks the destination database, before anything is restored.
fn check_output<'a>(
    request: &'a ExtractRequest,
    environment: &Environment,
    database: &str,
    tables: &[String],
) -> Result<CheckedOutput<'a>, Failure> {
    let (connection, clean) = match &request.output {
        ExtractOutput::Database { connection, clean } => (connection, *clean),
        ExtractOutput::File(path) => {
            let preflight = Preflight::of_archives([&environment.sources.first]).database(database);
            return Ok(CheckedOutput {
                sink: Sink::File(path, NewFile::create(path, 0o600)?),
                preflight: preflight.change("write", format!("file {}", path.display())),
                replaced: None,
            });
        }
    };
    let psql = environment
        .postgres
        .connect(environment.program("psql"), connection);
    let objects = match tables.is_empty() {
        true => Objects::Database(database),
        false => Objects::Relations(database, tables.iter().map(|it| Pattern::parse(it)).collect()),
    };
    let source = &environment.sources.first.incarnation_key;
    let destination = Load {
        source,
        objects,
        clean,
    }
    .check(&psql)?;
    let name = destination.database.clone();
    Ok(CheckedOutput {
        sink: Sink::Database { psql, name, clean },
        preflight: destination.preflight,
        replaced: clean.then_some(Replaced {
            database: destination.database,
            kinship: destination.kinship,
        }),
    })
}

/// Returns why replacing the destination's data needs explicit consent, even in a script.
fn danger(target: &Target, destination: Kinship, lacks_commits: bool) -> Option<&'static str> {
    let may_use_older_restore_point = matches!(target.point, RecoveryTarget::Name(_)) && lacks_commits;
    if may_use_older_restore_point && destination != Kinship::OtherCluster {
        return Some("A later restore point of this name may not be archived.");
    }
    if target.point != RecoveryTarget::Latest || target.timeline.is_some() {
        return None;
    }
    match destination {
        Kinship::SameDatabase => Some(
            "There is no recovery target, so the live data would be replaced by a copy of itself that lacks the latest commits.",
        ),
        Kinship::SameCluster if lacks_commits => Some("The restore may lack recent commits of this cluster."),
        Kinship::SameCluster | Kinship::OtherCluster => None,
    }
}

/// A database of the temporary server.
struct Source<'a> {
    temp_server: &'a RestoredServer<'a>,
    psql: Psql,
    /// The database's encoding, which can represent all of its text. Every dump uses it.
    encoding: String,
}

impl<'a> Source<'a> {
    fn new(temp_server: &'a RestoredServer<'a>, database: &str) -> Result<Source<'a>, Failure> {
        let connection = format!(
            "host={} port={PORT} user={} dbname={}",
            pg_quote::conninfo_value(&temp_server.socket_dir().to_string_lossy()),
            pg_quote::conninfo_value(temp_server.environment.postgres.superuser()),
            pg_quote::conninfo_value(database)
        );
        let environment = temp_server.environment;
        let psql = environment
            .postgres
            .connect(environment.program("psql"), &connection);
        let encoding = psql.lines("SHOW server_encoding")?.concat();
        Ok(Source {
            temp_server,
            psql,
            encoding,
        })
    }

    /// Extracts `tables`, or else the whole database.
    fn extract(mut self, tables: &[String], sink: Sink<'_>) -> Result<Report, Failure> {
        match sink {
            Sink::Database {
                mut psql,
                name,
                clean,
            } => {
                self.share_monetary_locale(&mut psql)?;
                if !tables.is_empty() {
                    return self.load_tables(tables, &psql, clean);
                }
                // The statements must not change the source, which may be live next to the destination.
                let report = self.warn_of_database_omissions(&pg_quote::literal(&name))?;
                self.load_database(&psql, clean)?;
                Ok(report)
            }
            Sink::File(path, file) => {
                let report = match tables.is_empty() {
                    true => self.dump_database(&file)?,
                    false => self.dump_tables(tables, path, &file)?,
                };
                file.finish()?;
                Ok(report)
            }
        }
    }

    /// Warns about what the dump of a whole database lacks. The SQL expression `name_sql` is the database's name in the
    /// suggested statements.
    fn warn_of_database_omissions(&self, name_sql: &str) -> Result<Report, Failure> {
        output::warn_unlogged("the restore");
        let mut report = Report::default();
        let properties = database_replacement::properties("datname = current_database()", name_sql);
        for statement in self.psql.lines(&properties)? {
            let statement = redact::sql(&statement);
            report.warn(format!(
                "a property of the database is not loaded; to restore it, run: {statement}"
            ));
        }
        Ok(report)
    }

    fn dump_database(&self, file: &NewFile) -> Result<Report, Failure> {
        let report = self.warn_of_database_omissions("datname")?;
        let mut command = self.custom_format_dump_command(&[]);
        succeeded("pg_dump", command.stdout(file.output()?).status())?;
        Ok(report)
    }

    /// Makes both sides use the same format for `money`: the source's if the destination has it.
    fn share_monetary_locale(&mut self, target: &mut Psql) -> Result<(), Failure> {
        let own = self.psql.lines("SHOW lc_monetary")?.concat();
        let of_target = target.lines("SHOW lc_monetary")?.concat();
        for locale in [own.as_str(), "C"] {
            if let Some(both) = self
                .psql
                .with_monetary_locale(locale)
                .zip(target.with_monetary_locale(locale))
            {
                (self.psql, *target) = both;
                return Ok(());
            }
        }
        // The destination is behind a pooler.
        if let Some(psql) = self.psql.with_monetary_locale(&of_target) {
            self.psql = psql;
        }
        Ok(())
    }

    /// Returns a `pg_dump` command for `relations`, or for the whole database if the list is empty.
    fn pg_dump(&self, relations: &[&Entry]) -> Command {
        let mut command = self.psql.client("pg_dump");
        command
            .arg("--strict-names")
            .args(relations.iter().map(|relation| table_option(relation)))
            .arg(format!("--encoding={}", self.encoding))
            .stdin(Stdio::null());
        command
    }

    /// Like `pg_dump`, with output in the custom format.
    fn custom_format_dump_command(&self, relations: &[&Entry]) -> Command {
        let mut command = self.pg_dump(relations);
        command.arg("--format=custom");
        command
    }

    /// Reads the table of contents of a dump file.
    fn open(&self, file: std::io::Result<File>) -> Result<Archive, Failure> {
        let file = file.map_err(|error| Failure::local(format!("could not open the dump: {error}")))?;
        Archive::in_file(
            file,
            self.temp_server.environment.program("pg_restore"),
            self.temp_server.socket_dir(),
        )
    }

    /// Dumps the definitions of the relations that match `patterns`, or of the whole database, into the temporary file
    /// `name`.
    fn dump_definitions(&self, name: &str, patterns: &[String]) -> Result<Archive, Failure> {
        let path = self.temp_server.socket_dir().join(name);
        let file = os_account::create(&path).map_err(|error| {
            Failure::local(format!("could not create file \"{}\": {error}", path.display()))
        })?;
        let mut command = self.custom_format_dump_command(&[]);
        command.envs(self.psql.environment_for_names()).args([
            "--section=pre-data",
            "--section=post-data",
            "--no-blobs",
        ]);
        for pattern in patterns {
            let option = self.psql.encode(&format!("--table={pattern}"), &self.encoding)?;
            command.arg(OsString::from_vec(option));
        }
        succeeded("pg_dump", command.stdout(file).status())?;
        self.open(os_account::open(&path))
    }

    /// Selects the relations in `schema_dump` that match `patterns`, with their related objects. Each pattern is
    /// resolved by running `pg_dump` with it, and looking up the result in `schema_dump` by `Entry::key` (kind, schema
    /// and name).
    fn select<'b>(&self, schema_dump: &'b Archive, patterns: &[String]) -> Result<Selection<'b>, Failure> {
        let mut matched_relations = Vec::new();
        for pattern in patterns {
            let matched = self.dump_definitions("matched.dump", std::slice::from_ref(pattern))?;
            let relations = matched.toc.entries.iter().filter(|entry| entry.is_relation());
            let keys: BTreeSet<_> = relations.map(Entry::key).collect();
            let count_before = matched_relations.len();
            matched_relations.extend(
                schema_dump
                    .toc
                    .entries
                    .iter()
                    .filter(|entry| keys.contains(&entry.key())),
            );
            // `pg_dump` accepted the pattern, but none of its matches is in the dump of the database's definitions.
            if matched_relations.len() == count_before {
                return Err(Failure::Refused {
                    id: "no-such-table".to_owned(),
                    message: format!(
                        "cannot extract \"{pattern}\": it belongs to an extension or to the system"
                    ),
                    hint: "Restore the backup with --into, and copy the rows from that server.".to_owned(),
                });
            }
        }
        Ok(Selection::of(&schema_dump.toc, matched_relations))
    }

    /// Loads the whole database into `target`, completely or not at all. With `clean`, it replaces that database.
    fn load_database(&self, target: &Psql, clean: bool) -> Result<(), Failure> {
        let load = |pg_restore| pipe_dump(self.custom_format_dump_command(&[]), pg_restore);
        if !clean {
            let mut pg_restore = target.client("pg_restore");
            pg_restore.arg("--single-transaction");
            return load(pg_restore);
        }
        let Some(replacement) = Replacement::begin(target)? else {
            let (objects, pg_restore) = ObjectReplacement::begin(target)?;
            return objects.finish(load(pg_restore));
        };
        load(replacement.new.client("pg_restore"))?;
        replacement.finish()
    }

    /// Loads the tables that match `patterns` into `target`. With `clean`,
    /// existing objects are dropped first.
    fn load_tables(&self, patterns: &[String], target: &Psql, clean: bool) -> Result<Report, Failure> {
        let schema_dump = self.dump_definitions("definitions.dump", &[])?;
        // The definitions come from `schema_dump`, and the rows from the temporary server.
        let rows = Rows::Server {
            psql: &self.psql,
            pg_dump: &|relations| self.pg_dump(relations),
        };
        table_restore::load(
            &schema_dump,
            self.select(&schema_dump, patterns)?,
            rows,
            target,
            clean,
        )
    }

    /// Writes the dump, and reads it back to check its objects and rows against the server.
    fn dump_tables(&self, patterns: &[String], path: &Path, file: &NewFile) -> Result<Report, Failure> {
        let schema_dump = self.dump_definitions("definitions.dump", &[])?;
        let selection = self.select(&schema_dump, patterns)?;
        let mut command = self.custom_format_dump_command(&selection.relations());
        succeeded("pg_dump", command.stdout(file.output()?).status())?;
        let written = self.open(File::open(path))?;
        let mut report = warn_of_missing_objects(&selection, &written);
        self.check_row_counts(&schema_dump, &selection, &written, &mut report)?;
        Ok(report)
    }

    /// Fails unless each table has as many rows in the `written` dump as on the server. Adds the counts to `report`.
    fn check_row_counts(
        &self,
        schema_dump: &Archive,
        selection: &Selection<'_>,
        written: &Archive,
        report: &mut Report,
    ) -> Result<(), Failure> {
        let data = written
            .toc
            .entries
            .iter()
            .filter(|entry| entry.kind == "TABLE DATA");
        // Copying the data into a sink only serves to count the rows of each table.
        let dumped_row_counts = written.copy_data(&data.collect::<Vec<_>>(), &mut std::io::sink())?;
        let dumped_row_counts: BTreeMap<_, _> = dumped_row_counts
            .iter()
            .map(|(data, rows)| ((&data.schema, &data.name), rows))
            .collect();
        let server_row_counts = self.psql.count(&schema_dump.toc, &selection.tables())?;
        for (table, rows) in &server_row_counts {
            if table.is_unlogged() {
                report.warn(format!(
                    "{} is empty: backups omit the rows of unlogged tables",
                    table.describe()
                ));
            }
            if dumped_row_counts.get(&(&table.schema, &table.name)) != Some(&rows) {
                let table = table.describe();
                return Err(Failure::local(format!(
                    "the dump does not contain the {rows} rows of {table}"
                )));
            }
        }
        report.set_counts(&server_row_counts);
        Ok(())
    }
}

fn warn_of_missing_objects(selection: &Selection<'_>, written: &Archive) -> Report {
    let mut report = Report::default();
    let keys: BTreeSet<_> = written.toc.entries.iter().map(Entry::key).collect();
    for entry in selection.entries().filter(|entry| !keys.contains(&entry.key())) {
        report.warn(format!("{} is not in the dump", entry.describe()));
    }
    for entry in selection.prerequisites() {
        report.warn(format!(
            "{} is not in the dump, and must exist where it is loaded",
            entry.describe()
        ));
    }
    for warning in selection.not_restored() {
        report.warn(warning);
    }
    report
}

/// Returns the `pg_dump` option that matches exactly this relation: `--table="SCHEMA"."NAME"`, with any quotes in the
/// names doubled. The names are bytes, because they are in the encoding of the database.
fn table_option(relation: &Entry) -> OsString {
    let quoted = |name: &[u8]| {
        let pieces: Vec<&[u8]> = name.split(|byte| *byte == b'"').collect();
        [b"\"".as_slice(), &pieces.join(b"\"\"".as_slice()), b"\""].concat()
    };
    OsString::from_vec(
        [
            b"--table=".as_slice(),
            &quoted(&relation.schema),
            b".",
            &quoted(&relation.name),
        ]
        .concat(),
    )
}

/// Pipes the output of `dump` into `pg_restore`.
fn pipe_dump(mut dump: Command, mut pg_restore: Command) -> Result<(), Failure> {
    let failed = |program: &'static str| {
        move |error: std::io::Error| Failure::local(format!("could not run {program}: {error}"))
    };
    let mut dump_process = dump.stdout(Stdio::piped()).spawn().map_err(failed("pg_dump"))?;
    let dump_output = dump_process
        .stdout
        .take()
        .ok_or_else(|| Failure::local("could not open a pipe from pg_dump"))?;
    let loaded = pg_restore.arg("--exit-on-error").stdin(dump_output).status();
    // The command still holds the pipe open, which would block pg_dump after a failure of pg_restore.
    drop(pg_restore);
    let dumped = dump_process.wait();
    // Report pg_restore's failure first, because its exit also makes pg_dump fail.
    succeeded("pg_restore", loaded).map_err(|failure| Failure::Refused {
        id: "local".to_owned(),
        message: failure.message().to_string(),
        hint: LOAD_HINT.to_owned(),
    })?;
    succeeded("pg_dump", dumped)
}
