//! Loads tables into a database in one transaction, which commits only if the row counts match the source.
//!
//! The transaction is one script piped into `psql`: the table definitions, a check of their types, the rows, a
//! check of the counts, and then indexes and constraints. An `Entry` is an item of a dump's table of contents (`Toc`),
//! and a `Selection` is the set of entries that belong to the requested tables.

use super::archive::Archive;
use super::compatibility::check_definitions;
use super::psql::{Psql, SETTINGS, objects};
use super::selection::{Definitions, Selection};
use super::toc::{Entry, Toc};
use super::{Report, could_not_run, succeeded};
use crate::failure::Failure;
use crate::output;
use std::collections::BTreeSet;
use std::io::{self, BufWriter, Write};
use std::process::{Command, Stdio};

/// The exit code of `psql` after it has lost its connection.
const CONNECTION_LOST: i32 = 2;

/// The source of the rows.
#[derive(Clone, Copy)]
pub enum Rows<'a> {
    Archive,
    /// A server that was recovered from a physical backup.
    Server {
        psql: &'a Psql,
        /// Returns a `pg_dump` command for these relations.
        pg_dump: &'a dyn Fn(&[&Entry]) -> Command,
    },
}

/// Warns about everything that will be missing, and then loads `selection` into `target`. With `clean`, existing
/// relations of the same names are dropped first.
pub fn load(
    archive: &Archive,
    mut selection: Selection<'_>,
    rows: Rows<'_>,
    target: &Psql,
    clean: bool,
) -> Result<Report, Failure> {
    let toc = selection.toc;
    let mut report = Report::default();
    let replaced = if clean { selection.relations() } else { Vec::new() };
    let absent_from_target = target.absent(toc, &[selection.prerequisites(), replaced.clone()].concat())?;
    let dropped: Vec<&Entry> = replaced
        .iter()
        .copied()
        .filter(|it| !absent_from_target.contains(&it.id))
        .collect();
    check_missing_rows(&selection, rows, &dropped, &mut report)?;
    for warning in selection.not_restored() {
        report.warn(warning);
    }
    adapt_to_target(&mut selection, &absent_from_target, &mut report);
    if clean {
        selection.check_replaceable(target, &mut report)?;
        for relation in &dropped {
            eprintln!("replacing {}", output::escape_control(&relation.describe()));
        }
    }
    let counts = run_transaction(archive, &selection, rows, &replaced, target)?;
    report.set_counts(&counts);
    Ok(report)
}

/// A table whose rows the source lacks is restored empty, unless it is among the existing ones that would be `dropped`.
fn check_missing_rows(
    selection: &Selection<'_>,
    rows: Rows<'_>,
    dropped: &[&Entry],
    report: &mut Report,
) -> Result<(), Failure> {
    for table in selection.tables() {
        let has_rows = match rows {
            Rows::Archive => selection.data_of(table).is_some(),
            Rows::Server { .. } => !table.is_unlogged(),
        };
        if has_rows {
            continue;
        }
        if dropped.iter().any(|it| it.id == table.id) {
            return Err(Failure::Refused {
                id: "no-table-data".to_owned(),
                message: format!("cannot replace {}: the source does not contain its rows", table.describe()),
                hint: "Backups, and dumps from a standby, omit the rows of unlogged tables. To restore only the \
                       definition, drop the table first."
                    .to_owned(),
            });
        }
        report.warn(format!(
            "{} will be empty: the source does not contain its rows",
            table.describe()
        ));
    }
    Ok(())
}

/// Adds the prerequisites that are `absent` from the target, or else omits links to them, such as foreign keys.
fn adapt_to_target(selection: &mut Selection<'_>, absent: &BTreeSet<u32>, report: &mut Report) {
    let prerequisites = selection.prerequisites().into_iter().map(|entry| entry.id);
    let adaptation = selection.adapt(&prerequisites.filter(|id| absent.contains(id)).collect());
    for omitted in adaptation.omitted_links {
        let (omitted_link, needed) = (omitted.link.describe(), omitted.needed.describe());
        report.warn(format!(
            "{omitted_link} is not restored: {needed} does not exist in the target database"
        ));
    }
    for entry in adaptation.added_prerequisites {
        eprintln!(
            "also restoring {}, which the target database lacks",
            output::escape_control(&entry.describe())
        );
    }
}

/// Returns the row counts of the source.
fn run_transaction<'a>(
    archive: &Archive,
    selection: &Selection<'a>,
    rows: Rows<'_>,
    replaced: &[&Entry],
    target: &Psql,
) -> Result<Vec<(&'a Entry, u64)>, Failure> {
    let (mut psql, input) = target.start(Stdio::null())?;
    // Without the final COMMIT, the server rolls everything back.
    let sent = write_transaction(archive, selection, rows, replaced, BufWriter::new(input));
    let exit_status = psql.wait();
    // If `psql` lost its connection or was killed after the `COMMIT` was sent, the outcome is unknown.
    let exit_code = exit_status.as_ref().ok().and_then(|status| status.code());
    if sent.is_ok() && matches!(exit_code, None | Some(CONNECTION_LOST)) {
        return Err(Failure::Unknown {
            message: "lost the connection to the target database".to_owned(),
            hint: "The tables were restored completely or not at all. Check them before you retry."
                .to_owned(),
        });
    }
    succeeded("psql", exit_status)
        .and(sent)
        .map_err(|failure| Failure::Refused {
            id: "local".to_owned(),
            message: format!("could not load the tables: {}", failure.message()),
            hint: "The target database was not changed.".to_owned(),
        })
}

impl Selection<'_> {
    /// Compares the partition trees of the source and of `target`, before the selected relations are dropped there. The
    /// preflight has listed only the latter.
    pub fn check_replaceable(&self, target: &Psql, report: &mut Report) -> Result<(), Failure> {
        let replaced = self.relations();
        let detached = target.detached(self.toc, &replaced, &self.roots)?;
        if !detached.is_empty() {
            return Err(Failure::Refused {
                id: "destination-not-named".to_owned(),
                message: format!(
                    "cannot replace tables that belong to the named ones only in the source: {}",
                    detached.join(", ")
                ),
                hint: "Nothing was changed. Rename them to keep their rows, or name them too.".to_owned(),
            });
        }
        for partition in target.other_partitions(self.toc, &replaced)? {
            report.warn(format!(
                "partition {partition} will be dropped: it is not part of the restored table"
            ));
        }
        Ok(())
    }
}

/// Writes the whole transaction. Returns the row counts of the source.
fn write_transaction<'a>(
    archive: &Archive,
    selection: &Selection<'a>,
    rows: Rows<'_>,
    replaced: &[&Entry],
    mut script: impl Write,
) -> Result<Vec<(&'a Entry, u64)>, Failure> {
    let toc = selection.toc;
    let Definitions {
        before_rows,
        after_rows,
    } = selection.definitions();
    writeln!(script, "BEGIN;\n{SETTINGS}{}", drop_relations(toc, replaced)).map_err(psql_write_failure)?;
    append_program_output("pg_restore", archive.script(&before_rows)?, &mut script)?;
    writeln!(script, "{}", check_definitions(selection)).map_err(psql_write_failure)?;
    let counts = match rows {
        Rows::Archive => archive.copy_data(&selection.data(), &mut script)?,
        Rows::Server { psql, pg_dump } => {
            let mut command = pg_dump(&selection.relations());
            command.args(["--format=plain", "--section=data"]);
            append_program_output("pg_dump", command, &mut script)?;
            psql.count(toc, &selection.tables())?
        }
    };
    // With hash partitioning, check only the total count. Hash values can differ between databases, so `pg_dump` may
    // route the rows through the partitioned table, and they may land in other partitions.
    let is_hashed = |entry: &&Entry| entry.definition.contains("\nPARTITION BY HASH ");
    let check = check_counts(toc, &counts, !before_rows.iter().any(is_hashed));
    // Check the counts before the post-data entries enable row security, which could hide rows.
    writeln!(script, "{check}").map_err(psql_write_failure)?;
    append_program_output("pg_restore", archive.script(&after_rows)?, &mut script)?;
    writeln!(script, "COMMIT;")
        .and_then(|()| script.flush())
        .map_err(psql_write_failure)?;
    Ok(counts)
}

fn psql_write_failure(error: io::Error) -> Failure {
    Failure::local(format!("could not write to psql: {error}"))
}

/// Runs `command` and appends its output to `script`.
fn append_program_output(
    program: &str,
    mut command: Command,
    script: &mut impl Write,
) -> Result<(), Failure> {
    let child = command.stdout(Stdio::piped()).spawn();
    let mut child = child.map_err(|error| could_not_run(program, &error))?;
    let output = child.stdout.take().ok_or(io::ErrorKind::BrokenPipe.into());
    let copied = output.and_then(|mut output| io::copy(&mut output, script));
    let exit_status = child.wait();
    copied.map_err(psql_write_failure)?;
    succeeded(program, exit_status)
}

/// Returns SQL that drops `relations`. It uses one `DROP` per kind of relation, so that references among the tables do
/// not matter. It omits `CASCADE`, so the transaction fails rather than dropping a dependent object.
fn drop_relations(toc: &Toc, relations: &[&Entry]) -> String {
    let block = format!(
        "DECLARE statement text; BEGIN FOR statement IN \
         SELECT format('DROP %s IF EXISTS %s', kind, string_agg(format('%I.%I', nsp, name), ', ')) FROM {} \
         GROUP BY kind \
         ORDER BY array_position(ARRAY['VIEW', 'MATERIALIZED VIEW', 'FOREIGN TABLE', 'TABLE', 'SEQUENCE'], kind) \
         LOOP EXECUTE statement; END LOOP; END",
        objects(toc, relations)
    );
    format!("{};", pg_quote::do_block(&block))
}

/// Returns SQL that raises an error unless the total row count matches `counts`. With `each_table`, it also checks the
/// count of each table.
fn check_counts(toc: &Toc, counts: &[(&Entry, u64)], each_table: bool) -> String {
    let tables: Vec<&Entry> = counts.iter().map(|(table, _)| *table).collect();
    let expected: Vec<String> = counts.iter().map(|(_, rows)| rows.to_string()).collect();
    let total: u64 = counts.iter().map(|(_, rows)| rows).sum();
    let block = format!(
        "DECLARE expected bigint[] := '{{{}}}'; t record; loaded bigint; total bigint := 0; BEGIN \
         FOR t IN SELECT format('%I.%I', nsp, name) AS name, n FROM {} LOOP \
           EXECUTE 'SELECT count(*) FROM ONLY ' || t.name INTO loaded; total := total + loaded; \
           IF {each_table} AND loaded <> expected[t.n] THEN \
             RAISE 'table % has % rows, but the source has %', t.name, loaded, expected[t.n]; END IF; \
         END LOOP; \
         IF total <> {total} THEN RAISE 'the tables have % rows, but the source has {total}', total; END IF; END",
        expected.join(","),
        objects(toc, &tables)
    );
    format!("{};", pg_quote::do_block(&block))
}
