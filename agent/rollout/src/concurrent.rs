//! Executes non-transactional steps, such as `CREATE INDEX CONCURRENTLY`.
//!
//! These steps are monitored while they run and can leave objects behind if interrupted. Most block no other session,
//! so they run without a lock timeout.

use super::job::{Job, Stop};
use super::ledger;
use super::look;
use super::probe::{self, IndexState, Wanted};
use super::queue::Queue;
use super::sql::{Db, field};
use agent_core::cluster::{RolloutStep, StepClass, StepReport};
use agent_core::rollout::{Trouble, trouble};
use agent_ports::SqlError;
use std::time::{Duration, Instant};

/// How often to report a statement's progress and check for cancellation.
const TICK: Duration = Duration::from_millis(500);
/// Maximum number of attempts for a statement that fails with a deadlock.
const TRIES: u32 = 5;
/// How long to wait for a canceled statement to return.
const CANCELLED_WITHIN: Duration = Duration::from_secs(10);

/// Executes the step. `begun` is true if an earlier attempt recorded its start in the ledger.
pub(super) async fn carry(
    job: &Job,
    number: u32,
    step: &RolloutStep,
    agent: &Db,
    begun: bool,
) -> Result<StepReport, Stop> {
    let worker = job.worker(step).await?;
    worker
        .rows("SET lock_timeout = 0; SET statement_timeout = 0")
        .await?;
    let started = Instant::now();
    let mut report = StepReport {
        epoch: job.epoch,
        ..StepReport::default()
    };
    if !begun && let Some(why) = out_of_place(&worker, step).await? {
        return Err(Stop::Refused(why));
    }
    if !begun && matches!(built(&worker, &step.class).await?, IndexState::Done) {
        worker.rows(&ledger::mark_found(job, number)).await?;
        report.note = "the index already existed with the same definition".to_owned();
        return Ok(report);
    }
    worker.rows(&ledger::begin(job, number)).await?;
    let queue = Queue::of(job, agent, &worker, step).await?;
    loop {
        job.break_off()?;
        match left(&worker, step).await? {
            Left::Nothing(note) => {
                report.note = if report.tries == 0 { note } else { String::new() };
                break;
            }
            Left::Remove(broken) => {
                remove(job, &worker, agent, &broken).await?;
                continue;
            }
            Left::Run(sql) => {
                if !step.patient {
                    let timeout = queue.turn(report.tries).await?;
                    worker.rows(&format!("SET lock_timeout = {timeout}")).await?;
                }
                report.tries += 1;
                let tries = report.tries;
                job.tell(|live| {
                    live.doing = "running";
                    live.tries = tries;
                });
                let (stall, ran) = watched(job, &worker, agent, &sql).await;
                report.stall_ms = report.stall_ms.max(stall);
                match ran {
                    // The progress of these classes cannot be detected, so they are done once the statement succeeds.
                    Ok(()) if matches!(step.class, StepClass::Outside | StepClass::Reindex { .. }) => break,
                    Ok(()) => {}
                    Err(Broken::Ordered) => return Err(Stop::Ordered),
                    Err(Broken::By(error)) => match trouble(error.code.as_deref()) {
                        Trouble::Locked if !step.patient => {
                            queue.step_back(report.tries, &error.message).await?;
                        }
                        Trouble::Locked if report.tries < TRIES => {}
                        Trouble::Lost => return Err(error.into()),
                        _ => {
                            // Do not keep invalid indexes while the rollout waits for an operator.
                            tidy(job, &worker, agent, step).await?;
                            if half_way(&worker, step).await?.is_none() {
                                worker.rows(&ledger::forget(job, number)).await?;
                            }
                            return Err(Stop::Refused(error.message));
                        }
                    },
                }
            }
        }
    }
    worker.rows(&ledger::mark(job, number)).await?;
    report.took_ms = u64::try_from(started.elapsed().as_millis()).unwrap_or(u64::MAX);
    Ok(report)
}

/// The next action that a step needs.
enum Left {
    /// The step is complete. The note explains why, in case no statement had to run.
    Nothing(String),
    /// Drop these leftover indexes of an interrupted attempt, then check again.
    Remove(Vec<String>),
    Run(String),
}

async fn left(worker: &Db, step: &RolloutStep) -> Result<Left, Stop> {
    let sql = step.sql.join("; ");
    Ok(match &step.class {
        StepClass::CreateIndex {
            table,
            if_exists: true,
            ..
        } if !probe::exists(worker, table).await? => {
            Left::Nothing("the table was dropped concurrently".to_owned())
        }
        StepClass::CreateIndex { .. } => match built(worker, &step.class).await? {
            IndexState::Absent => Left::Run(sql),
            IndexState::Done => Left::Nothing("an earlier attempt built the index".to_owned()),
            IndexState::Broken(name) => Left::Remove(vec![name]),
            IndexState::Other(definition) => {
                return Err(Stop::Refused(format!(
                    "a different index with this name already exists: {definition}; choose another name, or drop that index first"
                )));
            }
        },
        StepClass::DropIndex { index, .. } if probe::exists(worker, index).await? => Left::Run(sql),
        StepClass::DropIndex { .. } => Left::Nothing("the index did not exist".to_owned()),
        StepClass::Reindex { relation } => match probe::leftovers(worker, relation).await? {
            broken if broken.is_empty() => Left::Run(sql),
            broken => Left::Remove(broken),
        },
        StepClass::Detach { parent, child } => match probe::attached(worker, parent, child).await? {
            None => Left::Nothing("the partition was already detached".to_owned()),
            Some(false) => Left::Run(sql),
            Some(true) => Left::Run(format!("ALTER TABLE {parent} DETACH PARTITION {child} FINALIZE")),
        },
        StepClass::Outside | StepClass::Transaction | StepClass::Backfill { .. } => Left::Run(sql),
    })
}

/// Returns the state of the index that the step builds.
async fn built(worker: &Db, class: &StepClass) -> Result<IndexState, Stop> {
    let StepClass::CreateIndex {
        table,
        index,
        unique,
        definition,
        ..
    } = class
    else {
        return Ok(IndexState::Absent);
    };
    let wanted = Wanted {
        table,
        index,
        unique: *unique,
        definition,
    };
    probe::index(worker, wanted).await
}

/// Returns an error message if a step that has not started yet would remove an object that does not exist.
async fn out_of_place(worker: &Db, step: &RolloutStep) -> Result<Option<String>, Stop> {
    Ok(match &step.class {
        StepClass::DropIndex {
            index,
            if_exists: false,
        } if !probe::exists(worker, index).await? => Some(format!("index {index} does not exist")),
        StepClass::Detach { parent, child } if probe::attached(worker, parent, child).await?.is_none() => {
            Some(format!("table {child} is not a partition of {parent}"))
        }
        _ => None,
    })
}

/// The reason why an interrupted step can no longer be reverted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum HalfWay {
    /// The step has taken effect.
    Done,
    /// The step left an index that no query uses, or a partition that only some queries see.
    Begun,
}

/// Returns how far a step got, after `tidy` has run. `None` means that it had no effect.
async fn half_way(worker: &Db, step: &RolloutStep) -> Result<Option<HalfWay>, Stop> {
    let half = |there: Option<bool>| match there {
        None => Some(HalfWay::Done),
        Some(true) => Some(HalfWay::Begun),
        Some(false) => None,
    };
    Ok(match &step.class {
        StepClass::CreateIndex { .. } => match built(worker, &step.class).await {
            Ok(IndexState::Done) => Some(HalfWay::Done),
            Err(stop @ Stop::Unclear(_)) => return Err(stop),
            _ => None,
        },
        StepClass::DropIndex { index, .. } => half(probe::whole(worker, index).await?.map(|whole| !whole)),
        StepClass::Detach { parent, child } => half(probe::attached(worker, parent, child).await?),
        _ => None,
    })
}

/// Cleans up or completes an aborted step so that nothing is left half done. Returns whether the step has taken effect.
pub(super) async fn wind_up(job: &Job, worker: &Db, agent: &Db, step: &RolloutStep) -> Result<bool, Stop> {
    tidy(job, worker, agent, step).await?;
    let half_way = half_way(worker, step).await?;
    if half_way == Some(HalfWay::Begun)
        && let Left::Run(sql) = left(worker, step).await?
    {
        job.tell(|live| {
            live.doing = "cleaning-up";
            live.detail = format!("completing an operation that cannot be canceled: {sql}");
        });
        look::watched(agent, worker.pid, worker.run(&sql)).await.0?;
    }
    Ok(half_way.is_some())
}

/// Drops the invalid indexes that an attempt left behind.
async fn tidy(job: &Job, worker: &Db, agent: &Db, step: &RolloutStep) -> Result<(), Stop> {
    let broken = match &step.class {
        StepClass::CreateIndex { .. } => match built(worker, &step.class).await {
            Ok(IndexState::Broken(name)) => vec![name],
            _ => Vec::new(),
        },
        StepClass::Reindex { relation } => probe::leftovers(worker, relation).await?,
        _ => Vec::new(),
    };
    remove(job, worker, agent, &broken).await
}

async fn remove(job: &Job, worker: &Db, agent: &Db, broken: &[String]) -> Result<(), Stop> {
    for index in broken {
        job.tell(|live| {
            live.doing = "cleaning-up";
            live.detail.clone_from(index);
        });
        let drop = format!("DROP INDEX CONCURRENTLY IF EXISTS {index}");
        look::of_index(agent, worker, index, &drop).await.0?;
    }
    Ok(())
}

/// The reason why a statement did not complete.
enum Broken {
    By(SqlError),
    Ordered,
}

/// Runs a long statement, reports its progress, and cancels it if the rollout is aborted. Also returns the longest
/// observed wait of another session, in milliseconds.
async fn watched(job: &Job, worker: &Db, agent: &Db, sql: &str) -> (u64, Result<(), Broken>) {
    let work = async {
        let statement = worker.run(sql);
        tokio::pin!(statement);
        loop {
            tokio::select! {
                biased;
                ran = &mut statement => return ran.map(drop).map_err(Broken::By),
                () = tokio::time::sleep(TICK) => {}
            }
            match job.break_off() {
                Ok(()) => progress(job, agent, worker.pid).await,
                Err(Stop::Ordered) => {
                    let cancel = format!("SELECT pg_cancel_backend({})", worker.pid);
                    if let Err(error) = agent.rows(&cancel).await {
                        return Err(Broken::By(error));
                    }
                    // If the statement does not return, its session is terminated before the next attempt.
                    let _ = tokio::time::timeout(CANCELLED_WITHIN, &mut statement).await;
                    return Err(Broken::Ordered);
                }
                Err(Stop::Unclear(message) | Stop::Refused(message) | Stop::InTheWay(message)) => {
                    return Err(Broken::By(SqlError { code: None, message }));
                }
            }
        }
    };
    let (ran, stall) = look::watched(agent, worker.pid, work).await;
    (stall, ran)
}

async fn progress(job: &Job, agent: &Db, pid: i32) {
    let sql = format!(
        "SELECT p.phase, p.lockers_done || '/' || p.lockers_total, p.blocks_done, p.blocks_total, \
         coalesce((SELECT a.application_name || ' (pid ' || a.pid || ', transaction of ' || \
         round(extract(epoch FROM clock_timestamp() - a.xact_start)) || ' s)' FROM pg_stat_activity a \
         WHERE a.pid = p.current_locker_pid), '') FROM pg_stat_progress_create_index p WHERE p.pid = {pid}"
    );
    // Progress is only informational, so errors are ignored.
    let Ok(rows) = agent.rows(&sql).await else { return };
    let Some(row) = rows.first() else { return };
    let mut detail = field(row, 0).to_owned();
    if field(row, 3) != "0" {
        detail.push_str(&format!(", {} of {} blocks", field(row, 2), field(row, 3)));
    }
    if !field(row, 4).is_empty() {
        detail.push_str(&format!(
            ", {} transactions, currently waiting for {}",
            field(row, 1),
            field(row, 4)
        ));
    }
    job.tell(|live| live.detail = detail);
}
