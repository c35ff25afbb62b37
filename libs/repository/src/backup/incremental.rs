//! Restores incremental backups in the format of PostgreSQL 17 and later. Only pgctl 0.3.0 and earlier stored such
//! backups.
//!
//! In this format, a file `INCREMENTAL.name` holds the changed pages of the relation file `name`. All other files are
//! included in full. Dropped files are simply absent.

use crate::backup::backup_metadata::BackupMetadata;
use crate::backup::manifest::{Manifest, checksum_digits, serialize_manifest};
use crate::error::{ArchiveError, FileError, IncrementalError, ignore_not_found};
use crate::restore::tablespaces::LOST_AND_FOUND;
use pg_formats::Lsn;
use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{Read, Seek, SeekFrom, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

const PREFIX: &str = "INCREMENTAL.";
const MAGIC: u32 = 0xd3ae_1f0d;
const PAGE_BYTES: u64 = 8192;
/// The maximum number of pages in a relation file.
const PAGES_MAX: u32 = 131_072;
const LABEL: &str = "backup_label";
const MANIFEST: &str = "backup_manifest";

/// Returns the path of the file that an `INCREMENTAL.` file applies to, or `None` for any other path.
pub(crate) fn target_path(path: &str) -> Option<String> {
    let (dir, name) = path.rsplit_once('/')?;
    let name = name.strip_prefix(PREFIX)?;
    Some(format!("{dir}/{name}"))
}

/// The header of an `INCREMENTAL.` file.
#[derive(Debug)]
struct Header {
    /// The numbers of the pages that the file contains, in ascending order.
    pages: Vec<u32>,
    /// Pages below this number that are not listed come from the parent.
    truncation: u32,
}

impl Header {
    /// Returns the number of pages in the combined file.
    fn length(&self) -> u32 {
        self.truncation.max(self.pages.last().map_or(0, |page| page + 1))
    }
}

/// Collects the bytes of a header, which consists of 32-bit words: the magic number, the page count, the truncation
/// length, and then the page numbers.
#[derive(Debug, Default)]
struct HeaderReader(Vec<u8>);

impl HeaderReader {
    /// Consumes the bytes of `piece` that belong to the header, and returns the header once it is complete.
    fn feed(&mut self, piece: &mut &[u8]) -> Result<Option<Header>, IncrementalError> {
        // The header's length is known only once its fixed part has arrived, so compute it anew after each chunk.
        while let missing @ 1.. = header_bytes(&self.0)? - self.0.len() {
            if piece.is_empty() {
                return Ok(None);
            }
            let (chunk, rest) = piece.split_at(piece.len().min(missing));
            self.0.extend_from_slice(chunk);
            *piece = rest;
        }
        let count = read_u32(&self.0, 1) as usize;
        let pages: Vec<u32> = (0..count).map(|at| read_u32(&self.0, 3 + at)).collect();
        if pages.iter().any(|page| *page >= PAGES_MAX) || !pages.is_sorted_by(|a, b| a < b) {
            return Err(IncrementalError::BlockList);
        }
        let truncation = read_u32(&self.0, 2);
        Ok(Some(Header { pages, truncation }))
    }
}

/// Applies an `INCREMENTAL.` file to the file that was restored from the parent backup.
#[derive(Debug)]
pub(crate) struct IncrementalFile {
    file: File,
    header: HeaderReader,
    state: Option<ApplyState>,
}

/// The progress of applying an `INCREMENTAL.` file, once its header is complete.
#[derive(Debug)]
struct ApplyState {
    pages: Vec<u32>,
    /// The final number of pages in the file.
    length: u32,
    /// The page bytes written so far.
    written_bytes: u64,
}

impl IncrementalFile {
    pub(crate) fn open(path: &Path, mode: u32) -> Result<IncrementalFile, FileError> {
        let file = os_account::scope(|| {
            File::options()
                .write(true)
                .create(true)
                .truncate(false)
                .mode(mode)
                .open(path)
        })
        .map_err(FileError::of("open file", path))?;
        Ok(IncrementalFile {
            file,
            header: HeaderReader::default(),
            state: None,
        })
    }

    /// Consumes the next bytes of the `INCREMENTAL.` file.
    pub(crate) fn feed(&mut self, mut piece: &[u8]) -> Result<(), IncrementalError> {
        if self.state.is_none() {
            self.state = self.header.feed(&mut piece)?.map(|header| ApplyState {
                length: header.length(),
                pages: header.pages,
                written_bytes: 0,
            });
        }
        self.write(piece)
    }

    /// Writes page content to its place in the file. The pages arrive in the order in which the header lists them.
    fn write(&mut self, mut piece: &[u8]) -> Result<(), IncrementalError> {
        let Some(state) = &mut self.state else {
            return Ok(());
        };
        while !piece.is_empty() {
            let index = usize::try_from(state.written_bytes / PAGE_BYTES).unwrap_or(usize::MAX);
            let page = state.pages.get(index).ok_or(IncrementalError::ExtraBlocks)?;
            let page_offset = state.written_bytes % PAGE_BYTES;
            let page_remaining = usize::try_from(PAGE_BYTES - page_offset).unwrap_or(0);
            let (chunk, rest) = piece.split_at(piece.len().min(page_remaining));
            let at = u64::from(*page) * PAGE_BYTES + page_offset;
            self.file
                .seek(SeekFrom::Start(at))
                .and_then(|_| self.file.write_all(chunk))?;
            state.written_bytes += chunk.len() as u64;
            piece = rest;
        }
        Ok(())
    }

    /// Checks that the input was complete, and sets the file's final length.
    pub(crate) fn finish(self) -> Result<(), IncrementalError> {
        let state = self.state.ok_or(IncrementalError::HeaderTruncated)?;
        if state.written_bytes != state.pages.len() as u64 * PAGE_BYTES {
            return Err(IncrementalError::MissingBlocks);
        }
        // This truncates the file, or extends it with pages that were never written.
        self.file
            .set_len(u64::from(state.length) * PAGE_BYTES)
            .map_err(IncrementalError::Io)
    }
}

/// Returns the header's length, or a lower bound while its fixed part (three words, 12 bytes) is incomplete.
fn header_bytes(header: &[u8]) -> Result<usize, IncrementalError> {
    if header.len() < 12 {
        return Ok(12);
    }
    if read_u32(header, 0) != MAGIC {
        return Err(IncrementalError::Magic);
    }
    let (count, truncation) = (read_u32(header, 1), read_u32(header, 2));
    if count > PAGES_MAX || truncation > PAGES_MAX {
        return Err(IncrementalError::BlockList);
    }
    let bytes = 12 + 4 * count as usize;
    // If pages follow, the header is padded to a page boundary.
    Ok(if count > 0 {
        bytes.next_multiple_of(PAGE_BYTES as usize)
    } else {
        bytes
    })
}

/// Returns the 32-bit word number `index`, or 0 if `bytes` is too short.
fn read_u32(bytes: &[u8], index: usize) -> u32 {
    let at = index * 4;
    let four = bytes.get(at..at + 4).and_then(|four| four.try_into().ok());
    four.map_or(0, u32::from_le_bytes)
}

/// Checks that the restored `backup_label` belongs to an incremental backup based on `parent`.
pub(crate) fn check_parent(data_dir: &Path, parent: &BackupMetadata) -> Result<(), ArchiveError> {
    let label = os_account::read_to_string(data_dir.join(LABEL)).map_err(FileError::at(LABEL))?;
    let from = label
        .lines()
        .find_map(|line| line.strip_prefix("INCREMENTAL FROM LSN: "))
        .and_then(|lsn| lsn.trim().parse::<Lsn>().ok());
    if from != Some(parent.start) {
        return Err(ArchiveError::WrongParent {
            required: from,
            parent: parent.id.clone(),
            start: parent.start,
        });
    }
    Ok(())
}

/// Removes the files that the newer backup does not list, because they were dropped. At the top of a tablespace, which
/// is reached through a link, unlisted entries are kept, because they may belong to other clusters.
pub(crate) fn remove_all_but(dir: &Path, listed: &BTreeSet<PathBuf>) -> Result<(), FileError> {
    let failed = FileError::at(dir);
    let is_link = dir.is_symlink();
    for entry in fs::read_dir(dir).map_err(failed)? {
        let path = entry.map_err(failed)?.path();
        // Keep other clusters' entries, the restore's marker file and `lost+found`.
        if (is_link && !listed.contains(&path))
            || [crate::restore::delta_restore::RESTORE_MARKER, LOST_AND_FOUND]
                .iter()
                .any(|name| path.ends_with(name))
        {
            continue;
        }
        if path.is_dir() {
            remove_all_but(&path, listed)?;
            if !listed.contains(&path) && fs::read_dir(&path).map_err(failed)?.next().is_none() {
                os_account::remove_dir(&path).map_err(failed)?;
            }
        } else if !listed.contains(&path) {
            // A server that has just stopped can leave a process behind that removes its socket.
            ignore_not_found(os_account::remove_file(&path)).map_err(FileError::at(&path))?;
        }
    }
    Ok(())
}

/// Rewrites `backup_label` and the manifest as those of a full backup. PostgreSQL does not start from an incremental
/// backup, and the manifest must list the combined files. The entries of the files in `changed` get a new size and
/// checksum.
pub(crate) fn convert_to_full(data_dir: &Path, changed: &BTreeSet<String>) -> Result<(), FileError> {
    let label = data_dir.join(LABEL);
    let text = os_account::read_to_string(&label).map_err(FileError::at(LABEL))?;
    let full_label: String = text
        .split_inclusive('\n')
        .filter(|line| !line.starts_with("INCREMENTAL FROM "))
        .collect();
    os_account::write(&label, full_label).map_err(FileError::at(LABEL))?;
    let path = data_dir.join(MANIFEST);
    let text = os_account::read_large(&path).map_err(FileError::at(MANIFEST))?;
    let mut manifest: Manifest =
        serde_json::from_slice(&text).map_err(|error| FileError::at(MANIFEST)(error.into()))?;
    drop(text);
    for file in &mut manifest.files {
        let Some(listed) = &file.path else { continue };
        let name = target_path(listed).unwrap_or_else(|| listed.clone());
        if changed.contains(&name) || name == LABEL {
            let (bytes, sum) = size_and_checksum(&data_dir.join(&name)).map_err(FileError::at(&name))?;
            (file.path, file.bytes) = (Some(name), bytes);
            (file.algorithm, file.checksum) = (Some("CRC32C".to_owned()), Some(sum));
        }
    }
    let serialized = serialize_manifest(&manifest).map_err(|error| FileError::at(MANIFEST)(error.into()))?;
    os_account::write(&path, serialized).map_err(FileError::at(MANIFEST))
}

/// Returns a file's size and CRC32C, in the manifest's encoding.
fn size_and_checksum(path: &Path) -> std::io::Result<(u64, String)> {
    let mut file = os_account::open(path)?;
    let (mut bytes, mut sum) = (0, 0);
    let mut piece = vec![0; 256 << 10];
    loop {
        let length = file.read(&mut piece)?;
        if length == 0 {
            break;
        }
        bytes += length as u64;
        sum = crc32c::crc32c_append(sum, &piece[..length]);
    }
    Ok((bytes, checksum_digits(sum)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_that_vanishes_meanwhile_counts_as_removed() {
        let dir = tempfile::tempdir().expect("create a directory");
        let paths = Vec::from_iter((0..2000).map(|number| dir.path().join(number.to_string())));
        for path in &paths {
            fs::write(path, "").expect("create a file");
        }
        std::thread::scope(|scope| {
            scope.spawn(|| paths.iter().for_each(|path| drop(fs::remove_file(path))));
            remove_all_but(dir.path(), &BTreeSet::new()).expect("remove the files");
        });
        assert_eq!(fs::read_dir(dir.path()).expect("list the files").count(), 0);
    }

    /// Encodes an `INCREMENTAL.` file from pairs of a page number and the byte that fills the page. `length` is the
    /// truncation length in pages.
    fn incremental_file(pages: &[(u32, u8)], length: u32) -> Vec<u8> {
        let mut bytes = Vec::new();
        let words = [MAGIC, pages.len() as u32, length];
        for value in words.into_iter().chain(pages.iter().map(|(page, _)| *page)) {
            bytes.extend_from_slice(&value.to_le_bytes());
        }
        if !pages.is_empty() {
            bytes.resize(bytes.len().next_multiple_of(PAGE_BYTES as usize), 0);
        }
        for (_, fill) in pages {
            bytes.extend(vec![*fill; PAGE_BYTES as usize]);
        }
        bytes
    }

    /// Applies `incremental`, in chunks of `step` bytes, to a file with one page per fill byte in `before`. Returns the
    /// fill byte of each resulting page.
    fn applied(before: &[u8], incremental: &[u8], step: usize) -> Result<Vec<u8>, IncrementalError> {
        let dir = tempfile::tempdir().expect("create a temporary directory");
        let path = dir.path().join("1259");
        let pages: Vec<u8> = before
            .iter()
            .flat_map(|fill| vec![*fill; PAGE_BYTES as usize])
            .collect();
        fs::write(&path, pages).expect("write the parent's file");
        let mut file = IncrementalFile::open(&path, 0o600).expect("open the parent's file");
        for piece in incremental.chunks(step) {
            file.feed(piece)?;
        }
        file.finish()?;
        let after = fs::read(&path).expect("read the combined file");
        assert!(
            after
                .chunks(PAGE_BYTES as usize)
                .all(|page| page.iter().all(|byte| *byte == page[0]))
        );
        Ok(after.chunks(PAGE_BYTES as usize).map(|page| page[0]).collect())
    }

    #[test]
    fn applies_changed_pages() {
        for step in [1, 8191, 8192, 100_000] {
            for (case, pages, length, after) in [
                ("no changed pages", vec![], 3, vec![1, 2, 3]),
                ("one in the middle", vec![(1, 9)], 3, vec![1, 9, 3]),
                ("truncated", vec![(0, 9)], 1, vec![9]),
                ("emptied", vec![], 0, vec![]),
                ("longer", vec![(3, 8), (4, 9)], 5, vec![1, 2, 3, 8, 9]),
                (
                    "with pages never written",
                    vec![(5, 9)],
                    3,
                    vec![1, 2, 3, 0, 0, 9],
                ),
                ("extended without any page content", vec![], 4, vec![1, 2, 3, 0]),
            ] {
                let found = applied(&[1, 2, 3], &incremental_file(&pages, length), step);
                assert_eq!(found.expect(case), after, "{case}, in steps of {step}");
            }
        }
        assert_eq!(
            applied(&[], &incremental_file(&[(0, 7)], 1), 512).expect("apply the file"),
            vec![7],
            "a new file"
        );
    }

    #[test]
    fn rejects_invalid_incremental_files() {
        let good = incremental_file(&[(1, 9), (2, 8)], 3);
        for (case, bytes) in [
            ("cut off in the header", good[..10].to_vec()),
            ("cut off in the pages", good[..good.len() - 1].to_vec()),
            ("longer than it says", [&good[..], b"x"].concat()),
            ("another magic", [b"x", &good[1..]].concat()),
            (
                "a page beyond the end of all files",
                incremental_file(&[(PAGES_MAX, 1)], 1),
            ),
            ("pages not in their order", incremental_file(&[(2, 1), (1, 1)], 3)),
            ("a page twice", incremental_file(&[(1, 1), (1, 1)], 3)),
            ("too long", incremental_file(&[], PAGES_MAX + 1)),
            ("empty", Vec::new()),
        ] {
            assert!(applied(&[1, 2, 3], &bytes, 4096).is_err(), "{case}");
        }
        assert_eq!(
            target_path("base/5/INCREMENTAL.1259"),
            Some("base/5/1259".to_owned())
        );
        assert_eq!(target_path("base/5/1259"), None);
        assert_eq!(target_path("INCREMENTAL.x"), None);
    }

    #[test]
    fn removes_only_dropped_files() {
        let dir = tempfile::tempdir().expect("create a directory");
        let at = |name: &str| dir.path().join(name);
        for name in ["base/5", "base/6", "empty"] {
            fs::create_dir_all(at(name)).expect("create a subdirectory");
        }
        for name in ["base/5/1", "base/5/2", "base/6/1", "PG_VERSION"] {
            fs::write(at(name), "x").expect("write the file");
        }
        let listed = ["base", "base/5", "base/5/1", "PG_VERSION", "empty"].map(at);
        remove_all_but(dir.path(), &BTreeSet::from(listed)).expect("remove the dropped files");
        assert!(at("base/5/1").exists() && at("PG_VERSION").exists() && at("empty").exists());
        assert!(!at("base/5/2").exists() && !at("base/6").exists());
    }
}
