//! The flat directories of golang-migrate, goose, sqlx and dbmate.

use super::{Directory, Objection, Tree, is_numbered, is_sql};
use crate::migrate::{Error, Tool};
use crate::text::{UpSection, Wrapping, blank, lines, split};

/// The comments that start the up and the down section.
fn markers(tool: Tool) -> Option<(&'static str, &'static str)> {
    match tool {
        Tool::Goose => Some(("+goose Up", "+goose Down")),
        Tool::Dbmate => Some(("migrate:up", "migrate:down")),
        _ => None,
    }
}

pub(super) fn detect(tree: &Tree, is_in_use: impl Fn(Tool) -> bool) -> Result<Option<Tool>, Error> {
    let any_file = |tool: Tool, test: &dyn Fn(&str) -> bool| {
        let mut accepted = tree.paths().filter(|path| version(tool, path).is_some());
        accepted.any(|path| test(&tree.text(path).unwrap_or_default()))
    };
    let fits = |tool| {
        any_file(tool, &|text| {
            markers(tool).is_none_or(|(up, _)| marker_lines(text, up).next().is_some())
        })
    };
    let unique = |[first, second]: [Tool; 2], test: &dyn Fn(Tool) -> bool| match (test(first), test(second)) {
        (true, true) => Err(Error::AmbiguousTool(first, second)),
        (true, false) => Ok(Some(first)),
        (false, found) => Ok(found.then_some(second)),
    };
    if let Some(marked) = unique([Tool::Goose, Tool::Dbmate], &fits)? {
        return Ok(Some(marked));
    }
    let used = unique([Tool::GolangMigrate, Tool::Sqlx], &|tool| {
        fits(tool) && is_in_use(tool)
    })?;
    let sqlx = any_file(Tool::Sqlx, &|text| text.starts_with("-- no-transaction")).then_some(Tool::Sqlx);
    Ok(used
        .or(sqlx)
        .or(fits(Tool::GolangMigrate).then_some(Tool::GolangMigrate)))
}

/// Returns the version of a file, or `None` if the tool does not run a file of that name.
pub(super) fn version(tool: Tool, name: &str) -> Option<String> {
    let rest = name.trim_start_matches(|c: char| c.is_ascii_digit());
    let digits = &name[..name.len() - rest.len()];
    let (stem, extension) = rest.rsplit_once('.').filter(|_| !name.contains('/'))?;
    let number = digits.parse::<i64>().ok().filter(|_| stem.starts_with('_'));
    let number = match tool {
        // dbmate stores the digits as text, with their leading zeros.
        Tool::Dbmate => return (extension == "sql" && !digits.is_empty()).then(|| digits.to_owned()),
        Tool::GolangMigrate => number.filter(|_| stem.strip_suffix(".up").is_some()),
        Tool::Goose => number.filter(|number| {
            *number > 0 && (extension == "sql" || extension == "go" && !stem.ends_with("_test"))
        }),
        _ => number.filter(|_| extension == "sql" && stem.strip_suffix(".down").is_none()),
    };
    number.map(|number| number.to_string())
}

pub(super) fn read(tree: &Tree, directory: &mut Directory) {
    let tool = directory.tool;
    for path in tree.paths().filter(|path| !path.contains('/')) {
        match version(tool, path) {
            Some(version) => {
                let up = |text: &str| match is_sql(path) || tool == Tool::GolangMigrate {
                    true => up_section(tool, text).map(Some),
                    false => Err(Objection::Program),
                };
                directory
                    .migrations
                    .push(tree.migration(tool, (version, path), up));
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

fn up_section(tool: Tool, text: &str) -> Result<UpSection, Objection> {
    let Some((up, down)) = markers(tool) else {
        let wrapping = match tool {
            _ if text.starts_with("-- no-transaction") => Wrapping::OneMessageOrStatements,
            Tool::Sqlx => Wrapping::Transaction(
                " sqlx runs the file in a transaction unless its first line is `-- no-transaction`.",
            ),
            _ => Wrapping::OneMessage,
        };
        return Ok(UpSection::whole(text, wrapping));
    };
    if let Some(at) = lines(text).position(|line| is_unknown_annotation(tool, line)) {
        return Err(Objection::UnknownAnnotation(at + 1));
    }
    let has_marker = |marker| marker_lines(text, marker).next().is_some();
    if has_marker("+goose ENVSUB ON") {
        return Err(Objection::Placeholder("ENVSUB".to_owned()));
    }
    let (starts, end) = (
        Vec::from_iter(marker_lines(text, up)),
        marker_lines(text, down).next(),
    );
    let is_first = |start| split(&lines(text).take(start).collect::<String>()).is_empty();
    if !matches!(starts[..], [start] if end.is_none_or(|end| start < end) && is_first(start)) {
        return Err(Objection::UpMarker(up));
    }
    let kept = lines(text).enumerate().map(|(at, line)| match line {
        _ if end.is_some_and(|end| at >= end) => blank(line),
        // goose ends a statement at this annotation even without a semicolon.
        _ if tool == Tool::Goose && is_marker(line, "+goose StatementEnd") => {
            blank(line).replacen(' ', ";", 1)
        }
        _ => line.to_owned(),
    });
    let wrapping = match tool {
        Tool::Goose if has_marker("+goose NO TRANSACTION") => Wrapping::Statements,
        Tool::Goose => Wrapping::Transaction(
            " goose runs the file in a transaction unless it contains `-- +goose NO TRANSACTION`.",
        ),
        _ if has_marker("migrate:up transaction:false") => Wrapping::OneMessageOrStatements,
        _ => Wrapping::Transaction(
            " dbmate runs the file in a transaction unless it contains `-- migrate:up transaction:false`.",
        ),
    };
    Ok(UpSection {
        text: kept.collect(),
        down_line: end.map(|at| at + 1),
        wrapping,
    })
}

/// Detects a misspelled marker, which could make the down section run.
fn is_unknown_annotation(tool: Tool, line: &str) -> bool {
    let (prefix, separator, known): (_, _, &[&str]) = match tool {
        Tool::Goose => (
            "+goose",
            " ",
            &[
                "Up",
                "Down",
                "StatementBegin",
                "StatementEnd",
                "NO TRANSACTION",
                "ENVSUB",
            ],
        ),
        _ => ("migrate:", "", &["up", "down"]),
    };
    let comment = line.trim_start().strip_prefix("--").unwrap_or_default();
    comment.trim_start().starts_with(prefix)
        && !known
            .iter()
            .any(|word| is_marker(line, &format!("{prefix}{separator}{word}")))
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

/// Returns the 0-based numbers of the lines with `marker`.
fn marker_lines(text: &str, marker: &str) -> impl Iterator<Item = usize> {
    lines(text)
        .enumerate()
        .filter_map(move |(at, line)| is_marker(line, marker).then_some(at))
}
