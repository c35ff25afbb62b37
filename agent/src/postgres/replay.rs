//! Proves that a standby has replayed the WAL that it pledged, before it is promoted.
//!
//! PostgreSQL takes the first unreadable record for the end of WAL and promotes there without an error. The check comes
//! first, so that no truncated timeline is ever created, archived or followed.

use super::look::Look;
use super::{Instance, PgError, ServerConf, wal_files};
use agent_core::pg::{Lsn, Position};
use std::sync::PoisonError;
use std::time::{Duration, Instant};

const DOING: &str = "replay the received WAL";
const POLL: Duration = Duration::from_millis(5);
const SQL_TIMEOUT: Duration = Duration::from_secs(1);
/// The startup process rereads `pg_wal` every 100 ms. After this many polls (two seconds at least) that found it waiting
/// for WAL that is on disk, that WAL is unreadable. Counting polls keeps a frozen machine from reaching the limit.
const UNREADABLE_AFTER: u32 = 400;
/// How long queries may block replay before their sessions are terminated.
const READER_GRACE: Duration = Duration::from_millis(200);
const TERMINATE_READERS: &str = "SELECT pg_terminate_backend(reader.pid) \
    FROM pg_stat_activity reader, pg_stat_activity startup \
    WHERE startup.backend_type = 'startup' AND reader.backend_type = 'client backend' AND reader.pid <> pg_backend_pid() \
    AND CASE WHEN startup.wait_event_type = 'Lock' THEN reader.pid IN (SELECT held.pid FROM pg_locks held \
        JOIN pg_locks wanted USING (database, relation) WHERE wanted.pid = startup.pid AND NOT wanted.granted) \
      WHEN startup.wait_event_type = 'BufferPin' OR startup.wait_event LIKE 'RecoveryConflict%' \
      THEN reader.xact_start IS NOT NULL END";

impl Instance {
    /// Waits until this standby has replayed every complete record before `end`, for as long as replay makes progress.
    ///
    /// # Errors
    /// [`PgError::DamagedWal`] if it cannot read them; [`PgError::Deadline`] if replay stalls for `stall_timeout`.
    pub async fn replay_to(&self, end: Position, stall_timeout: Duration) -> Result<(), PgError> {
        let (mut replayed, mut since, mut starved) = (None, Instant::now(), 0);
        loop {
            match self.ask(SQL_TIMEOUT).await {
                Ok(look) if look.replay >= Some(end.lsn) => return Ok(()),
                Ok(look) if look.replay > replayed => {
                    (replayed, since, starved) = (look.replay, Instant::now(), 0)
                }
                Ok(Look { replay: Some(at), .. })
                    if self
                        .off_thread(move |this| Ok(this.is_partial_record(at, end)))
                        .await? =>
                {
                    return Ok(());
                }
                Ok(look) if look.startup_waits.as_deref() == Some("RecoveryApplyDelay") => {
                    // The operator's own recovery_min_apply_delay. Only a nonzero delay overrides it.
                    if let Some(conf) = self.last_conf() {
                        self.reconfigure(&ServerConf {
                            apply_delay_ms: 1,
                            ..conf
                        })
                        .await?;
                    }
                }
                Ok(look @ Look { replay: Some(at), .. }) if look.waits_for_wal() => {
                    starved += 1;
                    if starved >= UNREADABLE_AFTER {
                        return Err(PgError::DamagedWal {
                            replayed: at,
                            expected: end.lsn,
                        });
                    }
                }
                // At a recovery target, resuming would end recovery.
                Ok(look) if look.paused == Some(true) && look.has_target == Some(false) => {
                    self.unblock_replay("SELECT pg_wal_replay_resume()").await;
                }
                Ok(_) if since.elapsed() >= READER_GRACE => self.unblock_replay(TERMINATE_READERS).await,
                Err(error) if self.process().pid().is_none() => return Err(error),
                Ok(_) | Err(_) => {}
            }
            if since.elapsed() >= stall_timeout {
                let why = format!("replay made no progress toward {end}");
                return Err(PgError::Deadline {
                    doing: DOING,
                    after: stall_timeout,
                    why,
                });
            }
            tokio::time::sleep(POLL).await;
        }
    }

    fn is_partial_record(&self, start: Lsn, end: Position) -> bool {
        self.existing_control().is_ok_and(|control| {
            wal_files::is_partial_record(
                &self.config().data_dir,
                start,
                end,
                control.segment_size,
                control.page_size,
            )
        })
    }

    /// Sets the position at which this node received the current grant; `None` if another node has it.
    pub fn set_granted(&self, granted: Option<Position>) {
        *self
            .memory()
            .granted
            .lock()
            .unwrap_or_else(PoisonError::into_inner) = granted;
    }

    /// A restarted standby no longer counts an incomplete last record. That must not look like WAL lost since its grant.
    pub(super) fn with_partial_record(&self, position: Position) -> Position {
        let granted = *self
            .memory()
            .granted
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        granted
            .filter(|end| end.timeline == position.timeline && self.is_partial_record(position.lsn, *end))
            .unwrap_or(position)
    }

    /// The next poll repeats a statement that failed.
    async fn unblock_replay(&self, sql: &str) {
        let run = async {
            self.kept_session(SQL_TIMEOUT)
                .await?
                .session
                .execute(DOING, sql, SQL_TIMEOUT)
                .await
        };
        if let Err(error) = run.await {
            tracing::debug!(%error, "could not unblock replay");
        }
    }
}
