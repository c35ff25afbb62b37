//! Holds the advisory locks of a migration tool, such as Flyway or goose, while a rollout (a multi-step schema change)
//! applies that tool's files. The tool then cannot run the same files concurrently.
//!
//! Each step has its own session, so a separate session holds the locks from one step to the next.

use super::job::{Job, StepFailure};
use super::sql::Db;
use agent_core::ids::RequestId;
use agent_core::rollout::TOOL_LOCKS;
use std::time::{Duration, Instant};
use tokio::sync::Mutex;

const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// The locks that this agent holds, if any.
#[derive(Default)]
pub(super) struct ToolLock(Mutex<Option<HeldLocks>>);

/// The session that holds the locks for a rollout. Dropping it releases them.
struct HeldLocks {
    rollout: RequestId,
    session: Db,
}

/// Returns the keys of the locks. The plan has them in a setting of its first step, as a quoted, comma-separated list.
fn lock_keys(job: &Job) -> Vec<i64> {
    let Some(first_step) = job.rollout.plan.steps.first() else {
        return Vec::new();
    };
    let mut keys = Vec::new();
    for setting in &first_step.settings {
        if let Some(quoted_list) = setting.strip_prefix(TOOL_LOCKS) {
            let list = quoted_list.trim_matches('\'').split(',');
            keys.extend(list.filter_map(|key| key.parse::<i64>().ok()));
        }
    }
    keys
}

/// Polls until `session` has the lock `key`. Fails once the plan's time limit for locks has passed since `started`.
async fn wait_for_lock(job: &Job, session: &Db, key: i64, started: Instant) -> Result<(), StepFailure> {
    // A waiting session would have a snapshot, for which the tool's concurrent index build would wait in turn.
    let try_lock = format!("SELECT pg_try_advisory_lock({key})");
    while !session.value::<bool>(&try_lock).await? {
        job.ensure_running()?;
        let why = format!("another migration tool holds advisory lock {key}");
        if started.elapsed().as_secs() >= job.rollout.plan.limits.lock_budget_s {
            return Err(StepFailure::Blocked(why));
        }
        job.update_status(|status| {
            status.activity = "waiting-for-lock";
            status.detail = why;
        });
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    Ok(())
}

impl ToolLock {
    /// Takes the locks that the plan names, unless they are held.
    pub(super) async fn acquire(&self, job: &Job) -> Result<(), StepFailure> {
        let keys = lock_keys(job);
        let mut held = self.0.lock().await;
        // Keep the locks of an earlier step if their session still responds.
        if let Some(locks) = held.take()
            && locks.rollout == job.rollout.id
            && locks.session.rows("SELECT").await.is_ok()
        {
            *held = Some(locks);
            return Ok(());
        }
        if keys.is_empty() {
            return Ok(());
        }

        let session = job.agent_session().await?;
        let started = Instant::now();
        for key in keys {
            wait_for_lock(job, &session, key, started).await?;
        }
        *held = Some(HeldLocks {
            rollout: job.rollout.id.clone(),
            session,
        });
        Ok(())
    }

    /// Releases the locks, unless a step is using their session at this moment.
    pub(super) fn release(&self) {
        if let Ok(mut held) = self.0.try_lock() {
            *held = None;
        }
    }

    /// Cancels each session that waits for the locks while a step waits for that session's snapshot. The server cannot
    /// see this deadlock, because the step and the locks are in different sessions.
    pub(super) async fn break_deadlocks(&self) -> ! {
        const CANCEL: &str = "SELECT pg_cancel_backend(tool.pid) FROM pg_locks tool, pg_stat_activity step \
            WHERE tool.locktype = 'advisory' AND NOT tool.granted AND pg_backend_pid() = ANY (pg_blocking_pids(tool.pid)) \
            AND step.application_name = 'pgctl-rollout' AND tool.pid = ANY (pg_blocking_pids(step.pid))";
        loop {
            tokio::time::sleep(5 * POLL_INTERVAL).await;
            if let Some(HeldLocks { session, .. }) = &*self.0.lock().await {
                // The next step notices a lost session.
                let _ = session.rows(CANCEL).await;
            }
        }
    }
}
