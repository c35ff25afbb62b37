//! Keeps a comparison of a replica with the primary from delaying production, by ending its queries or sessions as soon
//! as another process waits for them.
//!
//! | Another process waits for | Action |
//! |---|---|
//! | A table lock | Cancel the query |
//! | A snapshot, as `CREATE INDEX CONCURRENTLY` does | Terminate the session |
//! | The end of a connection, as `DROP DATABASE` does | Terminate the session |
//! | A recovery conflict | Cancel an index check, or terminate a session with an old snapshot |
//!
//! The *pin* is the primary's open transaction that keeps the compared row versions from being removed.

use super::server::Session;
use agent_core::cluster::COMPARE_ROLE;
use std::time::Duration;
use tokio::sync::oneshot;

const WATCH_INTERVAL: Duration = Duration::from_millis(20);
/// `DROP DATABASE` and `CREATE DATABASE` wait five seconds for sessions to end, without a wait event. So the locks are
/// also read after this many intervals without any waiter.
const INTERVALS_PER_LOCK_CHECK: u32 = 25;
/// The wait events of a replay that waits for a session.
const CONFLICTS: &str = "'RecoveryConflictSnapshot', 'RecoveryConflictTablespace'";

/// Cancels a read whose lock another process waits for. Terminates a session whose snapshot or connection is waited
/// for, as by `CREATE INDEX CONCURRENTLY`, `DROP DATABASE` or replay.
///
/// Watches the sessions whose `application_name` is `name`, and terminates them all once the sender of `ended` is
/// dropped.
pub(super) async fn watch(session: Session, name: String, mut ended: oneshot::Receiver<()>) {
    let ours = format!(
        "SELECT pid, datid, backend_xmin, query FROM pg_stat_activity WHERE application_name = {} \
         AND usename IN (session_user, '{COMPARE_ROLE}') AND pid <> pg_backend_pid()",
        pg_quote::literal(&name)
    );
    // Reading `pg_locks` briefly stops the lock manager, so it is done only if some process waits.
    let waiters = format!(
        "SELECT FROM pg_stat_get_activity(NULL) WHERE wait_event IN ('relation', 'virtualxid', {CONFLICTS}) LIMIT 1"
    );
    let give_way = give_way_query(&ours);
    for round in (0..INTERVALS_PER_LOCK_CHECK).cycle() {
        if tokio::time::timeout(WATCH_INTERVAL, &mut ended).await.is_ok() {
            break;
        }
        let is_lock_check_due = round == 0;
        let checked = match session.query(&waiters).await {
            Ok(waiting) if is_lock_check_due || !waiting.is_empty() => session.query(&give_way).await,
            other => other,
        };
        if let Err(error) = checked {
            tracing::warn!(%error, "could not check whether a comparison blocks other sessions");
            break;
        }
    }
    // A query continues after its client has left. This fails if the server has stopped, which ends the sessions too.
    let terminate = format!("SELECT pg_terminate_backend(pid) FROM ({ours}) ours");
    drop(session.query(&terminate).await);
}

/// Returns the query that cancels or terminates the blocking sessions among those that the query `ours` selects.
fn give_way_query(ours: &str) -> String {
    let blocks_table_lock = "SELECT pg_cancel_backend(held.pid) \
        FROM held JOIN others USING (locktype, database, relation) \
        WHERE locktype = 'relation' AND NOT others.granted AND others.mode = 'AccessExclusiveLock'";
    let blocks_by_snapshot = "SELECT pg_terminate_backend(held.pid) FROM held JOIN others USING (virtualxid) \
        WHERE NOT others.granted";
    let blocks_by_connection = "SELECT pg_terminate_backend(ours.pid) \
        FROM ours JOIN others ON others.objid = ours.datid \
        WHERE others.classid = 'pg_database'::regclass AND others.mode IN ('ShareLock', 'AccessExclusiveLock')";
    // PostgreSQL does not show whose snapshot replay waits for. It cannot be an imported one while the pin is open, and
    // so holds back this server's `xmin`. An index check has a snapshot of its own.
    let blocks_replay = format!(
        "SELECT CASE WHEN query ~ 'bt_index_check' THEN pg_cancel_backend(pid) \
         WHEN age(backend_xmin) > age(pg_snapshot_xmin(pg_current_snapshot())::xid) \
         THEN pg_terminate_backend(pid) END FROM ours \
         WHERE EXISTS (SELECT FROM pg_stat_get_activity(NULL) WHERE wait_event IN ({CONFLICTS}))"
    );
    format!(
        "WITH ours AS MATERIALIZED ({ours}), locks AS MATERIALIZED (SELECT * FROM pg_locks), \
         held AS (SELECT * FROM locks WHERE granted AND pid IN (SELECT pid FROM ours)), \
         others AS (SELECT * FROM locks WHERE pid NOT IN (SELECT pid FROM ours)) \
         {blocks_table_lock} UNION ALL {blocks_by_snapshot} UNION ALL {blocks_by_connection} UNION ALL {blocks_replay}"
    )
}
