//! Maintains the file `pgctl.data`, which holds a data directory's random ID and whether its history has diverged from
//! the cluster's.
//!
//! A failover uses the ID to verify that a standby still has the data directory with which it acknowledged commits. See
//! "Data directory identity" in `docs/safety.md`.
//!
//! The file records its own inode and birth time, so a copy cannot pass for the original. A copied, restored or rewound
//! directory has its source's file or none, and gets a new ID when its first server runs. A directory that is renamed,
//! or moved with its disk, keeps its ID.

use crate::PgError;
use crate::data_directory::durable_file::sync_parent;
use agent_core::ids::DataId;
use agent_ports::checksummed::{self, Checksummed};
use parking_lot::{Mutex, MutexGuard};
use pg_formats::TimelineId;
use serde::{Deserialize, Serialize};
use std::fs::{File, Metadata, OpenOptions};
use std::io::{self, BufReader, ErrorKind, Write};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::Path;
use std::time::UNIX_EPOCH;

const ID_FILE: &str = "pgctl.data";
/// PostgreSQL renames this file as soon as recovery has begun.
const BACKUP_LABEL: &str = "backup_label";

/// Held from reading the file until replacing it, because an observation can assign an ID while an action changes the
/// mark.
static WRITE_LOCK: Mutex<()> = Mutex::new(());

/// The identity of a data directory.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct DataIdentity {
    /// `None` if the directory has no ID of its own yet.
    pub id: Option<DataId>,
    /// The reason why the data has diverged, if it has. Diverged data must not count as evidence of any commit.
    pub diverged: Option<String>,
}

/// The contents of the file.
#[derive(Debug, Serialize, Deserialize)]
struct StoredIdentity {
    id: DataId,
    /// Identifies the file that this record was written to. It does not match in a copy.
    file: FileId,
    /// The reason why the data has diverged, if it has. The field name is part of the released file format.
    strayed: Option<String>,
}

/// Identifies a file. A copy on another machine may get the same inode, but not the same birth time.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
struct FileId {
    inode: u64,
    /// The birth time in nanoseconds. `None` if the file system does not record it.
    born: Option<u64>,
}

impl FileId {
    fn of(metadata: &Metadata) -> FileId {
        let born = metadata.created().ok();
        FileId {
            inode: metadata.ino(),
            born: born
                .and_then(|born| born.duration_since(UNIX_EPOCH).ok())
                .and_then(|since| u64::try_from(since.as_nanos()).ok()),
        }
    }
}

/// Reads the identity. If the file cannot be read, the directory has no ID for now.
pub(crate) fn read(data_dir: &Path) -> DataIdentity {
    try_read(data_dir).unwrap_or_default()
}

/// Reads the identity. A damaged file counts as missing: the directory gets a new ID, and is no longer evidence of
/// commits acknowledged under the old one. An error that says nothing about the file's contents is returned.
pub(crate) fn try_read(data_dir: &Path) -> Result<DataIdentity, PgError> {
    let path = data_dir.join(ID_FILE);
    let read = || {
        // The path can name another file at any moment, so the contents and the inode come from one descriptor.
        let file = os_account::managed::open(&path, File::options().read(true), 0)?;
        let file_id = FileId::of(&file.metadata()?);
        Ok(decode(&limits::read_from(BufReader::new(file))?, file_id))
    };
    match read() {
        Ok(identity) => Ok(identity.unwrap_or_default()),
        Err(error) if is_missing_or_unusable(&error) => Ok(DataIdentity::default()),
        Err(error) => Err(PgError::file("read", &path)(error)),
    }
}

fn is_missing_or_unusable(error: &io::Error) -> bool {
    use ErrorKind::{FileTooLarge, InvalidInput, NotFound, PermissionDenied};
    matches!(
        error.kind(),
        NotFound | PermissionDenied | InvalidInput | FileTooLarge
    )
}

/// Decodes the contents of `file`. Returns `None` if they are damaged.
fn decode(bytes: &[u8], file: FileId) -> Option<DataIdentity> {
    let Checksummed::Valid(text) = checksummed::decode(bytes) else {
        return None;
    };
    let stored: StoredIdentity = serde_json::from_str(text).ok()?;
    Some(DataIdentity {
        id: (stored.file == file).then_some(stored.id),
        diverged: stored.strayed,
    })
}

/// Gives the directory a new ID, unless it has one of its own.
pub(crate) fn ensure(data_dir: &Path) -> Result<DataIdentity, PgError> {
    // The usual observation does not wait for a writer.
    let existing = try_read(data_dir)?;
    if existing.id.is_some() {
        return Ok(existing);
    }
    let lock = WRITE_LOCK.lock();
    let existing = try_read(data_dir)?;
    if existing.id.is_some() {
        return Ok(existing);
    }
    write(&lock, data_dir, DataId(rand::random()), existing.diverged)
}

/// Marks the directory as diverged until it is rewound or replaced. Returns whether it had no such mark.
pub(crate) fn mark_diverged(data_dir: &Path, why: &str) -> Result<bool, PgError> {
    let lock = WRITE_LOCK.lock();
    // The mark matters more than the ID, so it also replaces a file that cannot be read.
    let before = read(data_dir);
    let id = before.id.unwrap_or_else(|| DataId(rand::random()));
    write(&lock, data_dir, id, Some(why.to_owned()))?;
    Ok(before.diverged.is_none())
}

impl crate::DataDirectory<'_> {
    /// Removes the mark of a diverged directory, whose history an operator has made the cluster's.
    ///
    /// # Errors
    /// Fails if the identity file cannot be written.
    pub async fn clear_diverged(self) -> Result<(), PgError> {
        let clear = self.instance.run_blocking(|instance| {
            write(
                &WRITE_LOCK.lock(),
                &instance.config().data_dir,
                DataId(rand::random()),
                None,
            )
        });
        clear.await.map(drop)
    }
}

fn write(
    _lock: &MutexGuard<'_, ()>,
    data_dir: &Path,
    id: DataId,
    diverged: Option<String>,
) -> Result<DataIdentity, PgError> {
    let path = data_dir.join(ID_FILE);
    let temp_path = data_dir.join(format!("{ID_FILE}.new"));
    // An interrupted write by an earlier release can leave a file that root owns.
    crate::data_directory::durable_file::remove(&temp_path)?;
    let create = || {
        let mut options = OpenOptions::new();
        options
            .write(true)
            .create(true)
            .truncate(true)
            .mode(0o600)
            .open(&temp_path)
    };
    let mut file: File = os_account::scope(create).map_err(PgError::file("create", &temp_path))?;
    let mut fill = || {
        let stored = StoredIdentity {
            id,
            file: FileId::of(&file.metadata()?),
            strayed: diverged.clone(),
        };
        file.write_all(checksummed::encode(&serde_json::to_string(&stored)?).as_bytes())?;
        file.sync_all()?;
        os_account::rename(&temp_path, &path)
    };
    fill().map_err(PgError::file("write", &path))?;
    sync_parent(&path)?;
    Ok(DataIdentity {
        id: Some(id),
        diverged,
    })
}

/// Returns whether the directory is a backup that no server has begun to recover.
pub(crate) fn is_unrecovered(data_dir: &Path) -> bool {
    data_dir.join(BACKUP_LABEL).exists()
}

/// Explains why a directory with the label of an exclusive backup, which exists before PostgreSQL 15, must not start.
///
/// After a crash, recovery would wait forever for the end of that backup. After a restore of the backup over the
/// original, the label is essential. The files do not tell these apart.
pub(crate) fn exclusive_backup_obstacle(data_dir: &Path) -> Option<String> {
    let label = os_account::managed::read(data_dir.join(BACKUP_LABEL)).ok()?;
    let is_exclusive = String::from_utf8_lossy(&label).contains("\nBACKUP METHOD: pg_start_backup\n");
    (is_exclusive && read(data_dir).id.is_some()).then(|| {
        format!(
            "it has the label of an exclusive backup; if the server stopped during that backup, remove \"{BACKUP_LABEL}\"; \
             if the directory was restored from it, remove \"{ID_FILE}\" instead"
        )
    })
}

/// Returns the highest timeline that has a history file here, whichever server created it.
pub(crate) fn newest_timeline(data_dir: &Path) -> Option<TimelineId> {
    let entries = std::fs::read_dir(crate::wal::wal_files::pg_wal_dir(data_dir))
        .ok()?
        .flatten();
    entries
        .filter_map(|entry| {
            let name = entry.file_name();
            let number = name.to_str()?.strip_suffix(".history")?;
            u32::from_str_radix(number, 16).ok().map(TimelineId)
        })
        .max()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rename_keeps_the_id_and_copy_gets_a_new_one() {
        let dir = tempfile::tempdir().expect("a directory");
        let (first, moved, copy) = (dir.path().join("a"), dir.path().join("b"), dir.path().join("c"));
        std::fs::create_dir(&first).expect("the directory can be created");
        assert_eq!(read(&first), DataIdentity::default());
        let identity = ensure(&first).expect("written");
        assert!(identity.id.is_some());
        assert_eq!(ensure(&first).expect("read"), identity);
        std::fs::rename(&first, &moved).expect("renamed");
        assert_eq!(read(&moved), identity);

        std::fs::create_dir(&copy).expect("the directory can be created");
        std::fs::copy(moved.join(ID_FILE), copy.join(ID_FILE)).expect("copied");
        assert_eq!(read(&copy).id, None);
        assert_ne!(ensure(&copy).expect("written").id, identity.id);
    }

    #[test]
    fn divergence_persists_until_the_file_is_replaced() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let identity = ensure(dir.path()).expect("written");
        mark_diverged(dir.path(), "pg_promote").expect("written");
        let diverged = read(dir.path());
        assert_eq!(
            (diverged.id, diverged.diverged.as_deref()),
            (identity.id, Some("pg_promote"))
        );
        // `pg_rewind` overwrites the file in place with its source's, like this.
        let source = tempfile::tempdir().expect("a temporary directory");
        ensure(source.path()).expect("written");
        std::fs::copy(source.path().join(ID_FILE), dir.path().join(ID_FILE)).expect("copied");
        assert_eq!(read(dir.path()), DataIdentity::default());
    }

    /// The event `promoted-outside-pgctl` is recorded for each new mark.
    #[test]
    fn only_the_first_mark_of_a_divergence_is_new() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        ensure(dir.path()).expect("written");
        assert!(mark_diverged(dir.path(), "pg_promote").expect("written"));
        assert!(!mark_diverged(dir.path(), "another timeline").expect("written"));
    }

    /// The node loop observes the directory while an action changes the file.
    #[test]
    fn a_concurrent_observation_changes_neither_the_id_nor_the_mark() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let path = dir.path();
        for round in 0..200 {
            // In every second round, the observation also has to assign the ID.
            crate::data_directory::durable_file::remove(&path.join(ID_FILE)).expect("removed");
            let before = (round % 2 == 0).then(|| ensure(path).expect("written").id);
            let observed = std::thread::scope(|scope| {
                let marking = scope.spawn(|| mark_diverged(path, "pg_promote"));
                let mut ids = vec![ensure(path).expect("observed").id];
                while !marking.is_finished() {
                    ids.push(ensure(path).expect("observed").id);
                }
                assert!(marking.join().expect("no panic").expect("written"));
                ids
            });
            let after = read(path);
            assert_eq!(after.diverged.as_deref(), Some("pg_promote"));
            assert!(observed.into_iter().chain(before).all(|id| id == after.id));
        }
    }

    #[test]
    fn a_file_that_cannot_be_read_is_not_replaced() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let path = dir.path().join(ID_FILE);
        // Reading this file at offset 0 gives an I/O error.
        std::os::unix::fs::symlink("/proc/self/mem", &path).expect("linked");
        assert!(ensure(dir.path()).is_err());
        assert!(path.is_symlink());
    }

    #[test]
    fn damaged_file_counts_as_missing() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        ensure(dir.path()).expect("written");
        std::fs::write(dir.path().join(ID_FILE), "sealed\n{}\n00000000\n").expect("written");
        assert_eq!(read(dir.path()), DataIdentity::default());
        assert!(ensure(dir.path()).expect("written").id.is_some());
    }
}
