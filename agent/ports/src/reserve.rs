//! The reserve: a file in the state directory that holds disk space for the agent's own writes.
//!
//! A write that finds the volume full shrinks the file by about its own size, and is repeated. Releasing the whole file
//! at once would hand the space to whatever filled the volume. The Raft log cannot use the last part, which is kept for
//! the small files that a start of the agent or the server needs.
//!
//! Safety never depends on the reserve. Without it, a write merely fails earlier.

use nix::fcntl::posix_fallocate;
use nix::sys::statvfs::statvfs;
use std::fs::OpenOptions;
use std::io;
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;
use std::sync::{Mutex, PoisonError};

const FILE: &str = "reserve";
const FULL_SIZE: u64 = 2 << 20;
/// The part of the reserve that only [`Purpose::SmallFile`] may use.
const KEPT_FOR_SMALL_FILES: u64 = 256 << 10;
/// The usual block size of a file system.
const BLOCK: u64 = 4096;
/// How often a write is repeated. Another process can take the released space first.
const MAX_RELEASES: usize = 4;

/// Serializes changes of the file's size.
static RESIZING: Mutex<()> = Mutex::new(());

/// The kind of a write, which determines how much of the reserve it may use.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Purpose {
    /// A file of at most one block, such as the incarnation or the pledge.
    SmallFile,
    /// The Raft log, its snapshot, or another large file.
    Bulk,
}

impl Purpose {
    /// Returns the purpose of replacing a file with `bytes` bytes.
    #[must_use]
    pub fn of_file(bytes: usize) -> Purpose {
        match bytes as u64 <= BLOCK {
            true => Purpose::SmallFile,
            false => Purpose::Bulk,
        }
    }
}

/// Returns whether `error` means that a volume or a quota is exhausted.
#[must_use]
pub fn is_out_of_space(error: &io::Error) -> bool {
    matches!(
        error.kind(),
        io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded
    )
}

/// Creates or refills the reserve in `directory`, unless the volume is short of space.
///
/// # Errors
///
/// Fails if the volume cannot be inspected or the file cannot be allocated.
pub fn refill(directory: &Path) -> io::Result<()> {
    let path = directory.join(FILE);
    if path.metadata().is_ok_and(|file| file.len() >= FULL_SIZE) {
        return Ok(());
    }
    let volume = statvfs(directory)?;
    if u128::from(volume.blocks_available()) * u128::from(volume.fragment_size()) < u128::from(2 * FULL_SIZE)
    {
        return Ok(());
    }
    let _resizing = RESIZING.lock().unwrap_or_else(PoisonError::into_inner);
    let file = OpenOptions::new()
        .write(true)
        .create(true)
        .truncate(false)
        .mode(0o600)
        .open(path)?;
    Ok(posix_fallocate(
        &file,
        0,
        FULL_SIZE.try_into().map_err(io::Error::other)?,
    )?)
}

/// Runs `write`, which needs `bytes` bytes in `directory` and must be safe to repeat. If the volume is full, repeats it
/// with space from the reserve.
///
/// # Errors
///
/// Returns the last error of `write`.
pub fn write_with(
    directory: &Path,
    purpose: Purpose,
    bytes: usize,
    mut write: impl FnMut() -> io::Result<()>,
) -> io::Result<()> {
    let mut result = write();
    for _ in 0..MAX_RELEASES {
        if !result.as_ref().is_err_and(is_out_of_space)
            || !release(directory, purpose, bytes).unwrap_or(false)
        {
            break;
        }
        result = write();
    }
    result
}

/// Frees space for `bytes` bytes. Returns `false` if the reserve cannot help.
fn release(directory: &Path, purpose: Purpose, bytes: usize) -> io::Result<bool> {
    let volume = statvfs(directory)?;
    // Free blocks do not help a volume that is out of inodes.
    if volume.files() > 0 && volume.files_available() == 0 {
        return Ok(false);
    }
    let _resizing = RESIZING.lock().unwrap_or_else(PoisonError::into_inner);
    let file = OpenOptions::new().write(true).open(directory.join(FILE))?;
    let Some(size) = size_after_release(file.metadata()?.len(), purpose, bytes as u64) else {
        return Ok(false);
    };
    file.set_len(size)?;
    // A journaling file system reuses the blocks only after it has committed their release.
    file.sync_all()?;
    Ok(true)
}

/// Returns the size of a reserve of `size` bytes after it has made room for `bytes`, and for one block of metadata.
fn size_after_release(size: u64, purpose: Purpose, bytes: u64) -> Option<u64> {
    let rest = size.checked_sub(bytes.next_multiple_of(BLOCK) + BLOCK)?;
    (purpose == Purpose::SmallFile || rest >= KEPT_FOR_SMALL_FILES).then_some(rest)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bulk_writes_leave_space_for_small_files() {
        let size = KEPT_FOR_SMALL_FILES + 2 * BLOCK;
        assert_eq!(
            size_after_release(size, Purpose::Bulk, 100),
            Some(KEPT_FOR_SMALL_FILES)
        );
        assert_eq!(size_after_release(size, Purpose::Bulk, BLOCK + 1), None);
        assert_eq!(size_after_release(2 * BLOCK, Purpose::SmallFile, 100), Some(0));
        assert_eq!(size_after_release(0, Purpose::SmallFile, 100), None);
    }

    #[test]
    fn only_lack_of_space_uses_the_reserve() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let size = || {
            dir.path()
                .join(FILE)
                .metadata()
                .expect("the reserve exists")
                .len()
        };
        let fail_once = |kind: io::ErrorKind| {
            let mut error = Some(io::Error::from(kind));
            write_with(dir.path(), Purpose::Bulk, 100, || {
                error.take().map_or(Ok(()), Err)
            })
        };
        refill(dir.path()).expect("allocated");
        assert!(fail_once(io::ErrorKind::ReadOnlyFilesystem).is_err());
        assert_eq!(size(), FULL_SIZE);
        fail_once(io::ErrorKind::StorageFull).expect("the write was repeated");
        assert_eq!(size(), FULL_SIZE - 2 * BLOCK);
        refill(dir.path()).expect("allocated");
        assert_eq!(size(), FULL_SIZE);
    }
}
