//! Checks that a restore may overwrite an existing data directory. Changes nothing.
//!
//! The directory and its tablespaces must be unused, must belong to the same database cluster, and must have no links
//! through which the restore could write elsewhere.
//!
//! A `TablespaceMapping` assigns the location `to` to the tablespace `oid`. The `os_account` functions access files
//! with the permissions of the database's operating system account.

use super::{CONTROL_FILE, RESTORE_MARKER, is_linked, tablespace_links};
use crate::error::{DestinationError, FileError, TablespaceError, ignore_not_found};
use crate::restore::tablespaces::{self, TablespaceMapping};
use pg_formats::SystemId;
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

/// Checks that `data_dir` is an unused data directory with the identifier `system_id`.
pub(crate) fn check(
    data_dir: &Path,
    system_id: SystemId,
    mappings: &[TablespaceMapping],
) -> Result<(), DestinationError> {
    if let Some(pid) = process_using(data_dir) {
        return Err(DestinationError::InUse { pid });
    }
    reject_links(data_dir, Tree::DataDirectory(data_dir))?;
    check_tablespaces(data_dir, mappings)?;
    match read_system_id(data_dir)? {
        Some(found) if found == system_id => Ok(()),
        Some(found) => Err(DestinationError::OtherSystem {
            found,
            expected: system_id,
        }),
        None => Err(DestinationError::NotDataDirectory),
    }
}

/// The control file starts with the system identifier. After an interrupted restore, the marker has it instead.
fn read_system_id(data_dir: &Path) -> Result<Option<SystemId>, FileError> {
    let control = data_dir.join(CONTROL_FILE);
    let content = ignore_not_found(os_account::managed::read(&control)).map_err(FileError::at(&control))?;
    if let Some(bytes) = content {
        return Ok(bytes
            .first_chunk()
            .map(|first| SystemId(u64::from_le_bytes(*first))));
    }
    let marker = os_account::managed::read_to_string(data_dir.join(RESTORE_MARKER)).ok();
    Ok(marker.and_then(|text| text.trim().parse().ok()).map(SystemId))
}

/// Checks that the tablespace locations may be written. A location is overwritten only if `data_dir` links to it and no
/// running server does. All other locations must be empty.
fn check_tablespaces(data_dir: &Path, mappings: &[TablespaceMapping]) -> Result<(), DestinationError> {
    let (linked, new): (Vec<TablespaceMapping>, Vec<TablespaceMapping>) = mappings
        .iter()
        .cloned()
        .partition(|mapping| is_linked(data_dir, mapping));
    tablespaces::check(data_dir, &new)?;
    for mapping in linked {
        let location = mapping.to.canonicalize().ok();
        let links_to_location = |cwd: &Path| tablespace_links(cwd).iter().any(|link| link.target == location);
        if let Some(pid) = find_process_by_cwd(links_to_location) {
            return Err(TablespaceError::InUse {
                oid: mapping.oid,
                location: mapping.to,
                pid,
            }
            .into());
        }
        reject_links(&mapping.to, Tree::Tablespace)?;
    }
    Ok(())
}

/// Returns a process that uses the data directory. PostgreSQL processes have it as their working directory.
pub(super) fn process_using(data_dir: &Path) -> Option<i32> {
    let data_dir = data_dir.canonicalize().ok()?;
    find_process_by_cwd(|cwd| cwd == data_dir)
}

/// Returns another process whose working directory satisfies `predicate`.
fn find_process_by_cwd(predicate: impl Fn(&Path) -> bool) -> Option<i32> {
    let entries = fs::read_dir("/proc").into_iter().flatten().flatten();
    let mut pids = entries.filter_map(|entry| entry.file_name().to_str()?.parse::<i32>().ok());
    let own_pid = i32::try_from(std::process::id()).ok();
    pids.find(|pid| {
        Some(*pid) != own_pid && fs::read_link(format!("/proc/{pid}/cwd")).is_ok_and(|cwd| predicate(&cwd))
    })
}

/// Rejects symbolic and hard links below `dir`, so that the restore cannot write or remove files outside the directory.
fn reject_links(dir: &Path, tree: Tree<'_>) -> Result<(), DestinationError> {
    let failed = FileError::at(dir);
    for entry in fs::read_dir(dir).map_err(failed)? {
        let entry = entry.map_err(failed)?;
        if entry.file_name() == tablespaces::LOST_AND_FOUND {
            continue;
        }
        let kind = entry.file_type().map_err(failed)?;
        if kind.is_symlink() && !tree.allows_symlinks_in(dir) {
            return Err(DestinationError::Symlink(entry.path()));
        }
        if kind.is_dir() {
            reject_links(&entry.path(), tree)?;
        }
        let has_other_link = kind.is_file() && entry.metadata().map_err(failed)?.nlink() > 1;
        if has_other_link && !tree.allows_hard_link(&entry.path()) {
            return Err(DestinationError::HardLink(entry.path()));
        }
    }
    Ok(())
}

/// The directory tree that is searched for links.
#[derive(Clone, Copy)]
enum Tree<'a> {
    DataDirectory(&'a Path),
    Tablespace,
}

impl Tree<'_> {
    /// Only `pg_tblspc` may contain symbolic links.
    fn allows_symlinks_in(self, dir: &Path) -> bool {
        match self {
            Tree::DataDirectory(data_dir) => dir == data_dir.join(tablespaces::PG_TBLSPC),
            Tree::Tablespace => false,
        }
    }

    /// An interrupted recovery leaves hard links to prefetched segments, which a restore only deletes.
    fn allows_hard_link(self, path: &Path) -> bool {
        let Tree::DataDirectory(data_dir) = self else {
            return false;
        };
        let top_level_entry = path
            .ancestors()
            .find(|ancestor| ancestor.parent() == Some(data_dir));
        top_level_entry.is_some_and(is_wal_dir)
    }
}

/// Returns whether `path` is `pg_wal`, or one of pgctl's own directories, which can hold fetched WAL.
fn is_wal_dir(path: &Path) -> bool {
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    path.is_dir() && (name == "pg_wal" || name.contains("pgctl"))
}
