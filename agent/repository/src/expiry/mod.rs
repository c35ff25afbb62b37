//! Carrying a verdict of retention out, in two phases, by whoever comes along.
//!
//! What is to go is marked; a later run deletes what was marked for as long as the policy's grace, and still is to go by what
//! is there then. Any number of runs may be under way at once, and each may end anywhere: every step leaves a repository in
//! which all that is in the catalogue can be restored, and the next run goes on.
//!
//! | order | why |
//! |---|---|
//! | a mark, then nothing for a while | a policy that was mistyped is noticed before anything is gone |
//! | "it has begun", then a look at pins and increments | whoever pins a backup writes first and looks then: one sees the other |
//! | the entry in the catalogue, then the content | a restore never chooses a backup that is half gone |
//! | increments before what they are increments of | a chain never lacks its beginning |
//! | backups, then WAL | judged anew in between: what still is in the catalogue keeps its WAL |
//! | what WAL was deleted is noted, then it is deleted | retention never looks like a hole |
//!
//! Nothing but marks is ever created here, and nothing is deleted but: what the verdict names, pins' leftovers, what a
//! backup that was never finished has left behind, and what `beside` names.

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

/// A backup without an entry that nobody has written to for so long was given up by its writer.
const GIVEN_UP_MS: i64 = 2 * 86_400_000;

/// A mark: this is to go.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Tombstone {
    pub backup: String,
    pub marked_ms: i64,
    pub due_ms: i64,
}

/// What goes, and when.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Going {
    pub backup: String,
    /// False for what a backup that was never finished has left behind.
    pub finished: bool,
    pub stored_bytes: u64,
    /// When it was marked, ms since 1970; not yet where there is none.
    pub marked_ms: Option<i64>,
    /// When it may be deleted.
    pub due_ms: i64,
}

/// A backup that was due, and was not deleted.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct PutOff {
    pub backup: String,
    pub why: String,
}

/// What was deleted in this run.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
pub struct Deleted {
    pub backups: Vec<String>,
    pub segments: u64,
    /// Things beside the backups: [`Leaving`].
    pub beside: u64,
    pub objects: u64,
    pub stored_bytes: u64,
}

/// What a run found, and did.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Expiry {
    pub verdict: Verdict,
    /// What the verdict has go, as it was before this run.
    pub going: Vec<Going>,
    /// Bytes of the WAL that goes.
    pub wal_bytes: u64,
    /// What goes of all that lies beside the backups, as it was before this run.
    pub beside: Vec<Leaving>,
    pub deleted: Deleted,
    /// What was due, and stays for now.
    pub put_off: Vec<PutOff>,
    /// Marked before, and kept now.
    pub rescued: Vec<String>,
    /// The restore windows before this run. Only [`expire_telling`] determines them.
    pub before: Option<Vec<Window>>,
    /// The same once everything that is expired has been deleted.
    pub after: Option<Vec<Window>>,
}

/// Looks at a line of a repository, and marks and deletes what `policy` does not keep; with `preview`, nothing. The backups
/// `busy` are under way, as the cluster says; without its word what nobody has written to for two days is taken for given up.
///
/// # Errors
/// The store does not answer, or something in the catalogue is damaged. What was begun is gone on with by the next run.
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

/// [`expire`] for an operator: it tells how many objects it has deleted, and lists all WAL for the restore windows.
///
/// # Errors
/// As [`expire`].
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
    // What is there now decides on WAL, not what was there when the backups were judged.
    let (seen, verdict) = Seen::judge(repository, line, busy, policy, now_ms).await?;
    wal::mark_and_sweep(&mut sweeper, &seen, &verdict).await?;
    beside.mark_and_sweep(&mut sweeper, &expiry.beside).await?;
    expiry.deleted = sweeper.deleted;
    expiry.put_off = sweeper.put_off;
    Ok(expiry)
}

/// When each backup that is marked may be deleted, ms since 1970.
///
/// # Errors
/// The store does not list.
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
