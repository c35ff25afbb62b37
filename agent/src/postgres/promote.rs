//! Making a standby the primary, on the timeline that was reserved for it.

use super::reload::current_flush;
use super::{Instance, PgError, durable_file, look, wal_files};
use agent_core::pg::{Lsn, Position, TimelineId};
use nix::sys::signal::Signal;
use std::time::{Duration, Instant};

/// The file that asks the postmaster for a promotion.
pub(super) const PROMOTE_SIGNAL: &str = "promote";
const DOING: &str = "promote the standby";
const POLL: Duration = Duration::from_millis(2);
const SQL_WITHIN: Duration = Duration::from_secs(1);

impl Instance {
    /// Promotes this standby to the primary of timeline `reserved` and returns where its WAL stands.
    ///
    /// PostgreSQL takes the lowest number above its own for which there is no history file, so the numbers between are
    /// taken up by files without content; they must stay, since standbys that follow ask for each of them. Called again
    /// while a promotion is under way, this waits for that one.
    ///
    /// # Errors
    /// [`PgError::Timeline`] if the server would begin, or has begun, another timeline than the reserved one: before
    /// the promotion nothing has happened; after it the server must be ended. [`PgError::Deadline`] if it is still in
    /// recovery after `deadline`; it may leave it later, so it must be ended as well.
    pub async fn promote(&self, reserved: TimelineId, deadline: Duration) -> Result<Position, PgError> {
        let begun = Instant::now();
        let postmaster = self.begin_promotion(reserved).await?;
        loop {
            let left = deadline.saturating_sub(begun.elapsed()).min(SQL_WITHIN);
            let why = match self.in_recovery(left).await {
                Ok(false) => return self.promoted(reserved).await,
                Ok(true) => "the server is still in recovery; replay is unfinished or paused".to_owned(),
                Err(error) if self.process().pid() != Some(postmaster) => return Err(error),
                Err(error) => error.to_string(),
            };
            if begun.elapsed() >= deadline {
                return Err(PgError::Deadline {
                    doing: DOING,
                    after: deadline,
                    why,
                });
            }
            tokio::time::sleep(POLL).await;
        }
    }

    /// Asks the server to leave recovery on timeline `reserved`, if it has not been asked or has not done so; gives its postmaster's process id.
    ///
    /// # Errors
    /// As for [`promote`](Instance::promote).
    pub async fn begin_promotion(&self, reserved: TimelineId) -> Result<i32, PgError> {
        let postmaster = self
            .process()
            .current()
            .ok_or(PgError::NotRunning { doing: DOING })?;
        let asked = self.memory().is_promoting(postmaster.pid, reserved);
        if !asked && self.ask(SQL_WITHIN).await?.standby {
            self.request_promotion(reserved).await?;
            self.memory().set_promoting(postmaster.pid, reserved);
            postmaster.signal(Signal::SIGUSR1)?;
        }
        Ok(postmaster.pid)
    }

    async fn request_promotion(&self, reserved: TimelineId) -> Result<(), PgError> {
        let instance = self.clone();
        let preparing = tokio::task::spawn_blocking(move || {
            instance.reserve_timelines(reserved)?;
            crate::failpoint::reach("promotion-timeline-reserved");
            let path = instance.config().data_dir.join(PROMOTE_SIGNAL);
            durable_file::replace_at_once(&path, "", instance.account(), 0o600)?;
            Ok(())
        });
        preparing.await.map_err(|error| PgError::Process {
            action: "prepare the promotion".to_owned(),
            source: std::io::Error::other(error),
        })?
    }

    /// Makes `reserved` the next timeline that this server will begin.
    fn reserve_timelines(&self, reserved: TimelineId) -> Result<(), PgError> {
        let data_dir = &self.config().data_dir;
        let control = self.existing_control()?;
        let own = control.file.newest_timeline();
        let refuse = |found, why: &str| {
            Err(PgError::Timeline {
                reserved,
                found,
                why: why.to_owned(),
            })
        };
        if reserved <= own {
            return refuse(own, "this server is already on that timeline or a later one");
        }
        if wal_files::history_path(data_dir, reserved).exists() {
            return refuse(
                reserved,
                "pg_wal already contains a history file for that timeline; reserve a higher one",
            );
        }
        let skipped = (own.0 + 1..reserved.0).map(TimelineId);
        self.write_placeholders(skipped.filter(|id| !wal_files::history_path(data_dir, *id).exists()))
    }

    async fn in_recovery(&self, deadline: Duration) -> Result<bool, PgError> {
        let kept = self.kept_session(deadline).await?;
        let answer = kept
            .session
            .text(
                "check whether the server is in recovery",
                "SELECT pg_is_in_recovery()",
                deadline,
            )
            .await;
        if answer.is_err() {
            self.kept().forget().await;
        }
        Ok(answer?.as_deref() != Some("f"))
    }

    async fn promoted(&self, reserved: TimelineId) -> Result<Position, PgError> {
        let doing = "read the new primary's timeline";
        let session = self.session(&[], SQL_WITHIN).await?;
        let walfile = session
            .text(doing, "SELECT pg_walfile_name(pg_current_wal_lsn())", SQL_WITHIN)
            .await?;
        let found = walfile
            .as_deref()
            .and_then(look::timeline_of_walfile)
            .unwrap_or_default();
        if found != reserved {
            let why = "the server has already left recovery on that timeline".to_owned();
            return Err(PgError::Timeline { reserved, found, why });
        }
        Ok(Position {
            timeline: found,
            lsn: current_flush(&session, doing).await?,
        })
    }

    /// Writes a checkpoint and waits for it, up to ten minutes.
    ///
    /// # Errors
    /// When the server refuses or does not finish it.
    pub async fn checkpoint(&self) -> Result<(), PgError> {
        let session = self.session(&[], SQL_WITHIN).await?;
        session
            .execute("perform a checkpoint", "CHECKPOINT", Duration::from_secs(600))
            .await
    }

    /// On a primary: flushes the WAL and tells where it ends. Everything committed before the call lies before it.
    ///
    /// # Errors
    /// On a standby, or when the server does not answer within a second.
    pub async fn current_wal_flush(&self) -> Result<Lsn, PgError> {
        let doing = "flush the WAL";
        let session = self.session(&["synchronous_commit=local"], SQL_WITHIN).await?;
        // Committing a transaction that has written something flushes everything before it.
        session
            .execute(
                doing,
                "SELECT pg_logical_emit_message(true, 'pgctl', '')",
                SQL_WITHIN,
            )
            .await?;
        current_flush(&session, doing).await
    }
}
