//! State retained from earlier probes, which lets the health checks tolerate a slow probe or a change of primary.

use super::HealthSnapshot;
use super::source_fork::{SourceFork, source_fork};
use agent_core::ids::Epoch;
use agent_core::time::MonoTime;
use agent_core::view::Server;
use pg_formats::{Lsn, Position};

/// The server's state as of its latest responses.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct LastKnown {
    /// Whether the latest response came from a primary with `default_transaction_read_only` on.
    pub(super) read_only: bool,
    /// `None` unless the server is a standby that has streamed since it started.
    pub(super) streaming: Option<Streaming>,
    /// Whether the latest response came from a standby that was not streaming.
    pub(super) disconnected: bool,
    /// The end of WAL in the latest response, if that came from a standby.
    pub(super) standby_position: Option<Position>,
    /// In a standby cluster, where the source was last found to have left a timeline.
    pub(super) source_fork: Option<SourceFork>,
}

/// The latest probe that showed a streaming standby.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Streaming {
    pub(super) at: MonoTime,
    pub(super) epoch: Epoch,
    /// The end of the upstream server's WAL at that time.
    pub(super) upstream_end: Lsn,
}

impl LastKnown {
    /// Computes the value for the snapshot that follows `snapshot`.
    #[must_use]
    pub fn after(snapshot: &HealthSnapshot) -> LastKnown {
        let Some(probe) = &snapshot.probe else {
            return LastKnown::default();
        };
        match &probe.pg.server {
            Server::Unresponsive { .. } => snapshot.last_known,
            Server::Primary(primary) => LastKnown {
                read_only: primary.read_only,
                ..LastKnown::default()
            },
            Server::Standby(standby) => LastKnown {
                read_only: false,
                standby_position: Some(standby.position),
                source_fork: source_fork(snapshot),
                disconnected: !standby
                    .receiver
                    .as_ref()
                    .is_some_and(|receiver| receiver.streaming),
                streaming: match &standby.receiver {
                    Some(receiver) if receiver.streaming => Some(Streaming {
                        at: probe.at,
                        epoch: snapshot.state.epoch,
                        upstream_end: receiver.latest_end,
                    }),
                    _ => snapshot.last_known.streaming,
                },
            },
            Server::NoData
            | Server::Unusable { .. }
            | Server::Down
            | Server::Busy { .. }
            | Server::Starting { .. } => LastKnown::default(),
        }
    }
}
