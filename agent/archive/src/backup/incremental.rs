//! Decides whether a backup is incremental, and chooses its parent.
//!
//! A chain is a full backup followed by the incremental backups that build on it. pgctl finds the changes for an
//! incremental backup by comparing blocks. A chain with an `unreliable` backup is not continued.
//!
//! An `incarnation` is the part of a repository that belongs to one cluster name and system identifier.

use pg_formats::{TimelineHistory, TimelineId};
use repository::{
    BackupMetadata, Error, IncarnationKey, Inventory, Repository, Unreliable, chain, deletion_due_times,
    inventory_for, readable_backups, unreliable,
};
use std::collections::BTreeMap;
use std::time::Duration;

/// The typical time for a standby to replay the primary's checkpoint.
pub(crate) const CHECKPOINT_REPLAY_DELAY: Duration = Duration::from_secs(1);
/// The timeout for a checkpoint on the primary. It is only a last resort: the primary reports a stalled checkpoint, and
/// keepalives detect a lost primary.
pub(crate) const CHECKPOINT_TIMEOUT: Duration = Duration::from_secs(86_400);

/// Whether a backup is full or incremental.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum BackupScope {
    /// A full backup, with the reason if an incremental one was expected.
    Full(Option<&'static str>),
    /// The changes since the newest backup, unless its chain already has `chain_max` backups.
    Incremental { chain_max: usize },
}

/// Returns the scope of a scheduled backup, given that every `full_every`th backup is full. `requested` means that an
/// operator or a gap in the WAL archive triggered the backup. `is_retry` means that an earlier attempt for the same due
/// time failed.
pub(crate) fn scheduled_scope(full_every: u32, requested: bool, is_retry: bool) -> BackupScope {
    match usize::try_from(full_every) {
        Ok(0 | 1) | Err(_) => BackupScope::Full(None),
        Ok(_) if requested => BackupScope::Full(Some("explicitly requested")),
        // The cause of the failure might affect another incremental backup too.
        Ok(_) if is_retry => BackupScope::Full(Some("the previous attempt failed")),
        Ok(chain_max) => BackupScope::Incremental { chain_max },
    }
}

/// Why no backup can be the parent of an incremental backup.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum NoParent {
    #[error("no complete, unexpired backup in this timeline history exists in every repository")]
    NoCandidate,
    #[error("{0}")]
    Unreliable(Unreliable),
    #[error("the newest chain has {length} backups")]
    ChainTooLong { length: usize },
}

/// Finds the newest backup that can be a parent in every repository. Returns that backup with its ancestors, oldest
/// first. `history` is the history of `timeline`, which the repositories may not have yet.
///
/// The outer error is a failure to read a repository. The inner one is the reason why there is no parent.
pub(crate) async fn find_parent_chain(
    repositories: &[Repository],
    incarnation: &IncarnationKey,
    timeline: TimelineId,
    history: Option<TimelineHistory>,
    chain_max: usize,
) -> Result<Result<Vec<BackupMetadata>, NoParent>, Error> {
    let mut listings = Vec::new();
    for repository in repositories {
        listings.push(Listing::read(repository, incarnation).await?);
    }
    // A parent must be in every repository, so the first one's backups are the candidates.
    let Some(first) = listings.first() else {
        return Ok(Err(NoParent::NoCandidate));
    };
    for candidate in first.backups.iter().rev() {
        if can_be_parent_in_all(candidate, &listings, incarnation, timeline, history.as_ref()).await? {
            // Only the newest usable backup is considered. If its chain must not be continued, the next backup is full.
            let objection = listings
                .iter()
                .find_map(|listing| reason_for_full(&listing.backups, &candidate.id, chain_max));
            if let Some(why) = objection {
                return Ok(Err(why));
            }
            let parent_chain = chain(&first.backups, &candidate.id).unwrap_or_default();
            return Ok(Ok(parent_chain.into_iter().cloned().collect()));
        }
    }
    Ok(Err(NoParent::NoCandidate))
}

/// The backups of one repository.
struct Listing<'a> {
    repository: &'a Repository,
    /// Oldest first.
    backups: Vec<BackupMetadata>,
    /// When each backup that is marked for deletion is due.
    expiring: BTreeMap<String, i64>,
}

impl<'a> Listing<'a> {
    async fn read(repository: &'a Repository, incarnation: &IncarnationKey) -> Result<Listing<'a>, Error> {
        let (backups, _unreadable) = readable_backups(repository, incarnation).await?;
        let expiring = deletion_due_times(repository, incarnation).await?;
        Ok(Listing {
            repository,
            backups,
            expiring,
        })
    }
}

async fn can_be_parent_in_all(
    candidate: &BackupMetadata,
    listings: &[Listing<'_>],
    incarnation: &IncarnationKey,
    timeline: TimelineId,
    history: Option<&TimelineHistory>,
) -> Result<bool, Error> {
    for listing in listings {
        let mut archived = inventory_for(listing.repository, incarnation, candidate).await?;
        if let Some(history) = history {
            archived.histories.insert(timeline, history.clone());
        }
        if !can_be_parent(
            candidate,
            &listing.backups,
            &archived,
            &listing.expiring,
            timeline,
        ) {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Why the chain that ends with backup `id` must not be continued.
fn reason_for_full(entries: &[BackupMetadata], id: &str, chain_max: usize) -> Option<NoParent> {
    if let Some(found) = unreliable(entries, id) {
        return Some(NoParent::Unreliable(found));
    }
    let length = chain(entries, id).map_or(0, |found| found.len());
    (length >= chain_max).then_some(NoParent::ChainTooLong { length })
}

/// Returns whether `entry` has all of its ancestors and WAL, is in the history of `timeline`, and is not
/// marked for deletion in `expiring`.
fn can_be_parent(
    entry: &BackupMetadata,
    entries: &[BackupMetadata],
    archived: &Inventory,
    expiring: &BTreeMap<String, i64>,
    timeline: TimelineId,
) -> bool {
    chain(entries, &entry.id).is_some()
        && entry.missing_wal(archived).is_empty()
        && entry.can_reach(archived, timeline)
        && !expiring.contains_key(&entry.id)
}

#[cfg(test)]
pub(crate) mod tests;
