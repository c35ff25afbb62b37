//! Catching up: during a failover, a standby streams the WAL that it lacks from another node before it is promoted.
//!
//! Both nodes have *pledged*: they have durably abandoned the old primary in favor of the next *epoch*, a numbered
//! period with at most one primary. The *grant* is the log entry that then starts that epoch.
//!
//! Invariants (see "Catching up before the grant" in `docs/safety.md`):
//!
//! * The connection has a name that no synchronous rule lists, so the standby acknowledges nothing.
//! * The standby's WAL is a prefix of the source's, so it only gains WAL.
//! * No connection is made for an epoch that has already been granted.

use super::{ClusterState, SyncMode};
use crate::ids::{Epoch, NodeId};
use crate::view::{PgObservation, ServerPhase, StandbyView, Upstream};
use pg_formats::Position;
use redact::Secret;
use serde::{Deserialize, Serialize};
use std::time::Duration;

/// The feature level from which every agent can catch up.
const CATCH_UP_LEVEL: u64 = 4;
/// Follows the node name in `application_name`. Listed names end with an epoch or a data directory ID instead.
const NAME_SUFFIX: &str = "_catchup";
/// How many former replication passwords a working cluster keeps.
const FORMER_PASSWORDS: usize = 3;
/// How many are kept while rotations may not be reaching the standbys.
const MAX_FORMER_PASSWORDS: usize = 32;
/// How long a target that is not connected tries one password.
const PASSWORD_TRIAL: Duration = Duration::from_millis(750);

/// The coordinator's request that `target` stream from `source` before it reports its position.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct CatchUp {
    pub target: NodeId,
    pub source: NodeId,
    /// The source's pledged position.
    pub end: Position,
    /// Whether the source must present a certificate from the cluster's CA.
    pub certified: bool,
}

impl CatchUp {
    /// Returns the upstream for the target, which has pledged to `epoch` and is at `position`. Returns `None` if the
    /// target must not connect, or need not.
    #[must_use]
    pub fn upstream(&self, state: &ClusterState, epoch: Epoch, position: Position) -> Option<Upstream> {
        if !self.is_current(state, epoch) || !state.can_catch_up(position, self.end) {
            return None;
        }
        let (host, port) = state.replication_address(self.source)?;
        Some(Upstream {
            host: host.to_owned(),
            port,
            application_name: format!("{}{NAME_SUFFIX}", state.name_of(self.target)),
            certified: self.certified,
            outside: false,
        })
    }

    /// Returns whether `epoch` is still to be granted, and the target may still get it.
    #[must_use]
    pub fn is_current(&self, state: &ClusterState, epoch: Epoch) -> bool {
        state.epoch.next() == epoch && !state.fenced.contains_key(&self.target)
    }
}

impl StandbyView {
    /// Returns whether the standby is configured to catch up from another node.
    #[must_use]
    pub fn is_catching_up(&self) -> bool {
        let upstream = self.upstream.as_ref();
        upstream.is_some_and(|upstream| upstream.application_name.ends_with(NAME_SUFFIX))
    }
}

impl ClusterState {
    /// Returns whether all agents can catch up before a grant.
    #[must_use]
    pub fn supports_catch_up(&self) -> bool {
        self.level >= CATCH_UP_LEVEL
    }

    /// Keeps the current replication password for [`ClusterState::catch_up_password`], before it is replaced.
    ///
    /// Rotations that are repeated during an outage change no server, so they must not displace the older passwords.
    pub(super) fn retire_replication_password(&mut self) {
        if !self.supports_catch_up() {
            return;
        }
        let retired = self.secrets.replication_password.clone();
        self.former_passwords.insert(0, retired);
        if self.promotion.is_some() && self.procedures.rotation.is_none() {
            self.former_passwords.truncate(FORMER_PASSWORDS);
        } else if self.former_passwords.len() > MAX_FORMER_PASSWORDS {
            self.former_passwords.remove(0);
        }
    }

    /// Returns the password to try if the target is still not connected after `waited`. The source accepts only the
    /// last password that it has replayed, and no primary exists to set another. So the current password and the former
    /// ones take turns. Those of rotations that may have reached no server come last.
    #[must_use]
    pub fn catch_up_password(&self, waited: Duration) -> &Secret {
        let former_count = self.former_passwords.len();
        let elapsed_turns = usize::try_from(waited.as_millis() / PASSWORD_TRIAL.as_millis()).unwrap_or(0);
        let turn = elapsed_turns % (former_count + 1);
        if turn == 0 {
            return &self.secrets.replication_password;
        }
        // The list is newest first. Start after the passwords that may have reached no server, and wrap around to them.
        let unapplied = former_count.saturating_sub(FORMER_PASSWORDS + 1);
        &self.former_passwords[(unapplied + turn - 1) % former_count]
    }

    /// Returns whether a manual failover is waiting for the crash recovery of the old primary, observed in `pg`. The
    /// request must not expire meanwhile: in `async` mode, automatic failover would then lose the commits that the
    /// operator did not agree to lose.
    #[must_use]
    pub fn awaits_recovery_of_holder(&self, pg: &PgObservation) -> bool {
        let request = self.manual_failover.as_ref();
        self.supports_catch_up()
            && self.settings.sync_mode == SyncMode::Async
            && request.is_some_and(|request| !request.accept_data_loss)
            && matches!(
                pg.server.phase(),
                Some(ServerPhase::Startup | ServerPhase::Replaying)
            )
    }

    /// Returns whether a standby at `position` is behind `end`, and can reach it by streaming. It must not follow
    /// an abandoned timeline, because that would bring back discarded commits.
    #[must_use]
    pub fn can_catch_up(&self, position: Position, end: Position) -> bool {
        self.supports_catch_up()
            && position < end
            && self.is_prefix(position, end)
            && !self.lacks_returned_commits(end.timeline)
    }
}
