//! Collects and reads SQL files. Paths keep their command-line order, and the files of a directory are sorted in
//! migration order.

use crate::failure::Failure;
use crate::output::plain;
use ddl::lint::LEFT_OUT;
use ddl::text::{forward, lines, order, sqitch_order, takes_back};
use std::collections::{BTreeSet, HashMap};
use std::io::Read;
use std::path::{Path, PathBuf};

/// A file's path, with its text or the error from reading it.
pub struct Source {
    pub path: String,
    pub text: Result<String, Unread>,
}

/// The reason why a file could not be read, and the 1-based line.
pub struct Unread {
    pub line: usize,
    pub why: String,
}

impl Unread {
    fn at_all(why: impl ToString) -> Unread {
        Unread {
            line: 1,
            why: why.to_string(),
        }
    }
}

impl std::fmt::Display for Unread {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.why)
    }
}

/// The files found under the given paths.
#[derive(Default)]
pub struct Found {
    pub sources: Vec<Source>,
    /// Down migrations, which were not read.
    pub left_out: Vec<String>,
    /// Files that an accompanying metadata file marks as non-transactional.
    pub alone: BTreeSet<String>,
}

/// Reads all paths, with `-` for standard input.
///
/// Down migrations are read only if no other path is given, because directories and `*.sql` globs include them together
/// with the up migrations.
pub fn read(paths: &[PathBuf]) -> Found {
    let mut found = Found::default();
    let back: Vec<bool> = paths.iter().map(|path| !path.is_dir() && is_back(path)).collect();
    let only_back = back.iter().all(|back| *back);
    for (path, back) in paths.iter().zip(back) {
        if back && !only_back {
            found.left_out.push(path.display().to_string());
        } else if path.is_dir() {
            let before = found.left_out.len();
            let mut scripts = Vec::new();
            let walked = walk(path, &mut scripts, &mut found.left_out);
            let why = match walked {
                Ok(()) if !scripts.is_empty() => None,
                Ok(()) if found.left_out.len() > before => Some(
                    "the directory contains only down migrations; specify the files individually to read them"
                        .to_owned(),
                ),
                Ok(()) => Some("the directory has no *.sql file".to_owned()),
                Err(error) => Some(error.to_string()),
            };
            match why {
                None => {
                    in_the_order_of_sqitch(path, &mut scripts);
                    found.sources.extend(scripts.iter().map(|path| source(path)));
                }
                Some(why) => found.sources.push(Source {
                    path: path.display().to_string(),
                    text: Err(Unread::at_all(why)),
                }),
            }
        } else {
            found.sources.push(source(path));
        }
    }
    let alone = found.sources.iter().map(|source| &source.path);
    found.alone = alone
        .filter(|path| runs_alone(Path::new(path)))
        .cloned()
        .collect();
    found
}

/// Returns whether a Diesel or Flyway metadata file disables the script's transaction.
fn runs_alone(script: &Path) -> bool {
    let flyway = PathBuf::from(format!("{}.conf", script.display()));
    let beside = [
        (script.with_file_name("metadata.toml"), "run_in_transaction=false"),
        (flyway, "executeintransaction=false"),
    ];
    beside.iter().any(|(path, off)| {
        limits::read_to_string(path).is_ok_and(|text| {
            lines(&text).any(|line| {
                let bare: String = line.chars().filter(|c| !c.is_whitespace()).collect();
                bare.to_ascii_lowercase().starts_with(off)
            })
        })
    })
}

/// The number of directory levels searched for `sqitch.plan`. `deploy` may be nested below the plan and may have
/// subdirectories.
const ABOVE_MAX: usize = 4;

/// Sorts Sqitch's `deploy` scripts in plan order, and drops the `verify` scripts, which change nothing.
fn in_the_order_of_sqitch(directory: &Path, scripts: &mut Vec<PathBuf>) {
    let Ok(top) = directory.canonicalize() else { return };
    let change = |script: &PathBuf| change(&top.join(script.strip_prefix(directory).ok()?));
    if !scripts.iter().any(|script| change(script).is_some()) {
        return;
    }
    let plan = |above: &Path| limits::read_to_string(above.join("sqitch.plan")).ok();
    let Some(plan) = top.ancestors().take(ABOVE_MAX).find_map(plan) else {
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
        let place = change(script).and_then(|name| planned.get(&name).copied());
        place.unwrap_or(usize::MAX)
    });
}

/// Returns the name of the Sqitch change that a script deploys: its path after `deploy`, without the extension.
fn change(script: &Path) -> Option<String> {
    let parts: Vec<&str> = script.iter().filter_map(|part| part.to_str()).collect();
    let deploy = parts.iter().rposition(|part| *part == "deploy")?;
    let name = parts[deploy + 1..].join("/");
    Some(name.strip_suffix(".sql").unwrap_or(&name).to_owned())
}

/// Returns the path and text of each script to run. Skipped down migrations are reported on standard error.
pub fn texts(paths: &[PathBuf]) -> Result<Vec<(String, String)>, Failure> {
    let found = read(paths);
    for path in &found.left_out {
        eprintln!("pgctl: {}: {LEFT_OUT}", plain(path));
    }
    let mut texts = Vec::new();
    for Source { path, text } in found.sources {
        let text = text.map_err(|why| Failure::usage(format!("{path}: {why}")))?;
        for line in forward(&text).1 {
            eprintln!(
                "pgctl: {}:{line}: the following section is {LEFT_OUT}",
                plain(&path)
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

fn is_back(path: &Path) -> bool {
    takes_back(name(path), |other| path.with_file_name(other).exists())
}

fn walk(directory: &Path, scripts: &mut Vec<PathBuf>, left_out: &mut Vec<String>) -> std::io::Result<()> {
    let mut entries: Vec<PathBuf> = std::fs::read_dir(directory)?
        .map(|entry| entry.map(|entry| entry.path()))
        .collect::<Result<_, _>>()?;
    entries.sort_by(|left, right| order(name(left), name(right)).then_with(|| left.cmp(right)));
    for path in entries {
        // Do not follow symbolic links to directories, which could form a cycle.
        let folder = path.is_dir() && !path.is_symlink();
        let script = path
            .extension()
            .is_some_and(|extension| extension.eq_ignore_ascii_case("sql"));
        if (folder || script) && is_back(&path) {
            left_out.push(path.display().to_string());
        } else if folder {
            walk(&path, scripts, left_out)?;
        } else if script {
            scripts.push(path);
        }
    }
    Ok(())
}

pub fn source(path: &Path) -> Source {
    let bytes = if path == Path::new("-") {
        bounded(std::io::stdin().lock())
    } else {
        std::fs::File::open(path).and_then(bounded)
    };
    let text = match bytes {
        Ok(bytes) => ddl::text::decode(&bytes).map_err(|error| Unread {
            line: error.line(),
            why: error.to_string(),
        }),
        Err(error) => Err(Unread::at_all(error)),
    };
    Source {
        path: path.display().to_string(),
        text,
    }
}

/// Reads at most one byte more than the size limit, because a data dump may be larger than memory.
fn bounded(from: impl Read) -> std::io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    from.take(ddl::text::BYTES_MAX as u64 + 1)
        .read_to_end(&mut bytes)?;
    Ok(bytes)
}
