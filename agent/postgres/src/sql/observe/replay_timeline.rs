//! Finds a standby that has replayed an ended timeline past its fork.
//!
//! A server that starts with a later timeline's history reads the old timeline's segment in `pg_wal` to its end, and then
//! streams the new timeline. No view shows that, but `IDENTIFY_SYSTEM` returns the timeline of the last replayed record.
//! Only a standby cluster is checked: elsewhere, the agent compares a standby's WAL before it gives it an upstream.

use super::SERVER_TIMEOUT;
use crate::Observer;
use crate::replication::walsender::{WalSenderError, Walsender};
use crate::wal::wal_files::timeline_of_end;
use agent_core::view::StandbyView;
use pg_client::Target;
use pg_formats::{Lsn, Position, TimelineId};

/// The timeline that a server was found to replay.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ReplayTimeline {
    /// The one that its history has at that position.
    Expected(TimelineId),
    /// An earlier one.
    PastItsFork(TimelineId),
    /// For example, no WAL sender is free. The stream still counts, because a standby without one would be restarted.
    Unanswered,
}

impl Observer<'_> {
    fn known_replay_timeline(self) -> Option<ReplayTimeline> {
        let (postmaster, found) = (*self.memory.replay_timeline.lock())?;
        (self.instance.process().pid() == Some(postmaster)).then_some(found)
    }

    /// Returns whether the server had to be asked for its timeline, and has not answered.
    pub(crate) fn is_replay_timeline_unknown(self) -> bool {
        self.known_replay_timeline() == Some(ReplayTimeline::Unanswered)
    }

    /// Returns the position of a standby that is known to have replayed past a fork, up to `replay`.
    pub(super) fn position_past_fork(self, replay: Lsn) -> Option<Position> {
        match self.known_replay_timeline()? {
            ReplayTimeline::PastItsFork(timeline) => Some(Position {
                timeline,
                lsn: replay,
            }),
            ReplayTimeline::Expected(_) | ReplayTimeline::Unanswered => None,
        }
    }

    /// Corrects the position of a standby that has replayed past a fork, and discounts its stream.
    pub(super) async fn verify_replay_timeline(self, standby: &mut StandbyView) {
        if self
            .instance
            .conf_state()
            .last_conf()
            .is_some_and(|it| it.standby_cluster)
        {
            self.update_replay_timeline(standby).await;
        } else if self.is_replay_timeline_unknown() {
            // The cluster has been promoted, so the question no longer arises.
            *self.memory.replay_timeline.lock() = None;
        }
        if let Some(position) = self.position_past_fork(standby.replay) {
            standby.position = position;
            if let Some(receiver) = &mut standby.receiver {
                receiver.streaming = false;
            }
        }
    }

    /// Asks the server after each start and each timeline switch, until it has the expected answer.
    async fn update_replay_timeline(self, standby: &StandbyView) {
        let Some(postmaster) = self.instance.process().pid() else {
            return;
        };
        let (instance, position, replay) = (self.instance.clone(), standby.position, standby.replay);
        let read_history = move || instance.wal_files().history(position.timeline).ok();
        let Some(history) = self.with_disk_timeout(read_history).await else {
            return;
        };
        // Without a history file, the server knows of no fork.
        let Some(history) = history else {
            *self.memory.replay_timeline.lock() = None;
            return;
        };
        let (expected, known) = (timeline_of_end(&history, replay), self.known_replay_timeline());
        if known == Some(ReplayTimeline::Expected(expected)) {
            return;
        }
        let answer = tokio::time::timeout(SERVER_TIMEOUT, Box::pin(self.query_replay_timeline())).await;
        let timed_out = |_| {
            Err(WalSenderError::NoResponse(
                "the server did not respond".to_owned(),
            ))
        };
        // Replay may have moved on since `replay` was read, but never to an earlier timeline.
        let found = match (answer.unwrap_or_else(timed_out), known) {
            (Ok(timeline), _) if timeline < expected => ReplayTimeline::PastItsFork(timeline),
            (Ok(_), _) => ReplayTimeline::Expected(expected),
            (Err(_), Some(known @ (ReplayTimeline::PastItsFork(_) | ReplayTimeline::Unanswered))) => known,
            (Err(error), _) => {
                tracing::warn!(%error, "could not verify which timeline the standby replays; retrying");
                ReplayTimeline::Unanswered
            }
        };
        *self.memory.replay_timeline.lock() = Some((postmaster, found));
    }

    async fn query_replay_timeline(self) -> Result<TimelineId, WalSenderError> {
        let config = self.config;
        let target = Target::socket(&config.socket_dir, config.port, &config.superuser);
        // The login uses peer authentication.
        let mut server = Walsender::connect(target, "").await?;
        let identity = server.identify().await;
        server.close().await;
        Ok(identity?.timeline)
    }
}
