//! Determines where a restore puts each tablespace, and checks those locations before anything is written.
//!
//! The operator's `--tablespace-map` arguments (`TablespaceRemap`) and the backup's tablespaces give one
//! `TablespaceMapping` for each tablespace. The submodules handle the links in `pg_tblspc`, the replay of
//! `CREATE TABLESPACE`, and the required disk space.

mod links;
mod replay;
mod space;

pub(crate) use links::{TablespaceCollector, TablespaceLinks, split_path};
pub(super) use replay::check_creation;
pub(crate) use replay::check_replayed_creation;
pub use space::{FileSystemSpace, required_space, restored_sizes};

use crate::backup::backup_metadata::Tablespace;
use crate::error::{FileError, RemapError, TablespaceError};
use serde::Serialize;
use std::fs;
use std::path::{Component, Path, PathBuf};
use std::str::FromStr;

/// The directory with the links to the tablespaces.
pub(crate) const PG_TBLSPC: &str = "pg_tblspc";
/// The longest link target that a tar header can hold. A restored server with a longer tablespace path could not be
/// backed up.
const MAX_LOCATION_BYTES: usize = 99;
/// A name that contains one of these marks old data that an agent has renamed to keep it (set aside). Like
/// `lost+found`, such directories may exist in an otherwise empty tablespace location.
const SET_ASIDE_INFIXES: [&str; 2] = [".before-restore-", ".diverged-"];
pub(crate) const LOST_AND_FOUND: &str = "lost+found";

/// A `--tablespace-map` argument: `OLD=NEW`, where OLD is the original location or the OID. A `=` in a path is written
/// `\=`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TablespaceRemap {
    old: String,
    new: PathBuf,
}

impl FromStr for TablespaceRemap {
    type Err = RemapError;

    fn from_str(text: &str) -> Result<TablespaceRemap, RemapError> {
        let halves = split_at_unescaped_equals(text);
        let [old, new] = halves.as_slice() else {
            return Err(RemapError::Separator);
        };
        if old.is_empty() || new.is_empty() {
            return Err(RemapError::EmptySide);
        }
        Ok(TablespaceRemap {
            old: old.clone(),
            new: PathBuf::from(new),
        })
    }
}

/// Splits `text` at each `=`, and decodes `\=` to a literal one.
fn split_at_unescaped_equals(text: &str) -> Vec<String> {
    let mut fields = Vec::new();
    let mut field = String::new();
    let mut chars = text.chars().peekable();
    while let Some(character) = chars.next() {
        match character {
            '\\' if chars.next_if_eq(&'=').is_some() => field.push('='),
            '=' => fields.push(std::mem::take(&mut field)),
            other => field.push(other),
        }
    }
    fields.push(field);
    fields
}

impl TablespaceRemap {
    /// Maps the tablespace at `old` to `new`.
    #[must_use]
    pub fn new(old: &Path, new: &Path) -> TablespaceRemap {
        TablespaceRemap {
            old: old.display().to_string(),
            new: new.to_owned(),
        }
    }

    #[must_use]
    pub fn target(&self) -> &Path {
        &self.new
    }

    fn matches(&self, tablespace: &Tablespace) -> bool {
        self.old.parse() == Ok(tablespace.oid)
            || trimmed(Path::new(&self.old)) == trimmed(&tablespace.location)
    }
}

/// Removes any trailing slash.
fn trimmed(path: &Path) -> PathBuf {
    path.components().collect()
}

/// The original and the restored location of one tablespace.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct TablespaceMapping {
    pub oid: u32,
    pub from: PathBuf,
    pub to: PathBuf,
    pub bytes: u64,
}

/// Determines where each tablespace is restored: at its original location, unless `remaps` moves it.
///
/// # Errors
/// Fails if a remap matches no tablespace, two match the same one, or a target path is invalid.
pub fn map_tablespaces(
    tablespaces: &[Tablespace],
    remaps: &[TablespaceRemap],
) -> Result<Vec<TablespaceMapping>, TablespaceError> {
    for remap in remaps {
        if !tablespaces.iter().any(|tablespace| remap.matches(tablespace)) {
            let known = tablespaces
                .iter()
                .map(|tablespace| (tablespace.oid, tablespace.location.clone()));
            return Err(TablespaceError::Unknown {
                name: remap.old.clone(),
                known: known.collect(),
            });
        }
    }
    let mappings = tablespaces.iter().map(|tablespace| {
        let mut matching = remaps.iter().filter(|remap| remap.matches(tablespace));
        let to = matching.next().map_or(&tablespace.location, |remap| &remap.new);
        if matching.next().is_some() {
            return Err(TablespaceError::MappedTwice {
                oid: tablespace.oid,
                location: tablespace.location.clone(),
            });
        }
        Ok(TablespaceMapping {
            oid: tablespace.oid,
            from: tablespace.location.clone(),
            to: validate_location(to)?,
            bytes: tablespace.bytes,
        })
    });
    mappings.collect()
}

fn validate_location(path: &Path) -> Result<PathBuf, TablespaceError> {
    if !path.is_absolute() {
        return Err(TablespaceError::RelativePath(path.to_owned()));
    }
    if path.components().any(|part| part == Component::ParentDir) {
        return Err(TablespaceError::ParentComponent(path.to_owned()));
    }
    let location = trimmed(path);
    let is_invalid = location
        .to_str()
        .is_none_or(|text| text.contains(['\n', '\r', '\'']));
    if is_invalid || location.file_name().is_none() {
        return Err(TablespaceError::InvalidPath(path.to_owned()));
    }
    if location.as_os_str().len() > MAX_LOCATION_BYTES {
        return Err(TablespaceError::PathTooLong {
            path: path.to_owned(),
            limit: MAX_LOCATION_BYTES,
        });
    }
    Ok(location)
}

/// Checks, before anything is written, that the data directory `data_dir` and the tablespace locations do not overlap,
/// and that each location is empty or absent.
///
/// # Errors
/// Names the offending tablespace and the reason.
pub fn check(data_dir: &Path, mappings: &[TablespaceMapping]) -> Result<(), TablespaceError> {
    // The locations that are already in use, each with its tablespace's OID, or `None` for the data directory.
    let mut taken = vec![(None, resolve_path(data_dir))];
    for mapping in mappings {
        let (oid, location, resolved) = (mapping.oid, mapping.to.clone(), resolve_path(&mapping.to));
        for (other, other_location) in &taken {
            if resolved.starts_with(other_location) || other_location.starts_with(&resolved) {
                return Err(TablespaceError::Overlap {
                    oid,
                    location,
                    other: *other,
                    other_location: other_location.clone(),
                });
            }
        }
        if let Some(entry) = first_conflicting_entry(&location)? {
            return Err(TablespaceError::NotEmpty { oid, location, entry });
        }
        taken.push((Some(oid), resolved));
    }
    Ok(())
}

/// Makes `path` absolute, and resolves symbolic links in the part of it that exists.
fn resolve_path(path: &Path) -> PathBuf {
    let path = &std::path::absolute(path).unwrap_or_else(|_| path.to_owned());
    for existing in path.ancestors() {
        if let (Ok(found), Ok(rest)) = (existing.canonicalize(), path.strip_prefix(existing)) {
            return match rest.as_os_str().is_empty() {
                true => found,
                false => found.join(rest),
            };
        }
    }
    path.clone()
}

/// Returns the name of an entry that makes the directory unusable for a tablespace.
fn first_conflicting_entry(path: &Path) -> Result<Option<String>, FileError> {
    let failed = FileError::at(path);
    let entries = match fs::read_dir(path) {
        Ok(entries) => entries,
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(failed(error)),
    };
    for entry in entries {
        let name = entry.map_err(failed)?.file_name().display().to_string();
        if name != LOST_AND_FOUND && !is_set_aside(&name) {
            return Ok(Some(name));
        }
    }
    Ok(None)
}

fn is_set_aside(name: &str) -> bool {
    SET_ASIDE_INFIXES.iter().any(|infix| name.contains(infix))
}

#[cfg(test)]
mod tests;
