//! Handles the symbolic links in `pg_tblspc`: `TablespaceCollector` records them during a backup, and `TablespaceLinks`
//! creates them in a restore. A *chain* is a full backup with the incremental backups that are restored after it.

use super::{PG_TBLSPC, TablespaceMapping};
use crate::backup::backup_metadata::Tablespace;
use crate::error::{ArchiveError, FileError};
use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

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
