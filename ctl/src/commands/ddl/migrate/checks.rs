//! The conditions under which `pgctl ddl migrate` stops, and the words of `--allow` that accept them.
//!
//! Two kinds of *records* say which files have run. The *history* is pgctl's table `pgctl.migrations`. A *version
//! table* belongs to a migration tool such as Flyway. A `Series` is the directory's files with their states. Its `tool`
//! is the one whose version table pgctl maintains, and its `name` is that table. A *danger* is a lint finding of the
//! highest severity.

use super::super::planning;
use super::super::records::Records;
use super::Args;
use crate::failure::Failure;
use ddl::migrate::layout::Directory;
use ddl::migrate::{Series, State, Status, Tool};
use ddl::plan::Step;
use proto::rollout::MigrationsReply;
use std::collections::BTreeSet;

const OTHER_HISTORY: &str = "other-history";
const PUBLISHED_TABLE: &str = "published-table";

/// A state of migration files that stops the command.
struct Problem {
    state: State,
    description: &'static str,
    hint: &'static str,
}

/// The states that stop the command, most serious first.
const PROBLEMS: [Problem; 5] = [
    Problem {
        state: State::Dirty,
        description: "migrations were started but not completed",
        hint: "Complete the file manually and use --mark-applied, or revert it manually and use --mark-pending.",
    },
    Problem {
        state: State::Edited,
        description: "files differ from those that were applied under their versions",
        hint: "If the directory belongs to another application, give it its own version table with --table. Otherwise \
         restore the file and put the change in a new one, or accept the edit without running it with --mark-applied.",
    },
    Problem {
        state: State::Missing,
        description: "applied migrations are missing from the directory",
        hint: "Check the directory, the database and --table. If the files were removed on purpose, use --allow missing.",
    },
    Problem {
        state: State::Repeated,
        description: "pending files have run before, according to pgctl.migrations",
        hint: "Check --tool and --table. Record the files with --baseline, or run them again with --allow repeated.",
    },
    Problem {
        state: State::OutOfOrder,
        description: "pending files precede an applied migration",
        hint: "Give the files later versions, or use --allow out-of-order.",
    },
];

#[derive(Debug, thiserror::Error)]
#[error(
    "expected a lint rule such as H45, or missing, out-of-order, repeated, {OTHER_HISTORY} or {PUBLISHED_TABLE}"
)]
pub struct UnknownRule;

/// Parses a value of `--allow`. The name of a lint rule becomes its ID.
pub fn parse_allowed(word: &str) -> Result<&'static str, UnknownRule> {
    let states = [State::Missing, State::OutOfOrder, State::Repeated].map(State::name);
    let condition = states
        .into_iter()
        .chain([OTHER_HISTORY, PUBLISHED_TABLE])
        .find(|name| *name == word);
    condition
        .or_else(|| ddl::rules::find(word).map(|rule| rule.id))
        .ok_or(UnknownRule)
}

fn stop(condition: &str, message: String, hint: &str) -> Result<(), Failure> {
    Err(Failure::Refused {
        id: format!("migration-{condition}"),
        message,
        hint: hint.to_owned(),
    })
}

/// Fails unless the files agree with the records, and all pending files can be read as their tool reads them.
pub fn check_series(
    args: &Args,
    directory: &Directory,
    series: &Series,
    records: &Records,
) -> Result<(), Failure> {
    // This comes first, because a pending callback also looks like a file that is out of order.
    series.check_supported(directory)?;
    check_states(&series.statuses(), |state| args.allow.contains(&state.name()))?;
    check_unmaintained_table(args, directory, series, records)?;
    check_other_tables(args, series, records)
}

/// Fails if the directory's tool has run a file that is pending according to the history.
fn check_unmaintained_table(
    args: &Args,
    directory: &Directory,
    series: &Series,
    records: &Records,
) -> Result<(), Failure> {
    let Some(table) = unmaintained_table(args, directory, series, records) else {
        return Ok(());
    };
    let run_by_tool = Series::run_by_tool(directory, &table)?;
    let pending = series.select(State::is_pending);
    let Some(last) = pending.iter().rfind(|it| run_by_tool.contains(&it.file.name)) else {
        return Ok(());
    };
    stop(
        OTHER_HISTORY,
        format!(
            "file {:?} is already applied, according to table {}",
            last.file.name, table.name
        ),
        &format!(
            "Record it with --baseline {}, and add --tool {} to maintain that table.",
            last.file.name, directory.tool
        ),
    )
}

/// Fails if no file is recorded, although the database has another version table.
fn check_other_tables(args: &Args, series: &Series, records: &Records) -> Result<(), Failure> {
    if !series.is_new() || args.allow.contains(&OTHER_HISTORY) {
        return Ok(());
    }
    let names = version_tables_in_use(args, &records.reply);
    let Some(other) = names.into_iter().filter(|name| **name != series.name).min() else {
        return Ok(());
    };
    stop(
        OTHER_HISTORY,
        format!("no file is recorded as applied, but the database has the version table {other}"),
        "Record the files that have run with --baseline VERSION. If the directory's tool keeps that \
         table, select it with --tool, --table and --search-path instead. If it is unrelated, use --allow other-history.",
    )
}

/// Returns the names of the version tables that may record applied files.
fn version_tables_in_use<'a>(args: &Args, reply: &'a MigrationsReply) -> Vec<&'a String> {
    let mut names = Vec::new();
    for table in &reply.tables {
        let exists = !table.columns.is_empty();
        // `rows` is a JSON array, or `None` if they cannot be read.
        let is_empty = table.rows.as_deref() == Some("[]");
        if exists && !is_empty {
            names.push(&table.name);
        }
        // `namesakes` have the same name in other schemas. With --search-path, they are those of other tenants.
        if args.search_path.is_none() {
            names.extend(&table.namesakes);
        }
    }
    names
}

/// Returns the table of the directory's tool, if only the history records the files.
pub fn unmaintained_table(
    args: &Args,
    directory: &Directory,
    series: &Series,
    records: &Records,
) -> Option<ddl::migrate::VersionTable> {
    let table = super::directory::table_of(args, directory.tool, records)?;
    let uses_only_history = series.tool == Tool::None;
    let is_readable = table.rows.is_some();
    let is_ignored = args.allow.contains(&OTHER_HISTORY);
    (uses_only_history && is_readable && !is_ignored).then_some(table)
}

/// Fails if the files could change another schema than the one whose version table records them. `tables` has the
/// database's tables.
pub fn check_schema(
    args: &Args,
    series: &Series,
    records: &Records,
    tables: &BTreeSet<String>,
) -> Result<(), Failure> {
    check_table_is_not_shared(args, series, records)?;
    check_table_is_in_target_schema(args, series, records, tables)
}

/// Fails if one version table would record the files of several schemas.
fn check_table_is_not_shared(args: &Args, series: &Series, records: &Records) -> Result<(), Failure> {
    // Drizzle's default table is in a schema of its own, whatever the search path.
    let has_shared_table = series.tool == Tool::Drizzle && args.table.is_none();
    if has_shared_table && records.other_schema(args.search_path.as_ref()).is_some() {
        let message = format!("table {} would record the files of every schema", series.name);
        return stop(
            "schema",
            message,
            "Give each schema its own version table with --table.",
        );
    }
    Ok(())
}

/// Fails if `--table` names another schema than the default one, which the files would change.
fn check_table_is_in_target_schema(
    args: &Args,
    series: &Series,
    records: &Records,
    tables: &BTreeSet<String>,
) -> Result<(), Failure> {
    let (schema, _) = ddl::migrate::split_name(&series.name);
    let default = records.default_schema();
    // Only a schema in --table can separate the version table from the files' objects. --search-path settles where
    // those go.
    let table_has_schema = args
        .table
        .as_ref()
        .is_some_and(|name| !ddl::migrate::split_name(name).0.is_empty());
    if !table_has_schema || schema == default || args.search_path.is_some() {
        return Ok(());
    }
    // A schema that has only the version table of files that have run here is not their target.
    let has_siblings = tables
        .iter()
        .any(|it| *it != series.name && ddl::migrate::split_name(it).0 == schema);
    if series.is_only_user_of_its_files() && !has_siblings {
        return Ok(());
    }
    stop(
        "schema",
        format!(
            "the version table is in schema \"{schema}\", but the files would change schema \"{default}\""
        ),
        &format!(
            "Add --search-path {schema}. If only the version table is there, add --search-path {default}."
        ),
    )
}

/// Fails if a file is in one of the states of `PROBLEMS` that is not allowed.
pub fn check_states(statuses: &[Status], is_allowed: impl Fn(State) -> bool) -> Result<(), Failure> {
    for Problem {
        state,
        description,
        hint,
    } in PROBLEMS
    {
        let affected = statuses.iter().filter(|status| status.state == state);
        let names: Vec<&str> = affected
            .map(|status| status.file.as_deref().unwrap_or(&status.version))
            .collect();
        if !names.is_empty() && !is_allowed(state) {
            return stop(state.name(), format!("{description}: {}", names.join(", ")), hint);
        }
    }
    Ok(())
}

/// Fails if creating the version table would add it to a publication.
pub fn check_publication(args: &Args, series: &Series, reply: &MigrationsReply) -> Result<(), Failure> {
    if !series.lacks_table || !reply.publishes_all_tables || args.allow.contains(&PUBLISHED_TABLE) {
        return Ok(());
    }
    stop(
        PUBLISHED_TABLE,
        format!(
            "the new table {} would join a FOR ALL TABLES publication, and stop subscribers that lack it",
            series.name
        ),
        "Use --tool none, which needs no table. Or create the table on the subscribers and use --allow published-table.",
    )
}

pub fn check_dangers(args: &Args, steps: &[Step]) -> Result<(), Failure> {
    let rules: BTreeSet<&str> = planning::dangers(steps)
        .map(|(_, finding)| finding.rule)
        .collect();
    let rules: Vec<&str> = rules
        .into_iter()
        .filter(|rule| !args.allow.contains(rule))
        .collect();
    if rules.is_empty() {
        return Ok(());
    }
    stop(
        "danger",
        format!(
            "a pending file has dangers that are not allowed: {}",
            rules.join(", ")
        ),
        &format!(
            "Change the file as `pgctl ddl lint` suggests, or use --allow {}.",
            rules.join(",")
        ),
    )
}
