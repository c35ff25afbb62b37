//! Records which incarnation replaced another in a major upgrade, so that one retention policy covers both.
//!
//! An incarnation is the backups and WAL of one cluster name and system identifier. A major upgrade starts a new one,
//! and stores a `Successor` record in the old one. If it is aborted, the record is stored in the new one instead, and
//! names the old one. Separately, each incarnation records its owner, the cluster that may write to it. A restore can
//! give an incarnation a new owner.

use crate::backup::backup_metadata::{BackupMetadata, readable_backups};
use crate::backup::chains::Chains;
use crate::error::Error;
use crate::format::envelope::Kind;
use crate::format::layout::IncarnationKey;
use crate::owner::owner;
use crate::repository::Repository;
use crate::wal::inventory::Inventory;
use crate::wal::listing::inventory_for;
use serde::{Deserialize, Serialize};

/// How long the old servers may still archive after the upgrade has finished.
const LATE_ARCHIVING_GRACE_MS: i64 = 600_000;

/// The record, stored in the old incarnation, that names the new one. `at_ms` is the time of the replacement, in Unix
/// milliseconds.
#[derive(Serialize, Deserialize)]
struct Successor {
    cluster: String,
    incarnation: String,
    at_ms: i64,
    #[serde(default)]
    outcome: UpgradeOutcome,
}

/// How the upgrade ended that made one incarnation replace another.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "is", rename_all = "kebab-case")]
pub enum UpgradeOutcome {
    /// The new version has served clients since `cutover_ms`. Release 0.3.0 does not record that time.
    Finished { cutover_ms: Option<i64> },
    /// The old version remains.
    Aborted,
}

impl Default for UpgradeOutcome {
    fn default() -> Self {
        UpgradeOutcome::Finished { cutover_ms: None }
    }
}

impl Successor {
    /// Returns a time up to which the replaced incarnation is known to have served the clients.
    fn predecessor_served_until_ms(&self) -> Option<i64> {
        // The upper half of a system identifier is the second in which it was created.
        let created_ms = || Some((self.incarnation.parse::<u64>().ok()? >> 32).cast_signed() * 1_000);
        match self.outcome {
            UpgradeOutcome::Finished { cutover_ms } => cutover_ms.or_else(created_ms),
            UpgradeOutcome::Aborted => None,
        }
    }
}

/// Records that `new` has permanently replaced `old`. Repeating the call changes nothing.
///
/// # Errors
/// Fails if the record cannot be written.
pub async fn supersede(
    repository: &Repository,
    old: &IncarnationKey,
    new: &IncarnationKey,
    at_ms: i64,
    outcome: UpgradeOutcome,
) -> Result<(), Error> {
    let successor = Successor {
        cluster: new.cluster().to_owned(),
        incarnation: new.incarnation().to_owned(),
        at_ms,
        outcome,
    };
    repository
        .create_json(old.successor(), Kind::Mark, "successor", &successor)
        .await
        .map(drop)
}

/// Returns the successor record of `incarnation`. The record is ignored if a third cluster has taken `incarnation` over
/// since, for example after a restore of the old major version.
async fn successor(
    repository: &Repository,
    incarnation: &IncarnationKey,
) -> Result<Option<Successor>, Error> {
    let record = match repository.read_json::<Successor>(&incarnation.successor()).await {
        Err(error) if error.is_missing() => return Ok(None),
        record => record?,
    };
    // The record is valid if the owner has not changed since it was written.
    let Some((_, later_owner)) = owner(repository, incarnation)
        .await?
        .filter(|(_, it)| it.at_ms > record.at_ms)
    else {
        return Ok(Some(record));
    };
    // The owner has changed, so the record is valid only if the same cluster also owns the successor.
    let successor_owner = owner(
        repository,
        &IncarnationKey::from_parts(&record.cluster, &record.incarnation),
    )
    .await?;
    Ok(successor_owner
        .is_some_and(|(_, it)| it.cluster_id == later_owner.cluster_id)
        .then_some(record))
}

/// Returns the incarnations that replaced `incarnation`, oldest first.
pub(crate) async fn successors(
    repository: &Repository,
    incarnation: &IncarnationKey,
) -> Result<Vec<IncarnationKey>, Error> {
    let mut found: Vec<IncarnationKey> = Vec::new();
    loop {
        let last = found.last().unwrap_or(incarnation);
        let key = last.successor();
        let Some(next) = successor(repository, last).await? else {
            return Ok(found);
        };
        let next = IncarnationKey::from_parts(&next.cluster, &next.incarnation);
        if next == *incarnation || found.contains(&next) {
            return Err(repository.damaged(&key, "incarnation is its own successor"));
        }
        found.push(next);
    }
}

/// Returns the incarnations that `incarnation` has replaced. An upgrade keeps the cluster's name or appends `-VERSION`
/// to it, so only those names are searched.
///
/// # Errors
/// Fails if the store is unavailable or a record is damaged.
pub async fn predecessors(
    repository: &Repository,
    incarnation: &IncarnationKey,
) -> Result<Vec<IncarnationKey>, Error> {
    // The cluster's name and its possible earlier ones, such as `db-17-18`, `db-17` and `db`.
    let mut names = vec![incarnation.cluster()];
    while let Some(earlier) = names.last().copied().and_then(strip_version_suffix) {
        names.push(earlier);
    }
    let mut found = Vec::new();
    for name in &names {
        for other in repository.incarnations(name).await? {
            if other != *incarnation && successors(repository, &other).await?.contains(incarnation) {
                found.push(other);
            }
        }
    }
    // An aborted upgrade has one more suffix. So may an unrelated cluster, whose records can have another key.
    for other in repository.all_incarnations().await? {
        let name = other.cluster();
        let has_one_more_suffix =
            !names.contains(&name) && strip_version_suffix(name).is_some_and(|base| names.contains(&base));
        if !has_one_more_suffix {
            continue;
        }
        let replacements = successors(repository, &other).await.unwrap_or_default();
        if replacements.contains(incarnation) {
            found.push(other);
        }
    }
    Ok(found)
}

/// Returns a cluster name without its last `-VERSION`, or `None` if it has no such suffix.
fn strip_version_suffix(name: &str) -> Option<&str> {
    let (base, version) = name.rsplit_once('-')?;
    (!base.is_empty() && version.parse::<u32>().is_ok()).then_some(base)
}

/// Returns the incarnations that aborted upgrades of `incarnation`, or of its predecessors, have left.
///
/// # Errors
/// Fails like [`predecessors`].
pub async fn aborted_upgrades(
    repository: &Repository,
    incarnation: &IncarnationKey,
) -> Result<Vec<IncarnationKey>, Error> {
    let mut found = Vec::new();
    for other in predecessors(repository, incarnation).await? {
        let record = successor(repository, &other).await?;
        if record.is_some_and(|it| it.outcome == UpgradeOutcome::Aborted) {
            found.push(other);
        }
    }
    Ok(found)
}

/// Returns the predecessor of `incarnation` that served the clients at `time_ms`, if that precedes a cutover. Before
/// its cutover, a new cluster has no data, or only a part of it.
///
/// # Errors
/// Fails like [`predecessors`].
pub async fn predecessor_at(
    repository: &Repository,
    incarnation: &IncarnationKey,
    time_ms: i64,
) -> Result<Option<IncarnationKey>, Error> {
    let mut candidates = Vec::new();
    for other in predecessors(repository, incarnation).await? {
        let record = successor(repository, &other).await?;
        if let Some(until_ms) = record.and_then(|it| it.predecessor_served_until_ms())
            && time_ms < until_ms
        {
            candidates.push((until_ms, other));
        }
    }
    Ok(candidates
        .into_iter()
        .min_by_key(|(until_ms, _)| *until_ms)
        .map(|(_, it)| it))
}

/// Returns the complete, intact backups of the successors of `incarnation`, whose archived WAL is listed in `wal`.
/// Returns none if `incarnation` was restored and is in use again.
pub(crate) async fn successor_backups(
    repository: &Repository,
    incarnation: &IncarnationKey,
    wal: &Inventory,
) -> Result<Vec<BackupMetadata>, Error> {
    let mut found = Vec::new();
    let Some(record) = successor(repository, incarnation).await? else {
        return Ok(found);
    };
    // WAL that was archived well after the upgrade shows that the incarnation is in use again.
    let ended_ms = record.at_ms.saturating_add(LATE_ARCHIVING_GRACE_MS);
    if wal.written_ms.values().any(|written| *written > ended_ms) {
        return Ok(found);
    }
    for successor in successors(repository, incarnation).await? {
        // A backup counts if nothing speaks against it, and all the backups and WAL that it depends on exist.
        let (backups, _) = readable_backups(repository, &successor).await?;
        let chains = Chains::new(&backups);
        for backup in &backups {
            if chains.unreliable(&backup.id).is_some() || chains.of(&backup.id).is_none() {
                continue;
            }
            let archived = inventory_for(repository, &successor, backup).await?;
            if backup.missing_wal(&archived).is_empty() {
                found.push(backup.clone());
            }
        }
    }
    // Retention treats these as newer backups. After a rollback that lost writes, an older one must not displace the
    // only backup that has them.
    if record.outcome == UpgradeOutcome::Aborted {
        let (own, _) = readable_backups(repository, incarnation).await?;
        found.retain(|backup| own.iter().all(|it| it.ended_ms < backup.ended_ms));
    }
    Ok(found)
}

#[cfg(test)]
mod tests {
    use super::*;
    use object_store::memory::InMemory;
    use std::sync::Arc;

    #[tokio::test]
    async fn predecessors_are_found_across_renames_and_only_by_their_records() {
        let repository = Repository::from_store(Arc::new(InMemory::new()))
            .await
            .expect("open the repository");
        let incarnations = [
            ("db", "1"),
            ("db-17", "2"),
            ("db-17-18", "3"),
            ("db", "4"),
            ("db-18", "5"),
        ]
        .map(|(name, incarnation)| IncarnationKey::from_parts(name, incarnation));
        for (old, new) in [(0, 1), (1, 2), (3, 4)] {
            supersede(
                &repository,
                &incarnations[old],
                &incarnations[new],
                0,
                UpgradeOutcome::default(),
            )
            .await
            .expect("record the successor");
        }
        let found = predecessors(&repository, &incarnations[2])
            .await
            .expect("list the predecessors");
        assert_eq!(found, [incarnations[1].clone(), incarnations[0].clone()]);
    }

    #[tokio::test]
    async fn a_time_belongs_to_the_incarnation_that_had_the_clients() {
        let repository = Repository::from_store(Arc::new(InMemory::new()))
            .await
            .expect("open the repository");
        let created_at = |name, second: u64| IncarnationKey::from_parts(name, &(second << 32).to_string());
        let (v15, v16) = (created_at("db", 1), created_at("db", 10));
        let (aborted, v18) = (created_at("db-17", 20), created_at("db", 30));
        let cutover_ms = Some(35_000);
        // The first record has the format of release 0.3.0.
        let released =
            serde_json::json!({ "cluster": "db", "incarnation": v16.incarnation(), "at_ms": 15_000 });
        let stored = repository.create_json(v15.successor(), Kind::Mark, "successor", &released);
        stored.await.expect("store the record");
        for (old, new, outcome) in [
            (&aborted, &v16, UpgradeOutcome::Aborted),
            (&v16, &v18, UpgradeOutcome::Finished { cutover_ms }),
        ] {
            supersede(&repository, old, new, 40_000, outcome)
                .await
                .expect("record the successor");
        }
        for (time_ms, expected) in [
            (5_000, Some(&v15)),
            (25_000, Some(&v16)),
            (34_999, Some(&v16)),
            (35_000, None),
        ] {
            let found = predecessor_at(&repository, &v18, time_ms)
                .await
                .expect("read the records");
            assert_eq!(found.as_ref(), expected, "at {time_ms}");
        }
        assert_eq!(
            aborted_upgrades(&repository, &v18)
                .await
                .expect("read the records"),
            [aborted]
        );
    }

    #[tokio::test]
    async fn a_predecessor_that_another_cluster_took_over_no_longer_belongs_to_the_successor() {
        use crate::owner::{Owner, foreign_owner, take_over};
        let repository = Repository::from_store(Arc::new(InMemory::new()))
            .await
            .expect("open the repository");
        let (old, new) = (
            IncarnationKey::from_parts("db", "1"),
            IncarnationKey::from_parts("db", "2"),
        );
        let assign = async |incarnation: &IncarnationKey, id: &str, at_ms| {
            let cluster_id = id.to_owned();
            take_over(&repository, incarnation, &Owner { cluster_id, at_ms })
                .await
                .expect("store the record");
        };
        // Returns the foreign owner of `old` as cluster `id` sees it, and the number of predecessors of `new`.
        let view_of = async |id: &str| {
            let foreign = foreign_owner(&repository, &old, &[id.to_owned()]).await;
            (
                foreign.expect("read the owner"),
                predecessors(&repository, &new)
                    .await
                    .expect("list the predecessors")
                    .len(),
            )
        };
        // Cluster v18 replaces cluster v15. The numbers are timestamps.
        assign(&old, "v15", 1).await;
        assign(&new, "v18", 2).await;
        supersede(&repository, &old, &new, 3, UpgradeOutcome::default())
            .await
            .expect("record the successor");
        assert_eq!(view_of("v18").await, (None, 1));
        assert_eq!(view_of("staging").await, (Some("v15".to_owned()), 1));
        // A third cluster takes over the old incarnation, which breaks the link until it also owns the new one.
        assign(&old, "restored", 4).await;
        assert_eq!(view_of("v18").await, (Some("restored".to_owned()), 0));
        assign(&new, "restored", 5).await;
        assert_eq!(view_of("restored").await, (None, 1));
    }
}
