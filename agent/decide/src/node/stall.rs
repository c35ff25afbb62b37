//! Measures how long a server that is not serving has made no progress, for example in its startup or shutdown.
//!
//! The duration of such a step grows with the database, so decisions limit only the time without progress.

use super::LeaseView;
use agent_core::cluster::ClusterState;
use agent_core::ids::{Epoch, NodeId};
use agent_core::time::MonoTime;
use agent_core::view::{PgObservation, Server, ServerPhase};
use pg_formats::{ControlFile, ControlState};
use std::mem::{Discriminant, discriminant};
use std::time::Duration;

/// How long the lease holder's start, replay or preparation of a promotion may make no progress.
pub(super) const STEP_STALL_TIMEOUT: Duration = Duration::from_secs(20);
/// How long a starting server may wait for WAL before it is restarted with an upstream that has that WAL.
pub(super) const WAL_WAIT_TIMEOUT: Duration = Duration::from_secs(60);

/// The facts whose change counts as progress.
#[derive(Debug, Clone, Copy, PartialEq)]
struct Step {
    /// The epoch of the node's lease, while that is valid.
    lease: Option<Epoch>,
    postmaster: Option<i32>,
    state: Discriminant<Server>,
    is_stopping: bool,
    control: Option<ControlFile>,
}

/// Remembers when the local server last made progress.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct StallDetector {
    /// The current step, and the time of its last progress.
    step: Option<(Step, MonoTime)>,
    /// The last progress apart from routine work of the checkpointer, such as a switch for `archive_timeout`.
    progress_toward_standbys: Option<MonoTime>,
    /// Whether recovery has stalled for lack of WAL, and the server has not accepted connections since.
    lacks_wal: bool,
    down_since: Option<MonoTime>,
}

impl StallDetector {
    /// Returns whether a decision of node `me` may depend on its server's progress. Otherwise the server has the role
    /// that it should have, and the caller of [`StallDetector::track`] need not measure `idle`.
    #[must_use]
    pub fn is_needed(state: &ClusterState, me: NodeId, pg: &PgObservation) -> bool {
        match pg.server {
            Server::Primary(_) => state.promotion.is_none() || state.restart_in_place(me).is_some(),
            Server::Standby(_) => state.holder == Some(me),
            _ => true,
        }
    }

    /// Updates the state. Call it with each observation. `idle` is how long the startup process and the checkpointer
    /// have done no work.
    pub fn track(&mut self, pg: &PgObservation, lease: &LeaseView, idle: Duration, now: MonoTime) {
        let phase = pg.server.phase();
        let step = Step {
            lease: lease.valid.then_some(lease.epoch),
            postmaster: pg.postmaster_pid,
            state: discriminant(&pg.server),
            is_stopping: phase == Some(ServerPhase::Stopping),
            control: pg.control,
        };
        let idle_ms = u64::try_from(idle.as_millis()).unwrap_or(u64::MAX);
        let since = match self.step {
            Some((before, since)) if before == step => since.max(MonoTime(now.0.saturating_sub(idle_ms))),
            _ => now,
        };
        let without_control = |step: Step| Step {
            control: None,
            ..step
        };
        let is_same_server = self
            .step
            .is_some_and(|(before, _)| without_control(before) == without_control(step));
        // A rewind needs the first checkpoint after a promotion.
        if !is_same_server || pg.lacks_checkpoint_of_promotion() {
            self.progress_toward_standbys = Some(since);
        }
        self.step = Some((step, since));
        self.down_since = (pg.server == Server::Down).then(|| self.down_since.unwrap_or(now));
        let startup_has_ended = phase == Some(ServerPhase::Replaying)
            || matches!(
                pg.server,
                Server::Standby(_) | Server::Primary(_) | Server::NoData
            );
        self.lacks_wal = !startup_has_ended && (self.lacks_wal || self.is_stalled_for_wal(pg, now));
    }

    /// Returns the time since the last progress.
    pub(super) fn stalled_for(&self, now: MonoTime) -> Duration {
        self.step.map_or(Duration::ZERO, |(_, since)| now.since(since))
    }

    /// Returns the time since the primary last did something that brings a standby closer to streaming from it.
    pub(super) fn has_awaited_standbys_for(&self, now: MonoTime) -> Duration {
        self.progress_toward_standbys
            .map_or(Duration::ZERO, |since| now.since(since))
    }

    /// Returns whether the startup process is waiting for WAL, and has made no progress for [`WAL_WAIT_TIMEOUT`].
    pub(super) fn is_stalled_for_wal(&self, pg: &PgObservation, now: MonoTime) -> bool {
        // Only in archive recovery is it certain that no data page is ahead of the minimum recovery point.
        let has_target = pg
            .control
            .is_some_and(|file| file.state == ControlState::InArchiveRecovery && file.min_recovery.0 > 0);
        has_target
            && pg.server.phase() == Some(ServerPhase::WaitingForWal)
            && self.stalled_for(now) > WAL_WAIT_TIMEOUT
    }

    /// Returns when the server was first seen down, if it still is.
    pub(super) fn down_since(&self) -> Option<MonoTime> {
        self.down_since
    }

    pub(super) fn lacks_wal(&self) -> bool {
        self.lacks_wal
    }
}
