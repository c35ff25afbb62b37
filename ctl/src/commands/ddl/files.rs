//! Collects and reads the SQL files for `pgctl ddl`. Paths keep their command-line order, and `ddl::migrate::layout`
//! selects and orders the files of a directory, as its migration tool (such as Flyway or Diesel) would.
//!
//! A *down migration* reverts a change, and is normally skipped. It is a file of its own, or follows the *up section*
//! in the same file. A file's `objection` is the reason why pgctl cannot run it.

use crate::failure::Failure;
use crate::output::escape_control;
use ddl::lint::SKIPPED_DOWN_MIGRATION;
use ddl::migrate::layout::{Directory, Objection, Tree, check_named, flyway};
use ddl::text::{UpSection, check_changesets, is_down_migration, lines, strip_down_sections};
use std::collections::{BTreeMap, BTreeSet};
use std::io::Read;
use std::path::{Path, PathBuf};

/// The number of directory levels searched for `sqitch.plan`. `deploy` may be nested below the plan.
const MAX_PLAN_SEARCH_DEPTH: usize = 4;

/// A file's path, with its text or the error from reading it.
pub struct Source {
    pub path: String,
    pub text: Result<String, ReadError>,
}

/// The reason why a file could not be read, and the 1-based line.
#[derive(Debug, thiserror::Error)]
#[error("{reason}")]
pub struct ReadError {
    pub line: usize,
    pub reason: String,
}

impl ReadError {
    fn whole_file(reason: impl ToString) -> ReadError {
        ReadError {
            line: 1,
            reason: reason.to_string(),
        }
    }
}

/// The files found under the given paths.
#[derive(Default)]
pub struct CollectedFiles {
    pub sources: Vec<Source>,
    /// Down migrations, which were not read.
    pub skipped: Vec<String>,
    /// Files that an accompanying metadata file marks as non-transactional.
    pub non_transactional: BTreeSet<String>,
    pub up_sections: BTreeMap<String, UpSection>,
    pub directories: Vec<(PathBuf, Directory)>,
}

impl CollectedFiles {
    fn add_directory(&mut self, root: &Path) -> Result<(), String> {
        let tree = tree(root).map_err(|error| error.to_string())?;
        // Without a database, no version table can show which tool is in use.
        let directory = tree.detect(|_| false).and_then(|tool| tree.read(tool));
        let directory = directory.map_err(|error| match error {
            ddl::migrate::Error::NoMigrations(_) if tree.files.keys().any(|it| Tree::needs_content(it)) => {
                "the directory contains only down migrations; specify the files individually to read them"
                    .to_owned()
            }
            ddl::migrate::Error::NoMigrations(_) => "the directory has no *.sql file".to_owned(),
            other => other.to_string(),
        })?;
        let path_of = |name: &str| root.join(name).display().to_string();
        for migration in directory.migrations.iter().chain(&directory.repeatable) {
            let path = path_of(&migration.file.name);
            let text = match &migration.objection {
                Some(Objection::Unreadable { line, reason }) => Err(ReadError {
                    line: *line,
                    reason: reason.clone(),
                }),
                Some(objection @ Objection::Missing) => Err(ReadError::whole_file(objection)),
                // A migration in a programming language has no SQL to analyze.
                Some(Objection::Program) => Ok(String::new()),
                _ => Ok(migration.file.text.clone()),
            };
            self.up_sections
                .extend(migration.up.clone().map(|up| (path.clone(), up)));
            self.sources.push(Source { path, text });
        }
        self.skipped
            .extend(directory.down.iter().map(|name| path_of(name)));
        report_ignored(&directory);
        self.directories.push((root.to_owned(), directory));
        Ok(())
    }
}

pub fn report_ignored(directory: &Directory) {
    for name in &directory.ignored {
        let tool = match directory.tool {
            ddl::migrate::Tool::None => "its tool",
            tool => tool.name(),
        };
        eprintln!(
            "pgctl: {}: skipped, because {tool} does not run it",
            escape_control(name)
        );
    }
}

/// Reads the files below `root`. Follows links, and skips the hidden names under which editors and Kubernetes volumes
/// keep copies.
pub fn tree(root: &Path) -> std::io::Result<Tree> {
    let mut tree = Tree::default();
    add_files(&mut tree, root, "", &mut Vec::new())?;
    let plan = |ancestor: &Path| limits::read_to_string(ancestor.join("sqitch.plan")).ok();
    tree.sqitch_plan = root
        .canonicalize()?
        .ancestors()
        .take(MAX_PLAN_SEARCH_DEPTH)
        .find_map(plan);
    Ok(tree)
}

/// Adds the files below the subdirectory `prefix`. `parents` holds the real paths above it, to detect a cycle of links.
fn add_files(tree: &mut Tree, root: &Path, prefix: &str, parents: &mut Vec<PathBuf>) -> std::io::Result<()> {
    let real = root.join(prefix).canonicalize()?;
    if parents.contains(&real) {
        return Ok(());
    }
    parents.push(real);
    for entry in std::fs::read_dir(root.join(prefix))? {
        let entry = entry?;
        let is_hidden = entry.file_name().as_encoded_bytes().starts_with(b".");
        if is_hidden {
            continue;
        }
        let (name, path) = (format!("{prefix}{}", entry.file_name().display()), entry.path());
        if path.is_dir() {
            add_files(tree, root, &format!("{name}/"), parents)?;
        } else if Tree::needs_content(&name) {
            let content = std::fs::File::open(&path)
                .and_then(read_bounded)
                .map_err(|error| std::io::Error::other(format!("{name}: {error}")))?;
            tree.files.insert(name, content);
        } else {
            tree.files.insert(name, Vec::new());
        }
    }
    parents.pop();
    Ok(())
}

/// Reads all paths, with `-` for standard input.
///
/// Down migrations are read only if no other path is given, because directories and `*.sql` globs include them together
/// with the up migrations.
pub fn read(paths: &[PathBuf]) -> CollectedFiles {
    let mut found = CollectedFiles::default();
    let is_down: Vec<bool> = paths
        .iter()
        .map(|path| !path.is_dir() && is_down_path(path))
        .collect();
    let only_down = is_down.iter().all(|is_down| *is_down);
    for (path, is_down) in paths.iter().zip(is_down) {
        if is_down && !only_down {
            found.skipped.push(path.display().to_string());
        } else if path.is_dir() {
            if let Err(reason) = found.add_directory(path) {
                found.sources.push(Source {
                    path: path.display().to_string(),
                    text: Err(ReadError::whole_file(reason)),
                });
            }
        } else {
            found.sources.push(source(path));
        }
    }
    let non_transactional = found.sources.iter().map(|source| &source.path);
    found.non_transactional = non_transactional
        .filter(|path| runs_without_transaction(Path::new(path)))
        .cloned()
        .collect();
    found
}

/// Returns whether a Diesel or Flyway metadata file disables the script's transaction.
fn runs_without_transaction(script: &Path) -> bool {
    let flyway = PathBuf::from(format!("{}.conf", script.display()));
    let sidecars = [
        (script.with_file_name("metadata.toml"), "run_in_transaction=false"),
        (flyway, "executeintransaction=false"),
    ];
    sidecars.iter().any(|(path, disabling_setting)| {
        limits::read_to_string(path).is_ok_and(|text| {
            lines(&text).any(|line| {
                let bare: String = line.chars().filter(|c| !c.is_whitespace()).collect();
                bare.to_ascii_lowercase().starts_with(disabling_setting)
            })
        })
    })
}

/// The scripts to run.
pub struct Runnable {
    /// The path and text of each.
    pub texts: Vec<(String, String)>,
    /// The options that say how their tools run them.
    pub options: ddl::lint::Options,
    /// The caller must check these against the files that are pending.
    pub directories: Vec<(PathBuf, Directory)>,
}

/// Reads the scripts to run. Skipped down migrations are reported on standard error.
pub fn runnable(paths: &[PathBuf]) -> Result<Runnable, Failure> {
    let mut found = read(paths);
    for path in &found.skipped {
        eprintln!("pgctl: {}: {SKIPPED_DOWN_MIGRATION}", escape_control(path));
    }
    let is_named = |path: &str| paths.iter().any(|it| it == Path::new(path));
    // Flyway's conventions apply to all individually named files if one of them has the name of a Flyway migration.
    let is_among_flyway = found
        .sources
        .iter()
        .any(|it| is_named(&it.path) && flyway::is_migration(&it.path));
    let mut texts = Vec::new();
    for Source { path, text } in found.sources {
        let text = text.map_err(|reason| Failure::usage(format!("{path}: {reason}")))?;
        check_changesets(&text).map_err(|reason| Failure::usage(format!("{path}: {reason}")))?;
        if is_named(&path) {
            let configuration = read_script_configuration(&path)?;
            let up = check_named(&path, &text, configuration.as_deref(), is_among_flyway)?;
            found.up_sections.extend(up.map(|up| (path.clone(), up)));
        }
        report_down_sections(&path, &text, found.up_sections.get(&path));
        texts.push((path, text));
    }
    let options = ddl::lint::Options {
        // These files run outside a transaction.
        alone: found.non_transactional,
        up_sections: found.up_sections,
        ..Default::default()
    };
    Ok(Runnable {
        texts,
        options,
        directories: found.directories,
    })
}

/// Reads the `.conf` file that Flyway allows next to a script.
fn read_script_configuration(script: &str) -> Result<Option<String>, Failure> {
    let path = format!("{script}.conf");
    if !Path::new(&path).exists() {
        return Ok(None);
    }
    limits::read_to_string(&path)
        .map(Some)
        .map_err(|error| Failure::usage(format!("{path}: {error}")))
}

fn report_down_sections(path: &str, text: &str, up: Option<&UpSection>) {
    let down_lines = match up {
        Some(up) => Vec::from_iter(up.down_line),
        None => {
            let (_, first_lines) = strip_down_sections(text);
            first_lines
        }
    };
    for line in down_lines {
        eprintln!(
            "pgctl: {}:{line}: the following section is {SKIPPED_DOWN_MIGRATION}",
            escape_control(path)
        );
    }
}

fn name(path: &Path) -> &str {
    path.file_name()
        .and_then(|name| name.to_str())
        .unwrap_or_default()
}

fn is_down_path(path: &Path) -> bool {
    is_down_migration(name(path), |other| path.with_file_name(other).exists())
}

/// Reads and decodes one file, or standard input for `-`.
pub fn source(path: &Path) -> Source {
    let bytes = if path == Path::new("-") {
        read_bounded(std::io::stdin().lock())
    } else {
        std::fs::File::open(path).and_then(read_bounded)
    };
    let text = match bytes {
        Ok(bytes) => ddl::text::decode(&bytes).map_err(|error| ReadError {
            line: error.line(),
            reason: error.to_string(),
        }),
        Err(error) => Err(ReadError::whole_file(error)),
    };
    Source {
        path: path.display().to_string(),
        text,
    }
}

/// Reads at most one byte more than the size limit, because a data dump may be larger than memory.
fn read_bounded(from: impl Read) -> std::io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    from.take(ddl::text::BYTES_MAX as u64 + 1)
        .read_to_end(&mut bytes)?;
    Ok(bytes)
}
