//! Reads the migration directories of golang-migrate, goose, sqlx and dbmate, in which each file's name starts with its
//! version number.
//!
//! goose and dbmate divide a file with *markers*, which are comments such as `-- +goose Up`. The *up section* applies
//! the change, and the *down section* reverts it. `Wrapping` is whether the tool runs the file in a transaction. An
//! `Objection` is the reason why pgctl cannot run a file as the tool does.

use super::{Directory, Objection, Tree, is_numbered, is_sql};
use crate::migrate::{Error, Tool};
use crate::text::{UpSection, Wrapping, blank, lines, split};

/// The first line of a sqlx file that runs without a transaction.
const NO_TRANSACTION: &str = "-- no-transaction";

/// The comments that start the up and the down section.
struct Markers {
    up: &'static str,
    down: &'static str,
}

fn markers(tool: Tool) -> Option<Markers> {
    match tool {
        Tool::Goose => Some(Markers {
            up: "+goose Up",
            down: "+goose Down",
        }),
        Tool::Dbmate => Some(Markers {
            up: "migrate:up",
            down: "migrate:down",
        }),
        _ => None,
    }
}

/// Finds the tool. goose and dbmate show in their markers. The file names of golang-migrate and sqlx can look the same,
/// so `is_in_use`, which says whether the database has a tool's version table, decides between them if it can.
pub(super) fn detect(tree: &Tree, is_in_use: impl Fn(Tool) -> bool) -> Result<Option<Tool>, Error> {
    if let Some(marked) = only_match([Tool::Goose, Tool::Dbmate], |tool| fits(tree, tool))? {
        return Ok(Some(marked));
    }
    let fits_and_is_in_use = |tool| fits(tree, tool) && is_in_use(tool);
    if let Some(used) = only_match([Tool::GolangMigrate, Tool::Sqlx], fits_and_is_in_use)? {
        return Ok(Some(used));
    }
    if any_migration(tree, Tool::Sqlx, |text| text.starts_with(NO_TRANSACTION)) {
        return Ok(Some(Tool::Sqlx));
    }
    Ok(fits(tree, Tool::GolangMigrate).then_some(Tool::GolangMigrate))
}

/// Returns the one of two tools that passes `test`. Fails if both do.
fn only_match([first, second]: [Tool; 2], test: impl Fn(Tool) -> bool) -> Result<Option<Tool>, Error> {
    match (test(first), test(second)) {
        (true, true) => Err(Error::AmbiguousTool(first, second)),
        (true, false) => Ok(Some(first)),
        (false, true) => Ok(Some(second)),
        (false, false) => Ok(None),
    }
}

/// Returns whether some file has a name that the tool runs, and the tool's up marker if it needs one.
fn fits(tree: &Tree, tool: Tool) -> bool {
    any_migration(tree, tool, |text| {
        markers(tool).is_none_or(|markers| has_marker(text, markers.up))
    })
}

fn any_migration(tree: &Tree, tool: Tool, test: impl Fn(&str) -> bool) -> bool {
    let mut migrations = tree.paths().filter(|path| version(tool, path).is_some());
    migrations.any(|path| test(&tree.text(path).unwrap_or_default()))
}

/// Returns the version of a file, or `None` if the tool does not run a file of that name.
pub(super) fn version(tool: Tool, name: &str) -> Option<String> {
    if name.contains('/') {
        return None;
    }
    let rest = name.trim_start_matches(|c: char| c.is_ascii_digit());
    let digits = &name[..name.len() - rest.len()];
    let (stem, extension) = rest.rsplit_once('.')?;
    if tool == Tool::Dbmate {
        // dbmate stores the digits as text, with their leading zeros.
        return (extension == "sql" && !digits.is_empty()).then(|| digits.to_owned());
    }
    let number: i64 = digits.parse().ok()?;
    let is_up_migration = match tool {
        Tool::GolangMigrate => stem.strip_suffix(".up").is_some(),
        Tool::Goose => {
            let is_go_program = extension == "go" && !stem.ends_with("_test");
            number > 0 && (extension == "sql" || is_go_program)
        }
        // This leaves sqlx.
        _ => extension == "sql" && stem.strip_suffix(".down").is_none(),
    };
    (stem.starts_with('_') && is_up_migration).then(|| number.to_string())
}

pub(super) fn read(tree: &Tree, directory: &mut Directory) {
    let tool = directory.tool;
    for path in tree.paths().filter(|path| !path.contains('/')) {
        match version(tool, path) {
            Some(version) => {
                // golang-migrate runs a file as SQL whatever its extension.
                let up = |text: &str| match is_sql(path) || tool == Tool::GolangMigrate {
                    true => up_section(tool, text).map(Some),
                    false => Err(Objection::Program),
                };
                directory.migrations.push(tree.migration(tool, version, path, up));
            }
            // The tool would silently skip or reject what was meant as a migration.
            None if is_numbered(path) && is_sql(path) && !tree.is_down(path) => {
                directory
                    .obstacles
                    .push((path.to_owned(), Objection::InvalidName));
            }
            None => {}
        }
    }
    // dbmate keeps the order of the names.
    if tool != Tool::Dbmate {
        directory
            .migrations
            .sort_by_key(|it| it.version.parse::<i64>().ok());
    }
}

/// Returns what the tool runs of a file. The down section is replaced with spaces, which preserves all offsets.
fn up_section(tool: Tool, text: &str) -> Result<UpSection, Objection> {
    let Some(markers) = markers(tool) else {
        return Ok(UpSection::whole(text, wrapping(tool, text)));
    };
    if let Some(at) = lines(text).position(|line| is_unknown_annotation(tool, line)) {
        return Err(Objection::UnknownAnnotation(at + 1));
    }
    // With this annotation, goose substitutes environment variables.
    if has_marker(text, "+goose ENVSUB ON") {
        return Err(Objection::Placeholder("ENVSUB".to_owned()));
    }
    let down_at = marker_lines(text, markers.down).next();
    if !starts_with_only_up_marker(text, markers.up, down_at) {
        return Err(Objection::UpMarker(markers.up));
    }
    let kept = lines(text).enumerate().map(|(at, line)| {
        if down_at.is_some_and(|down_at| at >= down_at) {
            blank(line)
        } else if tool == Tool::Goose && is_marker(line, "+goose StatementEnd") {
            // goose ends a statement at this annotation even without a semicolon.
            blank(line).replacen(' ', ";", 1)
        } else {
            line.to_owned()
        }
    });
    Ok(UpSection {
        text: kept.collect(),
        down_line: down_at.map(|at| at + 1),
        wrapping: wrapping(tool, text),
    })
}

/// Returns whether `up` appears exactly once, before all statements and before the down marker.
fn starts_with_only_up_marker(text: &str, up: &str, down_at: Option<usize>) -> bool {
    let up_lines = Vec::from_iter(marker_lines(text, up));
    let [up_at] = up_lines[..] else {
        return false;
    };
    let preamble: String = lines(text).take(up_at).collect();
    down_at.is_none_or(|down_at| up_at < down_at) && split(&preamble).is_empty()
}

fn wrapping(tool: Tool, text: &str) -> Wrapping {
    match tool {
        Tool::Goose if has_marker(text, "+goose NO TRANSACTION") => Wrapping::Statements,
        Tool::Goose => Wrapping::Transaction(
            " goose runs the file in a transaction unless it contains `-- +goose NO TRANSACTION`.",
        ),
        Tool::Dbmate if has_marker(text, "migrate:up transaction:false") => Wrapping::OneMessageOrStatements,
        Tool::Dbmate => Wrapping::Transaction(
            " dbmate runs the file in a transaction unless it contains `-- migrate:up transaction:false`.",
        ),
        _ if text.starts_with(NO_TRANSACTION) => Wrapping::OneMessageOrStatements,
        Tool::Sqlx => Wrapping::Transaction(
            " sqlx runs the file in a transaction unless its first line is `-- no-transaction`.",
        ),
        _ => Wrapping::OneMessage,
    }
}

/// Detects a misspelled marker, which could make the down section run.
fn is_unknown_annotation(tool: Tool, line: &str) -> bool {
    const GOOSE: &[&str] = &[
        "+goose Up",
        "+goose Down",
        "+goose StatementBegin",
        "+goose StatementEnd",
        "+goose NO TRANSACTION",
        "+goose ENVSUB",
    ];
    const DBMATE: &[&str] = &["migrate:up", "migrate:down"];
    let (prefix, known) = match tool {
        Tool::Goose => ("+goose", GOOSE),
        _ => ("migrate:", DBMATE),
    };
    let comment = line.trim_start().strip_prefix("--").unwrap_or_default();
    comment.trim_start().starts_with(prefix) && !known.iter().any(|marker| is_marker(line, marker))
}

/// Returns whether `line` is a comment that starts with the words of `marker`.
fn is_marker(line: &str, marker: &str) -> bool {
    line.trim_start().strip_prefix("--").is_some_and(|comment| {
        let mut words = comment.split_whitespace();
        marker.split(' ').all(|expected| {
            words
                .next()
                .is_some_and(|word| word.eq_ignore_ascii_case(expected))
        })
    })
}

fn has_marker(text: &str, marker: &str) -> bool {
    lines(text).any(|line| is_marker(line, marker))
}

/// Returns the 0-based numbers of the lines with `marker`.
fn marker_lines(text: &str, marker: &str) -> impl Iterator<Item = usize> {
    lines(text)
        .enumerate()
        .filter_map(move |(at, line)| is_marker(line, marker).then_some(at))
}
