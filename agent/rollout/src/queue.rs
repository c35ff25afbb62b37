//! Acquires locks that block other sessions.
//!
//! A waiting lock request blocks every request queued behind it. Each attempt therefore uses a short timeout, and
//! starts only when no long transaction holds a conflicting lock.

use super::job::{Job, Stop};
use super::look::{self, Other, Target};
use super::sql::Db;
use agent_core::cluster::RolloutStep;
use agent_core::rollout::{lock_timeout_ms, pause_ms};
use std::time::{Duration, Instant};

/// How often to check for blocking sessions.
const LOOK_AGAIN: Duration = Duration::from_millis(50);

/// Tracks one step's attempts to acquire its locks.
pub(super) struct Queue<'a> {
    job: &'a Job,
    agent: &'a Db,
    targets: Vec<Target>,
    begun: Instant,
    budget: Duration,
}

impl<'a> Queue<'a> {
    pub async fn of(job: &'a Job, agent: &'a Db, worker: &Db, step: &RolloutStep) -> Result<Queue<'a>, Stop> {
        let targets = match step.patient {
            true => Vec::new(),
            false => look::targets(worker, step).await?,
        };
        Ok(Queue {
            job,
            agent,
            targets,
            begun: Instant::now(),
            budget: Duration::from_secs(job.rollout.plan.limits.lock_budget_s),
        })
    }

    /// Waits until no conflicting lock is held or awaited by a transaction older than the next attempt's lock timeout.
    /// Returns that timeout in milliseconds.
    pub async fn turn(&self, tries: u32) -> Result<u64, Stop> {
        let patience_ms = lock_timeout_ms(tries);
        loop {
            self.job.go_on()?;
            let in_the_way = look::in_the_way(self.agent, &self.targets, patience_ms).await?;
            let Some(oldest) = in_the_way.first() else {
                return Ok(patience_ms);
            };
            if self.begun.elapsed() > self.budget {
                return Err(Stop::InTheWay(format!(
                    "could not acquire locks: blocked by {} for {} ms, and the lock budget of {} s is used up; check pg_stat_activity, then run `pgctl ddl resume`",
                    oldest.who,
                    oldest.age_ms,
                    self.budget.as_secs()
                )));
            }
            let plan = &self.job.rollout.plan;
            let limit = plan.limits.cancel_blockers_s.saturating_mul(1000);
            let cancelled = |other: &&Other| {
                limit > 0 && other.age_ms >= limit && plan.cancel_only.allows(&other.role, &other.application)
            };
            for other in in_the_way.iter().filter(cancelled) {
                look::cancel(self.agent, other).await?;
            }
            self.job.tell(|live| {
                live.doing = "waiting-for-lock";
                live.detail = format!(
                    "{} has held a lock on {} for {} ms",
                    oldest.who, oldest.relation, oldest.age_ms
                );
            });
            tokio::time::sleep(LOOK_AGAIN).await;
        }
    }

    /// Pauses after a failed attempt so that other sessions can proceed. Fails if the lock budget is used up.
    pub async fn step_back(&self, tries: u32, why: &str) -> Result<(), Stop> {
        if self.begun.elapsed() > self.budget {
            return Err(Stop::InTheWay(format!(
                "could not acquire locks within {} s and {tries} attempts ({why}); find the blocking sessions in \
                 pg_stat_activity, then run `pgctl ddl resume`",
                self.budget.as_secs()
            )));
        }
        let pause = pause_ms(tries.saturating_sub(1), rand::random_range(0..1000));
        self.job.tell(|live| {
            live.doing = "waiting-for-lock";
            live.detail = format!("{why}; retrying in {pause} ms");
        });
        tokio::time::sleep(Duration::from_millis(pause)).await;
        Ok(())
    }
}
