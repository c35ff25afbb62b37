//! Executes and reverts steps that run as a single transaction.

use super::job::{Job, Stop};
use super::ledger;
use super::look;
use super::queue::Queue;
use super::sql::Db;
use agent_core::cluster::{RolloutStep, StepReport};
use agent_core::rollout::{Trouble, lock_timeout_ms, pause_ms, trouble};
use std::time::{Duration, Instant};

pub(super) async fn carry(
    job: &Job,
    number: u32,
    step: &RolloutStep,
    agent: &Db,
) -> Result<StepReport, Stop> {
    let worker = job.worker(step).await?;
    let queue = Queue::of(job, agent, &worker, step).await?;
    let mut report = StepReport {
        epoch: job.epoch,
        ..StepReport::default()
    };
    loop {
        job.go_on()?;
        let timeout = if step.patient {
            0
        } else {
            queue.turn(report.tries).await?
        };
        report.tries += 1;
        let tries = report.tries;
        job.tell(|live| {
            live.doing = "running";
            live.tries = tries;
            live.detail.clear();
        });
        let asked = Instant::now();
        let attempt = attempt(job, number, step, &worker, timeout);
        let (outcome, stall) = look::watched(agent, worker.pid, attempt).await;
        report.stall_ms = report.stall_ms.max(stall);
        let held = u64::try_from(asked.elapsed().as_millis()).unwrap_or(u64::MAX);
        if !step.patient {
            report.held_ms = report.held_ms.max(held);
        }
        let stall_ms = report.stall_ms;
        job.tell(|live| live.stall_ms = stall_ms);
        match outcome {
            Ok(()) => {
                report.took_ms = held;
                return Ok(report);
            }
            Err(Attempt::Locked(why)) => queue.step_back(report.tries, &why).await?,
            Err(Attempt::Stopped(stop)) => return Err(stop),
        }
    }
}

enum Attempt {
    Locked(String),
    Stopped(Stop),
}

impl From<Stop> for Attempt {
    fn from(stop: Stop) -> Attempt {
        Attempt::Stopped(stop)
    }
}

async fn attempt(
    job: &Job,
    number: u32,
    step: &RolloutStep,
    worker: &Db,
    lock_timeout_ms: u64,
) -> Result<(), Attempt> {
    let begin = format!("BEGIN; SET LOCAL lock_timeout = {lock_timeout_ms}");
    worker.rows(&begin).await.map_err(Stop::from)?;
    for sql in &step.sql {
        if let Err(error) = worker.run(sql).await {
            let verdict = trouble(error.code.as_deref());
            if verdict != Trouble::Lost {
                worker.rows("ROLLBACK").await.map_err(Stop::from)?;
            }
            return Err(match verdict {
                Trouble::Locked => Attempt::Locked(error.message),
                Trouble::Lost | Trouble::Refused => Stop::from(error).into(),
            });
        }
    }
    worker
        .rows(&ledger::mark(job, number))
        .await
        .map_err(Stop::from)?;
    // This is the last chance to prevent the step from taking effect after the epoch has ended.
    job.still_ours()?;
    worker.run("COMMIT").await.map_err(Stop::from)?;
    Ok(())
}

/// Reverts a step, using short lock timeouts like the step itself.
pub(super) async fn take_back(
    job: &Job,
    number: u32,
    step: &RolloutStep,
    worker: &Db,
    agent: &Db,
) -> Result<(), Stop> {
    let mut tries = 0;
    loop {
        job.still_ours()?;
        let timeout = lock_timeout_ms(tries);
        let mut sql = format!("BEGIN; SET LOCAL lock_timeout = {timeout}; ");
        for undo in &step.undo {
            sql.push_str(undo);
            sql.push_str("; ");
        }
        sql.push_str(&ledger::forget(job, number));
        sql.push_str("; COMMIT");
        let (outcome, _) = look::watched(agent, worker.pid, worker.run(&sql)).await;
        let Err(error) = outcome else { return Ok(()) };
        let verdict = trouble(error.code.as_deref());
        if verdict != Trouble::Lost {
            worker.rows("ROLLBACK").await?;
        }
        if verdict != Trouble::Locked {
            return Err(error.into());
        }
        job.tell(|live| live.detail = error.message);
        tokio::time::sleep(Duration::from_millis(pause_ms(
            tries,
            rand::random_range(0..1000),
        )))
        .await;
        tries += 1;
    }
}
