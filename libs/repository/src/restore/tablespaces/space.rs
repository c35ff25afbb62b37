//! Estimates the disk space that a restore needs for the data directory and the tablespaces, by file system.

use super::{TablespaceMapping, resolve_path};
use crate::backup::backup_metadata::{BackupMetadata, Tablespace};
use crate::error::{FileError, TablespaceError};
use serde::Serialize;
use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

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
