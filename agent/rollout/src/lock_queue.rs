//! Acquires a schema change's locks without blocking other sessions for long.
//!
//! A waiting lock request blocks every request queued behind it. Each attempt therefore uses a short timeout, and
//! starts only when no long transaction holds a conflicting lock. A step with `may_wait_for_locks` set runs without a
//! lock timeout, and skips this check.

use super::job::{Job, StepFailure};
use super::lock_monitor::{self, BlockingSession, LockTarget};
use super::sql::Db;
use agent_core::cluster::RolloutStep;
use agent_core::rollout::{lock_timeout_ms, retry_delay_ms};
use std::time::{Duration, Instant};

/// How often to check for blocking sessions.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Tracks one step's attempts to acquire its locks.
pub(super) struct LockQueue<'a> {
    job: &'a Job,
    agent: &'a Db,
    targets: Vec<LockTarget>,
    started: Instant,
    /// The total time that the step may spend on acquiring its locks.
    budget: Duration,
}

impl<'a> LockQueue<'a> {
    pub async fn new(
        job: &'a Job,
        agent: &'a Db,
        worker: &Db,
        step: &RolloutStep,
    ) -> Result<LockQueue<'a>, StepFailure> {
        let targets = match step.may_wait_for_locks {
            true => Vec::new(),
            false => lock_monitor::targets(worker, step).await?,
        };
        Ok(LockQueue {
            job,
            agent,
            targets,
            started: Instant::now(),
            budget: Duration::from_secs(job.rollout.plan.limits.lock_budget_s),
        })
    }

    /// Waits until no conflicting lock is held or awaited by a transaction older than the next attempt's lock timeout.
    /// Returns that timeout in milliseconds.
    pub async fn wait_for_turn(&self, tries: u32) -> Result<u64, StepFailure> {
        let timeout_ms = lock_timeout_ms(tries);
        loop {
            self.job.ensure_running()?;
            let blockers = lock_monitor::blocking_sessions(self.agent, &self.targets, timeout_ms).await?;
            let Some(oldest) = blockers.first() else {
                return Ok(timeout_ms);
            };
            if self.started.elapsed() > self.budget {
                return Err(StepFailure::Blocked(format!(
                    "could not acquire locks: blocked by {} for {} ms, and the lock budget of {} s is used up; check pg_stat_activity",
                    oldest.description,
                    oldest.age_ms,
                    self.budget.as_secs()
                )));
            }
            // If the plan allows it, cancel the blockers whose transactions have exceeded its age limit. Zero disables
            // that.
            let plan = &self.job.rollout.plan;
            let cancel_after_ms = plan.limits.cancel_blockers_s.saturating_mul(1000);
            let should_cancel = |blocker: &&BlockingSession| {
                cancel_after_ms > 0
                    && blocker.age_ms >= cancel_after_ms
                    && plan.cancel_only.allows(&blocker.role, &blocker.application)
            };
            for blocker in blockers.iter().filter(should_cancel) {
                lock_monitor::cancel(self.agent, blocker).await?;
            }
            self.job.update_status(|status| {
                status.activity = "waiting-for-lock";
                status.detail = format!(
                    "{} has held a lock on {} for {} ms",
                    oldest.description, oldest.relation, oldest.age_ms
                );
            });
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Pauses after a failed attempt so that other sessions can proceed. Fails if the lock budget is used up.
    pub async fn back_off(&self, tries: u32, reason: &str) -> Result<(), StepFailure> {
        if self.started.elapsed() > self.budget {
            return Err(StepFailure::Blocked(format!(
                "could not acquire locks within {} s and {tries} attempts ({reason}); find the blocking sessions in \
                 pg_stat_activity",
                self.budget.as_secs()
            )));
        }
        let pause = retry_delay_ms(tries.saturating_sub(1), rand::random_range(0..1000));
        self.job.update_status(|status| {
            status.activity = "waiting-for-lock";
            status.detail = format!("{reason}; retrying in {pause} ms");
        });
        tokio::time::sleep(Duration::from_millis(pause)).await;
        Ok(())
    }
}
