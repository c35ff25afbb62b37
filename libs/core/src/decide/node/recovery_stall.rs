//! Detects a server that stays in startup without progress, because it lacks the WAL to become consistent.

use crate::pg::{ControlFile, ControlState};
use crate::time::MonoTime;
use crate::view::{PgObservation, Server};
use std::time::Duration;

/// How long the control file of a starting server may stay unchanged before the server counts as stalled.
pub(super) const STALLED_AFTER: Duration = Duration::from_secs(60);

#[derive(Debug, Clone, Default, PartialEq)]
pub struct RecoveryStallDetector {
    /// The control file of a starting server, and since when it has been unchanged.
    unchanged: Option<(ControlFile, MonoTime)>,
    /// Whether the server has stalled, and has not accepted connections since.
    has_stalled: bool,
}

impl RecoveryStallDetector {
    /// Updates the state. Call it with each observation.
    pub fn track(&mut self, pg: &PgObservation, now: MonoTime) {
        // Consider only archive recovery. Only then is it certain that no data page is ahead of the minimum recovery
        // point.
        let control = pg.control.filter(|file| {
            matches!(pg.server, Server::Starting { .. })
                && file.state == ControlState::InArchiveRecovery
                && file.min_recovery.0 > 0
        });
        let earlier = self.unchanged.filter(|(before, _)| Some(*before) == control);
        self.unchanged = earlier.or(control.map(|file| (file, now)));
        let startup_has_ended = matches!(
            pg.server,
            Server::Standby(_) | Server::Primary(_) | Server::NoData
        );
        self.has_stalled = !startup_has_ended && (self.has_stalled || self.is_stalled(now));
    }

    pub(super) fn is_stalled(&self, now: MonoTime) -> bool {
        self.unchanged
            .is_some_and(|(_, since)| now.since(since) > STALLED_AFTER)
    }

    pub(super) fn has_stalled(&self) -> bool {
        self.has_stalled
    }
}
