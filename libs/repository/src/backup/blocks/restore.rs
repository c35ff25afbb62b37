//! Restores a chain of backups (a full backup and its incremental backups) block by block. Each block is written once,
//! from the newest backup that has it, and is fetched only if no local file has it.
//!
//! A backup is stored as several objects, called parts. Each part's index lists its blocks as runs (consecutive blocks
//! of one file), with a hash for each block. The restore reads the indexes from the newest backup to the oldest, and
//! the first one to list a block claims it.
//!
//! Local blocks with the right hash come from two places. A delta restore keeps those that the destination already has,
//! and a seeded restore copies them from an old data directory, the seed.

mod claims;
mod disk;

use super::MANIFEST;
use super::file_list::{self, Item, ItemKind};
use super::index::{self, Run};
use crate::backup::backup_metadata::{BackupMetadata, Part, manifest_of};
use crate::backup::{incremental, part_reader};
use crate::error::Error;
use crate::format::layout::IncarnationKey;
use crate::repository::Repository;
use crate::restore::tablespaces;
use crate::restore::{Destination, RestoreStats};
use claims::ClaimedBlocks;
use disk::{CancelOnDrop, RestoreDisk, WriteMode};
use futures::{StreamExt, TryStreamExt};
use std::collections::BTreeSet;
use std::io;
use std::ops::{Range, RangeInclusive};
use std::path::{Path, PathBuf};
use std::sync::Arc;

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
    let incarnation = &IncarnationKey::new(&last.cluster, last.system_id);
    let items = file_list::read(repository, last).await?;
    let threads = thread_count();
    let disk = Arc::new(RestoreDisk::new(destination, &items, threads));
    let _cancel = CancelOnDrop(&disk);
    let combined_files = combined_paths(&items);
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
        let part_numbers = claim_order(backup, part_list.len());
        let concurrent_fetches = fetch_concurrency(backup, part_list.len(), threads);
        let mode = write_mode(backup, &disk, &claims);
        let disk = &disk;
        let mut parts = index::read_all(repository, incarnation, &backup.id, part_list, part_numbers)
            .map_ok(|(number, runs)| {
                let runs = claims.claim(&disk.files, &runs);
                let key = incarnation.part(&backup.id, number);
                restore_part(repository, key, &part_list[number], runs, disk, mode)
            })
            .try_buffer_unordered(concurrent_fetches)
            .boxed();
        while let Some(part) = parts.try_next().await? {
            stats.bytes += part.bytes;
            stats.kept_bytes += part.kept_bytes;
            progress(part.bytes);
        }
    }
    if let Some((path, block)) = claims.first_unclaimed(&disk.files) {
        let why = format!("no backup of the chain has block {block} of \"{path}\"");
        return Err(repository.damaged(&incarnation.files(&last.id), why));
    }

    let manifest = manifest_of(repository, last).await?;
    stats.bytes += manifest.len() as u64;
    let parent = parent_in_label(chain).cloned();
    disk.run(move |disk| {
        complete_as_full_backup(&disk.target_dir, manifest, parent.as_ref(), &combined_files)
    })
    .await?;
    Ok(stats)
}

fn thread_count() -> u64 {
    let cores = std::thread::available_parallelism().map_or(1, usize::from) as u64;
    (cores / 2).clamp(*THREADS.start(), *THREADS.end())
}

/// Returns the files whose restored bytes differ from those that the server sent, as when they take pages with other
/// hint bits from an earlier backup. Their checksums in the server's manifest must be recomputed.
fn combined_paths(items: &[Item]) -> BTreeSet<String> {
    items
        .iter()
        .filter(|item| matches!(item.kind, ItemKind::File { combined: true, .. }))
        .map(|item| item.path.clone())
        .collect()
}

/// Returns the part numbers in the order in which the parts claim blocks.
fn claim_order(backup: &BackupMetadata, part_count: usize) -> Vec<usize> {
    let mut numbers: Vec<usize> = (0..part_count).collect();
    if backup.is_packed() {
        // A packed backup is stored as bare blocks. If it was resumed, later parts have the newer content.
        numbers.reverse();
    }
    numbers
}

fn fetch_concurrency(backup: &BackupMetadata, part_count: usize, threads: u64) -> usize {
    let average_part_bytes = backup.stored_bytes / part_count.max(1) as u64;
    let parts_in_memory = threads * FETCH_BYTES / average_part_bytes.max(1);
    parts_in_memory.clamp(threads / 2, threads * 3 / 2) as usize
}

fn write_mode(backup: &BackupMetadata, disk: &RestoreDisk, claims: &ClaimedBlocks) -> WriteMode {
    // Local blocks are read and copied through the page cache, which must not be mixed with direct I/O.
    if backup.parent.is_none()
        && !disk.has_local_blocks()
        && claims.count() * DIRECT_IO_RUN_BLOCKS <= claims.capacity()
    {
        WriteMode::Direct
    } else {
        WriteMode::Buffered
    }
}

/// Returns the backup that the restored `backup_label` must name as its parent. Only an incremental backup that is not
/// packed names one, because it is in PostgreSQL's own incremental format.
fn parent_in_label(chain: &[BackupMetadata]) -> Option<&BackupMetadata> {
    match chain {
        [.., parent, last] if last.parent.is_some() && !last.is_packed() => Some(parent),
        _ => None,
    }
}

/// Writes the manifest, and makes the result look like a full backup, so that PostgreSQL can start from it.
fn complete_as_full_backup(
    data_dir: &Path,
    manifest: Vec<u8>,
    parent: Option<&BackupMetadata>,
    combined_files: &BTreeSet<String>,
) -> io::Result<()> {
    os_account::write(data_dir.join(MANIFEST), manifest)?;
    if let Some(parent) = parent {
        incremental::check_parent(data_dir, parent).map_err(io::Error::other)?;
    }
    if parent.is_some() || !combined_files.is_empty() {
        incremental::convert_to_full(data_dir, combined_files).map_err(io::Error::other)?;
    }
    Ok(())
}

struct RestoredPart {
    bytes: u64,
    /// The share of `bytes` that was available locally.
    kept_bytes: u64,
}

/// Restores `runs` from the part `key`.
async fn restore_part(
    repository: &Repository,
    key: String,
    part: &Part,
    mut runs: Vec<Run>,
    disk: &Arc<RestoreDisk>,
    mode: WriteMode,
) -> Result<RestoredPart, Error> {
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
            Ok(mut reader) => disk.write(&runs, &mut reader, mode),
            Err(damage) => Ok(Err(damage)),
        });
        if let Err(damage) = written.await? {
            repository.confirm_damage(&key).await;
            return Err(repository.damaged(&key, damage));
        }
    }
    Ok(RestoredPart {
        bytes: total,
        kept_bytes: total - missing,
    })
}
