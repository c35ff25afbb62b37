//! Reads a file that the server may be writing, extending, truncating or removing.
//!
//! WAL replay repeats every such change since the start of the backup. So a file is copied with the size that it had at
//! some time after the start, bytes that have gone since are stored as zeros, and a torn page is read again.

use super::stamp::{self, Clocks};
use crate::error::ignore_not_found;
use nix::fcntl::{PosixFadviseAdvice, posix_fadvise};
use pg_formats::page::PageCheck;
use pg_formats::relation_file;
use std::fs::File;
use std::io::{self, ErrorKind};
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::Path;
use std::time::Duration;

/// The pauses before each further read of a page or a control file with an incorrect checksum.
pub(super) const REREAD_DELAYS: [Duration; 3] = [
    Duration::ZERO,
    Duration::from_millis(10),
    Duration::from_millis(100),
];

/// A failing device can return other bytes in every read.
const MAX_REREADS: usize = 100;

/// A file as the backup records it.
#[derive(Debug, Clone)]
pub(super) struct FileState {
    pub bytes: u64,
    pub mode: u32,
    /// In Unix seconds.
    pub modified: i64,
    pub stamp: Option<String>,
}

pub(super) struct SourceFile {
    pub file: File,
    pub state: FileState,
    /// The device and inode.
    identity: (u64, u64),
}

impl SourceFile {
    /// Opens `path` with the rights of the server's account. Returns `None` if it has vanished.
    pub(super) fn open(data_dir: &Path, path: &str, boot_id: Option<&str>) -> io::Result<Option<SourceFile>> {
        let Some(file) = ignore_not_found(os_account::open(data_dir.join(path)))? else {
            return Ok(None);
        };
        let (clocks, metadata) = (Clocks::read(), file.metadata()?);
        if !metadata.is_file() {
            return Err(io::Error::new(ErrorKind::InvalidInput, "not a regular file"));
        }
        // The advice only enlarges the kernel's read-ahead.
        let _ = posix_fadvise(&file, 0, 0, PosixFadviseAdvice::POSIX_FADV_SEQUENTIAL);
        let evidence = boot_id
            .zip(clocks)
            .filter(|_| relation_file::parse(path).is_some());
        let state = FileState {
            bytes: metadata.len(),
            mode: metadata.mode() & 0o777,
            modified: metadata.mtime(),
            stamp: evidence.and_then(|(boot_id, clocks)| stamp::stamp(boot_id, clocks, &file, &metadata)),
        };
        Ok(Some(SourceFile {
            file,
            state,
            identity: (metadata.dev(), metadata.ino()),
        }))
    }

    /// Opens the same file again, if it still has its path. The kernel reads ahead for each descriptor, so workers that
    /// shared one would disturb each other.
    pub(super) fn reopen(&self, data_dir: &Path, path: &str) -> Option<File> {
        let other = SourceFile::open(data_dir, path, None).ok()??;
        (other.identity == self.identity).then_some(other.file)
    }
}

/// Fills `buffer` from `offset`, with zeros after the end of the file.
pub(super) fn read_padded(file: &File, offset: u64, buffer: &mut [u8]) -> io::Result<()> {
    let mut filled = 0;
    while filled < buffer.len() {
        match file.read_at(&mut buffer[filled..], offset + filled as u64) {
            Ok(0) => break,
            Ok(length) => filled += length,
            Err(error) if error.kind() == ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }
    }
    buffer[filled..].fill(0);
    Ok(())
}

/// Returns whether page `number` of a relation is damaged. A read that overlaps a write can return a torn page, so an
/// invalid page is replaced through `reread` until it is valid or has stopped changing.
pub(super) fn is_damaged(
    page: &mut [u8],
    number: u32,
    check: PageCheck,
    mut reread: impl FnMut(&mut [u8]) -> io::Result<()>,
) -> io::Result<bool> {
    let mut equal_reads = 0;
    for _ in 0..MAX_REREADS {
        if check.passes(page, number) {
            return Ok(false);
        }
        let Some(delay) = REREAD_DELAYS.get(equal_reads) else {
            break;
        };
        std::thread::sleep(*delay);
        let previous = page.to_vec();
        reread(page)?;
        equal_reads = if previous == page { equal_reads + 1 } else { 0 };
    }
    Ok(true)
}

#[cfg(test)]
pub(super) mod tests;
