//! Builds the agent's observation of a simulated server: the `PgObservation` that a real agent obtains by probing
//! PostgreSQL, and passes to the decision code.

use crate::clock::MS;
use crate::mutants::Mutant;
use crate::postgres::{RunState, SYSTEM, Sender};
use crate::raft::id;
use crate::wal::WalPoint;
use crate::world::World;
use agent_core::ids::DataId;
use agent_core::probe_results::{ProbeResults, ProbeStatus};
use agent_core::timeline_mark::TimelineMarks;
use agent_core::view::{PgObservation, PrimaryView, Receiver, Server, StandbyConnection, StandbyView};
use pg_formats::{ControlFile, Lsn, TimelineId};

impl World {
    /// Returns the observation that this node's agent version would make.
    pub fn observe(&self, node: usize) -> PgObservation {
        let mut pg = self.observe_current_version(node);
        self.observe_slots(node, &mut pg);
        self.observe_handicap(node, &mut pg);
        self.filter_for_version(node, pg)
    }

    fn observe_current_version(&self, node: usize) -> PgObservation {
        let server = &self.nodes[node].server;
        let condition = match (server.run, &server.data) {
            _ if self.busy_with_data(node).is_some() => Server::Busy {
                job: self.busy_with_data(node).unwrap_or_default().to_owned(),
            },
            (_, None) => Server::NoData,
            (RunState::Down, _) => Server::Down,
            (RunState::Starting, _) => Server::STARTUP,
            (RunState::Exiting, _) => Server::Unresponsive {
                why: "some server processes have not exited".to_owned(),
            },
            (RunState::Stopping, _) => Server::Unresponsive {
                why: "the server is shutting down".to_owned(),
            },
            _ if server.hung_until > self.now || self.nodes[node].halted.is_some() => Server::Unresponsive {
                why: "no answer".to_owned(),
            },
            (RunState::Standby, Some(data)) => Server::Standby(StandbyView {
                position: self.wal.position(data.position),
                replay: Lsn(self.replay_lsn(node)),
                replay_age_ms: None,
                upstream: server
                    .upstream
                    .as_ref()
                    .map(|(_, upstream)| upstream)
                    .or(server.options.source.as_ref())
                    .cloned(),
                receiver: (server.receiver.is_some() || server.streams_from_source).then_some(Receiver {
                    connected: true,
                    streaming: true,
                    latest_end: Lsn(data.position.lsn),
                }),
                replay_paused: self.is_at_recovery_target(node),
            }),
            (RunState::Primary, Some(data)) => Server::Primary(PrimaryView {
                position: self.wal.position(data.position),
                history: self.wal.history(data.position.branch),
                synchronous_standby_names: server.names.text.clone(),
                standbys: server
                    .senders
                    .iter()
                    .map(|sender| self.replication_row(node, sender))
                    .collect(),
                read_only: false,
            }),
        };
        let condition = match condition {
            Server::NoData | Server::Busy { .. } => condition,
            _ => self.observe_stuck(node).unwrap_or(condition),
        };
        // Commits do not change the control file, so they are no sign of progress for a primary that cannot be queried.
        let checkpoint = |end: WalPoint| match server.run {
            RunState::Primary => Lsn(self.wal.start(end.branch)),
            _ => Lsn(end.lsn),
        };
        PgObservation {
            postmaster_pid: i32::try_from(server.generation)
                .ok()
                .filter(|_| server.run != RunState::Down),
            control: server.data.map(|data| ControlFile {
                system_id: SYSTEM,
                state: data.state,
                checkpoint: checkpoint(data.position),
                redo: checkpoint(data.position),
                timeline: TimelineId(data.control_timeline),
                min_recovery: Lsn(0),
                min_recovery_timeline: TimelineId(self.wal.timeline(data.position.branch)),
                checksums: true,
            }),
            probes: self.probe_results(node),
            socket_only: self.is_socket_only(node),
            data: server.data.map(|data| data.id),
            diverged: server
                .data
                .filter(|data| data.diverged)
                .map(|_| "the data directory was written to without a grant".to_owned()),
            unrecovered: server.data.is_some_and(|data| data.unrecovered),
            timeline_marks: server.data.map(|data| match self.mutant {
                Some(Mutant::ForeignTimelineFollowed) => TimelineMarks::new(),
                Some(Mutant::LaterTimelineKept) => self.wal.marks(data.position, data.control_timeline),
                _ => self.wal.marks(
                    self.later_timeline(node).unwrap_or(data.position),
                    data.control_timeline,
                ),
            }),
            not_streaming: self.divergence_from_source(node),
            ..PgObservation::new(condition, 150_018)
        }
    }

    pub fn data_of(&self, node: usize) -> Option<DataId> {
        self.nodes[node].server.data.map(|data| data.id)
    }

    /// Returns the probe results. A hung server fails every probe; disk and connection failures are not simulated.
    fn probe_results(&self, node: usize) -> ProbeResults {
        let server = &self.nodes[node].server;
        let hangs =
            server.hung_until > self.now && !matches!(server.run, RunState::Down | RunState::Starting);
        if !hangs {
            return ProbeResults::default();
        }
        let probe = ProbeStatus {
            silent_ms: (self.now - server.hung_since) / MS,
            why: "no answer".to_owned(),
            slow_ms: None,
        };
        ProbeResults {
            // The probes on a persistent session and on a new one.
            kept: probe.clone(),
            fresh: probe,
            ..ProbeResults::default()
        }
    }

    /// Builds a row of `pg_stat_replication`. A standby's name normally includes the epoch (the number of the primary's
    /// term). The deliberate bug `Mutant::NameWithoutEpoch` omits it, so it is added here for the decision code.
    fn replication_row(&self, node: usize, sender: &Sender) -> StandbyConnection {
        let mut application_name = sender.name.clone();
        if self.mutant == Some(Mutant::NameWithoutEpoch) {
            application_name = self.state(node).application_name(
                id(sender.node),
                self.state(node).epoch,
                self.data_of(sender.node),
            );
        }
        StandbyConnection {
            application_name,
            streaming: true,
            sync_state: if sender.listed() { "quorum" } else { "async" }.to_owned(),
            flush: Lsn(sender.flush),
            replay: Lsn(sender.flush.min(self.replay_lsn(sender.node))),
        }
    }
}
