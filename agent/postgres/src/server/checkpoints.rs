//! Runs the checkpoints and WAL flushes that surround a change of primary.
//!
//! A checkpoint has no fixed timeout: `while_writing` waits for as long as the checkpointer makes progress. The
//! *control session* is the agent's persistent SQL connection.

use crate::sql::session::{NO_TIMEOUT, Session};
use crate::sql::wraparound;
use crate::{Checkpoints, PgError};
use futures::FutureExt;
use pg_formats::Lsn;
use std::time::{Duration, Instant};
use tokio_postgres::error::SqlState;

const SQL_TIMEOUT: Duration = Duration::from_secs(10);
const FLUSH_POSITION_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a checkpoint may make no progress.
const CHECKPOINT_STALL_TIMEOUT: Duration = Duration::from_secs(60);
const CHECKPOINT_ACTION: &str = "perform a checkpoint";
/// How long the checkpoint before a switchover waits for a login, before it uses the control session instead.
const LOGIN_TIMEOUT: Duration = Duration::from_secs(2);
const CHECKPOINT_POLL: Duration = Duration::from_millis(20);

impl Checkpoints<'_> {
    /// Performs a checkpoint, and waits for as long as it makes progress.
    ///
    /// # Errors
    /// Fails if the server rejects the checkpoint, or if it stalls.
    pub async fn checkpoint(self) -> Result<(), PgError> {
        let session = self.instance.sessions().session(&[], SQL_TIMEOUT).await?;
        let work = self.checkpoint_in(Some(session));
        self.instance
            .lifecycle()
            .while_writing(CHECKPOINT_ACTION, CHECKPOINT_STALL_TIMEOUT, work)
            .await
    }

    /// Performs a checkpoint on a primary, even if it accepts no login. Returns how long it took, excluding the login.
    ///
    /// # Errors
    /// Fails if no session works, or after `stall` without progress.
    pub async fn timed_checkpoint(self, stall: Duration) -> Result<Duration, PgError> {
        let session = self.instance.sessions().session(&[], LOGIN_TIMEOUT).await;
        let (begun, work) = (Instant::now(), self.checkpoint_in(session.ok()));
        self.instance
            .lifecycle()
            .while_writing(CHECKPOINT_ACTION, stall, work)
            .await?;
        Ok(begun.elapsed())
    }

    /// Performs a checkpoint in `session`, or else in the control session.
    ///
    /// The health probes need the control session, so it only requests the checkpoint, which continues after the
    /// statement's timeout. The control file then shows when it is complete.
    async fn checkpoint_in(self, session: Option<Session>) -> Result<(), PgError> {
        if let Some(session) = session {
            return session.execute(CHECKPOINT_ACTION, "CHECKPOINT", NO_TIMEOUT).await;
        }
        let requested_at = self.current_wal_flush().await?;
        let request = "SET LOCAL statement_timeout = '100ms'; CHECKPOINT";
        let queries = self.instance.control_queries();
        match queries
            .control_rows(CHECKPOINT_ACTION, request, SQL_TIMEOUT)
            .await
        {
            Err(error) if error.has_sqlstate(&[SqlState::QUERY_CANCELED]) => {}
            result => return result.map(drop),
        }
        loop {
            let control = self
                .instance
                .run_blocking(|instance| instance.data_directory().existing_control());
            if control.await?.file.redo >= requested_at {
                return Ok(());
            }
            tokio::time::sleep(CHECKPOINT_POLL).await;
        }
    }

    /// On a primary, writes and flushes a WAL record. Returns a position after that record and after every earlier
    /// commit.
    ///
    /// # Errors
    /// Fails on a standby, or if the server does not respond.
    pub async fn current_wal_flush(self) -> Result<Lsn, PgError> {
        let action = "flush the WAL";
        self.instance
            .control_queries()
            .with_control(action, SQL_TIMEOUT, move |control| {
                async move {
                    let commit = "SELECT pg_logical_emit_message(true, 'pgctl', '')";
                    match control.session.execute(action, commit, NO_TIMEOUT).await {
                        Ok(()) => current_flush(&control.session, action).await,
                        Err(error) if wraparound::prevents_commits(&error) => {
                            wraparound::flush_record(&control.session, action).await
                        }
                        Err(error) => Err(error),
                    }
                }
                .boxed()
            })
            .await
    }
}

/// Returns a primary's WAL flush position.
pub(crate) async fn current_flush(session: &Session, action: &'static str) -> Result<Lsn, PgError> {
    session
        .value(
            action,
            "SELECT pg_current_wal_flush_lsn()",
            FLUSH_POSITION_TIMEOUT,
        )
        .await
}
