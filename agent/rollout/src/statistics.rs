//! Runs `ANALYZE` after a step of a schema change, if the step has discarded a column's planner statistics or created
//! an expression index, which has none yet. Autovacuum would wait until a tenth of the rows has changed, and never
//! analyzes a partitioned table.
//!
//! `agent` is the agent's superuser session.

use super::sql::Db;
use agent_ports::SqlError;

/// Lists the relations on which the calling session has a lock that excludes writers.
pub(super) const LOCKED_RELATIONS: &str = "SELECT relation FROM pg_catalog.pg_locks WHERE relation IS NOT NULL \
    AND pid = pg_catalog.pg_backend_pid() AND mode IN ('AccessExclusiveLock', 'ShareLock')";

/// The columns that had statistics before the step, as the rows `(table OID, attribute number)` of a `VALUES` list.
/// `None` if there were none.
pub(super) struct Analyzed(Option<String>);

impl Analyzed {
    /// Call this before the step commits. `relations` are OIDs.
    pub(super) async fn read(agent: &Db, relations: &[u32]) -> Result<Analyzed, SqlError> {
        if relations.is_empty() {
            return Ok(Analyzed(None));
        }
        let relations = Vec::from_iter(relations.iter().map(u32::to_string)).join(",");
        let sql = format!(
            "SELECT string_agg(format('(%s::oid, %s)', starelid, staattnum), ',') FROM pg_statistic WHERE starelid IN ({relations})"
        );
        Ok(Analyzed(agent.optional_value::<String>(&sql).await?))
    }

    /// Analyzes the tables that now lack statistics. The step has taken effect, so a failure is only logged.
    pub(super) async fn rebuild(self, agent: &Db) {
        let Some(columns) = self.0 else { return };
        // A table is `stale` if a column has lost its statistics, or an expression index has none. Analyzing a
        // partitioned table covers its partitions, so those are omitted.
        let sql = format!(
            "WITH had (rel, num) AS (VALUES {columns}), stale AS ( \
               SELECT rel FROM had JOIN pg_attribute ON attrelid = rel AND attnum = num AND NOT attisdropped \
               WHERE NOT EXISTS (SELECT FROM pg_statistic WHERE starelid = rel AND staattnum = num) \
               UNION SELECT indrelid FROM pg_index WHERE indrelid IN (SELECT rel FROM had) AND indexprs IS NOT NULL AND indisvalid \
               AND NOT EXISTS (SELECT FROM pg_statistic WHERE starelid = indexrelid)) \
             SELECT rel::regclass FROM stale JOIN pg_class c ON c.oid = rel WHERE relkind IN ('r', 'p', 'm') AND NOT EXISTS ( \
               SELECT FROM pg_partition_ancestors(rel) a WHERE a.relid <> rel AND a.relid IN (SELECT rel FROM stale))"
        );
        if let Err(error) = analyze_tables(agent, &sql).await {
            tracing::warn!(
                error = error.message,
                "could not rebuild the statistics of a changed table; run ANALYZE"
            );
            let _ = agent.rows("ROLLBACK").await;
        }
    }
}

/// Analyzes each table that the query `tables_sql` returns.
async fn analyze_tables(agent: &Db, tables_sql: &str) -> Result<(), SqlError> {
    let timeouts = "SET LOCAL statement_timeout = 0; SET LOCAL lock_timeout = '30s'";
    for table in agent.values::<String>(tables_sql).await? {
        agent
            .run(&format!("BEGIN; {timeouts}; ANALYZE {table}; COMMIT"))
            .await?;
    }
    Ok(())
}
