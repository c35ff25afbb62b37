//! Restores a chain of backups by extracting their tar archives one after another.

use super::delta_file::DeltaFile;
use super::delta_restore::{CONTROL_FILE, NEXT_CONTROL_FILE};
use super::tablespaces::{self, TablespaceLinks, TablespaceMapping};
use super::write_thread::WriteThread;
use super::{Destination, RestoreStats};
use crate::backup::backup_metadata::{BackupMetadata, combined_hash};
use crate::backup::incremental::{self, IncrementalFile};
use crate::backup::tar::{Entry, EntryKind, Visitor};
use crate::error::{ArchiveError, Error, FileError, IncrementalError, Refusal};
use crate::format::layout::IncarnationKey;
use crate::repository::Repository;
use crate::store::early_flush::EarlyFlush;
use futures::{StreamExt, TryStreamExt};
use std::collections::BTreeSet;
use std::fs::{File, Permissions};
use std::io::Write;
use std::os::unix::fs::{OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};

/// The number of parts fetched ahead.
const PREFETCH_PARTS: usize = 3;

/// Extracts the tar archives of `chain` in order, without using block indexes.
pub(super) async fn extract_archives(
    repository: &Repository,
    chain: &[BackupMetadata],
    destination: &Destination<'_>,
    mut links: TablespaceLinks,
    mut progress: impl FnMut(u64),
) -> Result<RestoreStats, Error> {
    let (data_dir, mappings) = (destination.data_dir, destination.mappings);
    let mut stats = RestoreStats::default();
    let mut parent: Option<&BackupMetadata> = None;
    for (index, backup) in chain.iter().enumerate() {
        let failed = |why: ArchiveError| extraction_error(backup, why);
        let extractor = Extractor {
            data_dir: data_dir.to_owned(),
            existing: match parent {
                Some(_) => ExistingFiles::ParentBackup,
                None if destination.delta => ExistingFiles::Arbitrary,
                None => ExistingFiles::Absent,
            },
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
        if let Some(parent) = parent {
            extractor.finish_incremental(parent).map_err(failed)?;
        }
        // Flushing can block.
        let flush = extractor.flush;
        tokio::task::spawn_blocking(move || flush.finish())
            .await
            .unwrap_or_else(|error| Err(error.into()))
            .map_err(ArchiveError::io("flush restored files to disk"))
            .map_err(failed)?;
        // A delta restore removes the existing files that the full backup does not have.
        if extractor.existing == ExistingFiles::Arbitrary {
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

/// The content of the data directory before an archive is extracted.
#[derive(Clone, Copy, PartialEq, Eq)]
enum ExistingFiles {
    Absent,
    /// The files that a delta restore finds before the full backup.
    Arbitrary,
    /// The restored parent of an incremental backup.
    ParentBackup,
}

/// Writes the entries of one backup's tar archive into the data directory.
struct Extractor {
    data_dir: PathBuf,
    existing: ExistingFiles,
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
    /// Checks that the extracted backup is based on `parent`, and removes the files that were dropped since. After the
    /// last backup, makes the label and the manifest those of a full backup.
    fn finish_incremental(&self, parent: &BackupMetadata) -> Result<(), ArchiveError> {
        incremental::check_parent(&self.data_dir, parent)?;
        incremental::remove_all_but(&self.data_dir, &self.archive_paths)?;
        if self.is_last {
            incremental::convert_to_full(&self.data_dir, &self.changed)?;
        }
        Ok(())
    }

    fn begin_file(&mut self, entry: &Entry) -> Result<OutputFile, ArchiveError> {
        if (entry.path == CONTROL_FILE && !self.is_last) || self.links.is_skipped(&entry.path) {
            return Ok(OutputFile::Skipped);
        }
        let is_incremental = self.existing == ExistingFiles::ParentBackup;
        if is_incremental && let Some(name) = incremental::target_path(&entry.path) {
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
        if self.existing == ExistingFiles::Arbitrary && path.is_file() {
            let existing = DeltaFile::open(&path, entry.mode & 0o700).map_err(create_error)?;
            self.archive_paths.insert(path);
            return Ok(OutputFile::Delta(existing));
        }
        if let Some(dir) = path.parent() {
            os_account::create_dir_all(dir).map_err(create_error)?;
        }
        if is_incremental && path.exists() {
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
