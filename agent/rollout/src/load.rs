//! Throttles a *backfill*, the step of a schema change that updates a table in batches. Before each batch, it waits
//! until the load on the cluster is within the plan's limits, and vacuums the table if necessary.

use super::job::{Job, StepFailure};
use super::sql::{Db, literal};
use agent_core::rollout::{ServerLoad, needs_vacuum, throttle_reason};
use std::time::{Duration, Instant};

const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The longest pause after a `VACUUM` that could not remove enough rows.
const MAX_VACUUM_PAUSE: Duration = Duration::from_secs(60);

/// Waits until the next batch may update the table with OID `table`. `commit_ms` is how long the previous batch waited
/// for the synchronous standbys.
pub(super) async fn wait_until_low(
    job: &Job,
    agent: &Db,
    table: u32,
    mut commit_ms: u64,
) -> Result<(), StepFailure> {
    let report = |detail: String| {
        job.update_status(|status| {
            status.activity = "throttled";
            status.detail = detail;
        });
    };
    let mut next_vacuum = Instant::now();
    let mut vacuum_pause = Duration::from_secs(1);
    loop {
        job.ensure_running()?;
        let load = measure(job, agent, table, commit_ms).await?;
        if let Some(reason) = throttle_reason(&load, &job.rollout.plan.limits) {
            report(reason);
        } else if !needs_vacuum(&load) {
            return Ok(());
        } else if Instant::now() >= next_vacuum {
            report(format!("vacuuming {} dead rows", load.dead_rows));
            vacuum(job, agent, table).await?;
            next_vacuum = Instant::now() + vacuum_pause;
            vacuum_pause = (vacuum_pause * 2).min(MAX_VACUUM_PAUSE);
            continue;
        } else {
            report(format!(
                "the table has {} dead rows and {} live rows: autovacuum is still removing them, or an old \
                 transaction or replication slot retains them",
                load.dead_rows, load.live_rows
            ));
        }
        // A slow commit causes a single pause of the same length, at most 5 s. Waiting for a faster commit would never
        // end.
        tokio::time::sleep(POLL_INTERVAL.max(Duration::from_millis(commit_ms.min(5_000)))).await;
        commit_ms = 0;
    }
}

/// Vacuums the table as autovacuum would: at the same pace, and only until it blocks another session. Does not
/// truncate the table, which would need an exclusive lock.
async fn vacuum(job: &Job, agent: &Db, table: u32) -> Result<(), StepFailure> {
    let session = job.agent_session().await?;
    // The application name lets the next attempt terminate this session if the agent crashes.
    let settings = "SET application_name = 'pgctl-rollout'; SET statement_timeout = 0; \
         SELECT set_config(replace(name, 'autovacuum_', ''), setting, false) FROM pg_settings \
         WHERE name IN ('autovacuum_vacuum_cost_delay', 'autovacuum_vacuum_cost_limit') AND setting <> '-1'";
    session.rows(settings).await?;
    let statement = format!(
        "SELECT 'VACUUM (TRUNCATE false, SKIP_LOCKED) ' || string_agg(relid::regclass::text, ', ') FROM {}",
        statistics_sql(table)
    );
    let Some(statement) = session.optional_value::<String>(&statement).await? else {
        return Ok(());
    };
    let blocks_others = format!(
        "SELECT EXISTS (SELECT FROM pg_locks WHERE NOT granted AND {} = ANY (pg_blocking_pids(pid)))",
        session.pid
    );
    let mut running = std::pin::pin!(session.run(&statement));
    loop {
        if let Ok(result) = tokio::time::timeout(POLL_INTERVAL, &mut running).await {
            return Ok(result.map(drop)?);
        }
        if job.ensure_running().is_err() || agent.value::<bool>(&blocks_others).await? {
            agent
                .rows(&format!("SELECT pg_terminate_backend({})", session.pid))
                .await?;
            return Ok(());
        }
    }
}

/// Returns a `FROM` item with the statistics of the table or its partitions. It omits tables for which autovacuum is
/// disabled, because their administrator decides when to vacuum them.
fn statistics_sql(table: u32) -> String {
    format!(
        "(SELECT c.oid AS relid, pg_stat_get_live_tuples(c.oid) AS live, pg_stat_get_dead_tuples(c.oid) AS dead \
          FROM pg_class c WHERE c.oid = ANY ({table}::oid || ARRAY(SELECT relid::oid FROM pg_partition_tree({table}::oid))) \
          AND c.relkind = 'r' AND current_setting('autovacuum')::boolean \
          AND coalesce((SELECT option_value::boolean FROM pg_options_to_table(c.reloptions) \
                        WHERE option_name = 'autovacuum_enabled'), true)) statistics"
    )
}

/// Samples the standbys, logical slots, archive queue, disk and table. Standby lag is measured by replay position,
/// because that affects queries on the standby. Delayed standbys lag on purpose and are not counted.
async fn measure(job: &Job, agent: &Db, table: u32, commit_ms: u64) -> Result<ServerLoad, StepFailure> {
    let state = job.service.consensus.state();
    let delayed = state.members.keys().filter(|node| state.delay_ms(**node) > 0);
    let delayed_slots: Vec<String> = delayed.map(|node| literal(&state.slot_name(*node))).collect();
    let sql = format!(
        "SELECT standbys.bytes AS lag_bytes, standbys.ms AS lag_ms, \
           coalesce((SELECT max(pg_wal_lsn_diff(pg_current_wal_flush_lsn(), confirmed_flush_lsn)) \
             FROM pg_replication_slots WHERE slot_type = 'logical' AND active), 0)::bigint AS slot_lag_bytes, \
           (SELECT count(*) FROM pg_locks WHERE locktype = 'relation' AND relation = {table} AND NOT granted) \
             AS lock_waiters, \
           tables.live AS live_rows, tables.dead AS dead_rows \
         FROM (SELECT coalesce(max(pg_wal_lsn_diff(pg_current_wal_flush_lsn(), replay_lsn)), 0)::bigint AS bytes, \
             coalesce(max(extract(epoch FROM replay_lag) * 1000), 0)::bigint AS ms \
           FROM pg_stat_replication WHERE state = 'streaming' AND NOT EXISTS (SELECT FROM pg_replication_slots \
             WHERE active_pid = pid AND (slot_type = 'logical' OR slot_name = ANY (ARRAY[{}]::name[])))) standbys, \
           (SELECT coalesce(sum(live), 0)::bigint AS live, coalesce(sum(dead), 0)::bigint AS dead FROM {}) tables",
        delayed_slots.join(", "),
        statistics_sql(table)
    );
    let row = agent.rows(&sql).await?.one()?;
    // A lag is negative if a standby's report is newer than the primary's position in the same query.
    let number = |column: &str| match row.get::<i64>(column) {
        Ok(value) => Ok(value.max(0).unsigned_abs()),
        Err(error) => Err(StepFailure::Indeterminate(format!(
            "cannot measure the server's load: {error}"
        ))),
    };
    let disk_space = job.server.disk_space();
    Ok(ServerLoad {
        lag_bytes: number("lag_bytes")?,
        lag_ms: number("lag_ms")?,
        slot_lag_bytes: number("slot_lag_bytes")?,
        archive_queue: job.server.archive_queue(),
        lock_waiters: number("lock_waiters")?,
        commit_ms,
        live_rows: number("live_rows")?,
        dead_rows: number("dead_rows")?,
        free_bytes: disk_space.map(|(free, _)| free),
        volume_bytes: disk_space.map_or(0, |(_, size)| size),
    })
}
