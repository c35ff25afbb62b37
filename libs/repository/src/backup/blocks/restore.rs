//! Restores a chain of backups (a full backup and its incremental backups) block by block. Each block is written once,
//! from the newest backup that has it, and is fetched only if no local file has it.
//!
//! A backup is stored as several objects, called parts. Each part's index lists its blocks as runs (consecutive blocks
//! of one file), with a hash for each block. The restore reads the indexes from the newest backup to the oldest, and
//! the first one to list a block claims it.
//!
//! Local blocks with the right hash come from two places. A delta restore keeps those that the destination already has,
//! and a seeded restore copies them from an old data directory, the seed.

use super::file_list::{self, Item, ItemKind};
use super::index::{self, Run};
use super::{BLOCK, MANIFEST};
use crate::backup::backup_metadata::{BackupMetadata, manifest_of};
use crate::backup::incremental;
use crate::backup::part_reader::{self, PartReader};
use crate::error::{Damage, Error};
use crate::format::layout::IncarnationKey;
use crate::repository::Repository;
use crate::restore::delta_restore::{CONTROL_FILE, NEXT_CONTROL_FILE};
use crate::restore::direct_io::DirectWriter;
use crate::restore::tablespaces;
use crate::restore::{Destination, RestoreStats};
use futures::{StreamExt, TryStreamExt};
use nix::fcntl::{OFlag, PosixFadviseAdvice, posix_fadvise};
use parking_lot::RwLock;
use std::collections::{BTreeSet, HashMap};
use std::fs::{self, File, Permissions};
use std::io;
use std::ops::{Range, RangeInclusive};
use std::os::unix::fs::{FileExt, OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use tokio::sync::Semaphore;

/// The number of blocks that are decompressed, checked and written together, while they are in the CPU cache.
const WINDOW_BLOCKS: usize = 64;
/// Bounds on the number of threads, which is otherwise half the number of cores. A small host needs more threads than
/// it has cores, because they wait for the disk.
const THREADS: RangeInclusive<u64> = 8..=32;
/// The memory for fetched parts, per thread.
const FETCH_BYTES: u64 = 12 << 20;
/// A full backup is written with direct I/O unless newer backups have replaced more than one in this many blocks. Its
/// remaining runs would be too short for synchronous writes.
const DIRECT_IO_RUN_BLOCKS: u64 = 32;

/// An old data directory from which matching blocks are copied. It is only read.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Seed {
    pub data_dir: PathBuf,
    /// The suffix that was appended to the old `PG_...` directory in each tablespace.
    pub suffix: String,
}

impl Seed {
    /// Returns where the seed has the file that is at `path` in the backup.
    fn path_of(&self, path: &str) -> PathBuf {
        match tablespaces::split_path(path).and_then(|(oid, rest)| Some((oid, rest.split_once('/')?))) {
            Some((oid, (version, rest))) => {
                let (dir, suffix) = (tablespaces::PG_TBLSPC, &self.suffix);
                self.data_dir
                    .join(format!("{dir}/{oid}/{version}{suffix}/{rest}"))
            }
            None => self.data_dir.join(path),
        }
    }
}

/// Restores all files, but leaves the control file under its temporary name. The tablespace links must already exist.
pub(crate) async fn restore(
    repository: &Repository,
    chain: &[BackupMetadata],
    destination: &Destination<'_>,
    progress: &mut impl FnMut(u64),
) -> Result<RestoreStats, Error> {
    // The last backup determines which files are restored.
    let Some(last) = chain.last() else {
        return Ok(RestoreStats::default());
    };
    // `incarnation` builds the keys of this database cluster's objects in the repository.
    let incarnation = &IncarnationKey::new(&last.cluster, last.system_id);
    let items = file_list::read(repository, last).await?;
    let cores = std::thread::available_parallelism().map_or(1, usize::from) as u64;
    let threads = (cores / 2).clamp(*THREADS.start(), *THREADS.end());
    let disk = Arc::new(RestoreDisk {
        target_dir: destination.data_dir.to_owned(),
        is_delta: destination.delta,
        seed: destination.seed.clone(),
        files: target_files(&items),
        threads: Semaphore::new(threads as usize),
        is_canceled: RwLock::new(false),
    });
    let _cancel = CancelOnDrop(&disk);
    // A file is `combined` if its restored bytes differ from those that the server sent, as when it takes pages with
    // other hint bits from an earlier backup. Its checksum in the server's manifest must then be recomputed.
    let combined_files = items
        .iter()
        .filter(|item| matches!(item.kind, ItemKind::File { combined: true, .. }));
    let combined_files: BTreeSet<String> = combined_files.map(|item| item.path.clone()).collect();
    disk.run(move |disk| disk.create_layout(&items)).await?;

    let mut stats = RestoreStats {
        // The extra file is the manifest.
        files: disk.files.len() as u64 + 1,
        ..RestoreStats::default()
    };
    // Visit the newest backup first, so that it claims a block before any older backup can.
    let mut claims = ClaimedBlocks::of(&disk.files);
    for backup in chain.iter().rev() {
        let part_list = &backup.load_parts(repository).await?;
        let mut part_numbers: Vec<usize> = (0..part_list.len()).collect();
        if backup.is_packed() {
            // A packed backup is stored as bare blocks. If it was resumed, later parts have the newer content.
            part_numbers.reverse();
        }
        let average_part_bytes = backup.stored_bytes / part_list.len().max(1) as u64;
        let concurrent_fetches =
            (threads * FETCH_BYTES / average_part_bytes.max(1)).clamp(threads / 2, threads * 3 / 2);
        // Local blocks are read and copied through the page cache, which must not be mixed with direct I/O.
        let is_direct = backup.parent.is_none()
            && !disk.has_local_blocks()
            && claims.count() * DIRECT_IO_RUN_BLOCKS <= claims.capacity();
        let disk = &disk;
        let mut parts = index::read_all(repository, incarnation, &backup.id, part_list, part_numbers)
            .map_ok(|(number, runs)| {
                let runs = claims.claim(&disk.files, &runs);
                let key = incarnation.part(&backup.id, number);
                restore_part(repository, key, &part_list[number], runs, disk, is_direct)
            })
            .try_buffer_unordered(concurrent_fetches as usize)
            .boxed();
        while let Some((bytes, kept)) = parts.try_next().await? {
            (stats.bytes, stats.kept_bytes) = (stats.bytes + bytes, stats.kept_bytes + kept);
            progress(bytes);
        }
    }
    if let Some((path, block)) = claims.first_unclaimed(&disk.files) {
        let why = format!("no backup of the chain has block {block} of \"{path}\"");
        return Err(repository.damaged(&incarnation.files(&last.id), why));
    }

    // Finally write the manifest, and make the result look like a full backup, so that PostgreSQL can start from it.
    let manifest = manifest_of(repository, last).await?;
    stats.bytes += manifest.len() as u64;
    // An incremental backup that is not packed is in PostgreSQL's own incremental format. Only then does its
    // `backup_label` name a parent, which must be the previous backup in the chain.
    let is_server_incremental = last.parent.is_some() && !last.is_packed();
    let parent = chain
        .iter()
        .rev()
        .nth(1)
        .filter(|_| is_server_incremental)
        .cloned();
    disk.run(move |disk| {
        os_account::write(disk.target_dir.join(MANIFEST), manifest)?;
        if let Some(parent) = &parent {
            incremental::check_parent(&disk.target_dir, parent).map_err(io::Error::other)?;
        }
        if parent.is_some() || !combined_files.is_empty() {
            incremental::convert_to_full(&disk.target_dir, &combined_files).map_err(io::Error::other)?;
        }
        Ok(())
    })
    .await?;
    Ok(stats)
}

/// Restores `runs` from the part `key`. Returns their size in bytes, and how many of those bytes were available locally.
async fn restore_part(
    repository: &Repository,
    key: String,
    part: &crate::backup::backup_metadata::Part,
    mut runs: Vec<Run>,
    disk: &Arc<RestoreDisk>,
    is_direct: bool,
) -> Result<(u64, u64), Error> {
    let size_of_runs = |runs: &[Run]| runs.iter().map(Run::bytes).sum::<u64>();
    let total = size_of_runs(&runs);
    if total > 0 && disk.has_local_blocks() {
        runs = disk.run(move |disk| disk.reuse_local_blocks(&runs)).await?;
    }
    let missing = size_of_runs(&runs);
    if missing > 0 {
        let ranges: Vec<Range<u64>> = runs.iter().filter_map(Run::part_range).collect();
        let fetched = part_reader::fetch(repository, &key, part, &ranges).await;
        if let Err(error) = &fetched {
            repository.note_failed_read(&key, error).await;
        }
        let fetched = fetched?;
        // Decrypt the part and write its blocks. The outer error is a local failure, and the inner one is damage in the
        // part.
        let written = disk.run(move |disk| match fetched.open() {
            Ok(mut reader) => disk.write(&runs, &mut reader, is_direct),
            Err(damage) => Ok(Err(damage)),
        });
        if let Err(damage) = written.await? {
            repository.confirm_damage(&key).await;
            return Err(repository.damaged(&key, damage));
        }
    }
    Ok((total, total - missing))
}

#[derive(Debug, Clone, Copy)]
struct TargetFile {
    bytes: u64,
    mode: u32,
    /// Position of the file's first block in [`ClaimedBlocks`].
    first_bit: u64,
}

type Files = HashMap<Box<str>, TargetFile>;

/// Returns the regular files among `items`. Each gets a range of bits in `ClaimedBlocks`, and only its owner's
/// permissions.
fn target_files(items: &[Item]) -> Files {
    let mut next_bit = 0;
    let files = items.iter().filter_map(|item| {
        let ItemKind::File { bytes, mode, .. } = item.kind else {
            return None;
        };
        let first_bit = next_bit;
        next_bit += bytes.div_ceil(BLOCK);
        let mode = mode & 0o700;
        Some((
            item.path.as_str().into(),
            TargetFile {
                bytes,
                mode,
                first_bit,
            },
        ))
    });
    files.collect()
}

/// One bit per block of the restored files. A bit is set once a backup has been chosen to supply the block.
struct ClaimedBlocks(Vec<u64>);

impl ClaimedBlocks {
    /// Creates a bitmap in which no block is claimed. Each word holds the bits of 64 blocks.
    fn of(files: &Files) -> ClaimedBlocks {
        let ends = files
            .values()
            .map(|file| file.first_bit + file.bytes.div_ceil(BLOCK));
        ClaimedBlocks(vec![0; ends.max().unwrap_or(0).div_ceil(64) as usize])
    }

    fn count(&self) -> u64 {
        self.0.iter().map(|word| u64::from(word.count_ones())).sum()
    }

    /// Returns the number of blocks, rounded up to whole words.
    fn capacity(&self) -> u64 {
        self.0.len() as u64 * 64
    }

    fn is_set(&self, bit: u64) -> bool {
        self.0[(bit / 64) as usize] & 1 << (bit % 64) != 0
    }

    /// Claims and returns the blocks of `runs` that are within the restored files and that no newer record has claimed.
    fn claim(&mut self, files: &Files, runs: &[Run]) -> Vec<Run> {
        let mut claimed = Vec::new();
        for run in runs {
            let Some(file) = files.get(&*run.path) else {
                continue;
            };
            claimed.extend(run.select(WINDOW_BLOCKS, |block| {
                let bit = file.first_bit + block;
                let is_free = block * BLOCK < file.bytes && !self.is_set(bit);
                if is_free {
                    self.0[(bit / 64) as usize] |= 1 << (bit % 64);
                }
                is_free
            }));
        }
        claimed
    }

    /// Returns the path and the number of a block that no backup supplies, if there is one.
    fn first_unclaimed<'a>(&self, files: &'a Files) -> Option<(&'a str, u64)> {
        files.iter().find_map(|(path, file)| {
            let block = (0..file.bytes.div_ceil(BLOCK)).find(|block| !self.is_set(file.first_bit + block))?;
            Some((&**path, block))
        })
    }
}

/// The restore destination, shared by the worker threads.
struct RestoreDisk {
    target_dir: PathBuf,
    /// The destination already has files, whose matching blocks are kept.
    is_delta: bool,
    seed: Option<Seed>,
    files: Files,
    /// Limits the number of worker threads that run at once.
    threads: Semaphore,
    /// Each worker holds the read lock while it runs, so canceling waits for the running workers.
    is_canceled: RwLock<bool>,
}

/// Waits for the running workers, so that nothing is written after the restore has returned or was dropped.
struct CancelOnDrop<'a>(&'a RestoreDisk);

impl Drop for CancelOnDrop<'_> {
    fn drop(&mut self) {
        *self.0.is_canceled.write() = true;
    }
}

impl RestoreDisk {
    fn has_local_blocks(&self) -> bool {
        self.is_delta || self.seed.is_some()
    }

    /// Runs `work` on a blocking thread as soon as one is free, unless the restore was canceled.
    async fn run<T: Send + 'static>(
        self: &Arc<RestoreDisk>,
        work: impl FnOnce(&RestoreDisk) -> io::Result<T> + Send + 'static,
    ) -> Result<T, Error> {
        let _thread = self.threads.acquire().await;
        let disk = Arc::clone(self);
        let result = tokio::task::spawn_blocking(move || {
            let is_canceled = disk.is_canceled.read();
            match *is_canceled {
                true => Err(io::ErrorKind::Interrupted.into()),
                // The work runs with the file permissions of the operating system account, not of this process.
                false => os_account::scope(|| work(&disk)),
            }
        });
        let result = result.await.unwrap_or_else(|error| Err(error.into()));
        result.map_err(Error::file("restore into", &self.target_dir))
    }

    /// Returns the destination path of a file. The control file gets a temporary name, so that the server cannot start
    /// on an incomplete restore.
    fn path_of(&self, path: &str) -> PathBuf {
        self.target_dir.join(if path == CONTROL_FILE {
            NEXT_CONTROL_FILE
        } else {
            path
        })
    }

    /// Removes what the backup does not have, and creates the directories and the empty files.
    fn create_layout(&self, items: &[Item]) -> io::Result<()> {
        if self.is_delta {
            let listed: BTreeSet<PathBuf> = items.iter().map(|item| self.path_of(&item.path)).collect();
            incremental::remove_all_but(&self.target_dir, &listed).map_err(io::Error::other)?;
        }
        let mut directories = BTreeSet::new();
        for item in items {
            let path = Path::new(&item.path);
            let directory = match item.kind {
                ItemKind::Directory => Some(path),
                ItemKind::File { .. } => path.parent(),
                ItemKind::Link { .. } => None,
            };
            if let Some(directory) = directory.filter(|directory| directories.insert(*directory)) {
                let directory = self.target_dir.join(directory);
                fs::create_dir_all(&directory)
                    .and_then(|()| fs::set_permissions(&directory, Permissions::from_mode(0o700)))
                    .map_err(with_path(&item.path))?;
            }
            if let ItemKind::File { bytes: 0, .. } = item.kind {
                self.open(&item.path).map_err(with_path(&item.path))?;
            }
        }
        Ok(())
    }

    /// Opens or creates a destination file. A delta restore also cuts off excess length and corrects the mode.
    fn open(&self, path: &str) -> io::Result<File> {
        let target = self.files.get(path).ok_or(io::ErrorKind::NotFound)?;
        let mut options = File::options();
        options
            .read(true)
            .write(true)
            .create(true)
            .truncate(false)
            .mode(target.mode);
        let file = options
            .custom_flags(OFlag::O_NOFOLLOW.bits())
            .open(self.path_of(path))?;
        if self.is_delta {
            let found = file.metadata()?;
            if found.len() > target.bytes {
                file.set_len(target.bytes)?;
            }
            if found.permissions().mode() & 0o777 != target.mode {
                file.set_permissions(Permissions::from_mode(target.mode))?;
            }
        }
        Ok(file)
    }

    /// Keeps the matching blocks in the destination and copies those in the seed. Returns the remaining blocks, which
    /// must be fetched. They include those that cannot be read locally.
    fn reuse_local_blocks(&self, runs: &[Run]) -> io::Result<Vec<Run>> {
        let mut missing = Vec::new();
        let mut buffer = vec![0; WINDOW_BLOCKS * BLOCK as usize];
        for runs in runs.chunk_by(|a, b| a.path == b.path) {
            let path = &runs[0].path;
            let file = self.open(path).map_err(with_path(path))?;
            let seed = self
                .seed
                .as_ref()
                .and_then(|seed| os_account::open(seed.path_of(path)).ok());
            if self.is_delta {
                advise(&file, runs, PosixFadviseAdvice::POSIX_FADV_WILLNEED);
            }
            for run in runs {
                // First keep what the destination already has, and then look for the remaining blocks in the seed.
                let mut differing = vec![run.clone()];
                if self.is_delta {
                    differing = differing_blocks(run, &file, &mut buffer).0;
                }
                for run in differing {
                    let Some(seed) = &seed else {
                        missing.push(run);
                        continue;
                    };
                    let (rest, content) = differing_blocks(&run, seed, &mut buffer);
                    // Copy the seed's whole range. The blocks that differ are fetched and overwritten later.
                    file.write_all_at(content, run.file_range().start)
                        .map_err(with_path(path))?;
                    missing.extend(rest);
                }
            }
        }
        Ok(missing)
    }

    /// Writes `runs` from the part to their files. The inner error describes damage in the part.
    fn write(
        &self,
        runs: &[Run],
        reader: &mut PartReader,
        is_direct: bool,
    ) -> io::Result<Result<(), Damage>> {
        for runs in runs.chunk_by(|a, b| a.path == b.path) {
            let path = &runs[0].path;
            let file = self.open(path).map_err(with_path(path))?;
            let mut direct = match self.files.get(&**path).filter(|_| is_direct) {
                Some(target) => DirectWriter::new(&file, target.bytes).map_err(with_path(path))?,
                None => None,
            };
            for run in runs {
                // All-zero blocks are not stored in the part.
                let zeros;
                let content = match run.part_range() {
                    Some(range) => reader.read(range),
                    None => {
                        zeros = vec![0; run.bytes() as usize];
                        Ok(zeros.as_slice())
                    }
                };
                let content = match content.and_then(|content| run.check(content).map(|()| content)) {
                    Ok(content) => content,
                    Err(damage) => return Ok(Err(damage)),
                };
                let offset = run.file_range().start;
                match &mut direct {
                    Some(direct) => direct.write_at(content, offset),
                    None => file.write_all_at(content, offset),
                }
                .map_err(with_path(path))?;
            }
            if direct.is_none() {
                // Start the writeback now, so that the final flush has less to do. That flush reports any error.
                advise(&file, runs, PosixFadviseAdvice::POSIX_FADV_DONTNEED);
            }
        }
        Ok(Ok(()))
    }
}

/// Gives the kernel `advice` about the range of `file` that several `runs` span. A single run is not worth the call.
fn advise(file: &File, runs: &[Run], advice: PosixFadviseAdvice) {
    if let [first, .., last] = runs {
        let (start, end) = (first.file_range().start, last.file_range().end);
        // A sparse selection, as from an incremental backup, must not make the kernel read the blocks between its runs.
        let is_dense = runs.iter().map(Run::bytes).sum::<u64>() * 2 >= end.saturating_sub(start);
        if start < end && (is_dense || advice != PosixFadviseAdvice::POSIX_FADV_WILLNEED) {
            let _ = posix_fadvise(file, start.cast_signed(), (end - start).cast_signed(), advice);
        }
    }
}

/// Returns the blocks of `run` that differ in `file`, and the file's content in the run's range.
fn differing_blocks<'a>(run: &Run, file: &File, buffer: &'a mut [u8]) -> (Vec<Run>, &'a [u8]) {
    let length = file.read_at(&mut buffer[..run.bytes() as usize], run.file_range().start);
    let content = &buffer[..length.unwrap_or(0)];
    // `select` asks about each block in order. A block beyond the end of `content` counts as differing.
    let mut pairs = run.digests.iter().zip(content.chunks(BLOCK as usize));
    let differs = |_| !pairs.next().is_some_and(|(digest, block)| digest.matches(block));
    (run.select(WINDOW_BLOCKS, differs), content)
}

/// Returns a function that prefixes an error with the file's path.
fn with_path(path: &str) -> impl FnOnce(io::Error) -> io::Error {
    move |error| io::Error::new(error.kind(), format!("\"{path}\": {error}"))
}
