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
    // List each repository's backups, and those of them that are marked for deletion.
    let mut listings = Vec::new();
    for repository in repositories {
        listings.push((
            repository,
            readable_backups(repository, incarnation).await?.0,
            deletion_due_times(repository, incarnation).await?,
        ));
    }
    // A parent must be in every repository, so the first one's backups are the candidates. Try the newest first.
    let candidates = listings.first().map_or(&[][..], |(_, entries, _)| entries);
    'candidates: for candidate in candidates.iter().rev() {
        for (repository, entries, expiring) in &listings {
            // List the archived WAL against which the candidate is checked, and add the current timeline's history.
            let mut archived = inventory_for(repository, incarnation, candidate).await?;
            archived
                .histories
                .extend(history.clone().map(|history| (timeline, history)));
            if !can_be_parent(candidate, entries, &archived, expiring, timeline) {
                continue 'candidates;
            }
        }
        // Only the newest usable backup is considered. If its chain must not be continued, the next backup is full.
        let mut reasons = listings
            .iter()
            .filter_map(|(_, entries, _)| reason_for_full(entries, &candidate.id, chain_max));
        return Ok(match reasons.next() {
            Some(why) => Err(why),
            None => Ok(chain(candidates, &candidate.id)
                .into_iter()
                .flatten()
                .cloned()
                .collect()),
        });
    }
    Ok(Err(NoParent::NoCandidate))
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
pub(crate) mod tests {
    use super::*;
    use pg_formats::{Lsn, SystemId, TimelineHistory, TimelineSwitch};

    pub(crate) const MIB: u64 = 1 << 20;

    /// Returns a full backup that starts at byte 40 and stops at byte 400 of WAL segment number `segment`.
    pub(crate) fn entry(id: &str, timeline: u32, segment: u64) -> BackupMetadata {
        BackupMetadata {
            id: id.to_owned(),
            cluster: "demo".to_owned(),
            incarnation: "77".to_owned(),
            system_id: SystemId(77),
            node: "n1".to_owned(),
            from_standby: true,
            server_version: 180_000,
            segment_bytes: MIB,
            timeline: TimelineId(timeline),
            start: Lsn(segment * MIB + 40),
            stop: Lsn(segment * MIB + 400),
            begun_ms: 1,
            ended_ms: i64::try_from(segment).expect("small"),
            parts: Vec::new(),
            bytes: 0,
            hash: String::new(),
            stored_bytes: 0,
            manifest_hash: String::new(),
            parent: None,
            tablespaces: Vec::new(),
            marks: Default::default(),
            damage: Vec::new(),
            behind_bytes: None,
            damaged_pages: false,
            blocks: None,
        }
    }

    /// Returns a chain of a full backup, an incremental one from WAL summaries, and one from pgctl's block comparison.
    /// Only the last kind has `blocks`.
    pub(crate) fn chain_from_summaries() -> [BackupMetadata; 3] {
        let mut entries = [
            entry("full", 1, 2),
            entry("summaries", 1, 4),
            entry("compared", 1, 6),
        ];
        entries[1].parent = Some("full".to_owned());
        entries[2].parent = Some("summaries".to_owned());
        entries[2].blocks = Some(repository::BlockIndexInfo {
            files_hash: String::new(),
            packed: true,
            source_bytes: 0,
            resumed_parts: 0,
            checksums: None,
        });
        entries
    }

    #[test]
    fn a_chain_from_wal_summaries_is_not_continued() {
        let entries = chain_from_summaries();
        // The last argument of `reason_for_full` is the maximum chain length.
        let is_full = ["full", "summaries", "compared"].map(|id| reason_for_full(&entries, id, 7).is_some());
        assert_eq!(is_full, [false, true, true]);
        assert!(reason_for_full(&entries, "full", 1).is_some());
    }

    #[test]
    fn a_parent_is_complete_unexpired_and_in_the_timeline_history() {
        // Timeline 2 forks in segment 6, so the backup in segment 7 of timeline 1 is not in its history.
        let fork = TimelineSwitch {
            timeline: TimelineId(1),
            end: Lsn(6 * MIB + 50),
        };
        let history = TimelineHistory {
            timeline: TimelineId(2),
            switches: vec![fork],
        };
        let archived = Inventory {
            segment_bytes: MIB,
            segments: BTreeMap::from([
                (TimelineId(1), (3..=7).collect()),
                (TimelineId(2), (6..=8).collect()),
            ]),
            histories: BTreeMap::from([(TimelineId(2), history)]),
            ..Inventory::default()
        };
        let entries = [
            entry("before", 1, 4),
            entry("abandoned", 1, 7),
            entry("after", 2, 7),
            entry("going", 2, 8),
            entry("without its wal", 2, 9),
        ];
        // The backup `going` is marked for deletion. The due time does not matter.
        let expiring = BTreeMap::from([("going".to_owned(), 1)]);
        let eligible = |timeline| -> Vec<&str> {
            let eligible = |entry: &&BackupMetadata| {
                can_be_parent(entry, &entries, &archived, &expiring, TimelineId(timeline))
            };
            entries
                .iter()
                .filter(eligible)
                .map(|entry| entry.id.as_str())
                .collect()
        };
        assert_eq!(eligible(2), ["before", "after"]);
        assert_eq!(eligible(1), ["before", "abandoned"]);
    }

    #[test]
    fn scheduled_backup_is_incremental_only_if_configured_and_safe() {
        // The arguments are `full_every`, `requested` and `is_retry`.
        assert_eq!(scheduled_scope(1, false, false), BackupScope::Full(None));
        assert_eq!(
            scheduled_scope(7, false, false),
            BackupScope::Incremental { chain_max: 7 }
        );
        assert!(matches!(
            scheduled_scope(7, true, false),
            BackupScope::Full(Some(_))
        ));
        assert!(matches!(
            scheduled_scope(7, false, true),
            BackupScope::Full(Some(_))
        ));
    }
}
