//! Executes a *backfill*: the step of a rollout (a multi-step schema change) that updates a whole table in batches, in
//! primary key order. `number` is that step's index in the rollout's plan.
//!
//! Each batch commits its last key (the `position`) to the ledger, the progress table `pgctl.rollout_steps`, together
//! with its changes. A resumed backfill continues exactly after that key, so no row is updated twice or skipped. Rows
//! with a key above the initial maximum (the `bound`) are new and are not updated. An `Entry` is the step's ledger row,
//! which holds both keys as text array literals.
//!
//! `job` has the rollout and its `epoch`, this node's current period as primary. `worker` is the session that runs the
//! step, and `agent` is the agent's monitoring session.

mod batch;
mod primary_key;

use super::job::{Job, StepFailure};
use super::ledger::{self, Entry};
use super::load;
use super::lock_monitor;
use super::replica_mode;
use super::sql::{Db, literal};
use super::step_status::StepStatus;
use agent_core::cluster::{RolloutStep, StepReport};
use agent_core::rollout::{INITIAL_BATCH_ROWS, next_batch_size, retry_delay_ms};
use batch::{BatchOutcome, Batches};
use primary_key::{PrimaryKey, exactly};
use std::time::{Duration, Instant};

/// The parts of the `UPDATE` statement, as SQL fragments.
#[derive(Debug, Clone, Copy)]
pub(super) struct BackfillSpec<'a> {
    /// The table name. `ONLY t` excludes inheritance children.
    pub table: &'a str,
    pub set: &'a str,
    /// The `WHERE` condition. An empty string selects every row.
    pub filter: &'a str,
}

/// Runs the backfill, resuming from the ledger entry if there is one.
pub(super) async fn execute(
    job: &Job,
    number: u32,
    step: &RolloutStep,
    spec: BackfillSpec<'_>,
    agent: &Db,
    ledger_entry: Option<Entry>,
) -> Result<StepReport, StepFailure> {
    let worker = job.worker_session(step).await?;
    let key = PrimaryKey::load(&worker, spec.table).await?;
    let backfill_started = Instant::now();
    let entry = match ledger_entry {
        Some(entry) => entry,
        None => begin(job, number, &worker, &key, spec).await?,
    };
    let mut confirm_session = job.agent_session().await?;
    let Some(bound) = entry.bound.clone() else {
        worker.rows(&ledger::mark_complete_sql(job, number)).await?;
        return Ok(StepReport {
            note: "the table was empty".to_owned(),
            ..job.new_report()
        });
    };

    if replica_mode::is_requested(step) {
        replica_mode::allow(job, &worker).await?;
    }
    let batches = Batches {
        job,
        number,
        step,
        worker: &worker,
        key: &key,
        spec,
        bound: &bound,
    };
    let mut report = run_batches(&batches, agent, &mut confirm_session, entry, backfill_started).await?;
    if replica_mode::is_requested(step) {
        replica_mode::disallow(agent).await?;
    }
    report.took_ms = elapsed_ms(backfill_started);
    Ok(report)
}

/// Runs batches from the position in `entry` until no row remains, and adapts their size to how long they take.
async fn run_batches(
    batches: &Batches<'_>,
    agent: &Db,
    confirm_session: &mut Db,
    mut entry: Entry,
    backfill_started: Instant,
) -> Result<StepReport, StepFailure> {
    let (job, key) = (batches.job, batches.key);
    let mut report = job.new_report();
    let rows_at_start = entry.rows;
    let mut batch_rows = INITIAL_BATCH_ROWS;
    // How long the previous batch waited for the synchronous standbys. A long wait throttles the next batch.
    let mut commit_ms = 0;
    loop {
        job.ensure_running()?;
        load::wait_until_low(job, agent, key.oid, commit_ms).await?;

        let started = Instant::now();
        let (outcome, stall_ms) =
            lock_monitor::measure_stall(agent, batches.worker.pid, batches.run(&entry, batch_rows)).await;
        report.stall_ms = report.stall_ms.max(stall_ms);
        let batch = match outcome? {
            BatchOutcome::Done(batch) => batch,
            BatchOutcome::Finished => break,
            BatchOutcome::KeyChanged(rows) => return Err(key_changed(batches.spec.table, rows)),
            BatchOutcome::TimedOut => {
                report.tries += 1;
                batch_rows = shrink_after_timeout(job, batch_rows, report.tries).await;
                continue;
            }
        };
        entry = batch.entry;
        report.held_ms = report.held_ms.max(elapsed_ms(started));
        let limits = &job.rollout.plan.limits;
        batch_rows = next_batch_size(batch_rows, batch.update_ms, batch.ledger_update_ms, limits);

        // The batch committed only locally. Now wait for the synchronous standbys, without holding its row locks.
        let confirm_started = Instant::now();
        ledger::confirm(confirm_session, job, batches.number).await?;
        commit_ms = elapsed_ms(confirm_started);

        job.update_status(|status| {
            status.activity = "backfilling";
            status.detail = format!("{batch_rows} rows per batch");
            status.stall_ms = report.stall_ms;
            status.rows = entry.rows;
            status.rows_total = key.estimated_rows.max(entry.rows);
            estimate_remaining_time(status, entry.rows - rows_at_start, backfill_started.elapsed());
        });
    }
    report.rows = entry.rows;
    Ok(report)
}

/// Returns the size for the next attempt. Shrinking the batch isolates a locked row, so this pauses only once that row
/// is the whole batch.
async fn shrink_after_timeout(job: &Job, batch_rows: u64, tries: u32) -> u64 {
    if batch_rows == 1 {
        pause_for_locked_row(job, tries).await;
    }
    batch_rows.div_ceil(4)
}

fn key_changed(table: &str, rows: u64) -> StepFailure {
    StepFailure::Rejected(format!(
        "cannot update table {table} in batches: the statement changes the primary key, so a later batch would update \
         {rows} rows again; run `pgctl ddl abort`, then put the statement between BEGIN and COMMIT to run it \
         without batches"
    ))
}

async fn pause_for_locked_row(job: &Job, tries: u32) {
    job.update_status(|status| {
        status.activity = "throttled";
        status.detail = "another session has locked the next row or the table".to_owned();
    });
    let pause = retry_delay_ms(tries.min(5), rand::random_range(0..1000));
    tokio::time::sleep(Duration::from_millis(pause)).await;
}

/// Sets the rate and the remaining time from the `rows` that were updated since the backfill started or resumed.
fn estimate_remaining_time(status: &mut StepStatus, rows: u64, elapsed: Duration) {
    status.rows_per_s = (rows as f64 / elapsed.as_secs_f64().max(0.001)) as u64;
    status.eta_s = (status.rows_total - status.rows).checked_div(status.rows_per_s);
}

fn elapsed_ms(since: Instant) -> u64 {
    u64::try_from(since.elapsed().as_millis()).unwrap_or(u64::MAX)
}

/// Records the table's current maximum key in the ledger, followed by the current time. All batches use that time in
/// place of `now()`.
async fn begin(
    job: &Job,
    number: u32,
    worker: &Db,
    key: &PrimaryKey,
    spec: BackfillSpec<'_>,
) -> Result<Entry, StepFailure> {
    let bound_sql = format!(
        "SELECT {} || (pg_catalog.to_json(pg_catalog.now()) #>> '{{}}') FROM {} ORDER BY {} LIMIT 1",
        key.text_array_sql(),
        spec.table,
        key.descending_order_sql()
    );
    let last_row = worker.run(&format!("BEGIN; {}", exactly(&bound_sql))).await?;
    let bound = last_row.optional_value::<String>()?;
    let sql = format!(
        "{}; UPDATE pgctl.rollout_steps SET bound = {} WHERE {}; COMMIT",
        ledger::mark_started_sql(job, number),
        bound.as_deref().map_or_else(|| "NULL".to_owned(), literal),
        ledger::row_condition(job, number)
    );
    worker.run(&sql).await?;
    ledger::entry(worker, job, number)
        .await?
        .ok_or_else(ledger::missing_row)
}
