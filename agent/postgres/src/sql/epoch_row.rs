//! Makes a new primary's first commit, which proves that its commits reach its synchronous standbys.
//!
//! It also records the *epoch* in the database. An epoch is a numbered period in which at most one node may be primary.
//! Despite the name "epoch row", the number is stored in the sequence `pgctl.epoch`.

use super::wraparound;
use crate::server::checkpoints::current_flush;
use crate::sql::control::{FALLBACK_AFTER, is_lock_timeout};
use crate::sql::heartbeat::{self, NOW_MICROS_SQL};
use crate::sql::session::{NO_TIMEOUT, Session};
use crate::{PgError, Promotion};
use agent_core::ids::Epoch;
use futures::FutureExt;
use pg_formats::Lsn;
use std::time::Duration;

/// Describes the operation in error messages.
const ACTION: &str = "make the first commit of the epoch";

impl Promotion<'_> {
    /// On a standby: opens the session for [`Promotion::write_epoch_row`] in advance.
    pub fn prepare_first_commit(self) {
        self.instance.control().first_commit.preconnect(self.instance);
    }

    /// Commits a transaction and waits until it is acknowledged as `synchronous_standby_names` demands. Returns a
    /// position at or after that commit. The call can be repeated.
    ///
    /// # Errors
    /// Fails with `PgError::Deadline` or `PgError::NotAcknowledged` if the commit is not acknowledged. PostgreSQL
    /// reports a canceled wait as a success with a warning, so the wait is never canceled, and any warning counts as
    /// failure.
    pub async fn write_epoch_row(self, epoch: Epoch, deadline: Duration) -> Result<Lsn, PgError> {
        let session = &self.instance.control().first_commit;
        // Normally, record the epoch and commit in the agent's usual database. If a lock prevents that, commit in
        // `template1` instead.
        let in_usual_database = async {
            match session
                .run(self.instance, move |open| {
                    record_and_commit(&mut open.session, epoch).boxed()
                })
                .await
            {
                Err(error) if is_lock_timeout(&error) => self.commit_in_template().await,
                result => result,
            }
        };
        // The login to the usual database can hang too. So after `FALLBACK_AFTER`, also try `template1`.
        let fallback = async {
            tokio::time::sleep(FALLBACK_AFTER).await;
            // If the session is open, the commit is waiting for a standby, and another database would not help.
            if self
                .instance
                .process()
                .pid()
                .is_some_and(|pid| session.is_open_to(pid))
            {
                return None;
            }
            self.commit_in_template().await.ok()
        };
        // Run both concurrently. The fallback counts only if it succeeds.
        let committed = async {
            tokio::select! {
                result = in_usual_database => result,
                Some(lsn) = fallback => Ok(lsn),
            }
        };
        let result = tokio::time::timeout(deadline, Box::pin(committed))
            .await
            .map_err(|_| PgError::Deadline {
                action: ACTION,
                after: deadline,
                why: "the server did not respond; it may be waiting for a synchronous standby".to_owned(),
            })?;
        session.close();
        result
    }

    /// Records `epoch` again if one of the agent's sequences was dropped or overwritten. Returns whether it did.
    ///
    /// # Errors
    /// Fails if the server does not respond within `timeout`, or rejects a statement.
    pub async fn repair_epoch_row(self, epoch: Epoch, timeout: Duration) -> Result<bool, PgError> {
        let action = "check the agent's sequences";
        let intact = format!(
            "SELECT 1 WHERE pg_sequence_last_value(to_regclass('pgctl.epoch')) = {epoch} \
             AND to_regclass('pgctl.epoch_unix_us') IS NOT NULL AND to_regclass('pgctl.pulse_unix_us') IS NOT NULL"
        );
        if !self
            .instance
            .control_queries()
            .upkeep_rows(action, &intact, timeout)
            .await?
            .is_empty()
        {
            return Ok(false);
        }
        // An event trigger can delay this, so it does not use the control session.
        let settings = ["synchronous_commit=local", "client_min_messages=warning"];
        let session = self.instance.sessions().session(&settings, timeout).await?;
        let stored = tokio::time::timeout(timeout, store_epoch(&session, epoch)).await;
        stored.map_err(|_| PgError::unexpected(action, "the server did not respond"))??;
        Ok(true)
    }

    /// Commits in `template1`, to avoid a catalog lock in the usual database. It creates no objects there, because new
    /// databases would inherit them.
    async fn commit_in_template(self) -> Result<Lsn, PgError> {
        let session = &self.instance.control().first_commit_fallback;
        session
            .run(self.instance, |open| commit(&mut open.session).boxed())
            .await
    }
}

async fn record_and_commit(session: &mut Session, epoch: Epoch) -> Result<Lsn, PgError> {
    // Only test restores read the recorded epoch, so a failure due to a lock or an event trigger must not keep clients
    // waiting.
    if let Err(error) = store_epoch(session, epoch).await {
        tracing::warn!(%error, "could not record the epoch in the database");
    }
    commit(session).await
}

/// Commits a transaction that writes only a WAL message, and waits for the synchronous standbys.
async fn commit(session: &mut Session) -> Result<Lsn, PgError> {
    let begin = "BEGIN; SET LOCAL synchronous_commit = on; SELECT pg_logical_emit_message(true, 'pgctl', '')";
    match session.execute(ACTION, begin, NO_TIMEOUT).await {
        Err(error) if wraparound::prevents_commits(&error) => {
            session.execute(ACTION, "ROLLBACK", NO_TIMEOUT).await?;
            let end = wraparound::flush_record(session, ACTION).await?;
            return wraparound::wait_for_standbys(session, ACTION, end)
                .await
                .map(|()| end);
        }
        result => result?,
    }
    // Discard earlier warnings, so that only those of the commit count.
    session.take_warnings();
    session.execute(ACTION, "COMMIT", NO_TIMEOUT).await?;
    let warnings = session.take_warnings();
    if !warnings.is_empty() {
        return Err(PgError::NotAcknowledged {
            why: warnings.join("; "),
        });
    }
    current_flush(session, ACTION).await
}

/// Stores the epoch and the current time in the agent's sequences, without waiting for a standby.
async fn store_epoch(session: &Session, epoch: Epoch) -> Result<(), PgError> {
    heartbeat::create_sequences(session).await?;
    let set = format!(
        "SET TRANSACTION READ WRITE; SET LOCAL synchronous_commit = off; \
         SELECT setval('pgctl.epoch', {epoch}), setval('pgctl.epoch_unix_us', {NOW_MICROS_SQL})"
    );
    session.execute(ACTION, &set, NO_TIMEOUT).await
}
