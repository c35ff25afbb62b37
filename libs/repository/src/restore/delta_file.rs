//! Restores a file over an existing one without rewriting the data that already matches, for a delta restore.
//!
//! Files are compared by content, because sizes, timestamps and names prove nothing.

use std::fs::{File, Permissions};
use std::io::{self, Read, Seek, SeekFrom, Write};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

/// An existing file that is being restored. It is overwritten only from the first difference on.
pub(crate) struct DeltaFile {
    file: File,
    /// The file has the restored content up to this offset.
    offset: u64,
    /// A difference was found, so the rest of the file is overwritten.
    differs: bool,
    kept_bytes: u64,
    /// A buffer for the old content.
    existing: Vec<u8>,
}

impl DeltaFile {
    pub(crate) fn open(path: &Path, mode: u32) -> io::Result<DeltaFile> {
        let file = os_account::scope(|| File::options().read(true).write(true).open(path))?;
        file.set_permissions(Permissions::from_mode(mode))?;
        Ok(DeltaFile {
            file,
            offset: 0,
            differs: false,
            kept_bytes: 0,
            existing: Vec::new(),
        })
    }

    /// Processes the next bytes of the restored content, and writes them unless the file has matched so far.
    pub(crate) fn feed(&mut self, piece: &[u8]) -> io::Result<()> {
        if !self.differs {
            self.existing.resize(piece.len(), 0);
            let length = read_up_to(&mut self.file, &mut self.existing)?;
            if self.existing[..length] == *piece {
                self.offset += piece.len() as u64;
                self.kept_bytes += piece.len() as u64;
                return Ok(());
            }
            self.differs = true;
            self.file.seek(SeekFrom::Start(self.offset))?;
        }
        self.file.write_all(piece)?;
        self.offset += piece.len() as u64;
        Ok(())
    }

    /// Truncates any excess old content. Returns the number of bytes that were kept.
    pub(crate) fn finish(self) -> io::Result<u64> {
        if self.file.metadata()?.len() > self.offset {
            self.file.set_len(self.offset)?;
        }
        Ok(self.kept_bytes)
    }
}

fn read_up_to(file: &mut File, buffer: &mut [u8]) -> io::Result<usize> {
    let mut length = 0;
    while length < buffer.len() {
        match file.read(&mut buffer[length..])? {
            0 => break,
            more => length += more,
        }
    }
    Ok(length)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs;

    #[test]
    fn delta_file_gets_new_content_and_keeps_matching_prefix() {
        let dir = tempfile::tempdir().expect("create a temporary directory");
        let path = dir.path().join("f");
        let wanted: Vec<u8> = (0..10_000_u32).map(|at| (at % 251) as u8).collect();
        let change = |at: usize| {
            let mut other = wanted.clone();
            other[at] ^= 1;
            other
        };
        let longer = [wanted.as_slice(), b"more"].concat();
        // Each case has a description of the existing file, its content, and the number of bytes that must be kept.
        let cases: [(&str, Vec<u8>, u64); 7] = [
            ("it is identical", wanted.clone(), 10_000),
            ("it is empty", Vec::new(), 0),
            ("its first byte differs", change(0), 0),
            ("a byte in the middle differs", change(5_500), 5_000),
            ("its last byte differs", change(9_999), 9_000),
            ("it is longer", longer, 10_000),
            ("it is shorter", wanted[..2_500].to_vec(), 2_000),
        ];
        // The file is compared in pieces of 1,000 bytes, so only whole pieces before the first difference are kept.
        for (case, existing, kept_bytes) in cases {
            fs::write(&path, existing).expect("write the existing file");
            let mut delta_file = DeltaFile::open(&path, 0o600).expect("open the existing file");
            for piece in wanted.chunks(1_000) {
                delta_file.feed(piece).expect("write the new content");
            }
            assert_eq!(
                delta_file.finish().expect("finish the file"),
                kept_bytes,
                "{case}"
            );
            assert!(
                fs::read(&path).expect("read the restored file") == wanted,
                "{case}"
            );
        }
    }
}
