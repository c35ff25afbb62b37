//! Queries of a major upgrade that have no fixed timeout, because their duration grows with the data.

use crate::error::UpgradeError;
use crate::primary::Primary;
use agent_ports::SqlSession;
use agent_postgres::Session;
use pg_client::{FromText, Rows};
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

/// How long a statement may run without being seen to use the CPU or perform I/O.
const STALL_TIMEOUT: Duration = Duration::from_secs(1_800);
const SAMPLE_INTERVAL: Duration = Duration::from_secs(30);

pub(super) async fn query_without_timeout(session: &Session, sql: &str) -> Result<Rows, UpgradeError> {
    Ok(SqlSession::rows(session, sql).await?)
}

/// Runs a query, and maps the column `key` of each row to its column `value`.
pub(super) async fn query_map<K: FromText + Ord, V: FromText>(
    session: &Session,
    sql: &str,
    key: &str,
    value: &str,
) -> Result<BTreeMap<K, V>, UpgradeError> {
    let mut map = BTreeMap::new();
    for row in query_without_timeout(session, sql).await? {
        map.insert(row.get::<K>(key)?, row.get::<V>(value)?);
    }
    Ok(map)
}

impl Primary {
    /// Runs a statement whose duration grows with the data. It times out only if its backend stops making progress.
    /// `session` must come from [`Primary::open`], which sets a lock timeout.
    pub async fn run_long(&self, session: &Session, sql: &str) -> Result<Rows, UpgradeError> {
        let pid: i32 = session
            .value("identify a backend", "SELECT pg_backend_pid()", STALL_TIMEOUT)
            .await?;
        let stalled = Box::pin(self.wait_for_stall(pid));
        tokio::select! {
                rows = query_without_timeout(session, sql) => rows,
                () = stalled => Err(UpgradeError::StatementStalled {
                    server: self.server.address.clone(),
                    after: STALL_TIMEOUT,
                }),
        }
    }

    /// Returns once the backend `pid` has not been seen working for `STALL_TIMEOUT`.
    async fn wait_for_stall(&self, pid: i32) {
        // The backend makes progress if it or one of its parallel workers is running or waiting for I/O.
        let is_working_sql = format!(
            "SELECT EXISTS (SELECT FROM pg_stat_activity WHERE {pid} IN (pid, leader_pid) \
             AND (wait_event_type IS NULL OR wait_event_type = 'IO'))"
        );
        let mut last_progress = Instant::now();
        while last_progress.elapsed() < STALL_TIMEOUT {
            tokio::time::sleep(SAMPLE_INTERVAL).await;
            if let Ok(observer) = self.open("postgres").await
                && let Ok(true) = observer
                    .value::<bool>("check a backend", &is_working_sql, SAMPLE_INTERVAL)
                    .await
            {
                last_progress = Instant::now();
            }
        }
    }
}
