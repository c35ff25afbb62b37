//! Promotes a standby on the timeline that the cluster has reserved for it.
//!
//! The cluster assigns each promotion its own timeline number, so that two servers never write to the same timeline.
//! See "Reserved timelines" in `docs/safety.md`.
//!
//! A *mark* is a comment in the new history file that identifies the promotion for which the timeline was reserved.
//! PostgreSQL copies the parent's history file into the new one, so the mark is appended to the parent's file during
//! the promotion, and removed from there afterward.
//!
//! The file also has the checkpoints and WAL flushes that surround a change of primary. The *control session* is the
//! agent's persistent SQL connection.

use super::promotion_record::PromotionRecord;
use crate::configuration::reload::current_flush;
use crate::sql::session::{NO_TIMEOUT, Session};
use crate::sql::status_query::StatusRow;
use crate::sql::wraparound;
use crate::wal::timeline_marks;
use crate::{
    Checkpoints, PgError, Promotion, data_directory::durable_file, sql::status_query, wal::wal_files,
};
use agent_core::timeline_mark::TimelineMark;
use futures::FutureExt;
use nix::sys::signal::Signal;
use pg_formats::{Lsn, Position, TimelineId};
use std::convert::Infallible;
use std::time::{Duration, Instant};
use tokio_postgres::error::SqlState;

/// The file that asks the postmaster for a promotion.
pub(crate) const PROMOTE_SIGNAL: &str = "promote";
const ACTION: &str = "promote the standby";
const POLL: Duration = Duration::from_millis(2);
const SQL_TIMEOUT: Duration = Duration::from_secs(10);
/// How often the WAL summarizer is woken during a promotion.
const SUMMARIZER_WAKE_INTERVAL: Duration = Duration::from_millis(50);
/// The first version with a WAL summarizer.
const SUMMARIZER_VERSION: u32 = 17;
/// How long a checkpoint may make no progress.
const CHECKPOINT_STALL_TIMEOUT: Duration = Duration::from_secs(60);
const CHECKPOINT_ACTION: &str = "perform a checkpoint";
/// How long the checkpoint before a switchover waits for a login, before it uses the control session instead.
const LOGIN_TIMEOUT: Duration = Duration::from_secs(2);
const CHECKPOINT_POLL: Duration = Duration::from_millis(20);

impl Promotion<'_> {
    /// Promotes this standby to primary on timeline `reserved`, and returns its WAL position. If a promotion is in
    /// progress, waits for that one. The new history file gets `mark`.
    ///
    /// PostgreSQL takes the lowest higher timeline that has no history file, so placeholder files fill the numbers in
    /// between. They must remain, because standbys request each of them.
    ///
    /// # Errors
    ///
    /// * [`PgError::Timeline`] if the server would start, or has started, another timeline. Before the promotion
    ///   nothing has changed; after it, the server must be killed.
    /// * [`PgError::Deadline`] if recovery makes no progress for `stall`. It may still end later, so the server must be
    ///   killed too.
    pub async fn promote(
        self,
        reserved: TimelineId,
        mark: Option<TimelineMark>,
        stall: Duration,
    ) -> Result<Position, PgError> {
        let postmaster = self.begin_promotion(reserved, mark).await?;
        let left_recovery = async {
            loop {
                match self.instance.observer().query_status(SQL_TIMEOUT).await {
                    Ok(status) if !status.standby => return promoted_position(&status, reserved),
                    Err(error) if self.instance.process().pid() != Some(postmaster) => return Err(error),
                    // The status query can also fail because recovery ended while it ran.
                    Ok(_) | Err(_) => tokio::time::sleep(POLL).await,
                }
            }
        };
        let position = tokio::select! {
            position = self.instance.lifecycle().while_writing(ACTION, stall, left_recovery) => position?,
            never = self.keep_summarizer_awake() => match never {},
        };
        if mark.is_some() {
            self.instance
                .run_blocking(move |instance| instance.promotion().finish_marking(reserved, mark))
                .await?;
        }
        Ok(position)
    }

    /// Restores the parent's history file, and verifies that the new one has `mark`.
    fn finish_marking(self, reserved: TimelineId, mark: Option<TimelineMark>) -> Result<(), PgError> {
        let data_dir = &self.config.data_dir;
        if let Some(from) = PromotionRecord::read(data_dir, reserved)?.reserved_from {
            timeline_marks::remove_appended(data_dir, from)?;
        }
        if timeline_marks::read(data_dir, reserved, reserved)?.get(&reserved) == Some(&mark) {
            return Ok(());
        }
        Err(PgError::Timeline {
            reserved,
            found: reserved,
            why: "the server was promoted outside pgctl".to_owned(),
        })
    }

    /// Wakes the WAL summarizer periodically. The end of recovery waits for the summarizer but does not wake it, and an
    /// idle one sleeps for up to 30 s. It runs only if the operator has enabled `summarize_wal`.
    async fn keep_summarizer_awake(self) -> Infallible {
        if self.instance.major() < SUMMARIZER_VERSION {
            return std::future::pending().await;
        }
        loop {
            tokio::time::sleep(SUMMARIZER_WAKE_INTERVAL).await;
            for child in self.instance.process().children() {
                if child.is_one_of(&["walsummarizer"]) {
                    child.signal(Signal::SIGUSR1);
                }
            }
        }
    }

    /// Requests a promotion to timeline `reserved`, unless it was requested or completed already. Returns the
    /// postmaster's process ID.
    ///
    /// # Errors
    ///
    /// As for [`promote`](Promotion::promote).
    pub async fn begin_promotion(
        self,
        reserved: TimelineId,
        mark: Option<TimelineMark>,
    ) -> Result<i32, PgError> {
        let postmaster = self
            .instance
            .process()
            .current()
            .ok_or(PgError::NotRunning { action: ACTION })?;
        let is_requested = self.instance.memory().is_promoting(postmaster.pid, reserved);
        if !is_requested && self.instance.observer().query_status(SQL_TIMEOUT).await?.standby {
            self.request_promotion(reserved, mark).await?;
            self.instance.memory().set_promoting(postmaster.pid, reserved);
            postmaster.signal(Signal::SIGUSR1)?;
        }
        Ok(postmaster.pid)
    }

    /// Reserves the timeline, and then creates the `promote` file. The server acts on it once it is signaled.
    async fn request_promotion(
        self,
        reserved: TimelineId,
        mark: Option<TimelineMark>,
    ) -> Result<(), PgError> {
        let instance = self.instance.clone();
        let task = tokio::task::spawn_blocking(move || {
            instance.promotion().reserve_timelines(reserved, mark)?;
            // Tests can interrupt the agent at this point.
            agent_ports::failpoint::reach("promotion-timeline-reserved");
            let path = instance.config().data_dir.join(PROMOTE_SIGNAL);
            durable_file::replace_unsynced(&path, "", 0o600)?;
            Ok(())
        });
        task.await.map_err(|error| PgError::Process {
            action: "prepare the promotion".to_owned(),
            source: std::io::Error::other(error),
        })?
    }

    /// Writes placeholder history files, so that `reserved` is the next timeline that this server starts, and
    /// prepares its mark. Does nothing if an earlier agent has done so.
    fn reserve_timelines(self, reserved: TimelineId, mark: Option<TimelineMark>) -> Result<(), PgError> {
        let data_dir = &self.config.data_dir;
        let mut record = PromotionRecord::read(data_dir, reserved)?;
        if record.reserved_from.is_some() {
            return Ok(());
        }
        let control = self.instance.data_directory().existing_control()?;
        let current = control.file.newest_timeline();
        let refuse = |found, why: &str| {
            Err(PgError::Timeline {
                reserved,
                found,
                why: why.to_owned(),
            })
        };
        if reserved <= current {
            return refuse(current, "this server is already on that timeline or a later one");
        }
        if wal_files::history_path(data_dir, reserved).exists() {
            return refuse(
                reserved,
                "pg_wal already contains a history file for that timeline; reserve a higher one",
            );
        }
        let skipped = (current.0 + 1..reserved.0).map(TimelineId);
        let missing = skipped.filter(|id| !wal_files::history_path(data_dir, *id).exists());
        self.instance.wal_files().write_placeholders(missing)?;
        if let Some(mark) = mark {
            timeline_marks::append(data_dir, current, reserved, mark)?;
        }
        record.reserved_from = Some(current);
        record.write(data_dir)
    }
}

/// Returns the WAL position of a server that has left recovery. Fails unless it is on the `reserved` timeline.
fn promoted_position(status: &StatusRow, reserved: TimelineId) -> Result<Position, PgError> {
    let timeline = status
        .walfile
        .as_deref()
        .and_then(status_query::timeline_of_walfile);
    match timeline.zip(status.flush) {
        Some((timeline, lsn)) if timeline == reserved => Ok(Position { timeline, lsn }),
        Some((found, _)) => Err(PgError::Timeline {
            reserved,
            found,
            why: "the server has already left recovery on that timeline".to_owned(),
        }),
        None => Err(PgError::unexpected(
            ACTION,
            "the server did not report its WAL position",
        )),
    }
}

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
