//! Executes retention decisions in two phases: mark, then sweep.
//!
//! A run marks the expired objects. A later run deletes those that have been marked for the policy's grace period and
//! are still expired. Any number of runs may be concurrent, and each may crash at any point: after every step, all
//! listed backups are restorable, and the next run resumes.
//!
//! The order of the steps matters:
//! * The grace period follows the mark, so that a mistyped policy can be noticed before anything is deleted.
//! * The "deletion begun" marker precedes the check for pins and incremental backups. Their writers also write first
//!   and check afterward, so one always sees the other.
//! * Metadata is deleted before content, so that a restore never chooses a partly deleted backup.
//! * Incremental backups are deleted before their parents, so that no chain loses its start.
//! * Backups are deleted before WAL, and the policy is evaluated again in between, so that every listed backup keeps
//!   its WAL.
//! * WAL deletions are recorded before they happen, so that they never look like gaps.
//!
//! This module creates only markers. It deletes only what the policy has expired, obsolete pins, the leftovers of
//! abandoned backups, and the objects that `auxiliary_objects` selects.

mod beside;
mod seen;
mod sweep;
mod wal;

#[cfg(test)]
mod faults_tests;
#[cfg(test)]
mod listing_tests;

pub use beside::{Leaving, Sort};
pub(crate) use wal::expired as expired_wal;

use crate::error::Error;
use crate::layout::Line;
use crate::repository::Repository;
use crate::retention::{Policy, Verdict, Window};
use beside::Beside;
use seen::Seen;
use serde::{Deserialize, Serialize};
use sweep::Sweeper;

/// An unfinished backup counts as abandoned if it has not been written to for this long.
const GIVEN_UP_MS: i64 = 2 * 86_400_000;

/// Marks a backup for deletion.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Tombstone {
    pub backup: String,
    pub marked_ms: i64,
    pub due_ms: i64,
}

/// A backup that is to be deleted, and when.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Going {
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
pub struct PutOff {
    pub backup: String,
    pub why: String,
}

/// The objects that one run deleted.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
pub struct Deleted {
    pub backups: Vec<String>,
    pub segments: u64,
    /// The number of auxiliary items deleted; see [`Leaving`].
    pub beside: u64,
    pub objects: u64,
    pub stored_bytes: u64,
}

/// The result of a retention run.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Expiry {
    pub verdict: Verdict,
    /// The backups to delete, in their state before this run.
    pub going: Vec<Going>,
    /// The stored size of the expired WAL.
    pub wal_bytes: u64,
    /// The auxiliary items to delete, in their state before this run.
    pub beside: Vec<Leaving>,
    pub deleted: Deleted,
    /// The due deletions that were deferred.
    pub put_off: Vec<PutOff>,
    /// The backups that were marked earlier but are now retained.
    pub rescued: Vec<String>,
    /// The restore windows before this run. Only [`expire_telling`] determines them.
    pub before: Option<Vec<Window>>,
    /// The restore windows after all expired objects have been deleted.
    pub after: Option<Vec<Window>>,
}

/// Applies `policy` to an incarnation: marks expired objects, and deletes those that are due. With `preview`, changes
/// nothing. `busy` lists the backups that the cluster reports as running. Any other unfinished backup counts as
/// abandoned after two days without a write.
///
/// # Errors
/// Fails if the store is unavailable or backup metadata is damaged. The next run resumes.
pub async fn expire(
    repository: &Repository,
    line: &Line,
    policy: &Policy,
    now_ms: i64,
    busy: &[String],
    preview: bool,
) -> Result<Expiry, Error> {
    expire_until_done(repository, line, policy, now_ms, busy, preview, None).await
}

/// Like [`expire`], but reports the number of deleted objects as it proceeds, and lists all WAL to compute the restore
/// windows.
pub async fn expire_telling(
    repository: &Repository,
    line: &Line,
    policy: &Policy,
    now_ms: i64,
    busy: &[String],
    preview: bool,
    tell: &(dyn Fn(u64) + Sync),
) -> Result<Expiry, Error> {
    expire_until_done(repository, line, policy, now_ms, busy, preview, Some(tell)).await
}

async fn expire_until_done(
    repository: &Repository,
    line: &Line,
    policy: &Policy,
    now_ms: i64,
    busy: &[String],
    preview: bool,
    tell: Option<&(dyn Fn(u64) + Sync)>,
) -> Result<Expiry, Error> {
    let run = || expire_once(repository, line, policy, now_ms, busy, preview, tell);
    let mut outcome = run().await;
    while let Err(error) = &outcome
        && error.is_full()
        && repository.give_room().await?
    {
        outcome = run().await;
    }
    if !preview {
        repository.keep_room().await;
    }
    outcome
}

async fn expire_once(
    repository: &Repository,
    line: &Line,
    policy: &Policy,
    now_ms: i64,
    busy: &[String],
    preview: bool,
    tell: Option<&(dyn Fn(u64) + Sync)>,
) -> Result<Expiry, Error> {
    let (seen, verdict) = Seen::judge(repository, line, busy, policy, now_ms).await?;
    let (before, after) = match tell {
        Some(_) => Some(seen.windows(repository, line, &verdict).await?).unzip(),
        None => (None, None),
    };
    let beside = Beside::look(repository, line).await?;
    let mut expiry = Expiry {
        beside: beside.leaving(line, &seen, policy, now_ms),
        going: going(&seen, &verdict, policy, now_ms),
        wal_bytes: verdict.wal.iter().map(|doomed| doomed.stored_bytes).sum(),
        deleted: Deleted::default(),
        put_off: Vec::new(),
        rescued: seen.rescued(&verdict, now_ms),
        before,
        after,
        verdict,
    };
    if preview {
        return Ok(expiry);
    }
    let mut sweeper = Sweeper {
        repository,
        line,
        policy,
        now_ms,
        deleted: Deleted::default(),
        put_off: Vec::new(),
        tell: tell.unwrap_or(&|_| {}),
    };
    sweeper.finish_what_was_broken_off(&seen, &expiry.rescued).await?;
    sweeper.mark(&seen, &expiry).await?;
    sweeper.sweep_backups(&seen, &expiry.going).await?;
    // Evaluate the policy again, so that WAL retention is based on the backups that exist now.
    let (seen, verdict) = Seen::judge(repository, line, busy, policy, now_ms).await?;
    wal::mark_and_sweep(&mut sweeper, &seen, &verdict).await?;
    beside.mark_and_sweep(&mut sweeper, &expiry.beside).await?;
    expiry.deleted = sweeper.deleted;
    expiry.put_off = sweeper.put_off;
    Ok(expiry)
}

/// Returns when each marked backup may be deleted, in Unix milliseconds.
pub async fn marked(
    repository: &Repository,
    line: &Line,
) -> Result<std::collections::BTreeMap<String, i64>, Error> {
    let stones: Vec<(String, Tombstone)> = repository.read_all(&line.tombstones()).await?;
    Ok(stones
        .into_iter()
        .map(|(_, stone)| (stone.backup, stone.due_ms))
        .collect())
}

fn going(seen: &Seen, verdict: &Verdict, policy: &Policy, now_ms: i64) -> Vec<Going> {
    let when = |id: &str| {
        let stone = seen.tombstones.get(id);
        let due = stone.map_or(now_ms.saturating_add(policy.grace.ms), |stone| stone.due_ms);
        (stone.map(|stone| stone.marked_ms), due)
    };
    let finished = verdict.expired.iter().map(|expired| {
        let (marked_ms, due_ms) = when(&expired.backup);
        Going {
            backup: expired.backup.clone(),
            finished: true,
            stored_bytes: expired.stored_bytes,
            marked_ms,
            due_ms,
        }
    });
    let given_up = seen.given_up(now_ms).map(|(id, stored_bytes)| {
        let (marked_ms, due_ms) = when(id);
        Going {
            backup: id.clone(),
            finished: false,
            stored_bytes,
            marked_ms,
            due_ms,
        }
    });
    finished.chain(given_up).collect()
}
