//! Restores a base backup, and the backups that it depends on (its chain), into a data directory.
//!
//! A backup is stored in numbered objects, called parts. If every backup of the chain has block indexes,
//! `blocks::restore` writes each block once. Otherwise `extraction` extracts the tar archives one after another. The
//! other submodules plan a restore and prepare the recovery that follows it.

pub(super) mod abandoned;
#[cfg(test)]
mod abandoned_tests;
mod delta_file;
pub(super) mod delta_restore;
pub(super) mod direct_io;
pub(super) mod dropped_database;
mod extraction;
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
pub(super) mod window_times;
pub(super) mod write_thread;

use crate::backup::backup_metadata::BackupMetadata;
use crate::backup::blocks::{self, Seed};
use crate::error::{DestinationError, Error, TablespaceError};
use crate::format::layout::IncarnationKey;
use crate::repository::Repository;
use extraction::extract_archives;
use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use tablespaces::{TablespaceLinks, TablespaceMapping};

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
    progress: impl FnMut(u64),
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
    let stats = restore_files(repository, &chain, &mut destination, links, progress).await?;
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

/// Restores block by block if every backup has block indexes. Otherwise extracts the tar archives.
async fn restore_files(
    repository: &Repository,
    chain: &[BackupMetadata],
    destination: &mut Destination<'_>,
    links: TablespaceLinks,
    mut progress: impl FnMut(u64),
) -> Result<RestoreStats, Error> {
    if chain.iter().all(|entry| entry.blocks.is_some()) {
        match blocks::restore(repository, chain, destination, &mut progress).await {
            // The extraction finds the files that were already written.
            Err(error) if can_extract_instead(chain, &error) => destination.delta = true,
            result => return result,
        }
    }
    extract_archives(repository, chain, destination, links, progress).await
}

/// Returns whether the tar archives are still usable after `error`: the lost object is not a part, and no backup is
/// packed (stored as bare blocks).
fn can_extract_instead(chain: &[BackupMetadata], error: &Error) -> bool {
    let (Error::Missing { key, .. } | Error::Damaged { key, .. }) = error else {
        return false;
    };
    !key.contains("/parts/") && !chain.iter().any(BackupMetadata::is_packed)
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
