//! Deletes one backup that an operator names, with the markers and the order of steps of an expiration.
//!
//! The operator overrides the retention policy, but not the backups that every policy keeps. In particular, the newest
//! complete backup stays. Concurrent deletions and expirations therefore cannot together remove every backup, and the
//! cluster's record of its last backup stays true. No WAL is deleted, so the other backups keep all of theirs.

use super::snapshot::RetentionSnapshot;
use super::sweep::Sweeper;
use super::{DeletionSummary, ExpiringBackup, retry_while_full};
use crate::backup::backup_metadata::complete_backups;
use crate::backup::chains::Chains;
use crate::error::Error;
use crate::format::layout::IncarnationKey;
use crate::repository::Repository;
use crate::retention::{
    ExpiredBackup, KeepReason, RestoreWindow, RetentionDecision, RetentionInput, RetentionPolicy, decide,
};
use serde::Serialize;
use std::collections::BTreeSet;

/// The backups that the cluster's agents report as running.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RunningWork {
    pub backups: Vec<String>,
    /// Whether every data node's agent has answered.
    pub is_complete: bool,
}

/// The reason why a backup must not be deleted.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Obstacle {
    #[error("the backup is on legal hold")]
    Held,
    #[error("the backup is pinned")]
    Pinned,
    /// The dependent backups, in the order in which they can be deleted.
    #[error("incremental backups depend on the backup: {}", .0.join(", "))]
    Dependents(Vec<String>),
    #[error("no newer complete backup can replace the backup")]
    Newest,
    #[error("no newer backup has passed a restore drill")]
    NewestProven,
    #[error("the backup may still be running")]
    Running,
    /// The final check, after the deletion was announced, has failed.
    #[error("{0}")]
    Changed(String),
}

/// The effect of deleting a backup. The field names are part of the public JSON output.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct DeletionPlan {
    /// False for the objects of an unfinished or partly deleted backup.
    pub finished: bool,
    pub stored_bytes: u64,
    /// The time ranges that can be restored before and after the deletion.
    pub before: Vec<RestoreWindow>,
    pub after: Vec<RestoreWindow>,
}

/// The result of looking up the backup to delete.
enum Lookup {
    /// The repository has no object of the backup.
    Missing,
    Blocked(Obstacle),
    Deletable(ExpiringBackup),
}

/// Checks whether backup `id` may be deleted, without changing anything. Returns `None` if the repository has no object
/// of that backup.
///
/// # Errors
/// Fails if the store is unavailable.
pub async fn plan_deletion(
    repository: &Repository,
    incarnation: &IncarnationKey,
    id: &str,
    running: &RunningWork,
    now_ms: i64,
) -> Result<Option<Result<DeletionPlan, Obstacle>>, Error> {
    let snapshot = RetentionSnapshot::load(repository, incarnation, &running.backups).await?;
    let target = match look_up(&snapshot, id, running, now_ms) {
        Lookup::Missing => return Ok(None),
        Lookup::Blocked(obstacle) => return Ok(Some(Err(obstacle))),
        Lookup::Deletable(target) => target,
    };
    let decision = RetentionDecision {
        expired: vec![ExpiredBackup {
            backup: target.backup,
            stored_bytes: target.stored_bytes,
        }],
        ..RetentionDecision::default()
    };
    let (before, after) = snapshot.windows(repository, incarnation, &decision).await?;
    Ok(Some(Ok(DeletionPlan {
        finished: target.finished,
        stored_bytes: target.stored_bytes,
        before,
        after,
    })))
}

/// Deletes backup `id`, unless an obstacle exists by now. Succeeds if the backup is already gone.
///
/// # Errors
/// Fails if the store is unavailable or denies deletions. The backup is then either
/// intact or no longer listed. In the second case, the next deletion or expiration removes its remaining objects.
pub async fn delete_backup(
    repository: &Repository,
    incarnation: &IncarnationKey,
    id: &str,
    running: &RunningWork,
    now_ms: i64,
) -> Result<Result<(), Obstacle>, Error> {
    let run = || delete_once(repository, incarnation, id, running, now_ms);
    let outcome = retry_while_full(repository, run).await;
    repository.refill_ballast().await;
    outcome
}

async fn delete_once(
    repository: &Repository,
    incarnation: &IncarnationKey,
    id: &str,
    running: &RunningWork,
    now_ms: i64,
) -> Result<Result<(), Obstacle>, Error> {
    let policy = RetentionPolicy::default();
    let snapshot = RetentionSnapshot::load(repository, incarnation, &running.backups).await?;
    let target = match look_up(&snapshot, id, running, now_ms) {
        Lookup::Missing => return Ok(Ok(())),
        Lookup::Blocked(obstacle) => return Ok(Err(obstacle)),
        Lookup::Deletable(target) => target,
    };
    // A marker that cannot be removed would block pins.
    repository.check_may_delete(incarnation).await?;
    let mut sweeper = Sweeper {
        repository,
        incarnation,
        policy: &policy,
        now_ms,
        deleted: DeletionSummary::default(),
        deferred: Vec::new(),
        has_spared_parent: false,
        progress: &|_| {},
    };
    // The sweeper repeats the check after it has announced the deletion with a marker.
    let still_deletable = |input: &RetentionInput<'_>| match obstacle_of_finished(input, id) {
        Some(_) => BTreeSet::new(),
        None => BTreeSet::from([id.to_owned()]),
    };
    sweeper.sweep(&snapshot, &[target], &still_deletable).await?;
    let deferred = sweeper.deferred.pop();
    Ok(deferred.map_or(Ok(()), |it| Err(Obstacle::Changed(it.why))))
}

/// Finds backup `id` among the finished, damaged, partly deleted and unfinished ones, and checks that it may be deleted.
fn look_up(snapshot: &RetentionSnapshot, id: &str, running: &RunningWork, now_ms: i64) -> Lookup {
    let unfinished = snapshot.unfinished.get(id);
    let mut target = ExpiringBackup {
        backup: id.to_owned(),
        finished: false,
        stored_bytes: unfinished.map_or(0, |it| it.stored_bytes),
        marked_ms: None,
        due_ms: now_ms,
    };
    let obstacle = if let Some(entry) = snapshot.backups.iter().find(|entry| entry.id == id) {
        target.finished = true;
        target.stored_bytes = entry.stored_bytes;
        obstacle_of_finished(&snapshot.input(now_ms), id)
    } else if snapshot.damaged.contains(id) {
        target.finished = true;
        obstacle_of_damaged(&snapshot.input(now_ms), id)
    } else if snapshot.deletions_begun.contains_key(id) {
        None
    } else if unfinished.is_some() {
        obstacle_of_unfinished(snapshot, id, running, now_ms)
    } else {
        return Lookup::Missing;
    };
    match obstacle {
        Some(obstacle) => Lookup::Blocked(obstacle),
        None => Lookup::Deletable(target),
    }
}

/// Returns the reason to keep the unfinished backup `id`.
fn obstacle_of_unfinished(
    snapshot: &RetentionSnapshot,
    id: &str,
    running: &RunningWork,
    now_ms: i64,
) -> Option<Obstacle> {
    // Any running backup can be about to resume this one.
    let is_cluster_idle = running.is_complete && running.backups.is_empty();
    let is_abandoned = snapshot.abandoned(now_ms).any(|(other, _)| other == id);
    (!is_cluster_idle && !is_abandoned).then_some(Obstacle::Running)
}

/// Returns the reason to keep backup `id`, whose metadata is damaged.
fn obstacle_of_damaged(input: &RetentionInput<'_>, id: &str) -> Option<Obstacle> {
    let mut pins = input.pins.iter().filter(|pin| pin.backup == id);
    if pins.clone().any(|pin| pin.hold) {
        return Some(Obstacle::Held);
    }
    if pins.any(|pin| pin.until_ms.is_none_or(|until| until > input.now_ms)) {
        return Some(Obstacle::Pinned);
    }
    // Follow the parent IDs directly, because the damaged backup itself is not in `input.backups`.
    let mut dependents = Vec::new();
    for entry in input.backups {
        if entry
            .parent
            .as_ref()
            .is_some_and(|parent| parent == id || dependents.contains(parent))
        {
            dependents.insert(0, entry.id.clone());
        }
    }
    (!dependents.is_empty()).then_some(Obstacle::Dependents(dependents))
}

/// Returns the most lasting reason to keep the finished backup `id`.
fn obstacle_of_finished(input: &RetentionInput<'_>, id: &str) -> Option<Obstacle> {
    // A policy without rules keeps only what every policy keeps.
    let kept = decide(&RetentionPolicy::default(), input).kept;
    let reasons = kept.iter().filter(|it| it.backup == id);
    let reasons: Vec<&KeepReason> = reasons.flat_map(|it| &it.reasons).collect();
    let dependents = dependents_newest_first(input, id);
    // A backup whose WAL arrives during its deletion must not become the one that a concurrent expiration relies on.
    let ended_ms = input.backups.iter().find(|entry| entry.id == id)?.ended_ms;
    let complete = complete_backups(input.backups, input.inventory);
    let is_superseded = complete.iter().any(|entry| entry.ended_ms > ended_ms);
    if reasons.contains(&&KeepReason::Held) {
        return Some(Obstacle::Held);
    }
    if !dependents.is_empty() {
        return Some(Obstacle::Dependents(dependents));
    }
    reasons.into_iter().find_map(|reason| match reason {
        KeepReason::WaitingForWal if is_superseded => None,
        KeepReason::Pinned(_) => Some(Obstacle::Pinned),
        KeepReason::NewestProven => Some(Obstacle::NewestProven),
        KeepReason::UnderWay => Some(Obstacle::Running),
        _ => Some(Obstacle::Newest),
    })
}

/// Returns the incremental backups that depend on the finished backup `id`, directly or not.
fn dependents_newest_first(input: &RetentionInput<'_>, id: &str) -> Vec<String> {
    let chains = Chains::new(input.backups);
    let newest_first = input.backups.iter().rev();
    newest_first
        .filter(|entry| entry.id != id && chains.ancestry(&entry.id).any(|it| it.id == id))
        .map(|entry| entry.id.clone())
        .collect()
}
