//! Finds the sessions that block a step of a rollout (a multi-step schema change), and measures the *stall*: the
//! longest time for which the step has blocked another session.
//!
//! `worker` is the session that runs the step, and `agent` is the agent's monitoring session.

use super::job::StepFailure;
use super::sql::{Db, literal};
use agent_core::cluster::RolloutStep;
use agent_core::rollout::conflicting_modes;
use agent_ports::SqlError;
use futures::future::Either;
use pg_client::{Row, RowError};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

/// How often to sample the sessions that wait for the step.
const SAMPLE_INTERVAL: Duration = Duration::from_millis(20);

/// A relation that a step locks.
#[derive(Debug, Clone)]
pub(super) struct LockTarget {
    oid: u32,
    /// The lock modes that conflict with the step's lock.
    conflicting_modes: &'static [&'static str],
}

/// A session that holds or awaits a lock that conflicts with a step's lock.
#[derive(Debug, Clone)]
pub(super) struct BlockingSession {
    pub pid: i32,
    /// A description of the session for messages.
    pub description: String,
    /// The role that the session logged in as.
    pub role: String,
    pub application: String,
    pub relation: String,
    /// The age of the session's transaction, in milliseconds.
    pub age_ms: u64,
    /// True for an ordinary client session, which may be canceled.
    pub cancelable: bool,
    /// Whether the session is idle in a transaction.
    pub idle: bool,
}

impl BlockingSession {
    fn from_row(row: &Row) -> Result<BlockingSession, RowError> {
        let pid: i32 = row.get("pid")?;
        let role: String = row.get("role_name")?;
        let application: String = row.get("application")?;
        let state: String = row.get("state")?;
        let backend_type: String = row.get("backend_type")?;
        let is_privileged: bool = row.get("is_privileged")?;
        let is_client = backend_type == "client backend";
        let description = if is_client {
            format!("{role} ({application}, pid {pid}, {state})")
        } else {
            format!("{backend_type} (pid {pid})")
        };
        let cancelable =
            is_client && !is_privileged && application != "pgctl-agent" && application != "pg_dump";
        Ok(BlockingSession {
            pid,
            description,
            role,
            application,
            relation: row.get("relation")?,
            age_ms: row.get("age_ms")?,
            cancelable,
            idle: state.starts_with("idle in transaction"),
        })
    }
}

/// Returns the relations that the step locks, omitting those that do not exist.
pub(super) async fn targets(worker: &Db, step: &RolloutStep) -> Result<Vec<LockTarget>, StepFailure> {
    let mut targets = Vec::new();
    for (name, mode) in &step.locks {
        if let Some(oid) = worker.relation_oid(name).await? {
            targets.push(LockTarget {
                oid,
                conflicting_modes: conflicting_modes(mode),
            });
        }
    }
    Ok(targets)
}

/// Returns the blocking sessions whose transactions are older than `min_age_ms`, oldest first.
pub(super) async fn blocking_sessions(
    agent: &Db,
    targets: &[LockTarget],
    min_age_ms: u64,
) -> Result<Vec<BlockingSession>, StepFailure> {
    if targets.is_empty() {
        return Ok(Vec::new());
    }
    let conditions: Vec<String> = targets
        .iter()
        .map(|target| {
            let modes: Vec<String> = target
                .conflicting_modes
                .iter()
                .map(|mode| literal(mode))
                .collect();
            format!(
                "(l.relation = {} AND l.mode IN ({}))",
                target.oid,
                modes.join(", ")
            )
        })
        .collect();
    let sql = format!(
        "SELECT a.pid, l.relation::regclass AS relation, age.ms AS age_ms, \
         coalesce(a.application_name, '') AS application, coalesce(a.usename, '') AS role_name, \
         coalesce(a.state, '') AS state, coalesce(a.backend_type, '') AS backend_type, \
         coalesce(r.rolsuper OR r.rolreplication, true) AS is_privileged \
         FROM pg_locks l JOIN pg_stat_activity a ON a.pid = l.pid LEFT JOIN pg_roles r ON r.oid = a.usesysid \
         CROSS JOIN LATERAL (SELECT coalesce(round(extract(epoch FROM clock_timestamp() - a.xact_start) * 1000), 0)::bigint) age(ms) \
         WHERE l.locktype = 'relation' AND l.pid <> pg_backend_pid() AND a.application_name <> 'pgctl-rollout' \
         AND l.database = (SELECT oid FROM pg_database WHERE datname = current_database()) \
         AND age.ms >= {min_age_ms} AND ({}) ORDER BY age.ms DESC",
        conditions.join(" OR ")
    );
    Ok(agent.rows(&sql).await?.read(BlockingSession::from_row)?)
}

/// Cancels an ordinary client's statement, or terminates the session if it is idle in a transaction.
pub(super) async fn cancel(agent: &Db, blocker: &BlockingSession) -> Result<(), StepFailure> {
    if !blocker.cancelable {
        return Ok(());
    }
    let function = if blocker.idle {
        "pg_terminate_backend"
    } else {
        "pg_cancel_backend"
    };
    tracing::warn!(
        who = blocker.description,
        age_ms = blocker.age_ms,
        how = function,
        "canceling a session that blocks a rollout"
    );
    agent.rows(&format!("SELECT {function}({})", blocker.pid)).await?;
    Ok(())
}

/// Runs a statement on an index. Also returns the longest observed wait of another session, in milliseconds.
///
/// Table owners cannot access the `pg_toast` schema, so the agent's session handles TOAST indexes.
pub(super) async fn run_index_statement(
    agent: &Db,
    worker: &Db,
    index: &str,
    sql: &str,
) -> (Result<(), SqlError>, u64) {
    let (session, watcher) = match index.starts_with("pg_toast.") {
        true => (agent, worker),
        false => (worker, agent),
    };
    let (result, stall) = measure_stall(watcher, session.pid, session.run(sql)).await;
    (result.map(drop), stall)
}

/// Runs `work` and returns the longest observed wait of another session for the backend `pid`, in milliseconds.
pub(super) async fn measure_stall<T>(agent: &Db, pid: i32, work: impl Future<Output = T>) -> (T, u64) {
    // `pg_blocking_pids` also reports sessions that are queued behind a waiting lock request.
    let sql = format!(
        "SELECT coalesce(max(round(extract(epoch FROM clock_timestamp() - l.waitstart) * 1000)), 0)::bigint \
         FROM pg_locks l WHERE NOT l.granted AND l.waitstart IS NOT NULL AND {pid} = ANY (pg_blocking_pids(l.pid))"
    );
    let longest = AtomicU64::new(0);
    let outcome = {
        let sample_waits = std::pin::pin!(sample_waits(agent, &sql, &longest));
        match futures::future::select(std::pin::pin!(work), sample_waits).await {
            Either::Left((outcome, _)) => outcome,
            Either::Right((never, _)) => match never {},
        }
    };
    (outcome, longest.into_inner())
}

async fn sample_waits(agent: &Db, sql: &str, longest: &AtomicU64) -> ! {
    loop {
        tokio::time::sleep(SAMPLE_INTERVAL).await;
        // PostgreSQL 13 has no `waitstart`, so the query fails there and no wait is recorded.
        if let Ok(wait_ms) = agent.value::<u64>(sql).await {
            longest.fetch_max(wait_ms, Ordering::Relaxed);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use pg_client::Rows;

    fn blocker(application: &str, backend_type: &str, is_privileged: &str) -> BlockingSession {
        let cells = [
            ("pid", "7"),
            ("relation", "orders"),
            ("age_ms", "900"),
            ("application", application),
            ("role_name", "app"),
            ("state", "idle in transaction"),
            ("backend_type", backend_type),
            ("is_privileged", is_privileged),
        ];
        let rows = Rows::from_text(&cells.map(|cell| cell.0), &[&cells.map(|cell| Some(cell.1))]);
        BlockingSession::from_row(&rows.one().unwrap()).unwrap()
    }

    #[test]
    fn only_an_ordinary_client_is_cancelable() {
        let client = blocker("shop", "client backend", "f");
        assert!(client.cancelable && client.idle);
        assert_eq!(client.description, "app (shop, pid 7, idle in transaction)");
        assert!(!blocker("shop", "client backend", "t").cancelable);
        assert!(!blocker("pg_dump", "client backend", "f").cancelable);
        assert!(!blocker("", "autovacuum worker", "f").cancelable);
    }
}
