//! Finds the migration tool (such as Flyway) for which a directory was written, and decides where its files are
//! recorded.
//!
//! pgctl's own history, the table `pgctl.migrations`, is always available. The tool's *version table* may be maintained
//! too. A `Series` is the directory's files, matched with these records.

use super::super::files;
use super::super::records::{self, Records};
use super::Args;
use crate::failure::Failure;
use crate::output::escape_control;
use ddl::migrate::layout::{Directory, Tree};
use ddl::migrate::{Error, Series, Tool, VersionTable};

/// Reads the files of the directory. Fails if none of them is a migration.
pub fn tree(args: &Args) -> Result<Tree, Failure> {
    let invalid =
        |reason: &dyn std::fmt::Display| Failure::usage(format!("{}: {reason}", args.directory.display()));
    let tree = files::tree(&args.directory).map_err(|error| invalid(&error))?;
    match tree.detect(|_| false).and_then(|tool| tree.read(tool)) {
        Err(Error::NoMigrations(_)) => Err(invalid(&"the directory has no migration files")),
        _ => Ok(tree),
    }
}

/// Interprets the files as their tool does. `--tool none` affects only where they are recorded. If several tools fit
/// the files, the version tables in `records` decide.
pub fn read(args: &Args, tree: &Tree, records: Option<&Records>) -> Result<Directory, Failure> {
    let is_in_use = |tool: Tool| {
        records
            .and_then(|it| table_of(args, tool, it))
            .is_some_and(|table| tool.owns(&table))
    };
    let tool = match args.tool {
        Some(Tool::None) => tree.detect(|_| false).unwrap_or(Tool::None),
        Some(tool) => tool,
        None => tree.detect(is_in_use)?,
    };
    Ok(tree.read(tool)?)
}

/// Returns the names of the version tables to read.
pub fn tables(args: &Args, directory: &Directory) -> Vec<String> {
    let mut names = records::tables([directory].into_iter(), args.search_path.as_ref());
    names.extend(requested_table(args));
    names
}

/// Returns the value of `--table`, qualified with the first schema of `--search-path` if it names none.
fn requested_table(args: &Args) -> Option<String> {
    let name = args.table.as_ref()?;
    let is_qualified = !ddl::migrate::split_name(name).0.is_empty();
    Some(match &args.search_path {
        Some(path) if !is_qualified => format!("{}.{name}", pg_quote::identifier(path.first())),
        _ => name.clone(),
    })
}

/// Returns the version table of `tool`, or `None` if the tool has none.
pub fn table_of(args: &Args, tool: Tool, records: &Records) -> Option<VersionTable> {
    let default = records::default_table(tool, args.search_path.as_ref())?;
    records.table(&requested_table(args).unwrap_or(default))
}

/// Matches the files with their records.
pub fn series(args: &Args, directory: &Directory, records: &Records) -> Result<Series, Failure> {
    let (tool, schema) = (directory.tool, records.other_schema(args.search_path.as_ref()));
    let series_with =
        |table: Option<&VersionTable>| Series::new(directory, table, records.history.clone(), schema);
    let without_table = series_with(None)?;
    // Decides whether pgctl maintains the tool's version table in addition to its history.
    let uses_table = |table: &VersionTable| {
        if args.tool.is_some() || args.table.is_some() {
            return args.tool != Some(Tool::None);
        }
        // Without those options, a directory stays with the record that it has. One that has none gets the table.
        if was_always_maintained(tool) {
            return tool.owns(table) || without_table.is_new();
        }
        let has_recorded_with_table = series_with(Some(table)).is_ok_and(|it| it.has_history());
        has_recorded_with_table || are_all_pending(&without_table)
    };
    match table_of(args, tool, records).filter(uses_table) {
        Some(table) => Ok(series_with(Some(&table))?),
        None if args.table.is_some() => Err(Failure::usage(
            "--table requires a tool that has a version table; specify --tool",
        )),
        None => Ok(without_table),
    }
}

fn are_all_pending(series: &Series) -> bool {
    series.select(|state| !state.is_pending()).is_empty()
}

/// Release 0.5.0 maintained the version tables of these tools only. It recorded other tools' files in the history
/// alone.
fn was_always_maintained(tool: Tool) -> bool {
    matches!(
        tool,
        Tool::GolangMigrate | Tool::Goose | Tool::Sqlx | Tool::Dbmate
    )
}

/// Reports the tool, and the files that it ignores.
pub fn describe(series: &Series, directory: &Directory) {
    let (tool, table) = (series.tool, escape_control(&series.name));
    match tool {
        Tool::None => eprintln!("using only pgctl.migrations; specify --tool to maintain a version table"),
        _ if series.lacks_table => {
            eprintln!("using a new {tool} table, {table}; specify --tool for another tool")
        }
        _ => eprintln!("using the {tool} table {table}"),
    }
    for name in directory.down.iter().filter(|name| !name.ends_with("down.sql")) {
        eprintln!(
            "pgctl: {}: {}",
            escape_control(name),
            ddl::lint::SKIPPED_DOWN_MIGRATION
        );
    }
    files::report_ignored(directory);
}
