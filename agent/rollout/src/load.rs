//! Measures the load on the cluster during a *backfill*, the step of a schema change that updates a table in batches.
//! The backfill takes a sample before each batch, and pauses while it exceeds the plan's limits.

use super::job::{Job, StepFailure};
use super::sql::{Db, field};
use agent_core::rollout::ServerLoad;

/// Samples the standbys, logical slots, archive queue, disk and the table with OID `table`. Standby lag is measured by
/// replay position, because that affects queries on the standby. `commit_ms` is how long the previous batch waited for
/// the synchronous standbys, and is passed through.
pub(super) async fn measure(
    job: &Job,
    agent: &Db,
    table: u32,
    commit_ms: u64,
) -> Result<ServerLoad, StepFailure> {
    // The columns are the standby lag in bytes and in milliseconds, the lag of logical slots, the sessions that wait
    // for a lock on the table, whether autovacuum is working on it, and its live and dead rows. Rows count only where
    // autovacuum is enabled.
    let sql = format!(
        "SELECT \
         coalesce((SELECT max(pg_wal_lsn_diff(pg_current_wal_flush_lsn(), replay_lsn)) FROM pg_stat_replication \
           WHERE state = 'streaming'), 0)::bigint, \
         coalesce((SELECT max(extract(epoch FROM replay_lag) * 1000) FROM pg_stat_replication WHERE state = 'streaming'), 0)::bigint, \
         coalesce((SELECT max(pg_wal_lsn_diff(pg_current_wal_flush_lsn(), confirmed_flush_lsn)) FROM pg_replication_slots \
           WHERE slot_type = 'logical' AND active), 0)::bigint, \
         (SELECT count(*) FROM pg_locks WHERE relation = {table} AND NOT granted), \
         EXISTS (SELECT FROM pg_locks l JOIN pg_stat_activity a ON a.pid = l.pid WHERE l.relation = {table} \
           AND a.backend_type = 'autovacuum worker'), \
         t.live, t.dead FROM (SELECT coalesce(sum(s.n_live_tup), 0)::bigint AS live, coalesce(sum(s.n_dead_tup), 0)::bigint AS dead \
           FROM pg_stat_all_tables s JOIN pg_class c ON c.oid = s.relid \
           WHERE (s.relid = {table} OR s.relid IN (SELECT relid FROM pg_partition_tree({table}))) \
           AND current_setting('autovacuum')::boolean \
           AND NOT coalesce('autovacuum_enabled=false' = ANY (c.reloptions), false)) t"
    );
    let rows = agent.rows(&sql).await?;
    let row = rows.first().cloned().unwrap_or_default();
    let number = |column: usize| {
        field(&row, column)
            .parse::<i64>()
            .unwrap_or(0)
            .max(0)
            .unsigned_abs()
    };
    let disk_space = job.server.disk_space();
    Ok(ServerLoad {
        lag_bytes: number(0),
        lag_ms: number(1),
        slot_lag_bytes: number(2),
        archive_queue: job.server.archive_queue(),
        lock_waiters: number(3),
        commit_ms,
        vacuum: field(&row, 4) == "t",
        live_rows: number(5),
        dead_rows: number(6),
        free_bytes: disk_space.map(|(free, _)| free),
        volume_bytes: disk_space.map_or(0, |(_, size)| size),
    })
}
