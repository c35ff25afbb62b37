//! Holds the advisory lock of a migration tool while a rollout runs, so that the tool does not run the same files.

use super::job::{Job, StepFailure};
use super::sql::Db;
use agent_core::ids::RequestId;
use agent_core::rollout::TOOL_LOCKS;
use std::convert::Infallible;
use std::time::{Duration, Instant};
use tokio::sync::Mutex;

const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// The session that holds the locks, with its rollout.
#[derive(Default)]
pub(super) struct ToolLock(Mutex<Option<(RequestId, Db)>>);

fn keys(job: &Job) -> Vec<i64> {
    let settings = job
        .rollout
        .plan
        .steps
        .iter()
        .take(1)
        .flat_map(|step| &step.settings);
    let lists = settings.filter_map(|setting| setting.strip_prefix(TOOL_LOCKS));
    lists
        .flat_map(|list| list.trim_matches('\'').split(','))
        .filter_map(|key| key.parse().ok())
        .collect()
}

impl ToolLock {
    /// Takes the locks that the plan names, unless they are held.
    pub(super) async fn acquire(&self, job: &Job) -> Result<(), StepFailure> {
        let (keys, mut held) = (keys(job), self.0.lock().await);
        if let Some((rollout, session)) = held.take()
            && rollout == job.rollout.id
            && session.rows("SELECT").await.is_ok()
        {
            *held = Some((rollout, session));
            return Ok(());
        }
        if keys.is_empty() {
            return Ok(());
        }
        let (session, begun) = (job.agent_session().await?, Instant::now());
        for key in keys {
            // A waiting session would have a snapshot, for which the tool's concurrent index build would wait in turn.
            while !session
                .value::<bool>(&format!("SELECT pg_try_advisory_lock({key})"))
                .await?
            {
                job.ensure_running()?;
                let why = format!("another migration tool holds advisory lock {key}");
                if begun.elapsed().as_secs() >= job.rollout.plan.limits.lock_budget_s {
                    return Err(StepFailure::Blocked(why));
                }
                job.update_status(|status| (status.activity, status.detail) = ("waiting-for-lock", why));
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        }
        *held = Some((job.rollout.id.clone(), session));
        Ok(())
    }

    pub(super) fn release(&self) {
        if let Ok(mut held) = self.0.try_lock() {
            *held = None;
        }
    }

    /// Cancels each session that waits for the locks while a step waits for that session's snapshot. The server cannot
    /// see this deadlock, because the step and the locks are in different sessions.
    pub(super) async fn break_deadlocks(&self) -> Infallible {
        const CANCEL: &str = "SELECT pg_cancel_backend(tool.pid) FROM pg_locks tool, pg_stat_activity step \
            WHERE tool.locktype = 'advisory' AND NOT tool.granted AND pg_backend_pid() = ANY (pg_blocking_pids(tool.pid)) \
            AND step.application_name = 'pgctl-rollout' AND tool.pid = ANY (pg_blocking_pids(step.pid))";
        loop {
            tokio::time::sleep(5 * POLL_INTERVAL).await;
            if let Some((_, session)) = &*self.0.lock().await {
                // The next step notices a lost session.
                let _ = session.rows(CANCEL).await;
            }
        }
    }
}
