//! Helps a standby finish WAL replay before its promotion.
//!
//! PostgreSQL treats the first unreadable record as the end of WAL, and promotes there without an error. So `replay_to`
//! first verifies that the standby has replayed all the WAL that it reported when it was chosen as the new primary.
//! Thus no truncated timeline is ever created, archived or followed. See "Replay before promotion" in `docs/safety.md`.
//!
//! The received WAL may end in the middle of a record. Such a partial record can never be replayed, and does not count
//! as missing WAL. Queries on the standby can also hold up replay, and `unblock_replay` terminates them.

use crate::processes::write_progress::WriteProgress;
use crate::sql::status_query::StatusRow;
use crate::{PgError, ServerConf, Standby, wal::wal_files};
use nix::sys::signal::Signal;
use pg_formats::{Lsn, Position};
use std::time::Duration;

/// Names the operation in error messages.
const ACTION: &str = "replay the received WAL";
const POLL_INTERVAL: Duration = Duration::from_millis(2);
const SQL_TIMEOUT: Duration = crate::sql::observe::PLEDGE_QUERY_TIMEOUT;
/// The startup process rereads `pg_wal` every 100 ms. After this many polls (two seconds at least) that found it
/// waiting for WAL that is on disk, that WAL is unreadable. Counting polls keeps a frozen machine from reaching the
/// limit.
const UNREADABLE_AFTER_POLLS: u32 = 1_000;
/// Terminates the sessions that the startup process waits for, and returns their process IDs.
///
/// The first SELECT spares the agent's own sessions, and picks client sessions by what the startup process waits for:
///
/// * For a lock, it picks the sessions with a lock on the same relation.
/// * For a snapshot conflict, it picks the sessions that hold a snapshot.
/// * For a buffer pin or a tablespace conflict, it picks the sessions with an open transaction. `pg_locks` shows these
///   even with `track_activities` off.
///
/// The second SELECT picks logins that wait for a catalog lock while replay is blocked. They are not yet connected to a
/// database, but `pg_locks` shows them. The `CASE` expressions ensure that `pg_terminate_backend` is evaluated only
/// after the conditions.
const TERMINATE_BLOCKING_SESSIONS: &str = "SELECT reader.pid \
    FROM pg_stat_get_activity(NULL) reader, pg_stat_get_activity(NULL) startup \
    WHERE startup.backend_type = 'startup' AND CASE \
      WHEN startup.backend_type <> 'startup' OR reader.datid IS NULL OR reader.application_name = 'pgctl-agent' THEN false \
      WHEN CASE WHEN startup.wait_event_type = 'Lock' THEN reader.pid IN (SELECT held.pid FROM pg_locks held \
          JOIN pg_locks wanted USING (database, relation) WHERE wanted.pid = startup.pid AND NOT wanted.granted) \
        WHEN startup.wait_event = 'RecoveryConflictSnapshot' THEN reader.backend_xmin IS NOT NULL \
        WHEN startup.wait_event IN ('BufferPin', 'BufferCleanup', 'RecoveryConflictTablespace') \
          THEN reader.pid IN (SELECT pid FROM pg_locks WHERE locktype = 'virtualxid') END \
      THEN pg_terminate_backend(reader.pid) END \
    UNION ALL SELECT pid FROM pg_locks WHERE CASE WHEN NOT granted \
      AND pid NOT IN (SELECT pid FROM pg_stat_get_activity(NULL) WHERE datid IS NOT NULL OR backend_type = 'startup') \
      AND EXISTS (SELECT FROM pg_stat_get_activity(NULL) WHERE backend_type = 'startup' \
        AND (wait_event_type = 'Lock' OR wait_event LIKE 'RecoveryConflict%')) \
      THEN pg_terminate_backend(pid) END";
/// Replay counts as blocked only if its position does not change for this long.
const BLOCKED_REPLAY_THRESHOLD: Duration = Duration::from_millis(25);

/// Why replay has not advanced since the last poll.
enum Standstill {
    /// Only an incomplete record remains, so every complete one has been replayed.
    PartialRecord,
    /// The operator's own `recovery_min_apply_delay` is holding up replay.
    ApplyDelay,
    /// The startup process waits for more WAL although it has not reached the end.
    WaitingForWal {
        replayed: Lsn,
    },
    Other,
}

impl Standby<'_> {
    /// Returns whether a signal has stopped the startup process. Its wait event then says nothing about the WAL.
    fn startup_is_stopped(self) -> bool {
        let children = self.instance.process().children();
        children
            .iter()
            .any(|child| child.is_stopped() && child.is_one_of(&["startup"]))
    }

    /// Waits until this standby has replayed every complete record before `end`, for as long as replay makes progress.
    ///
    /// # Errors
    /// [`PgError::DamagedWal`] if it cannot read them; [`PgError::Deadline`] if replay stalls for `stall_timeout`.
    pub async fn replay_to(self, end: Position, stall_timeout: Duration) -> Result<(), PgError> {
        let (mut replayed, mut polls_without_wal) = (None, 0);
        // One record can take long: CREATE DATABASE copies a whole directory.
        let mut progress = WriteProgress::of(&["startup"]);
        loop {
            match self.instance.observer().query_status(SQL_TIMEOUT).await {
                Ok(status) if status.replay >= Some(end.lsn) => return Ok(()),
                // Replay has advanced since the last poll.
                Ok(status) if status.replay > replayed => {
                    (replayed, polls_without_wal) = (status.replay, 0);
                    progress.advance();
                }
                Ok(status) => match self.explain_standstill(&status, end).await? {
                    Standstill::PartialRecord => return Ok(()),
                    Standstill::ApplyDelay => self.override_apply_delay().await?,
                    Standstill::WaitingForWal { replayed } => {
                        polls_without_wal += 1;
                        if polls_without_wal >= UNREADABLE_AFTER_POLLS {
                            return Err(PgError::DamagedWal {
                                replayed,
                                expected: end.lsn,
                            });
                        }
                    }
                    Standstill::Other => {}
                },
                // A failed query is retried unless the server has exited.
                Err(error) if self.instance.process().pid().is_none() => return Err(error),
                Err(_) => {}
            }
            if progress.stalled_for(self.instance) >= stall_timeout {
                let why = format!("replay made no progress toward {end}");
                return Err(PgError::Deadline {
                    action: ACTION,
                    after: stall_timeout,
                    why,
                });
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Determines why replay is not advancing toward `end`.
    async fn explain_standstill(self, status: &StatusRow, end: Position) -> Result<Standstill, PgError> {
        if let Some(replayed) = status.replay {
            let is_partial = self
                .instance
                .run_blocking(move |instance| Ok(instance.standby().is_partial_record(replayed, end)));
            if is_partial.await? {
                return Ok(Standstill::PartialRecord);
            }
        }
        if status.startup_waits.as_deref() == Some("RecoveryApplyDelay") {
            return Ok(Standstill::ApplyDelay);
        }
        Ok(match status.replay {
            Some(replayed) if status.waits_for_wal() && !self.startup_is_stopped() => {
                Standstill::WaitingForWal { replayed }
            }
            _ => Standstill::Other,
        })
    }

    /// Overrides the operator's `recovery_min_apply_delay`. The agent does that only with a nonzero delay, so use 1 ms.
    async fn override_apply_delay(self) -> Result<(), PgError> {
        if let Some(conf) = self.instance.conf_state().last_conf() {
            let conf = ServerConf {
                apply_delay_ms: 1,
                ..conf
            };
            self.instance.reloader().reconfigure(&conf).await?;
        }
        Ok(())
    }

    /// Whether the WAL from `start` to `end` is only the beginning of a record, which can never be replayed.
    pub(crate) fn is_partial_record(self, start: Lsn, end: Position) -> bool {
        self.instance
            .data_directory()
            .existing_control()
            .is_ok_and(|control| {
                wal_files::is_partial_record(
                    &self.config.data_dir,
                    start,
                    end,
                    control.segment_size,
                    control.page_size,
                )
            })
    }

    /// Records the WAL position that this node had when the cluster chose it as the next primary. `None` if another
    /// node was chosen.
    pub fn set_granted(self, granted: Option<Position>) {
        *self.instance.memory().granted.lock() = granted;
    }

    /// Returns the position recorded by `set_granted` if `position` falls short of it only by an incomplete record, and
    /// otherwise `position`. A restarted standby no longer counts an incomplete last record, and that must not look
    /// like a loss of WAL.
    pub(crate) fn with_partial_record(self, position: Position) -> Position {
        let granted = *self.instance.memory().granted.lock();
        granted
            .filter(|end| end.timeline == position.timeline && self.is_partial_record(position.lsn, *end))
            .unwrap_or(position)
    }

    /// Terminates the sessions that block replay now, and returns their process IDs. With `resume_if_paused`, also ends
    /// a replay pause.
    ///
    /// # Errors
    /// Fails if the server does not respond.
    pub async fn unblock_replay(self, resume_if_paused: bool) -> Result<Vec<String>, PgError> {
        let status = self.instance.observer().query_status(SQL_TIMEOUT).await?;
        if !status.standby || status.waits_for_wal() {
            return Ok(Vec::new());
        }
        // At a recovery target, resuming would end recovery.
        if resume_if_paused && status.paused == Some(true) && status.has_target == Some(false) {
            self.instance
                .control_queries()
                .control_rows(ACTION, "SELECT pg_wal_replay_resume()", SQL_TIMEOUT)
                .await?;
        }
        tokio::time::sleep(BLOCKED_REPLAY_THRESHOLD).await;
        // Replay is advancing, so no session blocks it.
        if self.instance.observer().query_status(SQL_TIMEOUT).await?.replay != status.replay {
            return Ok(Vec::new());
        }
        let terminated: Vec<i32> = self
            .instance
            .control_queries()
            .control_values(ACTION, TERMINATE_BLOCKING_SESSIONS, SQL_TIMEOUT)
            .await?;
        let sql = "SELECT pid FROM pg_stat_get_activity(NULL) \
                   WHERE backend_type = 'startup' AND wait_event LIKE 'RecoveryConflict%'";
        let waiting_startup: Vec<i32> = self
            .instance
            .control_queries()
            .control_values(ACTION, sql, SQL_TIMEOUT)
            .await?;
        // The startup process sleeps for up to a second between its checks, unless a signal wakes it.
        self.instance
            .process()
            .signal_children(&waiting_startup, Signal::SIGUSR1);
        Ok(terminated.iter().map(ToString::to_string).collect())
    }
}
