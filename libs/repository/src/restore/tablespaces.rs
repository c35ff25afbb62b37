//! Tablespaces outside the data directory: records their locations in a backup, and maps, checks and links them in a
//! restore.

use crate::backup::backup_metadata::{BackupMetadata, Tablespace};
use crate::error::{ArchiveError, FileError, RemapError, TablespaceError};
use serde::Serialize;
use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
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

/// Estimates the size of the data directory and of each tablespace after restoring the last backup of `chain`. An
/// incremental backup records only its changes, so each estimate is the maximum over the chain.
#[must_use]
pub fn restored_sizes(chain: &[&BackupMetadata]) -> (u64, Vec<Tablespace>) {
    let data_dir_bytes = |entry: &&BackupMetadata| {
        let outside = entry.tablespaces.iter().map(|tablespace| tablespace.bytes).sum();
        entry.source_bytes().saturating_sub(outside)
    };
    let mut tablespaces = chain
        .last()
        .map(|last| last.tablespaces.clone())
        .unwrap_or_default();
    for tablespace in &mut tablespaces {
        for other in chain.iter().flat_map(|entry| &entry.tablespaces) {
            if other.oid == tablespace.oid {
                tablespace.bytes = tablespace.bytes.max(other.bytes);
            }
        }
    }
    let data_bytes = chain.iter().map(data_dir_bytes).max();
    (data_bytes.unwrap_or_default(), tablespaces)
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

/// Checks that a server on the data directory `data` may replay the creation of a tablespace. Replay uses the location
/// regardless of its content. A temporary restore, such as a test restore, may create none outside its directory.
pub(crate) fn check_replayed_creation(
    data: &Path,
    oid: u32,
    location: &Path,
    is_temporary: bool,
) -> Result<(), TablespaceError> {
    let link = data.join(PG_TBLSPC).join(oid.to_string());
    check_creation(fs::read_link(link).ok(), oid, location, is_temporary)
}

/// Like `check_replayed_creation`, for a data directory that has the tablespace at `restored`, if at all.
pub(super) fn check_creation(
    restored: Option<PathBuf>,
    oid: u32,
    location: &Path,
    is_temporary: bool,
) -> Result<(), TablespaceError> {
    let location = location.to_owned();
    match restored {
        // The creation was already replayed, or the tablespace was restored to that location.
        Some(to) if to == location => return Ok(()),
        Some(restored) => {
            return Err(TablespaceError::ReplayRemapped {
                oid,
                location,
                restored,
            });
        }
        None => {}
    }
    if is_temporary {
        return Err(TablespaceError::ReplayOutsideTemporary { oid, location });
    }
    match first_server_directory(&location) {
        Some(entry) => Err(TablespaceError::ReplayOverwrites { oid, location, entry }),
        None => Ok(()),
    }
}

/// Returns the name of a server's `PG_...` directory in `location`. An unreadable location has none.
fn first_server_directory(location: &Path) -> Option<String> {
    let entries = fs::read_dir(location).ok()?.flatten();
    let mut names = entries.map(|entry| entry.file_name().display().to_string());
    names.find(|name| name.starts_with("PG_") && !is_set_aside(name))
}

fn is_set_aside(name: &str) -> bool {
    SET_ASIDE_INFIXES.iter().any(|infix| name.contains(infix))
}

/// The needed and free space on one file system of a restore.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct FileSystemSpace {
    /// The data directory and tablespace locations on this file system.
    pub places: Vec<PathBuf>,
    pub needed_bytes: u64,
    pub free_bytes: u64,
}

/// Returns the space that a restore needs and has on each file system. `data_bytes` excludes the tablespaces.
///
/// # Errors
/// Fails if a file system cannot be queried.
pub fn required_space(
    data_dir: &Path,
    data_bytes: u64,
    mappings: &[TablespaceMapping],
) -> Result<Vec<FileSystemSpace>, TablespaceError> {
    let mut by_device: BTreeMap<u64, FileSystemSpace> = BTreeMap::new();
    let tablespaces = mappings
        .iter()
        .map(|mapping| (mapping.to.as_path(), mapping.bytes));
    for (path, bytes) in std::iter::once((data_dir, data_bytes)).chain(tablespaces) {
        let failed = FileError::at(path);
        let resolved = resolve_path(path);
        let existing = resolved.ancestors().find(|dir| dir.exists());
        let existing = existing.unwrap_or(Path::new("/"));
        let device = fs::metadata(existing).map_err(failed)?.dev();
        let volume = nix::sys::statvfs::statvfs(existing).map_err(|error| failed(error.into()))?;
        #[expect(clippy::useless_conversion, reason = "its width differs between systems")]
        let free = u64::from(volume.blocks_available()).saturating_mul(u64::from(volume.fragment_size()));
        let space = by_device.entry(device).or_insert_with(|| FileSystemSpace {
            places: Vec::new(),
            needed_bytes: 0,
            free_bytes: free,
        });
        space.places.push(path.to_owned());
        space.needed_bytes = space.needed_bytes.saturating_add(bytes);
    }
    Ok(by_device.into_values().collect())
}

/// Splits a path such as `pg_tblspc/16384/PG_15_202209061/5/16385` into the tablespace OID and the rest.
pub(crate) fn split_path(path: &str) -> Option<(u32, &str)> {
    let rest = path.strip_prefix(PG_TBLSPC)?.strip_prefix('/')?;
    let (oid, rest) = rest.split_once('/').unwrap_or((rest, ""));
    Some((oid.parse().ok()?, rest))
}

/// Collects the tablespaces of a tar archive, in which each link precedes the tablespace's files.
#[derive(Debug, Default)]
pub(crate) struct TablespaceCollector(BTreeMap<u32, Tablespace>);

impl TablespaceCollector {
    /// Registers a tablespace link. Rejects any other link.
    pub(crate) fn record_link(&mut self, path: &str, to: &str) -> Result<(), ArchiveError> {
        let Some((oid, "")) = split_path(path) else {
            return Err(ArchiveError::LinkInBackup {
                path: path.to_owned(),
                to: to.to_owned(),
            });
        };
        let location = PathBuf::from(to);
        let tablespace = Tablespace {
            oid,
            location,
            bytes: 0,
        };
        if self.0.insert(oid, tablespace).is_some() {
            return Err(ArchiveError::DuplicateTablespace(oid));
        }
        Ok(())
    }

    /// Adds a file's size to its tablespace, if it is in one.
    pub(crate) fn record_file(&mut self, path: &str, bytes: u64) {
        if let Some(tablespace) = split_path(path).and_then(|(oid, _)| self.0.get_mut(&oid)) {
            tablespace.bytes += bytes;
        }
    }

    pub(crate) fn all(&self) -> Vec<Tablespace> {
        self.0.values().cloned().collect()
    }
}

/// The tablespace links of a data directory that is being restored.
#[derive(Debug, Default)]
pub(crate) struct TablespaceLinks {
    /// The OIDs of the tablespaces that have a location in this restore.
    placed: BTreeSet<u32>,
    /// The tablespaces that an earlier backup of the chain has, but that were dropped since.
    dropped: BTreeSet<u32>,
}

impl TablespaceLinks {
    /// Creates the tablespace directories and the links to them.
    pub(crate) fn create(
        data_dir: &Path,
        mappings: &[TablespaceMapping],
    ) -> Result<TablespaceLinks, FileError> {
        let mut dir_builder = fs::DirBuilder::new();
        dir_builder.recursive(true).mode(0o700);
        for mapping in mappings {
            os_account::scope(|| dir_builder.create(&mapping.to))
                .map_err(FileError::of("create", &mapping.to))?;
            if crate::restore::delta_restore::is_linked(data_dir, mapping) {
                continue;
            }
            let link = data_dir.join(PG_TBLSPC).join(mapping.oid.to_string());
            os_account::scope(|| dir_builder.create(data_dir.join(PG_TBLSPC)))
                .and_then(|()| os_account::symlink(&mapping.to, &link))
                .map_err(FileError::of("create", &link))?;
        }
        Ok(TablespaceLinks {
            placed: mappings.iter().map(|mapping| mapping.oid).collect(),
            dropped: BTreeSet::new(),
        })
    }

    /// Handles a link in an archive. A tablespace without a mapping was dropped later in the chain.
    pub(crate) fn record_link(&mut self, path: &str, to: &str) -> Result<(), ArchiveError> {
        match split_path(path) {
            Some((oid, "")) if self.placed.contains(&oid) => Ok(()),
            Some((oid, "")) => {
                self.dropped.insert(oid);
                Ok(())
            }
            _ => Err(ArchiveError::LinkInRestore {
                path: path.to_owned(),
                to: to.to_owned(),
            }),
        }
    }

    /// Returns whether `path` is in a dropped tablespace.
    pub(crate) fn is_skipped(&self, path: &str) -> bool {
        split_path(path).is_some_and(|(oid, _)| self.dropped.contains(&oid))
    }
}

#[cfg(test)]
mod tests;
