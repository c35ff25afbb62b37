//! Copies the files of a running server with several workers, between `pg_backup_start` and `pg_backup_stop`.
//!
//! The files are listed once. Each worker then takes batches of about one part from the `Planner`, and turns them into
//! encoded parts without sharing any content with another thread. What remains serial costs a few system calls for each
//! file or part, and nothing for each byte.
//!
//! The control file is read after all other files, because a backup of a standby is consistent at the minimum recovery
//! point in that file. It is stored at the end, with the label and the manifest.
//!
//! Terms:
//! * A *part* is one of the numbered objects in which a backup is stored. The parts of a full backup form a tar
//!   archive. A *packed* backup stores only changed blocks, without the tar headers and padding (the *framing*).
//! * An *entry* is a listed file, directory or link. A *piece* is the range of a file that one worker has copied.
//! * The *file list* is pgctl's record of the entries, and the *manifest* is PostgreSQL's `backup_manifest`.
//! * A file is *combined* if it takes pages with other hint bits from an earlier backup. Its *stamp* is a hash of its
//!   inode, size and timestamps, by which the next backup recognizes that it has not changed.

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
use super::backup_metadata::BackupMetadata;
use super::blocks::file_list::{Item, ItemKind, SourceState};
use super::blocks::{BLOCK, BlockSource, MANIFEST, PartBuilder, PartContext};
use super::control_file::ControlCheck;
use super::manifest::{Manifest, ManifestFile, WalRange, serialize_manifest};
use super::progress::ProgressMeter;
use super::tar::{Entry, EntryKind};
use crate::error::{ArchiveError, EncodeError, Error, SourceError};
use crate::format::envelope::CONTENT_MAX;
use crate::restore::delta_restore::CONTROL_FILE;
use listing::{Lister, Listing};
use parking_lot::Mutex;
use pg_formats::Lsn;
use pg_formats::page::PageCheck;
use pg_formats::tar_header::BLOCK_BYTES;
use planner::Planner;
use source_file::{FileState, REREAD_DELAYS, SourceFile};
use std::iter::Peekable;
use std::num::{NonZeroU64, NonZeroUsize};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};
use throttle::Throttle;
use tokio::sync::mpsc;
use tokio::task::{JoinSet, spawn_blocking};
use worker::{Piece, Worker, WorkerReport};

/// The maximum number of damaged pages that are reported.
const MAX_DAMAGED_PAGES: usize = 20;
/// How often a throttled worker checks whether the backup was canceled.
const CANCEL_POLL: Duration = Duration::from_millis(100);
/// Two empty blocks end a tar archive.
const END_MARKER: &[u8] = &[0; 2 * BLOCK_BYTES];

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
    /// The kernel's boot ID, which is part of each stamp.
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

    /// Adds the entries to the file list, and returns those of the manifest. A file without pieces has vanished.
    fn record_entries(
        &mut self,
        entries: &[Entry],
        mut pieces: Vec<Piece>,
    ) -> Result<Vec<ManifestFile>, ArchiveError> {
        pieces.sort_unstable_by_key(|piece| (piece.entry, piece.range.start));
        let mut pieces = pieces.into_iter().peekable();
        let mut manifest_files = Vec::new();
        for (position, entry) in entries.iter().enumerate() {
            let mut entry = entry.clone();
            let kind = match &entry.kind {
                EntryKind::Directory => ItemKind::Directory,
                EntryKind::Link(target) => ItemKind::Link {
                    target: target.clone(),
                },
                EntryKind::File => {
                    let Some(WholeFile {
                        state,
                        crc32c,
                        combined,
                    }) = join_pieces(&mut pieces, position)
                    else {
                        continue;
                    };
                    entry.bytes = state.bytes;
                    manifest_files.push(ManifestFile::new(
                        &entry.path,
                        state.bytes,
                        state.modified,
                        crc32c,
                    ));
                    let source = state.stamp.map(|stamp| SourceState { stamp, crc32c });
                    ItemKind::File {
                        bytes: state.bytes,
                        mode: state.mode,
                        combined,
                        source,
                    }
                }
            };
            self.record_entry(entry, kind)?;
        }
        Ok(manifest_files)
    }

    /// Adds one entry to the file list, and to the sizes of the backup and its tablespaces.
    fn record_entry(&mut self, entry: Entry, kind: ItemKind) -> Result<(), ArchiveError> {
        self.bytes += tar_entry::archived_size(entry.bytes);
        match &entry.kind {
            EntryKind::Link(target) => self.tablespaces.record_link(&entry.path, target)?,
            EntryKind::File | EntryKind::Directory => self.tablespaces.record_file(&entry.path, entry.bytes),
        }
        let path = entry.path;
        Item { path, kind }.append_to(&mut self.file_list)
    }

    /// Stores the control file, the `label` that `pg_backup_stop` has returned, the manifest and the backup metadata.
    /// `wal` is the WAL that the backup needs, in timeline order. The backup is complete only once that WAL is archived
    /// too; see [`BackupMetadata::missing_wal`].
    ///
    /// # Errors
    /// Fails if a part or the metadata cannot be written. The parts already written remain, without metadata.
    pub async fn finish_copy(
        mut self,
        copied: CopiedFiles,
        label: &str,
        wal: &[WalRange],
        ended_ms: i64,
    ) -> Result<BackupMetadata, Error> {
        let range = WalRange::spanning(wal).ok_or_else(|| self.stores.refused(ArchiveError::NoWalRange))?;
        let (mut files, modified) = (copied.manifest_files, ended_ms / 1000);
        let mut part = PartBuilder::new(Arc::clone(&self.context));
        for (path, content) in [
            (CONTROL_FILE, &copied.control_file[..]),
            ("backup_label", label.as_bytes()),
        ] {
            files.push(ManifestFile::new(
                path,
                content.len() as u64,
                modified,
                crc32c::crc32c(content),
            ));
            self.add_file(&mut part, path, content, modified).await?;
        }
        let manifest = self.encode_manifest(files, wal)?;
        self.end_archive(&mut part, &manifest, modified).await?;
        self.finish(manifest, range, ended_ms).await
    }

    fn encode_manifest(&self, files: Vec<ManifestFile>, wal: &[WalRange]) -> Result<Vec<u8>, Error> {
        let manifest = Manifest::new(self.identity.server_version, self.identity.system_id, files, wal);
        let text =
            serialize_manifest(&manifest).map_err(|error| self.stores.refused(EncodeError::Json(error)))?;
        if text.len() > CONTENT_MAX {
            // The manifest is also stored as one object.
            let limit = CONTENT_MAX as u64;
            return Err(self.stores.refused(ArchiveError::ManifestTooLarge { limit }));
        }
        Ok(text.into_bytes())
    }

    /// Adds the manifest, which is neither indexed nor listed, and the end marker. Then sends the last part.
    async fn end_archive(
        &mut self,
        part: &mut PartBuilder,
        manifest: &[u8],
        modified: i64,
    ) -> Result<(), Error> {
        let entry = generated_entry(MANIFEST, manifest);
        let header = tar_entry::header(&entry, modified).map_err(|why| self.stores.refused(why))?;
        for bytes in [&header[..], manifest, tar_entry::padding(entry.bytes), END_MARKER] {
            self.add_framing(part, bytes).await?;
            self.bytes += bytes.len() as u64;
        }
        if !part.is_empty() {
            self.send_part(part).await?;
        }
        Ok(())
    }

    /// Stores, indexes and lists a file from memory.
    async fn add_file(
        &mut self,
        part: &mut PartBuilder,
        path: &str,
        content: &[u8],
        modified: i64,
    ) -> Result<(), Error> {
        let entry = generated_entry(path, content);
        let header = tar_entry::header(&entry, modified).map_err(|why| self.stores.refused(why))?;
        self.add_framing(part, &header).await?;
        let (file, mut combined) = (BlockSource::new(path, entry.bytes), false);
        for (number, block) in content.chunks(BLOCK as usize).enumerate() {
            if part.room() < block.len() {
                self.send_part(part).await?;
            }
            let added = part.add_blocks(file, number as u64 * BLOCK, block);
            combined |= added.map_err(|why| self.stores.refused(why))?;
        }
        self.add_framing(part, tar_entry::padding(entry.bytes)).await?;
        let kind = ItemKind::File {
            bytes: entry.bytes,
            mode: entry.mode,
            combined,
            source: None,
        };
        self.record_entry(entry, kind)
            .map_err(|why| self.stores.refused(why))
    }

    /// Adds bytes that only a tar archive has, and continues in a new part whenever one is full.
    async fn add_framing(&mut self, part: &mut PartBuilder, mut bytes: &[u8]) -> Result<(), Error> {
        while !bytes.is_empty() && !self.context.is_packed() {
            if part.room() == 0 {
                self.send_part(part).await?;
            }
            let (chunk, rest) = bytes.split_at(bytes.len().min(part.room()));
            part.add_framing(chunk);
            bytes = rest;
        }
        Ok(())
    }

    async fn send_part(&mut self, part: &mut PartBuilder) -> Result<(), Error> {
        let encoded = part
            .finish(self.context.take_number())
            .map_err(|why| self.stores.refused(why))?;
        self.uploads.send(&self.stores, encoded).await
    }
}

/// A file whose pieces have been joined.
struct WholeFile {
    state: FileState,
    crc32c: u32,
    combined: bool,
}

/// Takes the pieces of the file at `position` from the front of the sorted `pieces`.
fn join_pieces(pieces: &mut Peekable<impl Iterator<Item = Piece>>, position: usize) -> Option<WholeFile> {
    let first = pieces.next_if(|piece| piece.entry == position)?;
    let mut file = WholeFile {
        state: first.state?,
        crc32c: first.crc32c,
        combined: first.combined,
    };
    while let Some(piece) = pieces.next_if(|piece| piece.entry == position) {
        let length = (piece.range.end - piece.range.start) as usize;
        file.crc32c = crc32c::crc32c_combine(file.crc32c, piece.crc32c, length);
        file.combined |= piece.combined;
    }
    Some(file)
}

/// Describes a file that is stored from memory.
fn generated_entry(path: &str, content: &[u8]) -> Entry {
    Entry {
        path: path.to_owned(),
        kind: EntryKind::File,
        mode: 0o600,
        bytes: content.len() as u64,
    }
}
