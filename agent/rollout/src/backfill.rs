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

use super::job::{Job, StepFailure};
use super::ledger::{self, Entry};
use super::load;
use super::lock_monitor;
use super::replica_mode;
use super::sql::{Db, name};
use agent_core::cluster::{RolloutStep, StepReport};
use agent_core::rollout::{
    BatchTimeouts, INITIAL_BATCH_ROWS, SqlErrorClass, classify_sqlstate, next_batch_size, retry_delay_ms,
};
use pg_client::{Row, RowError};
use std::time::{Duration, Instant};

/// The SQLSTATE of both a statement timeout and `pg_cancel_backend`.
const QUERY_CANCELED: &str = "57014";

/// The parts of the `UPDATE` statement, as SQL fragments.
#[derive(Debug, Clone, Copy)]
pub(super) struct BackfillSpec<'a> {
    /// The table name. `ONLY t` excludes inheritance children.
    pub table: &'a str,
    pub set: &'a str,
    /// The `WHERE` condition. An empty string selects every row.
    pub filter: &'a str,
}

/// A table's primary key columns (as quoted identifiers) and their types.
struct PrimaryKey {
    /// The table's OID.
    oid: u32,
    columns: Vec<String>,
    types: Vec<String>,
    /// The schema of each column's comparison operators, if the search path lacks any of them.
    operator_schemas: Option<Vec<String>>,
    /// The planner's estimate of the table's row count.
    estimated_rows: u64,
}

/// One column of a primary key.
struct KeyColumn {
    name: String,
    type_name: String,
    /// The schema of the comparison operators that the key's index uses.
    operator_schema: String,
    is_operator_visible: bool,
}

impl KeyColumn {
    fn from_row(row: &Row) -> Result<KeyColumn, RowError> {
        Ok(KeyColumn {
            name: row.get("attname")?,
            type_name: row.get("type_name")?,
            operator_schema: row.get("operator_schema")?,
            is_operator_visible: row.get("is_operator_visible")?,
        })
    }
}

impl PrimaryKey {
    async fn load(worker: &Db, table: &str) -> Result<PrimaryKey, StepFailure> {
        let table_name = table.strip_prefix("ONLY ").unwrap_or(table);
        let missing_table = || StepFailure::Rejected(format!("table {table} does not exist"));
        let oid = worker.relation_oid(table_name).await?.ok_or_else(missing_table)?;
        let sql = format!(
            "SELECT a.attname, pg_catalog.format_type(a.atttypid, a.atttypmod) AS type_name, \
             o.oprnamespace::pg_catalog.regnamespace AS operator_schema, \
             pg_catalog.pg_operator_is_visible(o.oid) AS is_operator_visible FROM pg_catalog.pg_index i \
             CROSS JOIN LATERAL pg_catalog.unnest(i.indkey::int2[]) WITH ORDINALITY k(attnum, place) \
             JOIN pg_catalog.pg_attribute a ON a.attrelid = i.indrelid AND a.attnum = k.attnum \
             JOIN pg_catalog.pg_opclass c ON c.oid = i.indclass[k.place::int - 1] \
             JOIN pg_catalog.pg_amop m ON (amopfamily, amoplefttype, amoprighttype, amopstrategy) = (opcfamily, opcintype, opcintype, 1) \
             JOIN pg_catalog.pg_operator o ON o.oid = m.amopopr \
             WHERE i.indrelid = {oid} AND i.indisprimary AND k.place <= i.indnkeyatts ORDER BY k.place"
        );
        let key_columns = worker.rows(&sql).await?.read(KeyColumn::from_row)?;
        if key_columns.is_empty() {
            return Err(StepFailure::Rejected(format!(
                "cannot update table {table} in batches: it has no primary key; run `pgctl ddl abort`, then put the statement \
                 between BEGIN and COMMIT to run it without batches"
            )));
        }
        let rows =
            format!("SELECT greatest(reltuples, 0)::bigint FROM pg_catalog.pg_class WHERE oid = {oid}");
        let estimated_rows = worker.optional_value::<u64>(&rows).await?;
        Ok(PrimaryKey {
            oid,
            columns: key_columns.iter().map(|column| name(&column.name)).collect(),
            types: key_columns
                .iter()
                .map(|column| column.type_name.clone())
                .collect(),
            operator_schemas: (key_columns.iter().any(|column| !column.is_operator_visible)).then(|| {
                key_columns
                    .iter()
                    .map(|column| column.operator_schema.clone())
                    .collect()
            }),
            estimated_rows: estimated_rows.ok_or_else(missing_table)?,
        })
    }

    fn column_list(&self) -> String {
        self.columns.join(", ")
    }

    fn descending_order_sql(&self) -> String {
        let columns: Vec<String> = self
            .columns
            .iter()
            .map(|column| format!("{column} DESC"))
            .collect();
        columns.join(", ")
    }

    /// Returns an SQL expression for the key as a text array.
    fn text_array_sql(&self) -> String {
        let texts: Vec<String> = self
            .columns
            .iter()
            .map(|column| format!("{column}::text"))
            .collect();
        format!("ARRAY[{}]", texts.join(", "))
    }

    /// Compares the key with one that is stored as a text array, in the order of the index. `sign` is `<` or `>`, and
    /// `last` is the operator for the last column.
    fn comparison(&self, sign: &str, last: &str, array: &str) -> String {
        let array = super::sql::literal(array);
        let value = |(at, ty): (usize, &String)| format!("(({array}::text[])[{}])::{ty}", at + 1);
        let values = Vec::from_iter(self.types.iter().enumerate().map(value));
        let Some(schemas) = &self.operator_schemas else {
            return format!("({}) {last} ({})", self.column_list(), values.join(", "));
        };
        // Without its schema, an operator would be missing, or that of another type with another order. A row
        // comparison can name only one schema.
        let columns = self.columns.iter().zip(schemas).zip(&values).rev();
        columns.fold(String::new(), |rest, ((column, schema), value)| {
            let test = |operator: &str| format!("{column} OPERATOR({schema}.{operator}) {value}");
            match rest.is_empty() {
                true => test(last),
                false => format!("{} AND ({} OR {rest})", test(&format!("{sign}=")), test(sign)),
            }
        })
    }

    /// Returns a `WHERE` condition for the keys in the range (`after_key`, `up_to`].
    fn range_condition(&self, after_key: Option<&str>, up_to: &str) -> String {
        let after = after_key.map(|key| format!(" AND {}", self.comparison(">", ">", key)));
        self.comparison("<", "<=", up_to) + &after.unwrap_or_default()
    }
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
    let mut report = job.new_report();
    let mut entry = match ledger_entry {
        Some(entry) => entry,
        None => begin(job, number, &worker, &key, spec).await?,
    };
    let rows_at_start = entry.rows;
    let mut confirm_session = job.agent_session().await?;
    let mut batch_rows = INITIAL_BATCH_ROWS;
    // How long the previous batch waited for the synchronous standbys. A long wait throttles the next batch.
    let mut commit_ms = 0;
    let Some(bound) = entry.bound.clone() else {
        worker.rows(&ledger::mark_complete_sql(job, number)).await?;
        report.note = "the table was empty".to_owned();
        return Ok(report);
    };
    if replica_mode::is_requested(step) {
        replica_mode::allow(job, &worker).await?;
    }
    loop {
        job.ensure_running()?;
        load::wait_until_low(job, agent, key.oid, commit_ms).await?;
        let started = Instant::now();
        let batch = run_batch(job, number, &worker, &key, spec, &entry, &bound, batch_rows);
        // Run the batch, and measure the longest time for which it blocks another session.
        let (outcome, stall) = lock_monitor::measure_stall(agent, worker.pid, batch).await;
        report.stall_ms = report.stall_ms.max(stall);
        // Only a committed batch sets these and gets past the `match`.
        let (update_ms, ledger_update_ms);
        match outcome? {
            BatchOutcome::TimedOut => {
                // Shrinking the batch isolates a locked row. Pause only once that row is the whole batch.
                report.tries += 1;
                if batch_rows == 1 {
                    job.update_status(|status| {
                        status.activity = "throttled";
                        status.detail = "another session has locked the next row or the table".to_owned();
                    });
                    let pause = retry_delay_ms(report.tries.min(5), rand::random_range(0..1000));
                    tokio::time::sleep(Duration::from_millis(pause)).await;
                }
                batch_rows = batch_rows.div_ceil(4);
                continue;
            }
            BatchOutcome::Finished => break,
            BatchOutcome::KeyChanged(rows) => {
                return Err(StepFailure::Rejected(format!(
                    "cannot update table {} in batches: the statement changes the primary key, so a later batch would update \
                     {rows} rows again; run `pgctl ddl abort`, then put the statement between BEGIN and COMMIT to run it \
                     without batches",
                    spec.table
                )));
            }
            BatchOutcome::Done(new_entry, durations_ms) => {
                entry = new_entry;
                (update_ms, ledger_update_ms) = durations_ms;
            }
        }
        // Record how long the batch held its locks, and size the next batch for the plan's target duration.
        report.held_ms = report.held_ms.max(elapsed_ms(started));
        batch_rows = next_batch_size(batch_rows, update_ms, ledger_update_ms, &job.rollout.plan.limits);
        // The batch committed only locally. Now wait for the synchronous standbys, without holding its row locks.
        let confirm_started = Instant::now();
        ledger::confirm(&mut confirm_session, job, number).await?;
        commit_ms = elapsed_ms(confirm_started);
        // Publish the progress, the rate since this backfill started or resumed, and the remaining time.
        let stall_ms = report.stall_ms;
        job.update_status(|status| {
            status.activity = "backfilling";
            status.detail = format!("{batch_rows} rows per batch");
            status.stall_ms = stall_ms;
            status.rows = entry.rows;
            status.rows_total = key.estimated_rows.max(entry.rows);
            let seconds = backfill_started.elapsed().as_secs_f64().max(0.001);
            status.rows_per_s = ((entry.rows - rows_at_start) as f64 / seconds) as u64;
            status.eta_s = (status.rows_total - status.rows).checked_div(status.rows_per_s);
        });
    }
    if replica_mode::is_requested(step) {
        replica_mode::disallow(agent).await?;
    }
    report.rows = entry.rows;
    report.took_ms = elapsed_ms(backfill_started);
    Ok(report)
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
        bound
            .as_deref()
            .map_or_else(|| "NULL".to_owned(), super::sql::literal),
        ledger::row_condition(job, number)
    );
    worker.run(&sql).await?;
    ledger::entry(worker, job, number)
        .await?
        .ok_or_else(ledger::missing_row)
}

/// Runs a query with output formats that lose nothing and that any session reads alike, then restores the user's.
fn exactly(query: &str) -> String {
    let formats = pg_client::settings::set_local(&[pg_client::settings::Group::Output]);
    format!("SAVEPOINT pgctl_key; {formats}{query}; ROLLBACK TO pgctl_key; RELEASE pgctl_key")
}

enum BatchOutcome {
    /// The batch committed. Holds the new ledger entry and the durations, in milliseconds, of the batch update and of
    /// the ledger update.
    Done(Entry, (u64, u64)),
    /// No rows remained, so the step is complete.
    Finished,
    /// The batch was rolled back because it exceeded one of its [`BatchTimeouts`] or deadlocked.
    TimedOut,
    /// The batch was rolled back because it moved this many rows to keys that a later batch would update again.
    KeyChanged(u64),
}

/// Updates the next `size` rows after the position in `entry`, and saves the new position in the same transaction.
#[expect(clippy::too_many_arguments, reason = "each is a part of the one statement")]
async fn run_batch(
    job: &Job,
    number: u32,
    worker: &Db,
    key: &PrimaryKey,
    spec: BackfillSpec<'_>,
    entry: &Entry,
    bound: &str,
    size: u64,
) -> Result<BatchOutcome, StepFailure> {
    let timeouts = BatchTimeouts::for_batch(size, &job.rollout.plan.limits);
    let as_replica = replica_mode::is_requested(job.step(number)?);
    let batch_started = Instant::now();
    // This yields the outcome and the statement that ends the transaction, which is empty if it has already ended.
    let attempt = async {
        // The plan replaces `now()` with the setting `pgctl.begun`, because `now()` would differ between batches. Set
        // it to the backfill's start time, which follows the key columns in `bound`.
        let begin = format!(
            "BEGIN; SET LOCAL lock_timeout = {}; \
             SELECT pg_catalog.set_config('pgctl.begun', coalesce(({}::text[])[{}], ''), true)",
            timeouts.lock_ms,
            super::sql::literal(bound),
            key.columns.len() + 1
        );
        worker.rows(&begin).await?;
        let after_key = entry.position.as_deref();
        // Find the last key of this batch.
        let end = format!(
            "SELECT {} FROM (SELECT {list} FROM {} WHERE {} ORDER BY {list} LIMIT {size}) chunk ORDER BY {} LIMIT 1",
            key.text_array_sql(),
            spec.table,
            key.range_condition(after_key, bound),
            key.descending_order_sql(),
            list = key.column_list()
        );
        let Some(end) = worker.optional_value::<String>(&exactly(&end)).await? else {
            worker.rows(&ledger::mark_complete_sql(job, number)).await?;
            worker.run("COMMIT").await?;
            return Ok((BatchOutcome::Finished, String::new()));
        };
        let filter = if spec.filter.is_empty() {
            String::new()
        } else {
            format!(" AND ({})", spec.filter)
        };
        // Update the batch, and count the rows whose new key lies in a later batch.
        let update = format!(
            "WITH changed AS (UPDATE {} SET {} WHERE {}{filter} RETURNING {} AS again) \
             SELECT count(*) AS changed_rows, count(*) FILTER (WHERE again) AS moved_rows FROM changed",
            spec.table,
            spec.set,
            key.range_condition(after_key, &end),
            key.range_condition(Some(&end), bound)
        );
        if as_replica {
            replica_mode::set(worker, true).await?;
        }
        if let Some(ms) = timeouts.statement_ms {
            worker
                .rows(&format!("SET LOCAL statement_timeout = {ms}"))
                .await?;
        }
        let started = Instant::now();
        let answer = worker.run(&update).await?.one()?;
        let update_ms = elapsed_ms(started);
        if as_replica {
            replica_mode::set(worker, false).await?;
        }
        let changed: u64 = answer.get("changed_rows")?;
        let moved_rows: u64 = answer.get("moved_rows")?;
        if moved_rows > 0 {
            return Ok((BatchOutcome::KeyChanged(moved_rows), "ROLLBACK".to_owned()));
        }
        let save_position = format!(
            "SET LOCAL statement_timeout = 0; \
             UPDATE pgctl.rollout_steps SET position = {}, rows = rows + {changed}, epoch = {} WHERE {}",
            super::sql::literal(&end),
            job.epoch,
            ledger::row_condition(job, number)
        );
        let started = Instant::now();
        worker.rows(&save_position).await?;
        let after = Entry {
            position: Some(end),
            rows: entry.rows + changed,
            ..entry.clone()
        };
        let done = BatchOutcome::Done(after, (update_ms, elapsed_ms(started)));
        Ok((done, "COMMIT".to_owned()))
    };
    match attempt.await {
        Ok((outcome, closing_sql)) => {
            if !closing_sql.is_empty() {
                // Do not commit if this node is no longer the primary of the same epoch.
                job.ensure_still_primary()?;
                worker.run(&closing_sql).await?;
            }
            Ok(outcome)
        }
        Err::<_, agent_ports::SqlError>(error) => {
            let code = error.code.as_deref();
            let is_overdue = timeouts
                .statement_ms
                .is_some_and(|ms| elapsed_ms(batch_started) >= ms);
            if classify_sqlstate(code) == SqlErrorClass::LockUnavailable
                || (code == Some(QUERY_CANCELED) && is_overdue)
            {
                worker.rows("ROLLBACK").await?;
                return Ok(BatchOutcome::TimedOut);
            }
            Err(error.into())
        }
    }
}
