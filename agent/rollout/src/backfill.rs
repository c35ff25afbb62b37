//! Updates a whole table in batches, in primary key order.
//!
//! Each batch commits its last key together with its changes, so a resumed backfill continues exactly after that key:
//! no row is updated twice or skipped. Rows with a key above the initial maximum are new and are not updated.

use super::job::{Job, Stop};
use super::ledger::{self, Entry};
use super::look;
use super::pressure;
use super::sql::{Db, field, name, relation};
use agent_core::cluster::{RolloutStep, StepReport};
use agent_core::rollout::{BATCH_FIRST, BATCH_SMALLEST, Trouble, next_batch, pause_ms, too_much, trouble};
use std::time::{Duration, Instant};

/// How long a batch may wait for row locks. Other sessions wait for the backfill for at most one batch.
const LOCK_TIMEOUT_MS: u64 = 2_000;
/// How often a throttled backfill checks whether the load has dropped.
const LOOK_AGAIN: Duration = Duration::from_millis(100);

/// The parts of the `UPDATE` statement, as SQL fragments.
#[derive(Debug, Clone, Copy)]
pub(super) struct Work<'a> {
    /// The table name. `ONLY t` excludes inheritance children.
    pub table: &'a str,
    pub set: &'a str,
    /// The `WHERE` condition. An empty string selects every row.
    pub filter: &'a str,
}

/// A table's primary key columns (as quoted identifiers) and their types.
struct Key {
    oid: u32,
    columns: Vec<String>,
    types: Vec<String>,
    rows: u64,
}

impl Key {
    async fn of(worker: &Db, table: &str) -> Result<Key, Stop> {
        let named = table.strip_prefix("ONLY ").unwrap_or(table);
        let oid: u32 = worker.number(&format!("SELECT {}::oid", relation(named))).await?;
        if oid == 0 {
            return Err(Stop::Refused(format!("table {table} does not exist")));
        }
        let sql = format!(
            "SELECT a.attname, pg_catalog.format_type(a.atttypid, a.atttypmod) FROM pg_catalog.pg_index i \
             CROSS JOIN LATERAL pg_catalog.unnest(i.indkey::int2[]) WITH ORDINALITY k(attnum, place) \
             JOIN pg_catalog.pg_attribute a ON a.attrelid = i.indrelid AND a.attnum = k.attnum \
             WHERE i.indrelid = {oid} AND i.indisprimary AND k.place <= i.indnkeyatts ORDER BY k.place"
        );
        let found = worker.rows(&sql).await?;
        if found.is_empty() {
            return Err(Stop::Refused(format!(
                "cannot update table {table} in batches: it has no primary key; run `pgctl ddl abort`, then put the statement \
                 between BEGIN and COMMIT to run it without batches"
            )));
        }
        let rows =
            format!("SELECT greatest(reltuples, 0)::bigint FROM pg_catalog.pg_class WHERE oid = {oid}");
        Ok(Key {
            oid,
            columns: found.iter().map(|row| name(field(row, 0))).collect(),
            types: found.iter().map(|row| field(row, 1).to_owned()).collect(),
            rows: worker.number(&rows).await?,
        })
    }

    fn list(&self) -> String {
        self.columns.join(", ")
    }

    fn descending(&self) -> String {
        let columns: Vec<String> = self
            .columns
            .iter()
            .map(|column| format!("{column} DESC"))
            .collect();
        columns.join(", ")
    }

    /// Returns an SQL expression for the key as a text array.
    fn as_texts(&self) -> String {
        let texts: Vec<String> = self
            .columns
            .iter()
            .map(|column| format!("{column}::text"))
            .collect();
        format!("ARRAY[{}]", texts.join(", "))
    }

    /// Converts a key stored as a text array into an SQL row expression.
    fn row(&self, array: &str) -> String {
        let array = super::sql::literal(array);
        let values: Vec<String> = self
            .types
            .iter()
            .enumerate()
            .map(|(at, ty)| format!("(({array}::text[])[{}])::{ty}", at + 1))
            .collect();
        format!("({})", values.join(", "))
    }

    /// Returns a `WHERE` condition for the keys in the range (`behind`, `up_to`].
    fn between(&self, behind: Option<&str>, up_to: &str) -> String {
        let list = self.list();
        let mut condition = format!("({list}) <= {}", self.row(up_to));
        if let Some(behind) = behind {
            condition.push_str(&format!(" AND ({list}) > {}", self.row(behind)));
        }
        condition
    }
}

/// Runs the backfill, resuming from the ledger entry if there is one.
pub(super) async fn carry(
    job: &Job,
    number: u32,
    step: &RolloutStep,
    work: Work<'_>,
    agent: &Db,
    known: Option<Entry>,
) -> Result<StepReport, Stop> {
    let worker = job.worker(step).await?;
    let key = Key::of(&worker, work.table).await?;
    let begun = Instant::now();
    let mut report = StepReport {
        epoch: job.epoch,
        ..StepReport::default()
    };
    let mut entry = match known {
        Some(entry) => entry,
        None => begin(job, number, &worker, &key, work).await?,
    };
    let first_rows = entry.rows;
    let mut confirming = job.agent().await?;
    let mut size = BATCH_FIRST;
    let mut commit_ms = 0;
    let Some(bound) = entry.bound.clone() else {
        worker.rows(&ledger::mark(job, number)).await?;
        report.note = "the table was empty".to_owned();
        return Ok(report);
    };
    loop {
        job.go_on()?;
        wait_for_relief(job, agent, key.oid, commit_ms).await?;
        let started = Instant::now();
        let batch = batch(job, number, &worker, &key, work, &entry, &bound, size);
        let (outcome, stall) = look::watched(agent, worker.pid, batch).await;
        report.stall_ms = report.stall_ms.max(stall);
        let (update_ms, trip_ms);
        match outcome? {
            Batch::Locked => {
                report.tries += 1;
                size = (size / 2).max(BATCH_SMALLEST);
                let pause = pause_ms(report.tries.min(5), rand::random_range(0..1000));
                tokio::time::sleep(Duration::from_millis(pause)).await;
                continue;
            }
            Batch::Last => break,
            Batch::Again(rows) => {
                return Err(Stop::Refused(format!(
                    "cannot update table {} in batches: the statement changes the primary key, so a later batch would update \
                     {rows} rows again; run `pgctl ddl abort`, then put the statement between BEGIN and COMMIT to run it \
                     without batches",
                    work.table
                )));
            }
            Batch::Done(after, spent) => {
                entry = after;
                (update_ms, trip_ms) = spent;
            }
        }
        report.held_ms = report.held_ms.max(milliseconds(started));
        size = next_batch(size, update_ms, trip_ms, &job.rollout.plan.limits);
        let waited = Instant::now();
        ledger::confirm(&mut confirming, job, number).await?;
        commit_ms = milliseconds(waited);
        let stall_ms = report.stall_ms;
        job.tell(|live| {
            live.doing = "backfilling";
            live.detail = format!("{size} rows per batch");
            live.stall_ms = stall_ms;
            live.rows = entry.rows;
            live.rows_total = key.rows.max(entry.rows);
            let seconds = begun.elapsed().as_secs_f64().max(0.001);
            live.rows_per_s = ((entry.rows - first_rows) as f64 / seconds) as u64;
            live.eta_s = (live.rows_total - live.rows).checked_div(live.rows_per_s);
        });
    }
    report.rows = entry.rows;
    report.took_ms = milliseconds(begun);
    Ok(report)
}

fn milliseconds(since: Instant) -> u64 {
    u64::try_from(since.elapsed().as_millis()).unwrap_or(u64::MAX)
}

/// Records the table's current maximum key in the ledger, followed by the current time. All batches use that time in
/// place of `now()`.
async fn begin(job: &Job, number: u32, worker: &Db, key: &Key, work: Work<'_>) -> Result<Entry, Stop> {
    let bound = format!(
        "SELECT {} || (pg_catalog.to_json(pg_catalog.now()) #>> '{{}}') FROM {} ORDER BY {} LIMIT 1",
        key.as_texts(),
        work.table,
        key.descending()
    );
    let sql = format!(
        "BEGIN; {}; UPDATE pgctl.rollout_steps SET bound = ({bound}) WHERE {}; COMMIT",
        ledger::begin(job, number),
        ledger::this(job, number)
    );
    worker.run(&sql).await?;
    Ok(ledger::entry(worker, job, number).await?.unwrap_or_default())
}

enum Batch {
    /// The batch committed. Holds the new ledger entry and the durations, in milliseconds, of the batch update and of
    /// the ledger update.
    Done(Entry, (u64, u64)),
    /// No rows remained, so the step is complete.
    Last,
    /// Another session holds locks on the rows.
    Locked,
    /// The batch was rolled back because it moved this many rows to keys that a later batch would update again.
    Again(u64),
}

#[expect(clippy::too_many_arguments, reason = "each is a part of the one statement")]
async fn batch(
    job: &Job,
    number: u32,
    worker: &Db,
    key: &Key,
    work: Work<'_>,
    entry: &Entry,
    bound: &str,
    size: u64,
) -> Result<Batch, Stop> {
    let attempt = async {
        // The plan replaces `now()` with `pgctl.begun`, because `now()` would differ between batches.
        let begin = format!(
            "BEGIN; SET LOCAL lock_timeout = {LOCK_TIMEOUT_MS}; \
             SELECT pg_catalog.set_config('pgctl.begun', coalesce(({}::text[])[{}], ''), true)",
            super::sql::literal(bound),
            key.columns.len() + 1
        );
        worker.rows(&begin).await?;
        let behind = entry.position.as_deref();
        let end = format!(
            "SELECT {} FROM (SELECT {list} FROM {} WHERE {} ORDER BY {list} LIMIT {size}) chunk ORDER BY {} LIMIT 1",
            key.as_texts(),
            work.table,
            key.between(behind, bound),
            key.descending(),
            list = key.list()
        );
        let Some(end) = worker.text(&end).await? else {
            worker.rows(&ledger::mark(job, number)).await?;
            worker.run("COMMIT").await?;
            return Ok((Batch::Last, String::new()));
        };
        let filter = if work.filter.is_empty() {
            String::new()
        } else {
            format!(" AND ({})", work.filter)
        };
        let update = format!(
            "WITH changed AS (UPDATE {} SET {} WHERE {}{filter} RETURNING {} AS again) \
             SELECT count(*), count(*) FILTER (WHERE again) FROM changed",
            work.table,
            work.set,
            key.between(behind, &end),
            key.between(Some(&end), bound)
        );
        let begun = Instant::now();
        let answer = worker.run(&update).await?;
        let update_ms = milliseconds(begun);
        let count = |column| {
            let row = answer.first().map(Vec::as_slice).unwrap_or_default();
            field(row, column).parse::<u64>().unwrap_or(0)
        };
        let (changed, again) = (count(0), count(1));
        if again > 0 {
            return Ok((Batch::Again(again), "ROLLBACK".to_owned()));
        }
        let kept = format!(
            "UPDATE pgctl.rollout_steps SET position = {}, rows = rows + {changed}, epoch = {} WHERE {}",
            super::sql::literal(&end),
            job.epoch,
            ledger::this(job, number)
        );
        let begun = Instant::now();
        worker.rows(&kept).await?;
        let after = Entry {
            position: Some(end),
            rows: entry.rows + changed,
            ..entry.clone()
        };
        let done = Batch::Done(after, (update_ms, milliseconds(begun)));
        Ok((done, "COMMIT".to_owned()))
    };
    match attempt.await {
        Ok((batch, commit)) => {
            if !commit.is_empty() {
                // Do not commit if the epoch has ended.
                job.still_ours()?;
                worker.run(&commit).await?;
            }
            Ok(batch)
        }
        Err::<_, agent_ports::SqlError>(error) => match trouble(error.code.as_deref()) {
            Trouble::Locked => {
                worker.rows("ROLLBACK").await?;
                Ok(Batch::Locked)
            }
            Trouble::Lost | Trouble::Refused => Err(error.into()),
        },
    }
}

/// Waits until the load is within the plan's limits.
async fn wait_for_relief(job: &Job, agent: &Db, table: u32, mut commit_ms: u64) -> Result<(), Stop> {
    loop {
        job.go_on()?;
        let pressure = pressure::look(job, agent, table, commit_ms).await?;
        let Some(why) = too_much(&pressure, &job.rollout.plan.limits) else {
            return Ok(());
        };
        job.tell(|live| {
            live.doing = "throttled";
            live.detail = why;
        });
        // A slow commit causes a single pause. Waiting for a faster commit would never end.
        tokio::time::sleep(LOOK_AGAIN.max(Duration::from_millis(commit_ms.min(5_000)))).await;
        commit_ms = 0;
    }
}
