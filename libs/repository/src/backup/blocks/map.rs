//! Holds the digests of the blocks that earlier backups have stored, so that a new backup can skip unchanged blocks. A
//! digest is the hash of an 8 KiB block and, where it is reliable, the page's LSN.
//!
//! The digests take 0.3% of the database's size, so they are kept in an unlinked temporary file.
//!
//! The map also holds the parent backup's *stamp* of each file: a hash of its inode, size and timestamps. A file with
//! the same stamp is not read again. A file is *combined* if a backup took some of its pages from another node's
//! backup, where they have the same LSN but other hint bits.

use super::BLOCK;
use super::file_list::{self, Item, ItemKind, SourceState};
use super::index::{self, Digest, Run};
use super::resume::InterruptedBackup;
use crate::backup::backup_metadata::BackupMetadata;
use crate::error::Error;
use crate::format::layout::IncarnationKey;
use crate::repository::Repository;
use futures::TryStreamExt;
use std::collections::HashMap;
use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::Path;

const DIGEST_BYTES: u64 = Digest::BYTES as u64;
/// The limit for `BlockMap::insert` that no LSN is below.
const KEEP_NO_LSN: u64 = 0;

#[derive(Debug)]
pub(crate) struct BlockMap {
    /// The location of each file's digests in `table`, by path.
    slots: HashMap<Box<str>, Slot>,
    /// The digests. A block without a record reads as the default digest, which matches no content.
    table: File,
    /// The number of bytes allocated in `table`.
    end: u64,
    /// The parent's files that need not be read if their stamp is still the same.
    stamped: HashMap<Box<str>, StampedFile>,
}

/// A file as the parent backup has recorded it.
#[derive(Debug)]
pub(crate) struct StampedFile {
    pub source: SourceState,
    pub combined: bool,
}

/// The region of `table` that holds one file's digests: its byte offset and the number of digests.
#[derive(Debug, Clone, Copy)]
struct Slot {
    offset: u64,
    blocks: u64,
}

impl BlockMap {
    /// Loads the blocks of the last backup in `chain`, and then those of `interrupted`, an unfinished backup that is
    /// being resumed. Page LSNs are kept only for the backups that `trusts_lsns` accepts. Combined files are skipped
    /// by their stamp only with `may_combine`. `incarnation` locates the cluster's objects in the repository, and
    /// `directory` holds the temporary file.
    pub(crate) async fn load(
        repository: &Repository,
        incarnation: &IncarnationKey,
        chain: &[BackupMetadata],
        interrupted: Option<&InterruptedBackup>,
        trusts_lsns: impl Fn(&BackupMetadata) -> bool,
        may_combine: bool,
        directory: &Path,
    ) -> Result<BlockMap, Error> {
        let temp_file_error = |error| Error::file("write a temporary file in", directory)(error);
        let mut map = BlockMap {
            slots: HashMap::new(),
            table: temporary_file(directory).map_err(temp_file_error)?,
            end: 0,
            stamped: HashMap::new(),
        };
        if let Some(parent) = chain.last() {
            let items = file_list::read(repository, parent).await?;
            map.allocate_parent_files(items, may_combine)
                .map_err(temp_file_error)?;
        }
        // The chain starts with the full backup, so newer digests overwrite older ones.
        for backup in chain {
            // A page that was modified during a backup can be torn in that backup, so only an LSN from before its start
            // identifies the content.
            let keep_lsns_below = if trusts_lsns(backup) {
                backup.start.0
            } else {
                KEEP_NO_LSN
            };
            let parts = backup.load_parts(repository).await?;
            let part_numbers = (0..parts.len()).collect();
            let mut indexes = index::read_all(repository, incarnation, &backup.id, &parts, part_numbers);
            while let Some((_, runs)) = indexes.try_next().await? {
                for run in runs {
                    map.insert(&run, keep_lsns_below).map_err(temp_file_error)?;
                }
            }
        }
        if let Some(InterruptedBackup { id, parts, .. }) = interrupted {
            let mut indexes = index::read_all(repository, incarnation, id, parts, (0..parts.len()).collect());
            while let Some((_, runs)) = indexes.try_next().await? {
                for run in runs {
                    map.insert_interrupted(&run).map_err(temp_file_error)?;
                }
            }
        }
        Ok(map)
    }

    /// Reserves a slot for each file in the parent's file list, and records the stamps.
    fn allocate_parent_files(&mut self, items: Vec<Item>, may_combine: bool) -> io::Result<()> {
        for item in items {
            let ItemKind::File {
                bytes,
                combined,
                source,
                ..
            } = item.kind
            else {
                continue;
            };
            if let Some(source) = source
                && (may_combine || !combined)
            {
                self.stamped
                    .insert(item.path.as_str().into(), StampedFile { source, combined });
            }
            self.allocate(item.path.into(), bytes.div_ceil(BLOCK));
        }
        self.table.set_len(self.end)
    }

    /// Stores a run of the interrupted backup, without its LSNs.
    fn insert_interrupted(&mut self, run: &Run) -> io::Result<()> {
        // A restore prefers these blocks to the parent's, so the file must be compared with them.
        self.stamped.remove(&*run.path);
        // The file may have grown or been created since the last backup.
        self.grow(run)?;
        self.insert(run, KEEP_NO_LSN)
    }

    /// Returns the parent's record of a file, if the file had `stamp` there too.
    pub(crate) fn unchanged(&self, path: &str, stamp: &str) -> Option<&StampedFile> {
        self.stamped.get(path).filter(|file| file.source.stamp == stamp)
    }

    /// Returns the digests of these blocks of a file. The list ends where the stored file does.
    pub(super) fn digests(&self, path: &str, blocks: Range<u64>) -> io::Result<Vec<Digest>> {
        let encoded = self.encoded(path, blocks)?;
        let mut input = encoded.as_slice();
        Ok(std::iter::from_fn(|| Digest::decode(&mut input)).collect())
    }

    fn encoded(&self, path: &str, blocks: Range<u64>) -> io::Result<Vec<u8>> {
        let Some(slot) = self.slots.get(path) else {
            return Ok(Vec::new());
        };
        let count = blocks.end.min(slot.blocks).saturating_sub(blocks.start);
        let mut encoded = vec![0; usize::try_from(count * DIGEST_BYTES).map_err(io::Error::other)?];
        self.table
            .read_exact_at(&mut encoded, slot.offset + blocks.start * DIGEST_BYTES)?;
        Ok(encoded)
    }

    /// Reserves a slot for `path` at the end of `table`, and returns its offset.
    fn allocate(&mut self, path: Box<str>, blocks: u64) -> u64 {
        let offset = self.end;
        self.slots.insert(path, Slot { offset, blocks });
        self.end += blocks * DIGEST_BYTES;
        offset
    }

    /// Enlarges the slot of the run's file if the file has more blocks than the slot.
    fn grow(&mut self, run: &Run) -> io::Result<()> {
        let blocks = run.file_bytes.div_ceil(BLOCK);
        if self
            .slots
            .get(&*run.path)
            .is_some_and(|slot| slot.blocks >= blocks)
        {
            return Ok(());
        }
        let existing = self.encoded(&run.path, 0..u64::MAX)?;
        let offset = self.allocate(run.path.as_str().into(), blocks);
        self.table.set_len(self.end)?;
        self.table.write_all_at(&existing, offset)
    }

    /// Stores the digests of `run`, a range of consecutive blocks of one file. Blocks outside the file's slot are
    /// ignored. A page's LSN (the digest's `version`) is kept only if it is below `keep_lsns_below`, and otherwise
    /// becomes 0, which means unknown.
    fn insert(&self, run: &Run, keep_lsns_below: u64) -> io::Result<()> {
        let Some(slot) = self.slots.get(&*run.path) else {
            return Ok(());
        };
        let mut encoded = Vec::new();
        for (_, digest) in (run.blocks().start..slot.blocks).zip(&run.digests) {
            let version = if digest.version < keep_lsns_below {
                digest.version
            } else {
                0
            };
            Digest { version, ..*digest }.encode(&mut encoded);
        }
        self.table
            .write_all_at(&encoded, slot.offset + run.blocks().start * DIGEST_BYTES)
    }
}

fn temporary_file(directory: &Path) -> io::Result<File> {
    let name = crate::format::cipher::random_name().ok_or_else(|| io::Error::other("no random bytes"))?;
    // PostgreSQL leaves files with this prefix out of backups.
    let path = directory.join(format!("pgsql_tmp.pgctl-{name}"));
    os_account::scope(|| {
        let mut options = File::options();
        let file = options
            .read(true)
            .write(true)
            .create_new(true)
            .mode(0o600)
            .open(&path)?;
        std::fs::remove_file(&path).map(|()| file)
    })
}
