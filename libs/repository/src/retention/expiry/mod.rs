//! Executes retention decisions in two phases: mark, then sweep.
//!
//! A run marks the expired objects. A later run deletes those that have been marked for the policy's grace period and
//! are still expired. Any number of runs may be concurrent, and each may crash at any point: after every step, all
//! listed backups are restorable, and the next run resumes.
//!
//! The order of the steps matters:
//! * The grace period follows the mark, so that a mistyped policy can be noticed before anything is deleted.
//! * The "deletion begun" marker precedes the check for pins (which exempt a backup from retention) and incremental
//!   backups. Their writers also write first and check afterward, so one side always sees the other.
//! * Metadata is deleted before content, so that a restore never chooses a partly deleted backup.
//! * Incremental backups are deleted before their parents, so that no chain loses its start.
//! * Backups are deleted before WAL, and the policy is evaluated again in between, so that every listed backup keeps
//!   its WAL.
//! * WAL deletions are recorded before they happen, so that they never look like gaps.
//!
//! This module creates only markers. It deletes only what the policy has expired, obsolete pins, the leftovers of
//! abandoned backups, the objects that `auxiliary_objects` selects, and a backup that an operator names
//! (`single_backup`).

mod auxiliary_objects;
pub(crate) mod single_backup;
mod snapshot;
mod sweep;
mod wal;

#[cfg(test)]
mod faults_tests;
#[cfg(test)]
mod listing_tests;

pub use auxiliary_objects::{AuxiliaryKind, ExpiringItem};
pub(crate) use wal::expired as expired_wal;

use crate::error::Error;
use crate::format::layout::IncarnationKey;
use crate::repository::Repository;
use crate::retention::{RestoreWindow, RetentionDecision, RetentionPolicy};
use auxiliary_objects::AuxiliaryObjects;
use serde::{Deserialize, Serialize};
use snapshot::RetentionSnapshot;
use sweep::Sweeper;

/// An unfinished backup counts as abandoned if it has not been written to for this long.
const ABANDONED_BACKUP_MS: i64 = 2 * 86_400_000;

/// Marks a backup for deletion. It was marked at `marked_ms` and may be deleted at `due_ms`, both in Unix milliseconds.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Tombstone {
    pub backup: String,
    pub marked_ms: i64,
    pub due_ms: i64,
}

/// A backup that is to be deleted, and when.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct ExpiringBackup {
    pub backup: String,
    /// False for the leftovers of an abandoned backup.
    pub finished: bool,
    pub stored_bytes: u64,
    /// When the backup was marked, in Unix milliseconds. `None` if it is not marked yet.
    pub marked_ms: Option<i64>,
    /// When the backup may be deleted.
    pub due_ms: i64,
}

/// A backup whose deletion was due but was deferred.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct DeferredDeletion {
    pub backup: String,
    pub why: String,
}

/// The objects that one run deleted.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
pub struct DeletionSummary {
    pub backups: Vec<String>,
    pub segments: u64,
    /// The number of deleted auxiliary items: quarantined objects, diverged WAL, drill results and dumps.
    pub beside: u64,
    pub objects: u64,
    pub stored_bytes: u64,
}

/// The result of a retention run. The field names are part of the public JSON output, and cannot change.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct ExpiryReport {
    /// Which backups and WAL the policy keeps and expires.
    pub verdict: RetentionDecision,
    /// The backups to delete, in their state before this run.
    pub going: Vec<ExpiringBackup>,
    /// The stored size of the expired WAL.
    pub wal_bytes: u64,
    /// The auxiliary items to delete, in their state before this run.
    pub beside: Vec<ExpiringItem>,
    pub deleted: DeletionSummary,
    /// The due deletions that were deferred.
    pub put_off: Vec<DeferredDeletion>,
    /// The backups that were marked earlier but are now retained.
    pub rescued: Vec<String>,
    /// The time ranges that could be restored before this run. Only [`expire_with_progress`] determines them.
    pub before: Option<Vec<RestoreWindow>>,
    /// The time ranges that can be restored after all expired objects have been deleted.
    pub after: Option<Vec<RestoreWindow>>,
}

/// Applies `policy` to an incarnation: marks expired objects, and deletes those that are due. With `dry_run`, changes
/// nothing. `running_backups` lists the backups that the cluster reports as running. Any other unfinished backup counts
/// as abandoned after two days without a write.
///
/// # Errors
/// Fails if the store is unavailable or backup metadata is damaged. The next run resumes.
pub async fn expire(
    repository: &Repository,
    incarnation: &IncarnationKey,
    policy: &RetentionPolicy,
    now_ms: i64,
    running_backups: &[String],
    dry_run: bool,
) -> Result<ExpiryReport, Error> {
    let run = ExpiryRun {
        repository,
        incarnation,
        policy,
        now_ms,
        running_backups,
        dry_run,
        progress: None,
    };
    expire_until_done(run).await
}

/// Like [`expire`], but reports the number of deleted objects as it proceeds, and lists all WAL to compute the restore
/// windows.
pub async fn expire_with_progress(
    repository: &Repository,
    incarnation: &IncarnationKey,
    policy: &RetentionPolicy,
    now_ms: i64,
    running_backups: &[String],
    dry_run: bool,
    progress: &(dyn Fn(u64) + Sync),
) -> Result<ExpiryReport, Error> {
    let run = ExpiryRun {
        repository,
        incarnation,
        policy,
        now_ms,
        running_backups,
        dry_run,
        progress: Some(progress),
    };
    expire_until_done(run).await
}

/// The parameters of one retention run; see [`expire`].
#[derive(Clone, Copy)]
struct ExpiryRun<'a> {
    repository: &'a Repository,
    incarnation: &'a IncarnationKey,
    policy: &'a RetentionPolicy,
    now_ms: i64,
    running_backups: &'a [String],
    dry_run: bool,
    progress: Option<&'a (dyn Fn(u64) + Sync)>,
}

/// Runs retention. If the store is full, deletes a ballast file (space reserved for this case) and tries again.
async fn expire_until_done(run: ExpiryRun<'_>) -> Result<ExpiryReport, Error> {
    let outcome = retry_while_full(run.repository, || expire_once(run)).await;
    if !run.dry_run {
        run.repository.refill_ballast().await;
    }
    outcome
}

/// Repeats `run` while it fails on a full store and a ballast file can be deleted.
async fn retry_while_full<T, F: Future<Output = Result<T, Error>>>(
    repository: &Repository,
    run: impl Fn() -> F,
) -> Result<T, Error> {
    loop {
        match run().await {
            Err(error) if error.is_full() && repository.release_ballast_file().await? => {}
            outcome => return outcome,
        }
    }
}

async fn expire_once(run: ExpiryRun<'_>) -> Result<ExpiryReport, Error> {
    let ExpiryRun {
        repository,
        incarnation,
        policy,
        now_ms,
        running_backups,
        ..
    } = run;
    let (snapshot, decision) =
        RetentionSnapshot::evaluate(repository, incarnation, running_backups, policy, now_ms).await?;
    // Only `expire_with_progress` passes a callback, and only it reports the restorable time ranges, because they
    // require listing all WAL.
    let windows = match run.progress {
        Some(_) => Some(snapshot.windows(repository, incarnation, &decision).await?),
        None => None,
    };
    let (before, after) = windows.unzip();
    let auxiliary = AuxiliaryObjects::load(repository, incarnation).await?;
    let mut report = ExpiryReport {
        beside: auxiliary.expiring(incarnation, &snapshot, policy, now_ms),
        going: expiring_backups(&snapshot, &decision, policy, now_ms),
        wal_bytes: decision.wal.iter().map(|range| range.stored_bytes).sum(),
        deleted: DeletionSummary::default(),
        put_off: Vec::new(),
        rescued: snapshot.rescued(&decision, now_ms),
        before,
        after,
        verdict: decision,
    };
    if !run.dry_run {
        mark_and_sweep(run, &snapshot, &auxiliary, &mut report).await?;
    }
    Ok(report)
}

/// Marks what `report` lists as expired, deletes what is due, and adds the outcome to `report`.
async fn mark_and_sweep(
    run: ExpiryRun<'_>,
    snapshot: &RetentionSnapshot,
    auxiliary: &AuxiliaryObjects,
    report: &mut ExpiryReport,
) -> Result<(), Error> {
    let (repository, incarnation) = (run.repository, run.incarnation);
    // The markers of a run that cannot delete would stay, block pins, and declare stored WAL expired.
    repository.check_may_delete(incarnation).await?;
    let mut sweeper = Sweeper {
        repository,
        incarnation,
        policy: run.policy,
        now_ms: run.now_ms,
        deleted: DeletionSummary::default(),
        deferred: Vec::new(),
        has_spared_parent: false,
        progress: run.progress.unwrap_or(&|_| {}),
    };
    // Finish the deletions of interrupted runs, update the marks, and delete the backups that are due.
    sweeper
        .resume_interrupted_deletions(snapshot, &report.going)
        .await?;
    sweeper.mark(snapshot, report).await?;
    sweeper.sweep_backups(snapshot, &report.going).await?;
    expire_wal(&mut sweeper, run.running_backups).await?;
    auxiliary.mark_and_sweep(&mut sweeper, &report.beside).await?;
    remove_leftovers(repository, incarnation).await?;
    report.deleted = sweeper.deleted;
    report.put_off = sweeper.deferred;
    Ok(())
}

/// Marks and deletes the expired WAL, unless a running backup may need it.
async fn expire_wal(sweeper: &mut Sweeper<'_>, running_backups: &[String]) -> Result<(), Error> {
    // Evaluate the policy again, so that WAL retention is based on the backups that exist now.
    let (snapshot, decision) = RetentionSnapshot::evaluate(
        sweeper.repository,
        sweeper.incarnation,
        running_backups,
        sweeper.policy,
        sweeper.now_ms,
    )
    .await?;
    if let Some(id) = snapshot.overtaken_backup(&decision, sweeper.now_ms) {
        sweeper.deferred.push(DeferredDeletion {
            backup: id.clone(),
            why: "the backup may still be running, so the expired WAL is kept".to_owned(),
        });
    } else if !sweeper.has_spared_parent {
        wal::mark_and_sweep(sweeper, &snapshot, &decision).await?;
    }
    Ok(())
}

/// Removes the damage marks that no longer count, and the directories that have become empty.
async fn remove_leftovers(repository: &Repository, incarnation: &IncarnationKey) -> Result<(), Error> {
    crate::damage::remove_marks(repository, incarnation, &Default::default()).await?;
    for directory in [
        incarnation.backups(),
        incarnation.wal(),
        incarnation.dumps(),
        incarnation.pins(),
    ] {
        repository.store.remove_empty_directories(&directory).await;
    }
    Ok(())
}

impl Repository {
    /// Fails if the store denies deletions in `incarnation`. Changes nothing.
    pub async fn check_may_delete(&self, incarnation: &IncarnationKey) -> Result<(), Error> {
        let unused_key = incarnation.backup_dir("delete-probe");
        self.store.check_may_delete(&unused_key).await
    }
}

/// Returns when each marked backup may be deleted, in Unix milliseconds.
pub async fn deletion_due_times(
    repository: &Repository,
    incarnation: &IncarnationKey,
) -> Result<std::collections::BTreeMap<String, i64>, Error> {
    let tombstones: Vec<(String, Tombstone)> = repository.read_all(&incarnation.tombstones()).await?;
    Ok(tombstones
        .into_iter()
        .map(|(_, tombstone)| (tombstone.backup, tombstone.due_ms))
        .collect())
}

/// Lists the backups that the policy has expired, followed by the abandoned ones, each with its due time.
fn expiring_backups(
    snapshot: &RetentionSnapshot,
    decision: &RetentionDecision,
    policy: &RetentionPolicy,
    now_ms: i64,
) -> Vec<ExpiringBackup> {
    let mark_times = |id: &str| {
        let tombstone = snapshot.tombstones.get(id);
        let due = policy.due_ms(tombstone.map(|it| it.due_ms), now_ms);
        (tombstone.map(|tombstone| tombstone.marked_ms), due)
    };
    let finished = decision.expired.iter().map(|expired| {
        let (marked_ms, due_ms) = mark_times(&expired.backup);
        ExpiringBackup {
            backup: expired.backup.clone(),
            finished: true,
            stored_bytes: expired.stored_bytes,
            marked_ms,
            due_ms,
        }
    });
    let abandoned = snapshot.abandoned(now_ms).map(|(id, stored_bytes)| {
        let (marked_ms, due_ms) = mark_times(id);
        ExpiringBackup {
            backup: id.clone(),
            finished: false,
            stored_bytes,
            marked_ms,
            due_ms,
        }
    });
    finished.chain(abandoned).collect()
}
