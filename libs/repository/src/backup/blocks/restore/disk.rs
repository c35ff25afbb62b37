//! The file operations of a block-by-block restore. They run on a limited number of blocking threads.
//!
//! The unit of work is a `Run`: consecutive 8 KiB blocks of one file, with their hashes. `reuse_local_blocks` first
//! finds the blocks that need not be fetched. A *delta* restore keeps those that the destination already has, and
//! others can be copied from the *seed*, an old data directory. `write` then writes the remaining blocks from a fetched
//! part (one of the objects in which the backup is stored).

use super::claims::{Files, target_files};
use super::{Seed, WINDOW_BLOCKS};
use crate::backup::blocks::BLOCK;
use crate::backup::blocks::file_list::{Item, ItemKind};
use crate::backup::blocks::index::Run;
use crate::backup::incremental;
use crate::backup::part_reader::PartReader;
use crate::error::{Damage, Error};
use crate::restore::Destination;
use crate::restore::delta_restore::{CONTROL_FILE, NEXT_CONTROL_FILE};
use crate::restore::direct_io::DirectWriter;
use nix::fcntl::{OFlag, PosixFadviseAdvice, posix_fadvise};
use parking_lot::RwLock;
use std::borrow::Cow;
use std::collections::BTreeSet;
use std::fs::{self, File, Permissions};
use std::io;
use std::os::unix::fs::{FileExt, OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use tokio::sync::Semaphore;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum WriteMode {
    Buffered,
    Direct,
}

/// The restore destination, shared by the worker threads.
pub(super) struct RestoreDisk {
    pub target_dir: PathBuf,
    /// The destination already has files, whose matching blocks are kept.
    is_delta: bool,
    seed: Option<Seed>,
    pub files: Files,
    /// Limits the number of worker threads that run at once.
    threads: Semaphore,
    /// Each worker holds the read lock while it runs, so canceling waits for the running workers.
    is_canceled: RwLock<bool>,
}

/// Waits for the running workers, so that nothing is written after the restore has returned or was dropped.
pub(super) struct CancelOnDrop<'a>(pub &'a RestoreDisk);

impl Drop for CancelOnDrop<'_> {
    fn drop(&mut self) {
        *self.0.is_canceled.write() = true;
    }
}

impl RestoreDisk {
    pub(super) fn new(destination: &Destination<'_>, items: &[Item], threads: u64) -> RestoreDisk {
        RestoreDisk {
            target_dir: destination.data_dir.to_owned(),
            is_delta: destination.delta,
            seed: destination.seed.clone(),
            files: target_files(items),
            threads: Semaphore::new(threads as usize),
            is_canceled: RwLock::new(false),
        }
    }

    pub(super) fn has_local_blocks(&self) -> bool {
        self.is_delta || self.seed.is_some()
    }

    /// Runs `work` on a blocking thread as soon as one is free, unless the restore was canceled.
    pub(super) async fn run<T: Send + 'static>(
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
    pub(super) fn create_layout(&self, items: &[Item]) -> io::Result<()> {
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
    pub(super) fn reuse_local_blocks(&self, runs: &[Run]) -> io::Result<Vec<Run>> {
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
                let differing = match self.is_delta {
                    true => compare_blocks(run, &file, &mut buffer).differing,
                    false => vec![run.clone()],
                };
                let to_fetch = match &seed {
                    Some(seed) => {
                        copy_from_seed(&differing, seed, &file, &mut buffer).map_err(with_path(path))?
                    }
                    None => differing,
                };
                missing.extend(to_fetch);
            }
        }
        Ok(missing)
    }

    /// Writes `runs` from the part to their files. The inner error describes damage in the part.
    pub(super) fn write(
        &self,
        runs: &[Run],
        reader: &mut PartReader,
        mode: WriteMode,
    ) -> io::Result<Result<(), Damage>> {
        for runs in runs.chunk_by(|a, b| a.path == b.path) {
            let path = &runs[0].path;
            let file = self.open(path).map_err(with_path(path))?;
            let mut direct = match self.files.get(&**path) {
                Some(target) if mode == WriteMode::Direct => {
                    DirectWriter::new(&file, target.bytes).map_err(with_path(path))?
                }
                _ => None,
            };
            for run in runs {
                let content = match verified_content(run, reader) {
                    Ok(content) => content,
                    Err(damage) => return Ok(Err(damage)),
                };
                let offset = run.file_range().start;
                let written = match &mut direct {
                    Some(direct) => direct.write_at(&content, offset),
                    None => file.write_all_at(&content, offset),
                };
                written.map_err(with_path(path))?;
            }
            if direct.is_none() {
                // Start the writeback now, so that the final flush has less to do. That flush reports any error.
                advise(&file, runs, PosixFadviseAdvice::POSIX_FADV_DONTNEED);
            }
        }
        Ok(Ok(()))
    }
}

/// Copies `runs` from `seed` to `destination`. Returns the blocks that the seed lacks or has with other content.
fn copy_from_seed(runs: &[Run], seed: &File, destination: &File, buffer: &mut [u8]) -> io::Result<Vec<Run>> {
    let mut missing = Vec::new();
    for run in runs {
        let in_seed = compare_blocks(run, seed, buffer);
        // Copy the seed's whole range. The blocks that differ are fetched and overwritten later.
        destination.write_all_at(in_seed.content, run.file_range().start)?;
        missing.extend(in_seed.differing);
    }
    Ok(missing)
}

/// Reads the blocks of `run` from the part, and checks their hashes.
fn verified_content<'a>(run: &Run, reader: &'a mut PartReader) -> Result<Cow<'a, [u8]>, Damage> {
    let content = match run.part_range() {
        Some(range) => Cow::Borrowed(reader.read(range)?),
        // All-zero blocks are not stored in the part.
        None => Cow::Owned(vec![0_u8; run.bytes() as usize]),
    };
    run.check(&content)?;
    Ok(content)
}

/// Gives the kernel `advice` about the range of `file` that several `runs` span. A single run is not worth the call.
fn advise(file: &File, runs: &[Run], advice: PosixFadviseAdvice) {
    if let [first, .., last] = runs {
        let (start, end) = (first.file_range().start, last.file_range().end);
        // A sparse selection, as from an incremental backup, must not make the kernel read the blocks between its runs.
        let is_dense = runs.iter().map(Run::bytes).sum::<u64>() * 2 >= end.saturating_sub(start);
        let would_read_too_much = advice == PosixFadviseAdvice::POSIX_FADV_WILLNEED && !is_dense;
        if start < end && !would_read_too_much {
            let _ = posix_fadvise(file, start.cast_signed(), (end - start).cast_signed(), advice);
        }
    }
}

/// The result of comparing a run with a local file.
struct Comparison<'a> {
    /// The blocks whose hash differs in the file.
    differing: Vec<Run>,
    /// The file's content in the run's range.
    content: &'a [u8],
}

/// Reads the range of `run` from `file` into `buffer`, and compares each block with its hash.
fn compare_blocks<'a>(run: &Run, file: &File, buffer: &'a mut [u8]) -> Comparison<'a> {
    let length = file.read_at(&mut buffer[..run.bytes() as usize], run.file_range().start);
    let content = &buffer[..length.unwrap_or(0)];
    // `select` asks about each block in order. A block beyond the end of `content` counts as differing.
    let mut pairs = run.digests.iter().zip(content.chunks(BLOCK as usize));
    let differs = |_| !pairs.next().is_some_and(|(digest, block)| digest.matches(block));
    Comparison {
        differing: run.select(WINDOW_BLOCKS, differs),
        content,
    }
}

/// Returns a function that prefixes an error with the file's path.
fn with_path(path: &str) -> impl FnOnce(io::Error) -> io::Error {
    move |error| io::Error::new(error.kind(), format!("\"{path}\": {error}"))
}
