//! The *janitor* finds and repairs leftovers of earlier schema changes: interrupted index builds, pending partition
//! detachments and constraints that were never validated.
//!
//! Each `Leftover` has the SQL statement that repairs it, which is empty if an operator must decide. `agent` is the
//! agent's superuser session, and `worker` is the session that runs the repairs.

use super::lock_monitor;
use super::sql::Db;
use agent_core::rollout::{SqlErrorClass, classify_sqlstate, lock_timeout_ms, retry_delay_ms};
use agent_ports::SqlError;
use pg_client::{Row, RowError};
use proto::rollout::Leftover;
use std::time::Duration;

/// Maximum number of attempts to acquire a repair's locks.
const MAX_LOCK_ATTEMPTS: u32 = 8;
/// The lock timeout of a repair that blocks no query. Such a repair may run for any time, but counts as stalled if it
/// waits this long for one lock or transaction.
const STALL_MS: u64 = 300_000;
const LOCK_NOT_AVAILABLE: &str = "55P03";

const USER_SCHEMAS: &str = "n.nspname !~ '^pg_' AND n.nspname NOT IN ('information_schema', 'pgctl')";

/// Lists the leftovers in the session's database, without changing anything.
pub(super) async fn find_leftovers(agent: &Db) -> Result<Vec<Leftover>, SqlError> {
    let mut found = invalid_indexes(agent).await?;
    found.extend(incomplete_partitioned_indexes(agent).await?);
    found.extend(unvalidated_constraints(agent).await?);
    found.extend(pending_detaches(agent).await?);
    let is_needed_sql = needed_table_condition(agent).await?;
    found.extend(suspect_triggers(agent, is_needed_sql).await?);
    found.extend(shadow_columns(agent, is_needed_sql).await?);
    Ok(found)
}

/// Finds invalid indexes, except those that are still being built.
async fn invalid_indexes(agent: &Db) -> Result<Vec<Leftover>, SqlError> {
    let building = "EXISTS (SELECT FROM pg_stat_progress_create_index p \
                    WHERE p.index_relid = i.indexrelid OR p.relid = i.indrelid)";
    // An index on a TOAST table is reported under the table that owns it.
    let sql = format!(
        "SELECT format('%I.%I', n.nspname, c.relname) AS index_name, \
         coalesce(t.oid, i.indrelid)::regclass AS table_name, c.relname ~ '_cc(new|old)[0-9]*$' AS is_from_reindex, \
         pg_size_pretty(pg_relation_size(i.indexrelid)) AS index_size, \
         EXISTS (SELECT FROM pg_constraint k WHERE k.conindid = i.indexrelid) AS has_constraint \
         FROM pg_index i JOIN pg_class c ON c.oid = i.indexrelid JOIN pg_namespace n ON n.oid = c.relnamespace \
         LEFT JOIN pg_class t ON t.reltoastrelid = i.indrelid \
         WHERE NOT i.indisvalid AND c.relkind = 'i' AND ({USER_SCHEMAS} OR n.nspname = 'pg_toast') \
         AND NOT {building} ORDER BY 1"
    );
    let found = agent.rows(&sql).await?.read(invalid_index)?;
    Ok(found.into_iter().flatten().collect())
}

/// Returns `None` for an index that was dropped while the query ran, and therefore has no size.
fn invalid_index(row: &Row) -> Result<Option<Leftover>, RowError> {
    let Some(size) = row.get::<Option<String>>("index_size")? else {
        return Ok(None);
    };
    let index: String = row.get("index_name")?;
    let table: String = row.get("table_name")?;
    // An index that `REINDEX` left behind is dropped. A user may still want an invalid index that they created, so it
    // is rebuilt. An index that a constraint uses is left to the operator.
    let (kind, command) = match row.get::<bool>("is_from_reindex")? {
        true => ("leftover-index", "DROP"),
        false => ("invalid-index", "REINDEX"),
    };
    let repair = match row.get::<bool>("has_constraint")? {
        true => String::new(),
        false => format!("{command} INDEX CONCURRENTLY {index}"),
    };
    Ok(Some(Leftover {
        kind: kind.to_owned(),
        object: index,
        detail: format!("on {table}, {size}: maintained on every write but not used by queries"),
        repair,
        ..Leftover::default()
    }))
}

/// Finds indexes on partitioned tables that lack a valid index for some partitions.
async fn incomplete_partitioned_indexes(agent: &Db) -> Result<Vec<Leftover>, SqlError> {
    let sql = format!(
        "SELECT format('%I.%I', n.nspname, c.relname) AS index_name, i.indrelid::regclass AS table_name, \
         (SELECT string_agg(p.inhrelid::regclass::text, ', ' ORDER BY p.inhrelid::regclass::text) \
         FROM pg_inherits p WHERE p.inhparent = i.indrelid AND NOT EXISTS \
         (SELECT FROM pg_inherits a JOIN pg_index x ON x.indexrelid = a.inhrelid \
         WHERE a.inhparent = i.indexrelid AND x.indrelid = p.inhrelid AND x.indisvalid)) AS missing_partitions \
         FROM pg_index i JOIN pg_class c ON c.oid = i.indexrelid JOIN pg_namespace n ON n.oid = c.relnamespace \
         WHERE NOT i.indisvalid AND c.relkind = 'I' AND {USER_SCHEMAS} ORDER BY 1"
    );
    Ok(agent.rows(&sql).await?.read(incomplete_partitioned_index)?)
}

fn incomplete_partitioned_index(row: &Row) -> Result<Leftover, RowError> {
    let index: String = row.get("index_name")?;
    let table: String = row.get("table_name")?;
    let detail = match row.get::<Option<String>>("missing_partitions")? {
        None => format!(
            "on {table}: every partition has its index; attach one of them again to make the parent index valid"
        ),
        Some(partitions) => format!(
            "on {table}: no valid index is attached for {partitions}; build one CONCURRENTLY, then run ALTER INDEX \
             {index} ATTACH PARTITION"
        ),
    };
    Ok(Leftover {
        kind: "invalid-index".to_owned(),
        object: index,
        detail,
        ..Leftover::default()
    })
}

/// Finds the constraints of tables and domains that were never validated.
async fn unvalidated_constraints(agent: &Db) -> Result<Vec<Leftover>, SqlError> {
    let sql = format!(
        "SELECT CASE WHEN k.conrelid <> 0 THEN k.conrelid::regclass::text \
         ELSE k.contypid::regtype::text END AS owner_name, quote_ident(k.conname) AS constraint_name, \
         pg_get_constraintdef(k.oid) AS constraint_definition, k.conrelid <> 0 AS is_on_table \
         FROM pg_constraint k JOIN pg_namespace n ON n.oid = k.connamespace \
         WHERE NOT k.convalidated AND k.conparentid = 0 AND {USER_SCHEMAS} ORDER BY 1, 2"
    );
    let found = agent.rows(&sql).await?.read(unvalidated_constraint)?;
    Ok(found.into_iter().flatten().collect())
}

/// Returns `None` for a constraint that is `NOT ENFORCED`, or that was dropped while the query ran.
fn unvalidated_constraint(row: &Row) -> Result<Option<Leftover>, RowError> {
    let definition: Option<String> = row.get("constraint_definition")?;
    let Some(definition) = definition.filter(|definition| !definition.contains("NOT ENFORCED")) else {
        return Ok(None);
    };
    let owner: String = row.get("owner_name")?;
    let name: String = row.get("constraint_name")?;
    let owner_kind = if row.get::<bool>("is_on_table")? {
        "TABLE"
    } else {
        "DOMAIN"
    };
    Ok(Some(Leftover {
        kind: "not-validated".to_owned(),
        object: format!("{name} on {owner}"),
        detail: format!("new rows are checked, but existing rows were never validated: {definition}"),
        repair: format!("ALTER {owner_kind} {owner} VALIDATE CONSTRAINT {name}"),
        ..Leftover::default()
    }))
}

/// Finds partitions whose `DETACH PARTITION CONCURRENTLY` has not finished. That command exists since PostgreSQL 14.
async fn pending_detaches(agent: &Db) -> Result<Vec<Leftover>, SqlError> {
    let has_detach_pending = "SELECT current_setting('server_version_num')::int >= 140000";
    if !agent.value::<bool>(has_detach_pending).await? {
        return Ok(Vec::new());
    }
    let sql = "SELECT inhparent::regclass::text AS parent_name, inhrelid::regclass::text AS child_name \
               FROM pg_inherits WHERE inhdetachpending ORDER BY 1, 2";
    Ok(agent.rows(sql).await?.read(pending_detach)?)
}

fn pending_detach(row: &Row) -> Result<Leftover, RowError> {
    let parent: String = row.get("parent_name")?;
    let child: String = row.get("child_name")?;
    Ok(Leftover {
        kind: "pending-detach".to_owned(),
        detail: format!(
            "detach from {parent} is pending: whether a query sees the partition depends on when it started"
        ),
        repair: format!("ALTER TABLE {parent} DETACH PARTITION {child} FINALIZE"),
        object: child,
        ..Leftover::default()
    })
}

/// Returns the condition that an unfinished expand-and-contract migration changes table `c` in schema `n`. Such a
/// migration keeps the old and the new form of the table in use, so its triggers and columns are not leftovers.
async fn needed_table_condition(agent: &Db) -> Result<&'static str, SqlError> {
    let has_versions_table = "SELECT to_regclass('pgctl.versions') IS NOT NULL";
    Ok(if agent.value::<bool>(has_versions_table).await? {
        "EXISTS (SELECT FROM pgctl.versions v CROSS JOIN LATERAL jsonb_array_elements(v.expansion->'tables') e \
         WHERE v.state <> 'contracted' AND e->>'schema' = n.nspname AND e->>'name' = c.relname)"
    } else {
        "false"
    })
}

/// Finds disabled triggers, and those whose names suggest a schema migration tool. Only an operator can decide whether
/// they are still needed.
async fn suspect_triggers(agent: &Db, is_needed_sql: &str) -> Result<Vec<Leftover>, SqlError> {
    let sql = format!(
        "SELECT quote_ident(t.tgname) AS trigger_name, t.tgrelid::regclass::text AS table_name, \
         t.tgenabled = 'D' AS is_disabled, p.proname FROM pg_trigger t JOIN pg_class c ON c.oid = t.tgrelid \
         JOIN pg_namespace n ON n.oid = c.relnamespace JOIN pg_proc p ON p.oid = t.tgfoid \
         WHERE NOT t.tgisinternal AND {USER_SCHEMAS} AND (t.tgenabled = 'D' OR NOT {is_needed_sql} \
         AND t.tgname ~ '^(_?pgroll_|[!~]?pgctl_|repack_|pg_osc_|reshape_)') \
         ORDER BY 2, 1"
    );
    Ok(agent.rows(&sql).await?.read(suspect_trigger)?)
}

fn suspect_trigger(row: &Row) -> Result<Leftover, RowError> {
    let trigger: String = row.get("trigger_name")?;
    let table: String = row.get("table_name")?;
    let function: String = row.get("proname")?;
    let (kind, detail) = match row.get::<bool>("is_disabled")? {
        true => (
            "disabled-trigger",
            "the trigger is disabled and no longer maintains or checks data".to_owned(),
        ),
        false => (
            "orphaned-trigger",
            format!("the name suggests a schema migration tool; the trigger calls {function}"),
        ),
    };
    Ok(Leftover {
        kind: kind.to_owned(),
        object: format!("{trigger} on {table}"),
        detail,
        ..Leftover::default()
    })
}

/// Finds the columns that a migration tool adds next to the column that it changes. Only an operator can decide whether
/// they are still needed.
async fn shadow_columns(agent: &Db, is_needed_sql: &str) -> Result<Vec<Leftover>, SqlError> {
    let sql = format!(
        "SELECT a.attrelid::regclass::text AS table_name, quote_ident(a.attname) AS column_name \
         FROM pg_attribute a JOIN pg_class c ON c.oid = a.attrelid JOIN pg_namespace n ON n.oid = c.relnamespace \
         WHERE a.attnum > 0 AND NOT a.attisdropped AND c.relkind IN ('r', 'p') AND {USER_SCHEMAS} \
         AND NOT {is_needed_sql} AND a.attname ~ '^(_pgroll_|pgctl_new_|__reshape_)' ORDER BY 1, 2"
    );
    Ok(agent.rows(&sql).await?.read(shadow_column)?)
}

fn shadow_column(row: &Row) -> Result<Leftover, RowError> {
    let table: String = row.get("table_name")?;
    let column: String = row.get("column_name")?;
    Ok(Leftover {
        kind: "shadow-column".to_owned(),
        object: format!("{table}.{column}"),
        detail: "the name suggests a schema migration tool; no sign of current use".to_owned(),
        ..Leftover::default()
    })
}

/// Repairs the leftovers that need no decision by an operator.
pub(super) async fn repair(worker: &Db, agent: &Db, found: &mut [Leftover]) -> Result<(), SqlError> {
    for leftover in found.iter_mut().filter(|leftover| !leftover.repair.is_empty()) {
        leftover.outcome = match run_repair(worker, agent, &leftover.object, &leftover.repair).await {
            Ok(longest_wait_ms) => format!("repaired; other sessions waited at most {longest_wait_ms} ms"),
            Err(error) if classify_sqlstate(error.code.as_deref()) == SqlErrorClass::ConnectionLost => {
                return Err(error);
            }
            Err(error) => format!("not repaired: {}", error.message),
        };
    }
    Ok(())
}

/// Runs one repair, and retries if it cannot get its locks. Returns the longest time that another session waited for
/// it, in milliseconds.
async fn run_repair(worker: &Db, agent: &Db, object: &str, sql: &str) -> Result<u64, SqlError> {
    let non_blocking = sql.contains("CONCURRENTLY") || sql.contains("VALIDATE");
    let mut longest_wait_ms = 0;
    for attempt in 0..MAX_LOCK_ATTEMPTS {
        let timeout = if non_blocking {
            STALL_MS
        } else {
            lock_timeout_ms(attempt)
        };
        // The agent's session repairs the indexes of TOAST tables.
        for session in [worker, agent] {
            session.rows(&format!("SET lock_timeout = {timeout}")).await?;
        }
        let (result, wait_ms) = lock_monitor::run_index_statement(agent, worker, object, sql).await;
        longest_wait_ms = longest_wait_ms.max(wait_ms);
        match result {
            // A repair that blocks no query has already waited for `STALL_MS`, so it is not retried.
            Err(error) if non_blocking && error.code.as_deref() == Some(LOCK_NOT_AVAILABLE) => {
                return Err(error);
            }
            Err(error)
                if classify_sqlstate(error.code.as_deref()) == SqlErrorClass::LockUnavailable
                    && attempt + 1 < MAX_LOCK_ATTEMPTS =>
            {
                // 500 is the middle of the jitter range, so the delay is not randomized.
                tokio::time::sleep(Duration::from_millis(retry_delay_ms(attempt, 500))).await;
            }
            Err(error) => return Err(error),
            Ok(_) => break,
        }
    }
    Ok(longest_wait_ms)
}
