//! Converts the row that the agent's periodic status query returns into a `Server` value: the state of a primary or a
//! standby, with its WAL position and timeline. Failover decisions compare these positions.

use crate::Observer;
use crate::configuration::conf_state::ConfirmedConf;
use crate::sql::status_query::{StatusRow, parse_upstream, timeline_of_walfile};
use crate::wal::wal_files;
use agent_core::view::{PrimaryView, Receiver, Server, ServerPhase, StandbyConnection, StandbyView};
use pg_formats::{Position, TimelineHistory};
use std::sync::atomic::Ordering;

impl Observer<'_> {
    /// Converts `status`. This also reads timeline files, and returns `None` if the disk does not respond.
    pub(super) async fn interpret(self, status: StatusRow) -> Option<Server> {
        let instance = self.instance.clone();
        let mut server = self
            .with_disk_timeout(move || {
                if status.standby {
                    instance.observer().standby_state(status)
                } else {
                    instance.observer().primary_state(status)
                }
            })
            .await?;
        if let Server::Standby(standby) = &mut server {
            self.verify_replay_timeline(standby).await;
        }
        Some(server)
    }

    /// A standby whose end of WAL is not known yet counts as replaying. Reporting too low a position could lose an
    /// acknowledged commit beyond it.
    fn standby_state(self, status: StatusRow) -> Server {
        let Some(position) = self.position_of(&status) else {
            return Server::Starting {
                phase: ServerPhase::Replaying,
            };
        };
        Server::Standby(StandbyView {
            position,
            replay: status.replay.unwrap_or_default(),
            replay_age_ms: status.replay_age_ms,
            upstream: status.conninfo.as_deref().and_then(parse_upstream),
            receiver: status.receiver.map(|receiver| Receiver {
                streaming: receiver.is_streaming(),
                connected: receiver.is_connected(),
                latest_end: receiver.latest_end.unwrap_or_default(),
            }),
            replay_paused: status.paused.unwrap_or(false),
        })
    }

    fn primary_state(self, status: StatusRow) -> Server {
        let sync_names_differ = |confirmed: &ConfirmedConf| {
            confirmed.conf.synchronous_standby_names != status.synchronous_standby_names
        };
        if self
            .instance
            .conf_state()
            .confirmed()
            .as_ref()
            .is_some_and(sync_names_differ)
        {
            // The setting was changed externally. Force a reload, although the agent has nothing new to write.
            self.instance.conf_state().set_confirmed(None);
        }
        let timeline = status
            .walfile
            .as_deref()
            .and_then(timeline_of_walfile)
            .unwrap_or_default();
        let history = self
            .instance
            .wal_files()
            .history(timeline)
            .unwrap_or_else(|error| {
                tracing::warn!(%timeline, %error, "could not read the primary's timeline history");
                TimelineHistory {
                    timeline,
                    switches: Vec::new(),
                }
            });
        Server::Primary(PrimaryView {
            position: Position {
                timeline,
                lsn: status.flush.unwrap_or_default(),
            },
            history,
            synchronous_standby_names: status.synchronous_standby_names,
            standbys: status
                .standbys
                .unwrap_or_default()
                .into_iter()
                .map(StandbyConnection::from)
                .collect(),
            read_only: status.read_only,
        })
    }

    /// Returns the end of a standby's durable WAL, or `None` until it has read all WAL that was on disk at its start.
    pub(super) fn position_of(self, status: &StatusRow) -> Option<Position> {
        let pid = self.instance.process().pid()?;
        // `caught_up` is the PID of the last postmaster that has read all of its local WAL.
        if self.memory.caught_up.load(Ordering::SeqCst) != pid {
            return None;
        }
        let lsn = status.receive.max(status.replay)?;
        let data_dir = &self.config.data_dir;
        // Take the newest timeline from the WAL receiver, or else from the WAL files. The control file comes last,
        // because a server keeps running if that file is damaged.
        let receiver_timeline = status.receiver.as_ref().and_then(|receiver| receiver.timeline);
        let timeline = receiver_timeline
            .or_else(|| wal_files::newest_timeline_at(data_dir, lsn, status.segment_size))
            .or_else(|| Some(self.instance.data_directory().control_data().ok()??.file.timeline))?;
        // The WAL may end on an ancestor of that timeline, which its history shows. A copy that was started on this
        // timeline may lack the history file. All its WAL is then on this timeline.
        let timeline_at_end = self
            .instance
            .wal_files()
            .history(timeline)
            .map_or(timeline, |history| wal_files::timeline_of_end(&history, lsn));
        // A restarted standby no longer counts an incomplete last record. That must not look like a loss of WAL.
        Some(self.instance.standby().with_partial_record(Position {
            timeline: timeline_at_end,
            lsn,
        }))
    }
}
