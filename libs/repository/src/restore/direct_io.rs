//! Writes large restored files with direct I/O.
//!
//! A buffered write costs about twice the CPU time of decompressing the same data, and ext4 serializes the buffered
//! writes to one file. Direct writes to a preallocated file have neither problem. They do not replace the final flush,
//! which makes the file's metadata and the device's cache durable.

use nix::errno::Errno;
use nix::fcntl::{FallocateFlags, FcntlArg, OFlag, fallocate, fcntl};
use nix::sys::statfs::{EXT4_SUPER_MAGIC, XFS_SUPER_MAGIC, fstatfs};
use std::fs::File;
use std::io;
use std::os::unix::fs::{FileExt, MetadataExt};

/// The alignment of buffers, offsets and lengths. It suffices for 512-byte and 4 KiB sectors.
const ALIGNMENT: usize = 4096;
/// Smaller files are left to the page cache, which combines their writes.
const MIN_FILE_BYTES: u64 = 4 << 20;

/// A file that is open for direct I/O. The same file must not be written through the page cache at the same time.
pub(crate) struct DirectWriter<'a> {
    file: &'a File,
    buffer: Vec<u8>,
}

impl<'a> DirectWriter<'a> {
    /// Preallocates `file` to its final size of `bytes`, and switches it to direct I/O. Returns `None` if the file
    /// must be written in the ordinary way.
    pub(crate) fn new(file: &'a File, bytes: u64) -> io::Result<Option<DirectWriter<'a>>> {
        if bytes < MIN_FILE_BYTES || !bytes.is_multiple_of(ALIGNMENT as u64) {
            return Ok(None);
        }
        // Elsewhere, preallocation can have side effects: Btrfs, for example, stops compressing the file.
        if ![EXT4_SUPER_MAGIC, XFS_SUPER_MAGIC].contains(&fstatfs(file)?.filesystem_type()) {
            return Ok(None);
        }
        let metadata = file.metadata()?;
        if metadata.len() < bytes || metadata.blocks() * 512 < bytes {
            match fallocate(file, FallocateFlags::empty(), 0, bytes.cast_signed()) {
                // ext2 and ext3 have the magic number of ext4.
                Err(Errno::EOPNOTSUPP) => return Ok(None),
                result => result?,
            }
        }
        match fcntl(file, FcntlArg::F_SETFL(OFlag::O_DIRECT)) {
            Err(Errno::EINVAL) => return Ok(None),
            result => result?,
        };
        let buffer = Vec::new();
        Ok(Some(DirectWriter { file, buffer }))
    }

    /// Writes `content` at `offset`. Both are multiples of [`ALIGNMENT`].
    pub(crate) fn write_at(&mut self, content: &[u8], offset: u64) -> io::Result<()> {
        if self.buffer.len() < content.len() + ALIGNMENT {
            self.buffer.resize(content.len() + ALIGNMENT, 0);
        }
        let padding = self.buffer.as_ptr().addr().wrapping_neg() % ALIGNMENT;
        let aligned = &mut self.buffer[padding..padding + content.len()];
        aligned.copy_from_slice(content);
        match self.file.write_all_at(aligned, offset) {
            // The device has larger sectors.
            Err(error) if error.kind() == io::ErrorKind::InvalidInput => {
                fcntl(self.file, FcntlArg::F_SETFL(OFlag::empty()))?;
                self.file.write_all_at(content, offset)
            }
            result => result,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns a directory on the file system of the build, because the temporary directory is often a tmpfs.
    fn directory() -> tempfile::TempDir {
        let executable = std::env::current_exe().expect("find the test binary");
        tempfile::tempdir_in(executable.parent().expect("a directory")).expect("create a directory")
    }

    #[test]
    fn keeps_earlier_buffered_writes_and_has_the_exact_size() {
        const CHUNK: usize = 1 << 19;
        let (directory, bytes) = (directory(), MIN_FILE_BYTES + 8192);
        let path = directory.path().join("relation");
        let wanted: Vec<u8> = (0..bytes).map(|at| (at % 251) as u8).collect();
        let file = File::create(&path).expect("create the file");
        // The last block comes from a newer backup, and makes the file sparse.
        let (older, newer) = wanted.split_at(MIN_FILE_BYTES as usize);
        file.write_all_at(newer, MIN_FILE_BYTES)
            .expect("write the last block");
        let mut direct = DirectWriter::new(&file, bytes).expect("prepare the file");
        for (number, chunk) in older.chunks(CHUNK).enumerate().rev() {
            let offset = (number * CHUNK) as u64;
            match &mut direct {
                Some(direct) => direct.write_at(chunk, offset),
                None => file.write_all_at(chunk, offset),
            }
            .expect("write a chunk");
        }
        assert!(std::fs::read(&path).expect("read the file") == wanted);
    }

    #[test]
    fn leaves_small_and_unaligned_files_alone() {
        let directory = directory();
        let file = File::create(directory.path().join("file")).expect("create the file");
        for bytes in [8192, MIN_FILE_BYTES + 1] {
            assert!(DirectWriter::new(&file, bytes).expect("check the file").is_none());
            assert_eq!(file.metadata().expect("read the size").len(), 0);
        }
    }
}
