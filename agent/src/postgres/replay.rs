//! Proves that a standby has replayed the WAL that it pledged, before it is promoted.
//!
//! PostgreSQL takes the first unreadable record for the end of WAL and promotes there without an error. The check comes
//! first, so that no truncated timeline is ever created, archived or followed.

use super::look::Look;
use super::{Instance, PgError, wal_files};
use agent_core::pg::Position;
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
    AND CASE WHEN startup.wait_event_type = 'Lock' THEN reader.pid = ANY (pg_blocking_pids(startup.pid)) \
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
                Ok(look @ Look { replay: Some(at), .. }) if look.waits_for_wal() => {
                    let only_a_partial_record = self.off_thread(move |this| {
                        let (control, data_dir) = (this.existing_control()?, &this.config().data_dir);
                        Ok(wal_files::is_partial_record(
                            data_dir,
                            at,
                            end,
                            control.segment_size,
                            control.page_size,
                        ))
                    });
                    if only_a_partial_record.await? {
                        return Ok(());
                    }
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
