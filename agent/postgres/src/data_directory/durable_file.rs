//! Atomic and crash-safe operations on the PostgreSQL server's files.
//!
//! The agent may run as root. Unless noted, these functions go through the `os_account` crate, which accesses files
//! with the privileges of the server's OS user.

use crate::PgError;
use std::fs::{File, OpenOptions};
use std::io::Write;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

/// Atomically replaces the file with `content` and `mode`, unless it already has that content. Returns whether it
/// changed.
///
/// The new file is fsynced before the rename, and its directory before this returns.
pub fn replace(path: &Path, content: impl AsRef<[u8]>, mode: u32) -> Result<bool, PgError> {
    replace_with(path, content.as_ref(), mode, true)
}

/// Like [`replace`], but without fsync, for files that can be rewritten after a crash. Readers still see either the old
/// or the new content.
pub fn replace_unsynced(path: &Path, content: &str, mode: u32) -> Result<bool, PgError> {
    replace_with(path, content.as_bytes(), mode, false)
}

/// Like [`replace`], for several files in one directory. All are written before the first fsync, which then covers most
/// of the others.
pub fn replace_all(paths: &[PathBuf], content: &str, mode: u32) -> Result<(), PgError> {
    let written: Result<Vec<_>, _> = paths
        .iter()
        .map(|path| write_temp(path, content.as_bytes(), mode))
        .collect();
    let written = written?;
    for (file, temp_path) in &written {
        file.sync_all().map_err(PgError::file("flush", temp_path))?;
    }
    for ((_, temp_path), path) in written.iter().zip(paths) {
        os_account::rename(temp_path, path).map_err(PgError::file("install", path))?;
    }
    paths.first().map_or(Ok(()), |path| sync_parent(path))
}

fn replace_with(path: &Path, content: &[u8], mode: u32, sync: bool) -> Result<bool, PgError> {
    if os_account::read(path).is_ok_and(|old| old == content) {
        return Ok(false);
    }
    let (file, temp_path) = write_temp(path, content, mode)?;
    if sync {
        file.sync_all().map_err(PgError::file("flush", &temp_path))?;
    }
    os_account::rename(&temp_path, path).map_err(PgError::file("install", path))?;
    if sync {
        sync_parent(path)?;
    }
    Ok(true)
}

/// Writes `content` to a temporary file next to `path`.
fn write_temp(path: &Path, content: &[u8], mode: u32) -> Result<(File, PathBuf), PgError> {
    let mut name = path.file_name().unwrap_or_default().to_owned();
    name.push(".pgctl-new");
    let temp_path = path.with_file_name(name);
    match os_account::remove_file(&temp_path) {
        Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
            return Err(PgError::file("remove", &temp_path)(error));
        }
        _ => {}
    }
    let mut options = OpenOptions::new();
    options.write(true).create_new(true).mode(mode);
    let mut file =
        os_account::scope(|| options.open(&temp_path)).map_err(PgError::file("create", &temp_path))?;
    file.write_all(content)
        .map_err(PgError::file("write", &temp_path))?;
    Ok((file, temp_path))
}

/// Fsyncs the parent directory of `path`, so that a creation, rename or removal survives a crash.
pub fn sync_parent(path: &Path) -> Result<(), PgError> {
    let Some(parent) = path.parent() else {
        return Ok(());
    };
    let sync = || {
        File::options()
            .read(true)
            .custom_flags(libc::O_DIRECTORY)
            .open(parent)?
            .sync_all()
    };
    sync().map_err(PgError::file("fsync directory", parent))
}

/// Removes a file durably. A missing file is not an error.
pub fn remove(path: &Path) -> Result<(), PgError> {
    sync_removal(path, os_account::managed::remove_file(path))
}

/// Like [`remove`], for a file in the agent's state directory.
pub fn remove_private(path: &Path) -> Result<(), PgError> {
    sync_removal(path, std::fs::remove_file(path))
}

/// Fsyncs the parent directory if the removal succeeded, and treats a missing file as success.
fn sync_removal(path: &Path, removed: std::io::Result<()>) -> Result<(), PgError> {
    match removed {
        Ok(()) => sync_parent(path),
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(()),
        Err(error) => Err(PgError::file("remove", path)(error)),
    }
}

/// Writes and fsyncs a file that only the agent can read. The write is not atomic.
pub fn write_private(path: &Path, content: &str) -> Result<(), PgError> {
    let write = || {
        let mut file = OpenOptions::new()
            .write(true)
            .create(true)
            .truncate(true)
            .mode(0o600)
            .open(path)?;
        file.write_all(content.as_bytes())?;
        file.sync_all()
    };
    write().map_err(PgError::file("write", path))?;
    sync_parent(path)
}

/// Creates a directory for the server's account unless it exists. The caller flushes the parent if necessary.
pub fn ensure_dir(path: &Path, mode: u32) -> Result<(), PgError> {
    match os_account::managed::create_dir(path, mode) {
        Err(error) if error.kind() == std::io::ErrorKind::AlreadyExists => Ok(()),
        result => result.map_err(PgError::file("create", path)),
    }
}
