//! Finds the files with which pgctl's result would differ from Flyway's.
//!
//! Only pending files are judged, so that a directory stays usable once such a file is recorded as applied.

use super::History;
use crate::text::{lines, split, strip_down_sections};

#[cfg(test)]
mod tests;

/// Each event of a callback starts with `before` or `after`, optionally `Each`, and one of these words. The exception
/// is `createSchema`, which is also a plausible name outside Flyway.
const EVENTS: &str = "Baseline Clean Connect CreateSchema Deploy Info Migrate Prepare Repair Repeatables Undo Validate Versioned";
/// The extensions of the migrations that Flyway runs.
const EXTENSIONS: &str = "sql java kt class sh bash py ps1 bat cmd";
/// The lines of a script configuration file that pgctl follows, in lowercase and without white space.
const SETTINGS: [&str; 6] = [
    "executeintransaction=true",
    "executeintransaction=false",
    "placeholderreplacement=true",
    NO_PLACEHOLDERS,
    "shouldexecute=true",
    "encoding=utf-8",
];
const NO_PLACEHOLDERS: &str = "placeholderreplacement=false";

/// A file that pgctl takes for a migration.
#[derive(Debug, Clone)]
pub struct Script<'a> {
    pub path: &'a str,
    pub text: &'a str,
    /// The contents of `PATH.conf`, if that file exists.
    pub configuration: Option<String>,
    pub is_pending: bool,
}

/// A file that pgctl cannot treat as Flyway does.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("cannot run file {path:?}: {difference}")]
pub struct Refusal {
    pub path: String,
    pub difference: Difference,
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Difference {
    #[error("Flyway's callbacks are not supported")]
    Callback,
    #[error("the directory has Flyway migrations, and Flyway does not run a file of this name")]
    Stray,
    #[error("Flyway runs a baseline migration only on a new database, and instead of the earlier versions")]
    Baseline,
    #[error("Flyway runs it, but pgctl reads no programs, down migrations or linked directories")]
    Omitted,
    #[error("file {0:?} has the same version")]
    SameVersion(String),
    #[error("Flyway runs it before {0:?}, but pgctl orders files by directory")]
    Order(String),
    #[error("placeholder {0:?} would not be replaced")]
    Placeholder(String),
    #[error("setting {0:?} of its .conf file is not supported")]
    Setting(String),
    #[error("the comment in line {0} looks like the start of a down migration, which Flyway would run")]
    DownMarker(usize),
}

impl Difference {
    #[must_use]
    pub fn hint(&self) -> &'static str {
        match self {
            Difference::Callback | Difference::Stray => {
                "Move the file out of the directory. To run it, use \"pgctl ddl apply FILE\"."
            }
            Difference::Baseline => "Move the baseline migration out of the directory.",
            Difference::Omitted => {
                "Make it a plain SQL file next to the others, or run it with Flyway and move it out of the directory."
            }
            Difference::SameVersion(_) => "Give the pending file another version.",
            Difference::Order(_) => "Move the pending files into one directory.",
            Difference::Placeholder(_) => {
                "Write the value into the file. If the text is literal, set placeholderReplacement=false in FILE.conf."
            }
            Difference::Setting(_) => {
                "Remove the setting, or move the file out of the directory if it must not run."
            }
            Difference::DownMarker(_) => "Reword the comment, or remove the down migration.",
        }
    }
}

/// The numbers of a version, each as its length and its digits, without leading zeros or trailing zero parts.
type Version<'a> = Vec<(usize, &'a str)>;

/// What Flyway makes of a file name, in the order of execution.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Name<'a> {
    Baseline(Version<'a>),
    Versioned(Version<'a>),
    /// Has the description.
    Repeatable(String),
}

fn file_name(path: &str) -> &str {
    path.rsplit('/').next().unwrap_or(path)
}

fn parse_name(path: &str) -> Option<Name<'_>> {
    let (stem, extension) = file_name(path).rsplit_once('.')?;
    EXTENSIONS
        .split(' ')
        .find(|known| known.eq_ignore_ascii_case(extension))?;
    if let Some(description) = stem.strip_prefix("R__") {
        return Some(Name::Repeatable(description.replace('_', " ")));
    }
    let (prefix, numbers) = stem.split("__").next()?.split_at_checked(1)?;
    let mut version = Version::new();
    for number in numbers.split(['.', '_']) {
        if number.is_empty() || !number.bytes().all(|byte| byte.is_ascii_digit()) {
            return None;
        }
        let digits = number.trim_start_matches('0');
        version.push((digits.len(), digits));
    }
    while version.pop_if(|(length, _)| *length == 0).is_some() {}
    match prefix {
        "V" => Some(Name::Versioned(version)),
        "B" => Some(Name::Baseline(version)),
        _ => None,
    }
}

/// Returns whether the name shows that the file was written for Flyway. `V1.sql` is valid there, but shows nothing.
#[must_use]
pub fn is_migration(path: &str) -> bool {
    parse_name(path).is_some() && file_name(path).contains("__")
}

fn is_callback(path: &str) -> bool {
    let name = file_name(path);
    let event = name.strip_prefix("before").or(name.strip_prefix("after"));
    let event = event.map(|event| event.strip_prefix("Each").unwrap_or(event));
    event.is_some_and(|event| EVENTS.split(' ').any(|known| event.starts_with(known)))
}

impl Script<'_> {
    fn refuse(&self, difference: Difference) -> Result<(), Refusal> {
        Err(Refusal {
            path: self.path.to_owned(),
            difference,
        })
    }

    /// Checks the text and the settings of a Flyway migration.
    ///
    /// # Errors
    /// Fails if Flyway would run other statements.
    fn check_contents(&self) -> Result<(), Refusal> {
        let mut has_placeholders = true;
        for line in lines(self.configuration.as_deref().unwrap_or_default()).map(str::trim) {
            let setting = line.split_whitespace().collect::<String>().to_ascii_lowercase();
            has_placeholders &= setting != NO_PLACEHOLDERS;
            if !line.is_empty() && !line.starts_with(['#', '!']) && !SETTINGS.contains(&setting.as_str()) {
                return self.refuse(Difference::Setting(line.to_owned()));
            }
        }
        let written = statements(self.text);
        if let Some(name) = written
            .iter()
            .find_map(|it| placeholder(it))
            .filter(|_| has_placeholders)
        {
            return self.refuse(Difference::Placeholder(format!("${{{name}}}")));
        }
        let (planned, markers) = strip_down_sections(self.text);
        match markers.first() {
            Some(line) if statements(&planned) != written => self.refuse(Difference::DownMarker(*line)),
            _ => Ok(()),
        }
    }
}

fn statements(script: &str) -> Vec<&str> {
    split(script).iter().map(|segment| segment.text.trim()).collect()
}

/// Returns the name in the first `${name}`. An array or a JSON object in dollar quotes, such as `$${1,2}$$`, has none.
fn placeholder(statement: &str) -> Option<&str> {
    let mut names = statement
        .split("${")
        .skip(1)
        .filter_map(|rest| Some(rest.split_once('}')?.0));
    names.find(|name| name.contains(char::is_alphabetic) && !name.contains(['"', ',', '{']))
}

/// Checks a directory. `scripts` are in pgctl's order, and `unread` has the paths of all other files below it.
///
/// # Errors
/// Fails if running the pending files would not have the result that Flyway gives.
pub fn check_directory(scripts: &[Script], unread: &[String], history: &History) -> Result<(), Refusal> {
    let is_flyway = scripts.iter().any(|script| is_migration(script.path));
    let names: Vec<Option<Name>> = scripts.iter().map(|script| parse_name(script.path)).collect();
    let all = || scripts.iter().zip(&names);
    for (script, name) in all().filter(|(script, _)| script.is_pending) {
        match name {
            None if is_callback(script.path) => script.refuse(Difference::Callback)?,
            _ if !is_flyway => {}
            None => script.refuse(Difference::Stray)?,
            Some(_) => script.check_contents()?,
        }
    }
    if !is_flyway {
        return Ok(());
    }
    let is_new = !history.files.iter().any(|entry| is_migration(&entry.file));
    for (script, name) in all() {
        let mut others =
            all().filter(|(other, _)| other.path != script.path && (script.is_pending || other.is_pending));
        match name {
            Some(Name::Baseline(version)) => {
                let replaces = |name: &Option<Name>| matches!(name, Some(Name::Baseline(it) | Name::Versioned(it)) if it <= version);
                if (script.is_pending && !is_new) || others.any(|(_, name)| replaces(name)) {
                    script.refuse(Difference::Baseline)?;
                }
            }
            Some(Name::Versioned(_)) if script.is_pending => {
                if let Some((other, _)) = others.find(|(_, other)| *other == name) {
                    script.refuse(Difference::SameVersion(other.path.to_owned()))?;
                }
            }
            _ => {}
        }
    }
    let applied =
        all().filter(|(script, name)| !script.is_pending && matches!(name, Some(Name::Versioned(_))));
    let last_applied = applied.filter_map(|(_, name)| name.as_ref()).max();
    if let Some(path) = unread
        .iter()
        .find(|path| is_migration(path) && parse_name(path).as_ref() > last_applied)
    {
        return Err(Refusal {
            path: path.clone(),
            difference: Difference::Omitted,
        });
    }
    check_order(scripts)
}

/// Checks files that are named individually. Among Flyway's migrations, a callback is probably from a shell pattern.
///
/// # Errors
/// Fails if Flyway would run other statements.
pub fn check_named(scripts: &[Script]) -> Result<(), Refusal> {
    let is_flyway = scripts.iter().any(|script| is_migration(script.path));
    scripts.iter().try_for_each(|script| match script.path {
        path if is_migration(path) => script.check_contents(),
        path if is_flyway && is_callback(path) => script.refuse(Difference::Callback),
        _ => Ok(()),
    })
}

/// Checks that no pending file comes after one that Flyway runs later.
///
/// # Errors
/// Fails with the first such file.
pub fn check_order(scripts: &[Script]) -> Result<(), Refusal> {
    let mut highest: Option<(Name, &str)> = None;
    for script in scripts.iter().filter(|script| is_migration(script.path)) {
        match (parse_name(script.path), &highest) {
            // An applied repeatable migration has no place in the order.
            (Some(Name::Repeatable(_)), _) if !script.is_pending => {}
            (Some(name), Some((earlier, path))) if name < *earlier => {
                if script.is_pending {
                    script.refuse(Difference::Order((*path).to_owned()))?;
                }
            }
            (name, _) => highest = name.map(|name| (name, script.path)),
        }
    }
    Ok(())
}
