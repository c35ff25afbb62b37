//! Collects and reads the SQL files for `pgctl ddl`. Paths keep their command-line order, and the files of a directory
//! are sorted in migration order. Down migrations, the scripts that revert a change, are normally skipped.

use crate::failure::Failure;
use crate::output::escape_control;
use ddl::lint::SKIPPED_DOWN_MIGRATION;
use ddl::text::{check_changesets, is_down_migration, lines, order, sqitch_order, strip_down_sections};
use std::collections::{BTreeSet, HashMap};
use std::io::Read;
use std::path::{Path, PathBuf};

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
            let skipped_before = found.skipped.len();
            let mut scripts = Vec::new();
            let walked = walk(path, &mut scripts, &mut found.skipped);
            let reason = match walked {
                Ok(()) if !scripts.is_empty() => None,
                Ok(()) if found.skipped.len() > skipped_before => Some(
                    "the directory contains only down migrations; specify the files individually to read them"
                        .to_owned(),
                ),
                Ok(()) => Some("the directory has no *.sql file".to_owned()),
                Err(error) => Some(error.to_string()),
            };
            match reason {
                None => {
                    sort_by_sqitch_plan(path, &mut scripts);
                    found.sources.extend(scripts.iter().map(|path| source(path)));
                }
                Some(reason) => found.sources.push(Source {
                    path: path.display().to_string(),
                    text: Err(ReadError::whole_file(reason)),
                }),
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
pub fn runs_without_transaction(script: &Path) -> bool {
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

/// The number of directory levels searched for `sqitch.plan`. `deploy` may be nested below the plan and may have
/// subdirectories.
const MAX_PLAN_SEARCH_DEPTH: usize = 4;

/// Sorts Sqitch's `deploy` scripts in plan order, and drops the `verify` scripts, which change nothing.
pub fn sort_by_sqitch_plan(directory: &Path, scripts: &mut Vec<PathBuf>) {
    let Ok(top) = directory.canonicalize() else { return };
    let change = |script: &PathBuf| sqitch_change_name(&top.join(script.strip_prefix(directory).ok()?));
    if !scripts.iter().any(|script| change(script).is_some()) {
        return;
    }
    let plan = |ancestor: &Path| limits::read_to_string(ancestor.join("sqitch.plan")).ok();
    let Some(plan) = top.ancestors().take(MAX_PLAN_SEARCH_DEPTH).find_map(plan) else {
        return;
    };
    let planned: HashMap<String, usize> = sqitch_order(&plan)
        .into_iter()
        .enumerate()
        .map(|(at, name)| (name, at))
        .collect();
    scripts.retain(|script| !script.iter().any(|part| part == "verify"));
    // Scripts that are not in the plan come last, in their existing order.
    scripts.sort_by_key(|script| {
        let position = change(script).and_then(|name| planned.get(&name).copied());
        position.unwrap_or(usize::MAX)
    });
}

/// Returns the name of the Sqitch change that a script deploys: its path after `deploy`, without the extension.
fn sqitch_change_name(script: &Path) -> Option<String> {
    let parts: Vec<&str> = script.iter().filter_map(|part| part.to_str()).collect();
    let deploy = parts.iter().rposition(|part| *part == "deploy")?;
    let name = parts[deploy + 1..].join("/");
    Some(name.strip_suffix(".sql").unwrap_or(&name).to_owned())
}

/// Returns the path and text of each script to run. Skipped down migrations are reported on standard error.
pub fn texts(paths: &[PathBuf]) -> Result<Vec<(String, String)>, Failure> {
    let found = read(paths);
    for path in &found.skipped {
        eprintln!("pgctl: {}: {SKIPPED_DOWN_MIGRATION}", escape_control(path));
    }
    let mut texts = Vec::new();
    for Source { path, text } in found.sources {
        let text = text.map_err(|reason| Failure::usage(format!("{path}: {reason}")))?;
        check_changesets(&text).map_err(|reason| Failure::usage(format!("{path}: {reason}")))?;
        for line in strip_down_sections(&text).1 {
            eprintln!(
                "pgctl: {}:{line}: the following section is {SKIPPED_DOWN_MIGRATION}",
                escape_control(&path)
            );
        }
        texts.push((path, text));
    }
    Ok(texts)
}

fn name(path: &Path) -> &str {
    path.file_name()
        .and_then(|name| name.to_str())
        .unwrap_or_default()
}

fn is_down_path(path: &Path) -> bool {
    is_down_migration(name(path), |other| path.with_file_name(other).exists())
}

/// Collects the `*.sql` files under `directory` recursively, in migration order. Down migrations go to `skipped`.
pub fn walk(directory: &Path, scripts: &mut Vec<PathBuf>, skipped: &mut Vec<String>) -> std::io::Result<()> {
    let mut entries: Vec<PathBuf> = std::fs::read_dir(directory)?
        .map(|entry| entry.map(|entry| entry.path()))
        .collect::<Result<_, _>>()?;
    entries.sort_by(|left, right| order(name(left), name(right)).then_with(|| left.cmp(right)));
    for path in entries {
        // Do not follow symbolic links to directories, which could form a cycle.
        let is_directory = path.is_dir() && !path.is_symlink();
        let script = path
            .extension()
            .is_some_and(|extension| extension.eq_ignore_ascii_case("sql"));
        if (is_directory || script) && is_down_path(&path) {
            skipped.push(path.display().to_string());
        } else if is_directory {
            walk(&path, scripts, skipped)?;
        } else if script {
            scripts.push(path);
        }
    }
    Ok(())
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
pub fn read_bounded(from: impl Read) -> std::io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    from.take(ddl::text::BYTES_MAX as u64 + 1)
        .read_to_end(&mut bytes)?;
    Ok(bytes)
}
