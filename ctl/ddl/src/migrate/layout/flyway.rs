//! Reads a migration directory as Flyway does with its default settings.
//!
//! Flyway classifies files by name: versioned (`V1__name.sql`), baseline (`B1__name.sql`), repeatable (`R__name.sql`),
//! and callbacks such as `beforeMigrate.sql`. An `Objection` is the reason why pgctl cannot run a file as Flyway does.

use super::{Directory, Objection, Tree, file_name, is_sql};
use crate::migrate::Tool;
use crate::text::{UpSection, Wrapping, lines, split};

/// Each event of a callback starts with `before` or `after`, optionally `Each`, and one of these words. The exception
/// is `createSchema`, which is also a plausible name outside Flyway.
const EVENTS: &str = "Baseline Clean Connect CreateSchema Deploy Info Migrate Prepare Repair Repeatables Undo Validate Versioned";
/// The extensions of the migrations that Flyway runs.
const EXTENSIONS: &str = "sql java kt class sh bash py ps1 bat cmd";
/// The other lines of a script configuration file that pgctl follows, in lowercase and without white space.
const DEFAULT_SETTINGS: [&str; 4] = [
    "executeintransaction=true",
    "placeholderreplacement=true",
    "shouldexecute=true",
    "encoding=utf-8",
];

/// The numbers of a version, without leading zeros or trailing zero parts. Each is stored as its length and its digits,
/// so that numbers of any size sort by value. Zero therefore has no digits.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Version(Vec<(usize, String)>);

impl Version {
    /// Parses a version such as `1.2` or `1_02`.
    pub(crate) fn parse(text: &str) -> Option<Version> {
        let mut parts = Vec::new();
        for number in text.split(['.', '_']) {
            if number.is_empty() || !number.bytes().all(|byte| byte.is_ascii_digit()) {
                return None;
            }
            let digits = number.trim_start_matches('0');
            parts.push((digits.len(), digits.to_owned()));
        }
        while parts.pop_if(|(length, _)| *length == 0).is_some() {}
        Some(Version(parts))
    }

    pub(crate) fn of_file(path: &str) -> Option<Version> {
        match parse_name(path)? {
            Name::Baseline(version) | Name::Versioned(version) => Some(version),
            Name::Repeatable => None,
        }
    }
}

impl std::fmt::Display for Version {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let parts = Vec::from_iter(self.0.iter().map(|(_, digits)| format!("{digits:0>1}")));
        write!(f, "{:0>1}", parts.join("."))
    }
}

enum Name {
    Baseline(Version),
    Versioned(Version),
    Repeatable,
}

fn parse_name(path: &str) -> Option<Name> {
    let (stem, extension) = file_name(path).rsplit_once('.')?;
    EXTENSIONS
        .split(' ')
        .find(|known| known.eq_ignore_ascii_case(extension))?;
    match stem.split("__").next()?.split_at_checked(1)? {
        ("R", "") if stem.contains("__") => Some(Name::Repeatable),
        ("V", numbers) => Version::parse(numbers).map(Name::Versioned),
        ("B", numbers) => Version::parse(numbers).map(Name::Baseline),
        _ => None,
    }
}

/// Returns whether the name shows that the file was written for Flyway. `V1.sql` is valid there, but shows nothing.
#[must_use]
pub fn is_migration(path: &str) -> bool {
    parse_name(path).is_some() && file_name(path).contains("__")
}

pub(super) fn is_callback(path: &str) -> bool {
    let name = file_name(path);
    let event = name.strip_prefix("before").or(name.strip_prefix("after"));
    let event = event.map(|event| event.strip_prefix("Each").unwrap_or(event));
    event.is_some_and(|event| EVENTS.split(' ').any(|known| event.starts_with(known)))
}

pub(super) fn read(tree: &Tree, directory: &mut Directory) {
    let versions = Vec::from_iter(tree.paths().filter_map(Version::of_file));
    for path in tree.paths() {
        let up = |text: &str| match is_sql(path) {
            true => up_section(text, tree.text(&format!("{path}.conf")).as_deref()).map(Some),
            false => Err(Objection::Program),
        };
        match parse_name(path) {
            Some(Name::Baseline(version)) if versions.iter().filter(|it| **it <= version).count() > 1 => {
                directory.obstacles.push((path.to_owned(), Objection::Baseline));
            }
            Some(Name::Baseline(version) | Name::Versioned(version)) => {
                directory
                    .migrations
                    .push(tree.migration(Tool::Flyway, version.to_string(), path, up));
            }
            Some(Name::Repeatable) => {
                directory
                    .repeatable
                    .push(tree.migration(Tool::Flyway, path.to_owned(), path, up))
            }
            None if is_callback(path) => directory.obstacles.push((path.to_owned(), Objection::Callback)),
            None => {}
        }
    }
    directory
        .migrations
        .sort_by_cached_key(|it| Version::parse(&it.version));
    directory
        .repeatable
        .sort_by_cached_key(|it| file_name(&it.file.name).replace('_', " "));
}

/// Returns what Flyway runs of a file. `configuration` is the content of `FILE.conf`.
pub(super) fn up_section(text: &str, configuration: Option<&str>) -> Result<UpSection, Objection> {
    let settings = ScriptSettings::parse(configuration.unwrap_or_default())?;
    if settings.replaces_placeholders {
        for statement in split(text) {
            if let Some(name) = placeholder(statement.text) {
                return Err(Objection::Placeholder(format!("${{{name}}}")));
            }
        }
    }
    Ok(UpSection::whole(text, settings.wrapping))
}

/// The settings of a script configuration file.
struct ScriptSettings {
    replaces_placeholders: bool,
    wrapping: Wrapping,
}

impl ScriptSettings {
    /// Fails on a setting that pgctl does not follow.
    fn parse(configuration: &str) -> Result<ScriptSettings, Objection> {
        let mut settings = ScriptSettings {
            replaces_placeholders: true,
            wrapping: Wrapping::Flyway,
        };
        for line in lines(configuration).map(str::trim) {
            if line.is_empty() || line.starts_with(['#', '!']) {
                continue;
            }
            let setting = line.split_whitespace().collect::<String>().to_ascii_lowercase();
            match setting.as_str() {
                "placeholderreplacement=false" => settings.replaces_placeholders = false,
                "executeintransaction=false" => settings.wrapping = Wrapping::Statements,
                other if DEFAULT_SETTINGS.contains(&other) => {}
                _ => return Err(Objection::Setting(line.to_owned())),
            }
        }
        Ok(settings)
    }
}

/// Returns the name in the first `${name}`. An array or a JSON object in dollar quotes, such as `$${1,2}$$`, has none.
pub(super) fn placeholder(statement: &str) -> Option<&str> {
    let mut names = statement
        .split("${")
        .skip(1)
        .filter_map(|rest| Some(rest.split_once('}')?.0));
    names.find(|name| name.contains(char::is_alphabetic) && !name.contains(['"', ',', '{']))
}
