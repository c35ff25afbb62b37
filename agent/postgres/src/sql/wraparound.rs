//! Replaces the agent's commits while wraparound protection assigns no transaction IDs. A new primary can then still prove
//! that its synchronous standbys follow it, and serve reads and the remedy.

use super::session::{NO_TIMEOUT, Session};
use crate::PgError;
use pg_formats::Lsn;
use std::time::Duration;
use tokio_postgres::error::SqlState;

const POLL: Duration = Duration::from_millis(10);

/// Classifies the error of a statement that only needs a transaction ID.
pub(crate) fn prevents_commits(error: &PgError) -> bool {
    error.has_sqlstate(&[SqlState::PROGRAM_LIMIT_EXCEEDED])
}

/// Writes and flushes a WAL record, and returns a position after it. Before version 17, only the switch flushes it.
pub(crate) async fn flush_record(session: &Session, action: &'static str) -> Result<Lsn, PgError> {
    let sql = "SELECT pg_logical_emit_message(false, 'pgctl', ''); SELECT pg_switch_wal()";
    session.execute(action, sql, NO_TIMEOUT).await?;
    crate::server::checkpoints::current_flush(session, action).await
}

/// Waits until as many synchronous standbys have flushed `end` as a commit would wait for.
pub(crate) async fn wait_for_standbys(
    session: &Session,
    action: &'static str,
    end: Lsn,
) -> Result<(), PgError> {
    let sql = format!(
        "SELECT 1 FROM current_setting('synchronous_standby_names') AS rule \
         WHERE rule = '' OR substring(rule FROM '^ANY ([0-9]+) ')::int <= \
         (SELECT count(DISTINCT application_name) FROM pg_stat_replication \
          WHERE sync_state = 'quorum' AND state = 'streaming' AND flush_lsn >= '{end}')"
    );
    while session.rows(action, &sql, NO_TIMEOUT).await?.is_empty() {
        tokio::time::sleep(POLL).await;
    }
    Ok(())
}
