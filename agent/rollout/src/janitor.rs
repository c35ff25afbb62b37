//! The *janitor* finds and repairs leftovers of earlier schema changes: interrupted index builds, pending partition
//! detachments and constraints that were never validated.
//!
//! Each `Leftover` has the SQL statement that repairs it, which is empty if an operator must decide. `agent` is the
//! agent's superuser session, and `worker` is the session that runs the repairs.

use super::lock_monitor;
use super::sql::{Db, field};
use agent_core::rollout::{SqlErrorClass, classify_sqlstate, lock_timeout_ms, retry_delay_ms};
use agent_ports::SqlError;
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
    let mut found = Vec::new();
    // Invalid indexes, except those that are still being built. The columns are the index, its table, whether `REINDEX
    // CONCURRENTLY` left it behind, its size, and whether a constraint uses it.
    let building = "EXISTS (SELECT FROM pg_stat_progress_create_index p WHERE p.index_relid = i.indexrelid OR p.relid = i.indrelid)";
    // An index on a TOAST table is reported under the table that owns it.
    let indexes = format!(
        "SELECT format('%I.%I', n.nspname, c.relname), coalesce(t.oid, i.indrelid)::regclass::text, \
         c.relname ~ '_cc(new|old)[0-9]*$', pg_size_pretty(pg_relation_size(i.indexrelid)), \
         EXISTS (SELECT FROM pg_constraint k WHERE k.conindid = i.indexrelid) \
         FROM pg_index i JOIN pg_class c ON c.oid = i.indexrelid JOIN pg_namespace n ON n.oid = c.relnamespace \
         LEFT JOIN pg_class t ON t.reltoastrelid = i.indrelid \
         WHERE NOT i.indisvalid AND c.relkind = 'i' AND ({USER_SCHEMAS} OR n.nspname = 'pg_toast') AND NOT {building} ORDER BY 1"
    );
    for row in agent.rows(&indexes).await? {
        let (index, table) = (field(&row, 0), field(&row, 1));
        let from_reindex = field(&row, 2) == "t";
        let drop = format!("DROP INDEX CONCURRENTLY {index}");
        found.push(Leftover {
            kind: if from_reindex {
                "leftover-index"
            } else {
                "invalid-index"
            }
            .to_owned(),
            object: index.to_owned(),
            detail: format!(
                "on {table}, {}: maintained on every write but not used by queries",
                field(&row, 3)
            ),
            // An index that a constraint uses is left to the operator. One that `REINDEX` left behind is dropped. A
            // user may still want an invalid index that they created, so rebuild it instead of dropping it.
            repair: match (from_reindex, field(&row, 4) == "t") {
                (_, true) => String::new(),
                (true, false) => drop,
                (false, false) => format!("REINDEX INDEX CONCURRENTLY {index}"),
            },
            ..Leftover::default()
        });
    }
    found.extend(incomplete_partitioned_indexes(agent).await?);
    // Constraints that are not validated. The columns are the table or domain, the name, the definition, whether it is
    // a table, and whether the constraint is `NOT ENFORCED`.
    let constraints = format!(
        "SELECT CASE WHEN k.conrelid <> 0 THEN k.conrelid::regclass::text ELSE k.contypid::regtype::text END, \
         quote_ident(k.conname), pg_get_constraintdef(k.oid), k.conrelid <> 0, \
         pg_get_constraintdef(k.oid) LIKE '%NOT ENFORCED%' FROM pg_constraint k \
         JOIN pg_namespace n ON n.oid = k.connamespace WHERE NOT k.convalidated AND k.conparentid = 0 AND {USER_SCHEMAS} ORDER BY 1, 2"
    );
    for row in agent.rows(&constraints).await? {
        // Skip constraints that are `NOT ENFORCED`.
        if field(&row, 4) == "t" {
            continue;
        }
        let kind = if field(&row, 3) == "t" { "TABLE" } else { "DOMAIN" };
        let (owner_name, name) = (field(&row, 0), field(&row, 1));
        found.push(Leftover {
            kind: "not-validated".to_owned(),
            object: format!("{name} on {owner_name}"),
            detail: format!(
                "new rows are checked, but existing rows were never validated: {}",
                field(&row, 2)
            ),
            repair: format!("ALTER {kind} {owner_name} VALIDATE CONSTRAINT {name}"),
            ..Leftover::default()
        });
    }
    found.extend(pending_detaches(agent).await?);
    found.extend(migration_leftovers(agent).await?);
    Ok(found)
}

/// Finds indexes on partitioned tables that lack a valid index for some partitions.
async fn incomplete_partitioned_indexes(agent: &Db) -> Result<Vec<Leftover>, SqlError> {
    let sql = format!(
        "SELECT format('%I.%I', n.nspname, c.relname), i.indrelid::regclass::text, coalesce((SELECT string_agg(p.inhrelid::regclass::text, \
         ', ' ORDER BY p.inhrelid::regclass::text) FROM pg_inherits p WHERE p.inhparent = i.indrelid AND NOT EXISTS \
         (SELECT FROM pg_inherits a JOIN pg_index x ON x.indexrelid = a.inhrelid \
         WHERE a.inhparent = i.indexrelid AND x.indrelid = p.inhrelid AND x.indisvalid)), '') \
         FROM pg_index i JOIN pg_class c ON c.oid = i.indexrelid JOIN pg_namespace n ON n.oid = c.relnamespace \
         WHERE NOT i.indisvalid AND c.relkind = 'I' AND {USER_SCHEMAS} ORDER BY 1"
    );
    let rows = agent.rows(&sql).await?;
    let found = rows.iter().map(|row| {
        let (index, table, missing_partitions) = (field(row, 0), field(row, 1), field(row, 2));
        Leftover {
            kind: "invalid-index".to_owned(),
            object: index.to_owned(),
            detail: match missing_partitions {
                "" => format!("on {table}: every partition has its index; attach one of them again to make the parent index valid"),
                _ => format!(
                    "on {table}: no valid index is attached for {missing_partitions}; build one CONCURRENTLY, then run ALTER INDEX \
                     {index} ATTACH PARTITION"
                ),
            },
            repair: String::new(),
            ..Leftover::default()
        }
    });
    Ok(found.collect())
}

/// Finds partitions whose `DETACH PARTITION CONCURRENTLY` has not finished. That command exists since PostgreSQL 14.
async fn pending_detaches(agent: &Db) -> Result<Vec<Leftover>, SqlError> {
    if !agent
        .query_bool("SELECT current_setting('server_version_num')::int >= 140000")
        .await?
    {
        return Ok(Vec::new());
    }
    let sql = "SELECT inhparent::regclass::text, inhrelid::regclass::text FROM pg_inherits WHERE inhdetachpending ORDER BY 1, 2";
    let rows = agent.rows(sql).await?;
    let found = rows.iter().map(|row| {
        let (parent, child) = (field(row, 0), field(row, 1));
        Leftover {
            kind: "pending-detach".to_owned(),
            object: child.to_owned(),
            detail: format!("detach from {parent} is pending: whether a query sees the partition depends on when it started"),
            repair: format!("ALTER TABLE {parent} DETACH PARTITION {child} FINALIZE"),
            ..Leftover::default()
        }
    });
    Ok(found.collect())
}

/// Finds disabled triggers, and columns and triggers whose names suggest a schema migration tool. Only an operator can
/// decide whether they are still needed.
async fn migration_leftovers(agent: &Db) -> Result<Vec<Leftover>, SqlError> {
    // An expand-and-contract migration keeps the old and the new form of a table in use until it is contracted. The
    // objects that an unfinished one needs, according to `pgctl.versions`, are not leftovers.
    let has_versions_table = "SELECT to_regclass('pgctl.versions') IS NOT NULL";
    let is_needed_sql = if agent.query_bool(has_versions_table).await? {
        "EXISTS (SELECT FROM pgctl.versions v CROSS JOIN LATERAL jsonb_array_elements(v.expansion->'tables') e \
         WHERE v.state <> 'contracted' AND e->>'schema' = n.nspname AND e->>'name' = c.relname)"
    } else {
        "false"
    };
    // The columns are the trigger, its table, whether it is disabled, and its function.
    let triggers = format!(
        "SELECT quote_ident(t.tgname), t.tgrelid::regclass::text, t.tgenabled = 'D', p.proname FROM pg_trigger t \
         JOIN pg_class c ON c.oid = t.tgrelid JOIN pg_namespace n ON n.oid = c.relnamespace JOIN pg_proc p ON p.oid = t.tgfoid \
         WHERE NOT t.tgisinternal AND {USER_SCHEMAS} AND (t.tgenabled = 'D' OR NOT {is_needed_sql} \
         AND t.tgname ~ '^(_?pgroll_|[!~]?pgctl_|repack_|pg_osc_|reshape_)') \
         ORDER BY 2, 1"
    );
    let mut found = Vec::new();
    for row in agent.rows(&triggers).await? {
        let (trigger, table) = (field(&row, 0), field(&row, 1));
        let disabled = field(&row, 2) == "t";
        found.push(Leftover {
            kind: if disabled {
                "disabled-trigger"
            } else {
                "orphaned-trigger"
            }
            .to_owned(),
            object: format!("{trigger} on {table}"),
            detail: if disabled {
                "the trigger is disabled and no longer maintains or checks data".to_owned()
            } else {
                format!(
                    "the name suggests a schema migration tool; the trigger calls {}",
                    field(&row, 3)
                )
            },
            repair: String::new(),
            ..Leftover::default()
        });
    }
    // Shadow columns, which a migration tool adds next to the column that it changes. Each row is a table and a column.
    let columns = format!(
        "SELECT a.attrelid::regclass::text, quote_ident(a.attname) FROM pg_attribute a JOIN pg_class c ON c.oid = a.attrelid \
         JOIN pg_namespace n ON n.oid = c.relnamespace WHERE a.attnum > 0 AND NOT a.attisdropped AND c.relkind IN ('r', 'p') \
         AND {USER_SCHEMAS} AND NOT {is_needed_sql} AND a.attname ~ '^(_pgroll_|pgctl_new_|__reshape_)' ORDER BY 1, 2"
    );
    for row in agent.rows(&columns).await? {
        found.push(Leftover {
            kind: "shadow-column".to_owned(),
            object: format!("{}.{}", field(&row, 0), field(&row, 1)),
            detail: "the name suggests a schema migration tool; no sign of current use".to_owned(),
            repair: String::new(),
            ..Leftover::default()
        });
    }
    Ok(found)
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
