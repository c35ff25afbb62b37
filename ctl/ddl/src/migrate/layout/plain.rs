//! Directories of no tool that pgctl models. Their SQL files run in the order of their names, unless there is a sign that
//! their tool would do something else.

use super::{Directory, Objection, Tree, file_name, flyway, is_numbered, is_sql};
use crate::migrate::{Error, Tool};
use crate::text::{UpSection, check_changesets, lines, order, split, sqitch_order, strip_down_sections};
use std::cmp::Ordering;

/// The extensions of migrations that are programs or descriptions.
const PROGRAMS: [&str; 17] = [
    "js", "cjs", "mjs", "ts", "cts", "mts", "py", "go", "rb", "php", "java", "kt", "cs", "sh", "xml", "yaml",
    "yml",
];
/// How the comments begin that start a down section for some tool, without anything but their letters.
const DOWN_COMMENTS: [&str; 5] = [
    "downmigration",
    "goosedown",
    "migratedown",
    "createabovedropbelow",
    "undo",
];

/// Returns whether the same rule about subdirectories and numbers would select both files.
pub(super) fn is_alike(left: &str, right: &str) -> bool {
    left.contains('/') == right.contains('/')
        && (left.contains('/') || is_numbered(left) == is_numbered(right))
}

fn compare_paths(left: &str, right: &str) -> Ordering {
    let mut parts = left.split('/').zip(right.split('/'));
    parts
        .find(|(left, right)| left != right)
        .map_or(left.cmp(right), |(left, right)| order(left, right))
}

pub(super) fn read(tree: &Tree, directory: &mut Directory) {
    let mut paths = Vec::from_iter(tree.paths().filter(|path| is_sql(path) && !tree.is_down(path)));
    paths.sort_by(|left, right| compare_paths(left, right));
    let planned = tree.sqitch_plan.as_deref().map(sqitch_order);
    let position = |path: &str| {
        let change = path.rsplit_once("deploy/").map_or(path, |(_, change)| change);
        planned
            .as_ref()?
            .iter()
            .position(|name| Some(name.as_str()) == change.strip_suffix(".sql"))
    };
    let is_sqitch = paths.iter().any(|path| position(path).is_some());
    if is_sqitch {
        paths.retain(|path| !path.split('/').any(|part| part == "verify") && position(path).is_some());
        paths.sort_by_key(|path| position(path));
        directory.other_tables.push("sqitch.changes");
    }
    let has_comment =
        |text: &str, prefix: &str| comments(text).any(|(_, comment)| comment.starts_with(prefix));
    let is_graphile = |path: &&str| tree.text(path).is_some_and(|text| has_comment(&text, "! hash:"));
    // The file that shows best what a migration looks like.
    let model = paths
        .iter()
        .min_by_key(|path| (!is_graphile(path), !is_numbered(path), path.contains('/')));
    directory.other_tables.extend(
        model
            .filter(|it| is_graphile(it))
            .map(|_| "graphile_migrate.migrations"),
    );
    let is_tern = tree.files.contains_key("tern.conf");
    for (at, path) in paths.iter().enumerate() {
        let up = |text: &str| match text {
            _ if flyway::is_callback(path) => Err(Objection::Callback),
            _ if !is_sqitch && model.is_some_and(|model| !is_alike(model, path)) => Err(Objection::Unlike),
            _ if depends_on_later(text, &paths[at..]) => Err(Objection::OtherOrder),
            _ => check_text(text, is_tern).map(|()| None),
        };
        directory
            .migrations
            .push(tree.migration(Tool::None, ((*path).to_owned(), path), up));
    }
    for path in tree.paths().filter(|path| !is_sql(path)) {
        let (stem, extension) = file_name(path).rsplit_once('.').unwrap_or_default();
        let objection = match () {
            () if !PROGRAMS.contains(&extension) => continue,
            () if stem.to_ascii_lowercase().contains("changelog") => Objection::OtherOrder,
            () if is_numbered(path) && model.is_none_or(|model| is_alike(model, path)) => Objection::Program,
            () => continue,
        };
        directory.obstacles.push((path.to_owned(), objection));
    }
}

/// Returns the 1-based number of each line that is a comment, and its text in lowercase.
fn comments(text: &str) -> impl Iterator<Item = (usize, String)> {
    let trim = |comment: &str| {
        comment
            .trim_matches(|c: char| c == '-' || c.is_whitespace())
            .to_ascii_lowercase()
    };
    (1..)
        .zip(lines(text))
        .filter_map(move |(number, line)| Some((number, trim(line.trim_start().strip_prefix("--")?))))
}

/// Returns whether yoyo would run one of the `later` files first.
fn depends_on_later(text: &str, later: &[&str]) -> bool {
    let is_later = |name: &str| {
        later
            .iter()
            .any(|path| file_name(path).eq_ignore_ascii_case(&format!("{name}.sql")))
    };
    comments(text).any(|(_, comment)| {
        comment
            .strip_prefix("depends:")
            .is_some_and(|names| names.split_whitespace().any(is_later))
    })
}

/// Fails unless the planner would run what any tool with the file's markers runs.
fn check_text(text: &str, is_tern: bool) -> Result<(), Objection> {
    check_changesets(text).map_err(Objection::Changeset)?;
    let (up, down_lines) = strip_down_sections(text);
    let has_comment = |prefix: &str| comments(text).any(|(_, comment)| comment.starts_with(prefix));
    let statements = split(&up);
    for (number, comment) in comments(text) {
        let letters = comment.replace(|c: char| !c.is_ascii_alphabetic(), "");
        let is_near_miss = DOWN_COMMENTS.iter().any(|it| letters.starts_with(it))
            && (comment.contains('@') || !letters.starts_with("undo"));
        let is_unsure = match down_lines.contains(&number) {
            // Prose, such as "down migration is not needed".
            true => {
                letters.starts_with("downmigration")
                    && letters != "downmigration"
                    && !has_comment("up migration")
            }
            false => is_near_miss && statements.iter().any(|it| it.line > number),
        };
        if is_unsure {
            return Err(Objection::DownMarker(number));
        }
    }
    for statement in statements.iter().map(|it| it.text) {
        let found = match () {
            () if is_tern || has_comment("create above / drop below") => {
                ["{{.", "{{ ", "{{-", "{{template", "{{env"]
                    .into_iter()
                    .find(|it| statement.contains(it))
            }
            () if has_comment("! hash:") => statement
                .match_indices(':')
                .find_map(|(at, _)| graphile_placeholder(statement, at)),
            () if has_comment("//") || has_comment("liquibase formatted sql") => {
                flyway::placeholder(statement)
            }
            () => None,
        };
        found.map_or(Ok(()), |name| Err(Objection::Placeholder(name.to_owned())))?;
    }
    Ok(())
}

/// Returns the placeholder, such as `:DATABASE_OWNER`, that starts with the colon at `at`.
fn graphile_placeholder(statement: &str, at: usize) -> Option<&str> {
    let name = statement[at + 1..]
        .split(|c: char| !c.is_ascii_alphanumeric() && c != '_')
        .next()?;
    let is_placeholder =
        name.starts_with(|c: char| c.is_ascii_uppercase()) && !name.contains(char::is_lowercase);
    (is_placeholder && !statement[..at].ends_with(':')).then(|| &statement[at..=at + name.len()])
}

/// Checks a file that is named individually, and returns what runs if its name shows the tool. `configuration` is the
/// content of `FILE.conf`. Among Flyway's migrations, a callback is probably from a shell pattern.
///
/// # Errors
/// Fails if its tool would run other statements.
pub fn check_named(
    path: &str,
    text: &str,
    configuration: Option<&str>,
    is_among_flyway: bool,
) -> Result<Option<UpSection>, Error> {
    let checked = match path {
        _ if flyway::is_migration(path) => flyway::up_section(text, configuration).map(Some),
        _ if is_among_flyway && flyway::is_callback(path) => Err(Objection::Callback),
        _ => check_text(text, false).map(|()| None),
    };
    checked.map_err(|objection| Error::Unsupported(path.to_owned(), objection))
}
