//! Copies the files of a running server with several workers, between `pg_backup_start` and `pg_backup_stop`.
//!
//! The files are listed once. Each worker then takes batches of about one part from the `Planner`, and turns them into
//! encoded parts without sharing any content with another thread. What remains serial costs a few system calls for each
//! file or part, and nothing for each byte.
//!
//! The control file is read after all other files, because a backup of a standby is consistent at the minimum recovery
//! point in that file. It is stored at the end, with the label and the manifest.
//!
//! A *part* is one of the numbered objects in which a backup is stored. An *entry* is a listed file, directory or link,
//! and a *piece* is the range of a file that one worker has copied. The submodule `entries` records the pieces, and
//! `finish` completes the backup.

mod entries;
mod finish;
mod listing;
mod planner;
mod source_file;
mod stamp;
mod tar_entry;
#[cfg(test)]
mod tests;
mod throttle;
mod worker;

use super::BackupWriter;
use super::blocks::PartContext;
use super::control_file::ControlCheck;
use super::manifest::ManifestFile;
use super::progress::ProgressMeter;
use super::tar::Entry;
use crate::error::{Error, SourceError};
use crate::restore::delta_restore::CONTROL_FILE;
use listing::{Lister, Listing};
use parking_lot::Mutex;
use pg_formats::Lsn;
use pg_formats::page::PageCheck;
use planner::Planner;
use source_file::{REREAD_DELAYS, SourceFile};
use std::num::{NonZeroU64, NonZeroUsize};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};
use throttle::Throttle;
use tokio::sync::mpsc;
use tokio::task::{JoinSet, spawn_blocking};
use worker::{Worker, WorkerReport};

/// The maximum number of damaged pages that are reported.
const MAX_DAMAGED_PAGES: usize = 20;
/// How often a throttled worker checks whether the backup was canceled.
const CANCEL_POLL: Duration = Duration::from_millis(100);

/// What [`BackupWriter::copy_files`] reads, and how.
#[derive(Debug, Clone)]
pub struct CopyOptions {
    pub data_dir: PathBuf,
    /// The name of the server's directory in each tablespace, such as `PG_18_202506291`.
    pub tablespace_dir: String,
    pub page_check: PageCheck,
    pub workers: NonZeroUsize,
    /// The limit on reading, for all workers together.
    pub bytes_per_second: Option<NonZeroU64>,
}

/// An invalid page. The backup contains it as it was read.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct DamagedPage {
    pub path: String,
    /// The block number within the file.
    pub block: u32,
}

/// The result of [`BackupWriter::copy_files`], which [`BackupWriter::finish_copy`] needs.
pub struct CopiedFiles {
    /// Up to 20 of the damaged pages.
    pub damaged_pages: Vec<DamagedPage>,
    /// The valid page with the highest LSN, which must not be after the end of the backup.
    pub newest_page: Option<(Lsn, DamagedPage)>,
    /// The symbolic links and special files that the backup lacks.
    pub skipped: Vec<String>,
    manifest_files: Vec<ManifestFile>,
    control_file: Vec<u8>,
}

impl CopiedFiles {
    /// Returns the path and size of each file.
    pub fn sizes(&self) -> impl Iterator<Item = (&str, u64)> {
        self.manifest_files
            .iter()
            .filter_map(|file| Some((file.path.as_deref()?, file.bytes)))
    }
}

/// What the workers share.
struct CopyJob {
    options: CopyOptions,
    entries: Vec<Entry>,
    context: Arc<PartContext>,
    meter: Arc<ProgressMeter>,
    planner: Mutex<Planner>,
    throttle: Option<Mutex<Throttle>>,
    /// The kernel's boot ID, by which the submodule `stamp` recognizes unchanged files.
    boot_id: Option<String>,
    begun: Instant,
    /// The modification time of directories in the archive, in Unix seconds.
    begun_seconds: i64,
    is_canceled: AtomicBool,
}

/// Stops the workers when the copy fails or is dropped.
struct CancelOnDrop(Arc<CopyJob>);

impl Drop for CancelOnDrop {
    fn drop(&mut self) {
        self.0.is_canceled.store(true, Ordering::Relaxed);
    }
}

impl CopyJob {
    fn open(&self, path: &str) -> Result<Option<SourceFile>, Error> {
        let data_dir = &self.options.data_dir;
        SourceFile::open(data_dir, path, self.boot_id.as_deref())
            .map_err(|error| Error::file("open", &data_dir.join(path))(error))
    }

    fn check_not_canceled(&self) -> Result<(), Error> {
        if self.is_canceled.load(Ordering::Relaxed) {
            return Err(self.context.targets.refused(SourceError::Canceled));
        }
        Ok(())
    }

    /// Waits until `bytes` may be read. Fails if the backup was canceled.
    fn pace(&self, bytes: u64) -> Result<(), Error> {
        // The time since `begun` at which the read may start.
        let due = match &self.throttle {
            Some(throttle) if bytes > 0 => Some(throttle.lock().reserve(bytes, self.begun.elapsed())),
            _ => None,
        };
        while !self.is_canceled.load(Ordering::Relaxed) {
            match due.and_then(|due| due.checked_sub(self.begun.elapsed())) {
                Some(wait) => std::thread::sleep(wait.min(CANCEL_POLL)),
                None => return Ok(()),
            }
        }
        Err(self.context.targets.refused(SourceError::Canceled))
    }

    /// Reads the control file, again if a checkpoint was writing it.
    fn read_control_file(&self) -> Result<Vec<u8>, Error> {
        let path = self.options.data_dir.join(CONTROL_FILE);
        for delay in REREAD_DELAYS.repeat(3) {
            std::thread::sleep(delay);
            let content = os_account::read(&path).map_err(Error::file("read", &path))?;
            if ControlCheck::of(&content) == ControlCheck::Valid {
                return Ok(content);
            }
        }
        Err(self.context.targets.refused(SourceError::InvalidControlFile))
    }
}

impl BackupWriter {
    /// Stores the files of a server on which a backup has been started. The workers run on blocking threads of the
    /// current runtime, and stop when this future is dropped.
    ///
    /// # Errors
    /// Fails if a file cannot be read or backed up, or a part cannot be written.
    pub async fn copy_files(&mut self, options: CopyOptions) -> Result<CopiedFiles, Error> {
        let listing = self.list_files(&options).await?;
        self.copy_listed(options, listing).await
    }

    async fn list_files(&self, options: &CopyOptions) -> Result<Listing, Error> {
        let (options, targets, server_version) =
            (options.clone(), self.stores.clone(), self.identity.server_version);
        let listing = spawn_blocking(move || {
            let (data_dir, tablespace_dir, targets) = (&options.data_dir, &options.tablespace_dir, &targets);
            Lister {
                data_dir,
                tablespace_dir,
                server_version,
                targets,
            }
            .list()
        });
        listing.await.map_err(|error| self.stores.refused(error))?
    }

    async fn copy_listed(&mut self, options: CopyOptions, listing: Listing) -> Result<CopiedFiles, Error> {
        self.uploads.meter.lock().total_bytes = Some(listing.entries.iter().map(|entry| entry.bytes).sum());
        self.uploads.scale_to(options.workers.get());
        let job = Arc::new(CopyJob {
            throttle: options
                .bytes_per_second
                .map(|rate| Mutex::new(Throttle::new(rate))),
            options,
            entries: listing.entries,
            context: Arc::clone(&self.context),
            meter: self.meter(),
            planner: Mutex::default(),
            boot_id: stamp::boot_id(),
            begun: Instant::now(),
            begun_seconds: self.identity.begun_ms / 1000,
            is_canceled: AtomicBool::new(false),
        });
        let WorkerReport {
            pieces,
            mut damaged_pages,
            newest_page,
        } = self.run_workers(&job).await?;
        damaged_pages.sort();
        damaged_pages.truncate(MAX_DAMAGED_PAGES);
        let manifest_files = self.record_entries(&job.entries, pieces);
        let manifest_files = manifest_files.map_err(|why| self.stores.refused(why))?;
        let control_file = spawn_blocking(move || job.read_control_file()).await;
        Ok(CopiedFiles {
            damaged_pages,
            newest_page,
            skipped: listing.skipped,
            manifest_files,
            control_file: control_file.map_err(|error| self.stores.refused(error))??,
        })
    }

    /// Uploads the workers' parts until all have ended, and returns their combined reports. The last uploads may still
    /// be running.
    async fn run_workers(&mut self, job: &Arc<CopyJob>) -> Result<WorkerReport, Error> {
        let _cancel = CancelOnDrop(Arc::clone(job));
        let (sender, mut parts) = mpsc::channel(1);
        let mut workers = JoinSet::new();
        for _ in 0..job.options.workers.get() {
            let worker = Worker::new(Arc::clone(job), sender.clone());
            workers.spawn_blocking(move || worker.run());
        }
        drop(sender);
        let mut all = WorkerReport::default();
        // The channel closes when the last worker ends.
        let mut is_channel_open = true;
        while is_channel_open || !workers.is_empty() {
            tokio::select! {
                part = parts.recv(), if is_channel_open => match part {
                    Some(part) => self.uploads.send(&self.stores, part).await?,
                    None => is_channel_open = false,
                },
                Some(report) = workers.join_next() => {
                    all.merge(report.map_err(|error| self.stores.refused(error))??);
                }
                uploaded = self.uploads.wait_for_one(&self.stores), if self.uploads.is_busy() => uploaded?,
            }
        }
        Ok(all)
    }
}
