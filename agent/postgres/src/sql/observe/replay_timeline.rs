//! Finds a standby that has replayed an ended timeline past its fork.
//!
//! A server that starts with a later timeline's history reads the old timeline's segment in `pg_wal` to its end, and then
//! streams the new timeline. No view shows that, but `IDENTIFY_SYSTEM` returns the timeline of the last replayed record.
//! Only a standby cluster is checked: any other standby gets that history only after its WAL has been compared.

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
    /// An earlier one. That lasts until the server is rewound.
    PastItsFork(TimelineId),
}

impl Observer<'_> {
    fn known_replay_timeline(self) -> Option<ReplayTimeline> {
        let (postmaster, found) = (*self.memory.replay_timeline.lock())?;
        (self.instance.process().pid() == Some(postmaster)).then_some(found)
    }

    /// Returns the position of a standby that is known to have replayed past a fork, up to `replay`.
    pub(super) fn position_past_fork(self, replay: Lsn) -> Option<Position> {
        match self.known_replay_timeline()? {
            ReplayTimeline::PastItsFork(timeline) => Some(Position {
                timeline,
                lsn: replay,
            }),
            ReplayTimeline::Expected(_) => None,
        }
    }

    /// Corrects the position of a standby that has replayed past a fork. Its stream counts only once that is ruled out.
    pub(super) async fn verify_replay_timeline(self, standby: &mut StandbyView) {
        let conf = self.instance.conf_state().last_conf();
        let is_known =
            !conf.is_some_and(|it| it.standby_cluster) || self.find_replay_timeline(standby).await.is_some();
        let past_fork = self.position_past_fork(standby.replay);
        standby.position = past_fork.unwrap_or(standby.position);
        if let Some(receiver) = &mut standby.receiver {
            receiver.streaming &= is_known && past_fork.is_none();
        }
    }

    /// Asks the server once for each start and each timeline switch.
    async fn find_replay_timeline(self, standby: &StandbyView) -> Option<ReplayTimeline> {
        let postmaster = self.instance.process().pid()?;
        let (instance, position, replay) = (self.instance.clone(), standby.position, standby.replay);
        let read_history = move || instance.wal_files().history(position.timeline).ok();
        // Without a history file, the server knows of no fork.
        let Some(history) = self.with_disk_timeout(read_history).await? else {
            return Some(ReplayTimeline::Expected(position.timeline));
        };
        let expected = timeline_of_end(&history, replay);
        match self.known_replay_timeline() {
            Some(ReplayTimeline::Expected(timeline)) if timeline != expected => {}
            None => {}
            known => return known,
        }
        // Replay may have moved on since `replay` was read, but never to an earlier timeline.
        let found = match tokio::time::timeout(SERVER_TIMEOUT, Box::pin(self.query_replay_timeline()))
            .await
            .ok()?
        {
            Ok(timeline) if timeline < expected => ReplayTimeline::PastItsFork(timeline),
            Ok(_) => ReplayTimeline::Expected(expected),
            Err(error) => {
                tracing::debug!(%error, "could not query the timeline of replay");
                return None;
            }
        };
        *self.memory.replay_timeline.lock() = Some((postmaster, found));
        Some(found)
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
