//! Reads a migration directory that belongs to none of the tools that pgctl supports. Its SQL files run in the order of
//! their names, or in that of a Sqitch plan.
//!
//! The directory may still be meant for another tool, such as tern, yoyo, Liquibase or graphile-migrate. If a file
//! shows that its tool would do something else, it gets an `Objection`, which keeps pgctl from running it. The `model`
//! is the directory's most typical file, with which the others are compared.
//!
//! A *down section* is the part of a file that reverts the migration, and a *down marker* is the comment that starts
//! it. A *placeholder* is text that the tool would replace before it runs the file.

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
const GRAPHILE_HEADER: &str = "! hash:";

/// Returns whether two files are named and placed alike, so that a tool that runs one probably runs the other too.
pub(super) fn is_alike(left: &str, right: &str) -> bool {
    let is_in_subdirectory = |path: &str| path.contains('/');
    match (is_in_subdirectory(left), is_in_subdirectory(right)) {
        (true, true) => true,
        (false, false) => is_numbered(left) == is_numbered(right),
        _ => false,
    }
}

/// Orders two paths by their first differing component, in which numbers sort by value.
fn compare_paths(left: &str, right: &str) -> Ordering {
    let mut parts = left.split('/').zip(right.split('/'));
    parts
        .find(|(left, right)| left != right)
        .map_or(left.cmp(right), |(left, right)| order(left, right))
}

/// Adds the files of `tree` to `directory`, with their objections. `other_tables` gets the tables in which the tools
/// that the files point to would record their runs.
pub(super) fn read(tree: &Tree, directory: &mut Directory) {
    let mut paths = Vec::from_iter(tree.paths().filter(|path| is_sql(path) && !tree.is_down(path)));
    paths.sort_by(|left, right| compare_paths(left, right));
    let sqitch_paths = sqitch_changes(tree, &paths);
    let is_sqitch = sqitch_paths.is_some();
    if let Some(changes) = sqitch_paths {
        paths = changes;
        directory.other_tables.push("sqitch.changes");
    }
    let model = most_typical(tree, &paths);
    if model.is_some_and(|model| is_graphile(tree, model)) {
        directory.other_tables.push("graphile_migrate.migrations");
    }

    let conventions = Conventions {
        // A Sqitch plan selects its files explicitly, so they need not look alike.
        model: if is_sqitch { None } else { model },
        is_tern: tree.files.contains_key("tern.conf"),
    };
    for (at, path) in paths.iter().enumerate() {
        // The up section is `None`, which leaves it to the file's comments what runs.
        let up = |text: &str| conventions.check(path, text, &paths[at..]).map(|()| None);
        directory
            .migrations
            .push(tree.migration(Tool::None, (*path).to_owned(), path, up));
    }
    for path in tree.paths().filter(|path| !is_sql(path)) {
        if let Some(objection) = program_objection(path, model) {
            directory.obstacles.push((path.to_owned(), objection));
        }
    }
}

/// What the directory as a whole shows about its tool.
struct Conventions<'p> {
    /// The file that all migrations must resemble, if any.
    model: Option<&'p str>,
    is_tern: bool,
}

impl Conventions<'_> {
    /// Fails if the tool would treat an SQL file differently. `remaining` lists this file and those that follow it.
    fn check(&self, path: &str, text: &str, remaining: &[&str]) -> Result<(), Objection> {
        if flyway::is_callback(path) {
            return Err(Objection::Callback);
        }
        if self.model.is_some_and(|model| !is_alike(model, path)) {
            return Err(Objection::Unlike);
        }
        if depends_on_later(text, remaining) {
            return Err(Objection::OtherOrder);
        }
        let templating = if self.is_tern {
            Some(Templating::Tern)
        } else {
            Templating::detect(text)
        };
        check_text(text, templating)
    }
}

/// Returns the files that Sqitch deploys, in its order, or `None` if no Sqitch plan names any of `paths`.
fn sqitch_changes<'p>(tree: &Tree, paths: &[&'p str]) -> Option<Vec<&'p str>> {
    let planned = sqitch_order(tree.sqitch_plan.as_deref()?);
    let position = |path: &str| {
        let file = path.rsplit_once("deploy/").map_or(path, |(_, file)| file);
        let change = file.strip_suffix(".sql")?;
        planned.iter().position(|name| name == change)
    };
    let mut changes = paths.to_vec();
    changes.retain(|path| position(path).is_some());
    if changes.is_empty() {
        return None;
    }
    // The scripts in `verify` only test a change.
    changes.retain(|path| !path.split('/').any(|part| part == "verify"));
    changes.sort_by_key(|path| position(path));
    Some(changes)
}

/// Returns the file that shows best what a migration looks like. It prefers a graphile-migrate file, then a numbered
/// one, and then one outside subdirectories.
fn most_typical<'p>(tree: &Tree, paths: &[&'p str]) -> Option<&'p str> {
    paths
        .iter()
        .copied()
        .min_by_key(|path| (!is_graphile(tree, path), !is_numbered(path), path.contains('/')))
}

fn is_graphile(tree: &Tree, path: &str) -> bool {
    tree.text(path)
        .is_some_and(|text| has_comment(&text, GRAPHILE_HEADER))
}

/// Objects to a file in another language that seems to be a migration, or to determine their order.
fn program_objection(path: &str, model: Option<&str>) -> Option<Objection> {
    let (stem, extension) = file_name(path).rsplit_once('.')?;
    if !PROGRAMS.contains(&extension) {
        None
    } else if stem.to_ascii_lowercase().contains("changelog") {
        Some(Objection::OtherOrder)
    } else if is_numbered(path) && model.is_none_or(|model| is_alike(model, path)) {
        Some(Objection::Program)
    } else {
        None
    }
}

fn has_comment(text: &str, prefix: &str) -> bool {
    comments(text).any(|(_, comment)| comment.starts_with(prefix))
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
fn check_text(text: &str, templating: Option<Templating>) -> Result<(), Objection> {
    check_changesets(text).map_err(Objection::Changeset)?;
    // `down_lines` are the lines of the down markers that pgctl recognizes.
    let (up, down_lines) = strip_down_sections(text);
    let statements = split(&up);
    for (number, comment) in comments(text) {
        let is_ambiguous = if down_lines.contains(&number) {
            // pgctl would skip what follows, although the comment may be no marker.
            may_be_prose(&comment, text)
        } else {
            // pgctl would run what follows, although the comment may be a marker.
            resembles_down_marker(&comment) && statements.iter().any(|it| it.line > number)
        };
        if is_ambiguous {
            return Err(Objection::DownMarker(number));
        }
    }
    let Some(templating) = templating else {
        return Ok(());
    };
    match statements
        .iter()
        .find_map(|it| templating.find_placeholder(it.text))
    {
        Some(name) => Err(Objection::Placeholder(name.to_owned())),
        None => Ok(()),
    }
}

fn letters_of(comment: &str) -> String {
    comment.replace(|c: char| !c.is_ascii_alphabetic(), "")
}

/// Returns whether a down marker in `text` could be a sentence, such as "down migration is not needed".
fn may_be_prose(marker: &str, text: &str) -> bool {
    let letters = letters_of(marker);
    letters.starts_with("downmigration") && letters != "downmigration" && !has_comment(text, "up migration")
}

fn resembles_down_marker(comment: &str) -> bool {
    let letters = letters_of(comment);
    // "Undo" is also an ordinary word. The marker of MyBatis is `//@UNDO`.
    let is_plain_undo = letters.starts_with("undo") && !comment.contains('@');
    DOWN_COMMENTS.iter().any(|it| letters.starts_with(it)) && !is_plain_undo
}

/// The syntax of the placeholders that a file's tool replaces.
#[derive(Clone, Copy)]
enum Templating {
    Tern,
    Graphile,
    /// `${name}`, as in Liquibase and MyBatis.
    DollarBraces,
}

impl Templating {
    /// Recognizes the tool by its comments. MyBatis starts its own with `-- //`.
    fn detect(text: &str) -> Option<Templating> {
        if has_comment(text, "create above / drop below") {
            Some(Templating::Tern)
        } else if has_comment(text, GRAPHILE_HEADER) {
            Some(Templating::Graphile)
        } else if has_comment(text, "//") || has_comment(text, "liquibase formatted sql") {
            Some(Templating::DollarBraces)
        } else {
            None
        }
    }

    fn find_placeholder(self, statement: &str) -> Option<&str> {
        match self {
            Templating::Tern => ["{{.", "{{ ", "{{-", "{{template", "{{env"]
                .into_iter()
                .find(|it| statement.contains(it)),
            Templating::Graphile => statement
                .match_indices(':')
                .find_map(|(at, _)| graphile_placeholder(statement, at)),
            Templating::DollarBraces => flyway::placeholder(statement),
        }
    }
}

/// Returns the placeholder, such as `:DATABASE_OWNER`, that starts with the colon at `at`.
fn graphile_placeholder(statement: &str, at: usize) -> Option<&str> {
    let name = statement[at + 1..]
        .split(|c: char| !c.is_ascii_alphanumeric() && c != '_')
        .next()?;
    let is_placeholder =
        name.starts_with(|c: char| c.is_ascii_uppercase()) && !name.contains(char::is_lowercase);
    let is_cast = statement[..at].ends_with(':');
    (is_placeholder && !is_cast).then(|| &statement[at..=at + name.len()])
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
    let checked = if flyway::is_migration(path) {
        flyway::up_section(text, configuration).map(Some)
    } else if is_among_flyway && flyway::is_callback(path) {
        Err(Objection::Callback)
    } else {
        check_text(text, Templating::detect(text)).map(|()| None)
    };
    checked.map_err(|objection| Error::Unsupported(path.to_owned(), objection))
}
