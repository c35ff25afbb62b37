//! Restores a base backup, and the backups that it depends on (its chain), into a data directory.
//!
//! A backup is stored in numbered objects, called parts. If every backup of the chain has block indexes,
//! `blocks::restore` writes each block once. Otherwise this module extracts the tar archives one after another. The
//! submodules plan a restore and prepare the recovery that follows it.

pub(super) mod abandoned;
#[cfg(test)]
mod abandoned_tests;
pub(super) mod delta_restore;
pub(super) mod direct_io;
pub(super) mod dropped_database;
pub(super) mod pause_check;
pub(super) mod plan_error;
pub(super) mod planner;
pub(super) mod recovery;
pub(super) mod recovery_reader;
pub(super) mod recovery_setup;
pub(super) mod replay_needs;
pub(super) mod restore_estimate;
pub(super) mod restore_plan;
pub(super) mod staging;
pub(super) mod stop_search;
pub(super) mod tablespace_records;
pub(super) mod tablespaces;
#[cfg(test)]
mod tablespaces_tests;
pub(super) mod target_search;
pub(super) mod timeline_choice;
pub(super) mod write_thread;

use crate::backup::backup_metadata::{BackupMetadata, combined_hash};
use crate::backup::blocks::{self, Seed};
use crate::backup::incremental::{self, IncrementalFile};
use crate::backup::tar::{Entry, EntryKind, Visitor};
use crate::error::{
    ArchiveError, DestinationError, Error, FileError, IncrementalError, Refusal, TablespaceError,
};
use crate::format::layout::IncarnationKey;
use crate::repository::Repository;
use crate::store::early_flush::EarlyFlush;
use delta_restore::{CONTROL_FILE, DeltaFile, NEXT_CONTROL_FILE};
use futures::{StreamExt, TryStreamExt};
use std::collections::BTreeSet;
use std::fs::{self, File, Permissions};
use std::io::{self, Write};
use std::os::unix::fs::{OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};
use tablespaces::{TablespaceLinks, TablespaceMapping};
use write_thread::WriteThread;

/// The number of parts fetched ahead.
const PREFETCH_PARTS: usize = 3;
/// The maximum chain length. A longer chain is assumed to be a cycle.
const CHAIN_MAX: usize = 10_000;

/// The number of files and bytes restored.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
pub struct RestoreStats {
    pub files: u64,
    pub bytes: u64,
    /// The bytes that were available locally and did not need restoring.
    pub kept_bytes: u64,
}

/// The destination of a restore.
#[derive(Debug, Clone)]
pub struct Destination<'a> {
    /// An existing directory. It must be empty or contain an interrupted restore, unless `delta` is set.
    pub data_dir: &'a Path,
    /// The locations of the tablespaces.
    pub mappings: &'a [TablespaceMapping],
    /// If set, `data_dir` may be a data directory of the same cluster. Its matching blocks are kept, and everything
    /// else is replaced.
    pub delta: bool,
    /// An old data directory from which matching blocks are copied instead of fetched.
    pub seed: Option<Seed>,
}

impl Destination<'_> {
    /// Checks that `backup` may be restored here, without changing anything. Returns whether the directory is empty or
    /// absent. A nonempty one is accepted only for a delta restore, or to resume a restore.
    ///
    /// # Errors
    /// Fails if the directory or a tablespace location is not usable.
    pub fn check(&self, backup: &BackupMetadata) -> Result<bool, Error> {
        let (data_dir, mappings) = (self.data_dir, self.mappings);
        let refused = |why: DestinationError| Error::refused(refusal_context(backup, data_dir), why);
        let unmapped = backup
            .tablespaces
            .iter()
            .find(|tablespace| mappings.iter().all(|mapping| mapping.oid != tablespace.oid));
        if let Some(tablespace) = unmapped {
            return Err(refused(TablespaceError::Unmapped { oid: tablespace.oid }.into()));
        }
        let entries = crate::error::ignore_not_found(fs::read_dir(data_dir));
        // A restore that was killed at its very start leaves only its marker, possibly empty.
        let is_empty = entries
            .map_err(Error::file("read", data_dir))?
            .into_iter()
            .flatten()
            .all(|entry| entry.is_ok_and(|entry| entry.file_name() == delta_restore::RESTORE_MARKER));
        let checked = if is_empty {
            tablespaces::check(data_dir, mappings).map_err(DestinationError::Tablespace)
        } else if self.delta || delta_restore::is_interrupted(data_dir) {
            delta_restore::check(data_dir, backup.system_id, mappings)
        } else {
            Err(DestinationError::NotEmpty)
        };
        checked.map(|()| is_empty).map_err(refused)
    }
}

fn refusal_context(backup: &BackupMetadata, data_dir: &Path) -> String {
    format!(
        "cannot restore backup \"{}\" into \"{}\"",
        backup.id,
        data_dir.display()
    )
}

/// Restores `backup` with the backups that it depends on. All content is verified before it is written. The control
/// file comes last, so no server can start on an interrupted restore. `prepare_recovery` is called before that, to
/// configure the recovery.
///
/// # Errors
/// Fails if the destination is not usable, an object is missing or damaged, or a file cannot be written.
pub async fn restore(
    repository: &Repository,
    backup: &BackupMetadata,
    mut destination: Destination<'_>,
    mut progress: impl FnMut(u64),
    prepare_recovery: impl FnOnce(&Path) -> io::Result<()>,
) -> Result<RestoreStats, Error> {
    let Destination {
        data_dir, mappings, ..
    } = destination;
    let error_context = refusal_context(backup, data_dir);
    let refused = |why: DestinationError| Error::refused(&error_context, why);
    let chain = read_chain(repository, backup).await?;
    let is_empty = destination.check(backup)?;
    // Lock and mark the directory.
    let lock = match is_empty {
        true => delta_restore::begin(data_dir, backup.system_id),
        false => delta_restore::prepare(data_dir, backup.system_id, mappings),
    };
    let _lock = lock.map_err(refused)?;
    // From here on, `delta` means that the directory already has files, as it does when a restore is resumed.
    destination.delta = !is_empty;
    os_account::set_permissions(data_dir, Permissions::from_mode(0o700))
        .map_err(Error::file("set permissions of", data_dir))?;
    let links = TablespaceLinks::create(data_dir, mappings).map_err(|error| refused(error.into()))?;

    // Restore block by block if every backup has block indexes. Otherwise extract the tar archives.
    let mut block_restore_stats = None;
    if chain.iter().all(|entry| entry.blocks.is_some()) {
        match blocks::restore(repository, &chain, &destination, &mut progress).await {
            // An object other than a part, such as an index, is lost. Unless a backup is packed (stored as bare
            // blocks), fall back to extracting the tar archives over what was already written.
            Err(Error::Missing { key, .. } | Error::Damaged { key, .. })
                if !key.contains("/parts/") && !chain.iter().any(BackupMetadata::is_packed) =>
            {
                destination.delta = true;
            }
            result => block_restore_stats = Some(result?),
        }
    }
    let stats = match block_restore_stats {
        Some(stats) => stats,
        None => extract_archives(repository, &chain, &destination, links, progress).await?,
    };
    prepare_recovery(data_dir).map_err(|error| refused(DestinationError::PrepareRecovery(error)))?;
    // Flushing can block for a long time.
    let (owned_dir, mappings) = (data_dir.to_owned(), mappings.to_vec());
    let finished = tokio::task::spawn_blocking(move || delta_restore::finish(&owned_dir, &mappings)).await;
    finished
        .map_err(|error| Error::refused(&error_context, error))?
        .map_err(|error| refused(error.into()))?;
    Ok(stats)
}

/// Calls [`restore`] without `delta` and `seed`.
pub async fn restore_into(
    repository: &Repository,
    backup: &BackupMetadata,
    data_dir: &Path,
    mappings: &[TablespaceMapping],
    progress: impl FnMut(u64),
    prepare_recovery: impl FnOnce(&Path) -> io::Result<()>,
) -> Result<RestoreStats, Error> {
    let (delta, seed) = (false, None);
    restore(
        repository,
        backup,
        Destination {
            data_dir,
            mappings,
            delta,
            seed,
        },
        progress,
        prepare_recovery,
    )
    .await
}

/// Extracts the tar archives of `chain` in order, without using block indexes.
async fn extract_archives(
    repository: &Repository,
    chain: &[BackupMetadata],
    destination: &Destination<'_>,
    mut links: TablespaceLinks,
    mut progress: impl FnMut(u64),
) -> Result<RestoreStats, Error> {
    let (data_dir, mappings, is_delta) = (destination.data_dir, destination.mappings, destination.delta);
    let mut stats = RestoreStats::default();
    let mut parent: Option<&BackupMetadata> = None;
    for (index, backup) in chain.iter().enumerate() {
        let failed = |why: ArchiveError| extraction_error(backup, why);
        let extractor = Extractor {
            data_dir: data_dir.to_owned(),
            is_delta: is_delta && index == 0,
            is_incremental: index > 0,
            is_last: index + 1 == chain.len(),
            open: None,
            links,
            archive_paths: link_paths(data_dir, mappings),
            changed: BTreeSet::new(),
            flush: EarlyFlush::start()
                .map_err(ArchiveError::io("start flush thread"))
                .map_err(failed)?,
            stats: RestoreStats::default(),
        };
        let extractor = extract_archive(repository, backup, extractor, &mut progress).await?;
        // After an incremental backup, check that it is based on its parent, and remove the files that were dropped
        // since. After the last one, make the label and the manifest those of a full backup.
        if let Some(parent) = parent {
            incremental::check_parent(data_dir, parent).map_err(failed)?;
            incremental::remove_all_but(data_dir, &extractor.archive_paths)
                .map_err(|error| failed(error.into()))?;
            if extractor.is_last {
                incremental::convert_to_full(data_dir, &extractor.changed)
                    .map_err(|error| failed(error.into()))?;
            }
        }
        // Flushing can block.
        let flush = extractor.flush;
        tokio::task::spawn_blocking(move || flush.finish())
            .await
            .unwrap_or_else(|error| Err(error.into()))
            .map_err(ArchiveError::io("flush restored files to disk"))
            .map_err(failed)?;
        // A delta restore removes the existing files that the full backup does not have.
        if extractor.is_delta {
            incremental::remove_all_but(data_dir, &extractor.archive_paths)
                .map_err(|error| failed(error.into()))?;
        }
        links = extractor.links;
        // Every archive has an entry for each file, so only the last archive's count matters.
        stats.files = extractor.stats.files;
        stats.bytes += extractor.stats.bytes;
        stats.kept_bytes += extractor.stats.kept_bytes;
        parent = Some(backup);
    }
    Ok(stats)
}

fn extraction_error(backup: &BackupMetadata, why: ArchiveError) -> Error {
    Error::refused(format!("backup \"{}\"", backup.id), Refusal::Archive(why))
}

/// Returns a function for `map_err` that adds the path of the `INCREMENTAL.` file.
fn incremental_error(entry: &Entry) -> impl FnOnce(IncrementalError) -> ArchiveError {
    |source| ArchiveError::Incremental {
        path: entry.path.clone(),
        source,
    }
}

/// Returns the paths of the tablespace links, which must not be removed.
fn link_paths(data_dir: &Path, mappings: &[TablespaceMapping]) -> BTreeSet<PathBuf> {
    let dir = data_dir.join(tablespaces::PG_TBLSPC);
    mappings
        .iter()
        .map(|mapping| dir.join(mapping.oid.to_string()))
        .collect()
}

/// Reads the metadata of the backup's ancestors. Returns the chain, starting with the full backup.
async fn read_chain(repository: &Repository, backup: &BackupMetadata) -> Result<Vec<BackupMetadata>, Error> {
    let incarnation = IncarnationKey::new(&backup.cluster, backup.system_id);
    let mut chain = vec![backup.clone()];
    while let Some(parent) = chain.last().and_then(|entry| entry.parent.clone()) {
        if chain.len() > CHAIN_MAX {
            return Err(repository.damaged(
                &incarnation.backup(&backup.id),
                "incremental backup depends on itself",
            ));
        }
        chain.push(repository.read_json(&incarnation.backup(&parent)).await?);
    }
    chain.reverse();
    Ok(chain)
}

/// Fetches and verifies the parts of one backup, and feeds them to `extractor` on a writer thread.
async fn extract_archive(
    repository: &Repository,
    backup: &BackupMetadata,
    extractor: Extractor,
    progress: &mut impl FnMut(u64),
) -> Result<Extractor, Error> {
    let incarnation = IncarnationKey::new(&backup.cluster, backup.system_id);
    let part_list = &backup.load_parts(repository).await?;
    let fetches = (0..part_list.len()).map(|number| {
        let key = incarnation.part(&backup.id, number);
        async move {
            let (header, content) = repository.read(&key).await?;
            if header.hash != part_list[number].hash {
                return Err(repository.damaged(&key, "part does not match the backup metadata"));
            }
            Ok(content)
        }
    });
    if combined_hash(part_list) != backup.hash {
        let key = incarnation.backup(&backup.id);
        return Err(repository.damaged(&key, "part list does not match the hash of the backup"));
    }
    let failed = |why: ArchiveError| extraction_error(backup, why);
    let mut parts = futures::stream::iter(fetches).buffered(PREFETCH_PARTS);
    let writer = WriteThread::spawn(extractor)
        .map_err(ArchiveError::io("start writer thread"))
        .map_err(failed)?;
    while let Some(content) = parts.try_next().await? {
        let bytes = content.len() as u64;
        // `write` returns false if the thread has stopped. `finish` then returns its error.
        if !writer.write(content).await {
            break;
        }
        progress(bytes);
    }
    writer.finish().await.map_err(failed)
}

/// Writes the entries of one backup's tar archive into the data directory.
struct Extractor {
    data_dir: PathBuf,
    /// The destination may already have files.
    is_delta: bool,
    /// The archive belongs to an incremental backup.
    is_incremental: bool,
    /// The archive is the last of the chain.
    is_last: bool,
    /// The file that is being written.
    open: Option<OutputFile>,
    /// The links in `pg_tblspc`. They also tell which paths belong to tablespaces that are not restored.
    links: TablespaceLinks,
    /// The destination path of every entry in the archive.
    archive_paths: BTreeSet<PathBuf>,
    /// The files that the archive has as `INCREMENTAL.` files.
    changed: BTreeSet<String>,
    /// Flushes written files in the background, so that the final flush has less to do.
    flush: EarlyFlush,
    stats: RestoreStats,
}

enum OutputFile {
    New(File),
    Delta(DeltaFile),
    Incremental(IncrementalFile),
    /// The control file of any archive but the last, or a file in a tablespace that was dropped later.
    Skipped,
}

impl Extractor {
    fn begin_file(&mut self, entry: &Entry) -> Result<OutputFile, ArchiveError> {
        if (entry.path == CONTROL_FILE && !self.is_last) || self.links.is_skipped(&entry.path) {
            return Ok(OutputFile::Skipped);
        }
        if let Some(name) = incremental::target_path(&entry.path).filter(|_| self.is_incremental) {
            let path = self.data_dir.join(&name);
            let changed = IncrementalFile::open(&path, entry.mode & 0o700)?;
            self.archive_paths.insert(path);
            self.changed.insert(name);
            return Ok(OutputFile::Incremental(changed));
        }
        let path = match entry.path.as_str() {
            // Under its real name, the control file would let the server start before recovery is configured and extra
            // files are removed.
            CONTROL_FILE => self.data_dir.join(NEXT_CONTROL_FILE),
            path => self.data_dir.join(path),
        };
        let create_error = |error| FileError::of("create file", &path)(error);
        if self.is_delta && path.is_file() {
            let existing = DeltaFile::open(&path, entry.mode & 0o700).map_err(create_error)?;
            self.archive_paths.insert(path);
            return Ok(OutputFile::Delta(existing));
        }
        if let Some(dir) = path.parent() {
            os_account::create_dir_all(dir).map_err(create_error)?;
        }
        if self.is_incremental && path.exists() {
            os_account::remove_file(&path).map_err(create_error)?;
        }
        let mut options = File::options();
        options.write(true).create_new(true).mode(entry.mode & 0o700);
        let file = os_account::scope(|| options.open(&path)).map_err(create_error)?;
        self.archive_paths.insert(path);
        Ok(OutputFile::New(file))
    }
}

impl Visitor for Extractor {
    fn begin(&mut self, entry: &Entry) -> Result<(), ArchiveError> {
        match &entry.kind {
            EntryKind::Directory if self.links.is_skipped(&entry.path) => {}
            EntryKind::Directory => {
                let path = self.data_dir.join(&entry.path);
                let create_error = |error| FileError::of("create directory", &path)(error);
                os_account::create_dir_all(&path).map_err(create_error)?;
                os_account::set_permissions(&path, Permissions::from_mode(0o700)).map_err(create_error)?;
                self.archive_paths.insert(path);
            }
            EntryKind::Link(to) => self.links.record_link(&entry.path, to)?,
            EntryKind::File => self.open = Some(self.begin_file(entry)?),
        }
        Ok(())
    }

    fn content(&mut self, entry: &Entry, piece: &[u8]) -> Result<(), ArchiveError> {
        match self.open.as_mut().ok_or(ArchiveError::DataOutsideEntry)? {
            OutputFile::New(file) => {
                file.write_all(piece)
                    .map_err(FileError::of("write file", &entry.path))?;
                self.flush.record_write(file, piece.len() as u64);
            }
            OutputFile::Delta(existing) => existing
                .feed(piece)
                .map_err(FileError::of("write file", &entry.path))?,
            OutputFile::Incremental(incremental) => {
                incremental.feed(piece).map_err(incremental_error(entry))?
            }
            OutputFile::Skipped => {}
        }
        self.stats.bytes += piece.len() as u64;
        Ok(())
    }

    fn end(&mut self, entry: &Entry) -> Result<(), ArchiveError> {
        if let Some(target) = self.open.take() {
            match target {
                OutputFile::Incremental(incremental) => {
                    incremental.finish().map_err(incremental_error(entry))?
                }
                OutputFile::Delta(existing) => {
                    self.stats.kept_bytes += existing.finish().map_err(FileError::at(&entry.path))?;
                }
                OutputFile::New(_) | OutputFile::Skipped => {}
            }
            self.stats.files += 1;
        }
        Ok(())
    }
}
