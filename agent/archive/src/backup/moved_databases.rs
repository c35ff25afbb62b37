//! Detects `ALTER DATABASE ... SET TABLESPACE` during a base backup.
//!
//! That command does not write the database's contents to the WAL. Replay deletes the new directory and copies the old
//! one again, which the backup lacks if the server removed it first. Such a backup restores without the database.

use crate::error::FileError;
use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::time::SystemTime;

/// A database's own directory, and the time at which its `PG_VERSION` was written. The time reveals a move that was
/// reversed. The directories that only hold some of a database's tables have no such file.
type Location = (PathBuf, SystemTime);

/// The locations of each database, by OID. A database has two while it is being moved.
#[derive(Debug, Default)]
pub(super) struct DatabaseLocations(BTreeMap<u32, BTreeSet<Location>>);

/// Converts the errors for a path that has vanished, or is not a directory, to `None`.
fn if_present<T>(result: io::Result<T>, path: &Path) -> Result<Option<T>, FileError> {
    match result {
        Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => Ok(None),
        result => result.map(Some).map_err(FileError::at(path)),
    }
}

/// Returns the entries of `directory` whose name is an OID.
fn numbered_entries(directory: &Path) -> Result<Vec<(u32, PathBuf)>, FileError> {
    let entries = fs::read_dir(directory).and_then(Iterator::collect::<io::Result<Vec<_>>>);
    let entries = if_present(entries, directory)?.into_iter().flatten();
    let numbered =
        entries.filter_map(|entry| Some((entry.file_name().to_str()?.parse().ok()?, entry.path())));
    Ok(numbered.collect())
}

impl DatabaseLocations {
    /// Reads the locations with the rights of the server's account. Blocks the calling thread.
    pub(super) fn read(data_dir: &Path, major: u32) -> Result<DatabaseLocations, FileError> {
        os_account::scope(|| Ok(DatabaseLocations::scan(data_dir, major))).map_err(FileError::at(data_dir))?
    }

    fn scan(data_dir: &Path, major: u32) -> Result<DatabaseLocations, FileError> {
        let mut parents = vec![data_dir.join("base")];
        for (_, tablespace) in numbered_entries(&data_dir.join("pg_tblspc"))? {
            let entries = fs::read_dir(&tablespace).and_then(Iterator::collect::<io::Result<Vec<_>>>);
            // The server of another major version can use the same location.
            let prefix = format!("PG_{major}_");
            let own = if_present(entries, &tablespace)?.into_iter().flatten();
            let own = own.filter(|entry| entry.file_name().to_string_lossy().starts_with(&prefix));
            parents.extend(own.map(|entry| entry.path()));
        }
        let mut locations = DatabaseLocations::default();
        for parent in parents {
            for (oid, directory) in numbered_entries(&parent)? {
                let file = directory.join("PG_VERSION");
                let written = fs::metadata(&file).and_then(|metadata| metadata.modified());
                if let Some(written) = if_present(written, &file)? {
                    locations.0.entry(oid).or_default().insert((directory, written));
                }
            }
        }
        Ok(locations)
    }

    pub(super) fn has_one_besides(&self, oids: &[u32]) -> bool {
        self.0.keys().any(|oid| !oids.contains(oid))
    }

    /// Returns a database that still exists in `later`, but with other locations. One that was created or dropped in
    /// between does not count.
    pub(super) fn moved_before(&self, later: &DatabaseLocations) -> Option<u32> {
        let has_moved = |oid, before: &BTreeSet<_>| later.0.get(oid).is_some_and(|now| before != now);
        let moved = self.0.iter().find(|(oid, before)| has_moved(*oid, before));
        moved.map(|(oid, _)| *oid)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;

    const HOME: &str = "base/7";
    const AWAY: &str = "pg_tblspc/9/PG_18_1/7";

    /// Returns the locations after creating each directory's `PG_VERSION` with the given time, in place of all others.
    fn locations(data_dir: &Path, directories: &[(&str, u64)]) -> DatabaseLocations {
        fs::remove_dir_all(data_dir).expect("empty the data directory");
        fs::create_dir_all(data_dir.join("pg_tblspc/9/PG_18_1/5")).expect("create a tablespace");
        for (directory, seconds) in directories {
            fs::create_dir_all(data_dir.join(directory)).expect("create a directory");
            let file = fs::File::create(data_dir.join(directory).join("PG_VERSION"));
            file.and_then(|file| file.set_modified(SystemTime::UNIX_EPOCH + Duration::from_secs(*seconds)))
                .expect("create a file");
        }
        DatabaseLocations::read(data_dir, 18).expect("read the locations")
    }

    #[test]
    fn a_move_but_not_a_drop_invalidates_a_backup() {
        let data_dir = tempfile::tempdir().expect("create a directory");
        let moved = |before: &[(&str, u64)], after: &[(&str, u64)]| {
            let before = locations(data_dir.path(), before);
            before.moved_before(&locations(data_dir.path(), after))
        };
        assert_eq!(moved(&[(HOME, 1)], &[(AWAY, 2)]), Some(7));
        assert_eq!(moved(&[(AWAY, 1)], &[(HOME, 2)]), Some(7));
        assert_eq!(moved(&[(HOME, 1)], &[(HOME, 3)]), Some(7), "there and back");
        assert_eq!(
            moved(&[(HOME, 1), (AWAY, 2)], &[(AWAY, 2)]),
            Some(7),
            "begun earlier"
        );
        assert_eq!(
            moved(&[(HOME, 1)], &[(HOME, 1), (AWAY, 2)]),
            Some(7),
            "not finished"
        );
        assert_eq!(moved(&[(HOME, 1)], &[("base/8", 2)]), None, "dropped and created");
        let other_version = "pg_tblspc/9/PG_17_1/7";
        assert_eq!(moved(&[(HOME, 1), (other_version, 1)], &[(HOME, 1)]), None);
    }
}
