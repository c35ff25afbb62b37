//! Promotes a standby on the timeline that the cluster has reserved for it.
//!
//! The cluster assigns each promotion its own timeline number, so that two servers never write to the same timeline.
//! See "Reserved timelines" in `docs/safety.md`.
//!
//! A *mark* is a comment in the new history file that identifies the promotion for which the timeline was reserved.
//! PostgreSQL copies the parent's history file into the new one, so the mark is appended to the parent's file during
//! the promotion, and removed from there afterward.

use super::promotion_record::PromotionRecord;
use crate::data_directory::durable_file;
use crate::sql::status_query::{self, StatusRow};
use crate::wal::{timeline_marks, wal_files};
use crate::{PgError, Promotion};
use agent_core::timeline_mark::TimelineMark;
use nix::sys::signal::Signal;
use pg_formats::{Position, TimelineId};
use std::time::Duration;

/// The file that asks the postmaster for a promotion.
pub(crate) const PROMOTE_SIGNAL: &str = "promote";
const ACTION: &str = "promote the standby";
const POLL: Duration = Duration::from_millis(2);
const SQL_TIMEOUT: Duration = Duration::from_secs(10);
/// How often the WAL summarizer is woken during a promotion.
const SUMMARIZER_WAKE_INTERVAL: Duration = Duration::from_millis(50);
/// The first version with a WAL summarizer.
const SUMMARIZER_VERSION: u32 = 17;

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
    async fn keep_summarizer_awake(self) -> ! {
        if self.instance.major() < SUMMARIZER_VERSION {
            std::future::pending::<!>().await;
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
