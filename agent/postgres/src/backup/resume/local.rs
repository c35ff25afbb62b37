//! Reads and writes the local files of an unfinished copy. All access runs on a blocking thread, with the privileges of
//! the server's OS user.

use super::CHUNK;
use super::source::Entry;
use crate::PgError;
use crate::data_directory::tablespaces::list_tablespaces;
use sha2::{Digest, Sha256};
use std::collections::BTreeMap;
use std::fs::{self, DirBuilder, File, OpenOptions};
use std::io::{self, ErrorKind, Read, Seek, SeekFrom};
use std::os::unix::fs::{DirBuilderExt, FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

pub(super) const FILE_MODE: u32 = 0o600;
const DIRECTORY_MODE: u32 = 0o700;

/// The directory of the copy, and an optional old data directory from which chunks can be taken.
pub(super) struct LocalCopy {
    root: PathBuf,
    old: Option<OldData>,
}

/// A previous data directory that was renamed instead of deleted. Its chunks can be reused.
pub(in crate::backup) struct OldData {
    pub root: PathBuf,
    /// The suffix that was appended to the names of its tablespace directories.
    pub suffix: String,
}

pub(super) struct LocalChunk {
    pub content: Vec<u8>,
    /// The SHA-256 digest of `content`.
    pub digest: Vec<u8>,
    /// Whether the chunk comes from the old data directory, and is not in the copy yet.
    pub is_old: bool,
}

impl OldData {
    /// Returns where the old data directory has `path`. Under `pg_tblspc/OID/`, the version directory has the suffix.
    fn locate(&self, path: &str) -> PathBuf {
        let mut names: Vec<String> = path.split('/').map(str::to_owned).collect();
        if let [links, _, version, ..] = names.as_mut_slice()
            && links == "pg_tblspc"
        {
            version.push_str(&self.suffix);
        }
        self.root.join(names.join("/"))
    }
}

/// Reads one chunk. Returns `None` if the file does not reach `offset`.
fn read_chunk(path: &Path, offset: u64) -> io::Result<Option<Vec<u8>>> {
    let mut file = match os_account::open(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
        file => file?,
    };
    file.seek(SeekFrom::Start(offset))?;
    let mut chunk = Vec::new();
    file.take(CHUNK).read_to_end(&mut chunk)?;
    Ok((!chunk.is_empty()).then_some(chunk))
}

fn create_directory(path: &Path) -> io::Result<()> {
    DirBuilder::new()
        .recursive(true)
        .mode(DIRECTORY_MODE)
        .create(path)
}

fn open_for_writing(path: &Path) -> io::Result<File> {
    let mut options = OpenOptions::new();
    options
        .write(true)
        .create(true)
        .truncate(false)
        .mode(FILE_MODE)
        .open(path)
}

impl LocalCopy {
    pub fn new(root: &Path, old: Option<OldData>) -> LocalCopy {
        LocalCopy {
            root: root.to_owned(),
            old,
        }
    }

    async fn run_blocking<T: Send + 'static>(
        &self,
        action: &'static str,
        path: impl AsRef<Path>,
        work: impl FnOnce(&Path) -> io::Result<T> + Send + 'static,
    ) -> Result<T, PgError> {
        let path = self.root.join(path);
        let task_path = path.clone();
        let result = tokio::task::spawn_blocking(move || os_account::scope(|| work(&task_path))).await;
        result
            .unwrap_or_else(|error| Err(io::Error::other(error)))
            .map_err(PgError::file(action, &path))
    }

    /// Leaves only `entries` in `directory`, and creates those that are directories.
    pub async fn mirror(&self, directory: String, entries: Vec<Entry>) -> Result<(), PgError> {
        let keeps_links = directory == "pg_tblspc";
        self.run_blocking("update directory", directory, move |path| {
            let wanted: BTreeMap<&str, bool> =
                entries.iter().map(|it| (it.name(), it.is_directory)).collect();
            for found in fs::read_dir(path)? {
                let found = found?;
                let kind = found.file_type()?;
                let wants_directory = found
                    .file_name()
                    .to_str()
                    .and_then(|name| wanted.get(name))
                    .copied();
                let keep = match wants_directory {
                    // The source lists a tablespace's link as a directory.
                    Some(true) => kind.is_dir() || (keeps_links && kind.is_symlink()),
                    Some(false) => kind.is_file(),
                    None => false,
                };
                if keep {
                    continue;
                }
                if kind.is_dir() {
                    fs::remove_dir_all(found.path())?;
                } else {
                    fs::remove_file(found.path())?;
                }
            }
            let mut directories = entries.iter().filter(|entry| entry.is_directory);
            directories.try_for_each(|entry| create_directory(&path.join(entry.name())))
        })
        .await
    }

    /// The chunk at `offset` of the copy, or else of the old data directory.
    pub async fn read(&self, path: &str, offset: u64) -> Result<Option<LocalChunk>, PgError> {
        let old = self.old.as_ref().map(|old| old.locate(path));
        self.run_blocking("read", path, move |path| {
            let copied = read_chunk(path, offset)?;
            let is_old = copied.is_none();
            // The old data may have been set aside because it is unreadable.
            let content = copied.or_else(|| read_chunk(&old?, offset).ok()?);
            Ok(content.map(|content| LocalChunk {
                digest: Sha256::digest(&content).to_vec(),
                content,
                is_old,
            }))
        })
        .await
    }

    /// Writes `content` at `offset` if it is given, and sets the file's length to `end` if that is given.
    pub async fn update(
        &self,
        path: String,
        offset: u64,
        content: Option<Vec<u8>>,
        end: Option<u64>,
    ) -> Result<(), PgError> {
        if content.is_none() && end.is_none() {
            return Ok(());
        }
        self.run_blocking("write", path, move |path| {
            let file = open_for_writing(path)?;
            file.write_all_at(&content.unwrap_or_default(), offset)?;
            end.map_or(Ok(()), |end| file.set_len(end))
        })
        .await
    }

    pub async fn remove(&self, path: String) -> Result<(), PgError> {
        self.run_blocking("remove", path, |path| match fs::remove_file(path) {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
            result => result,
        })
        .await
    }

    /// Marks a WAL file as archived, because the source archives its own WAL.
    pub async fn mark_archived(&self, name: String) -> Result<(), PgError> {
        self.run_blocking("write", "pg_wal/archive_status", move |directory| {
            create_directory(directory)?;
            open_for_writing(&directory.join(format!("{name}.done"))).map(drop)
        })
        .await
    }

    /// Flushes the file systems of the copy and its tablespaces.
    pub async fn flush(&self) -> Result<(), PgError> {
        let locations = list_tablespaces(&self.root)?
            .into_iter()
            .map(|space| space.location);
        for location in locations.chain([self.root.clone()]).collect::<Vec<_>>() {
            self.run_blocking("flush", location, |path| {
                Ok(nix::unistd::syncfs(File::open(path)?)?)
            })
            .await?;
        }
        Ok(())
    }
}
