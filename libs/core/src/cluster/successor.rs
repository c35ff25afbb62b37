//! Predicts which node a failover would promote. A primary is stopped or replaced for a fault only if there is one.

use super::{Candidates, Fitness, Pledged, Quorum, SyncMode};
use crate::ids::NodeId;
use crate::view::PgObservation;
use std::cmp::Reverse;
use units::Size;

/// The reason why no node could take over.
#[derive(Debug, thiserror::Error)]
pub enum NoSuccessor {
    #[error("no other node has a running server")]
    NoRunningServer,
    #[error("every other node is excluded from failover, low on disk space or unhealthy")]
    NoneEligible,
    #[error("the other nodes may lack acknowledged commits")]
    CommitsMayBeMissing,
    #[error("too few synchronous standbys are running for any primary to commit")]
    TooFewStandbys,
    #[error("the most advanced standby, \"{name}\", is {} behind", describe_lag(*.bytes))]
    Lagging { name: String, bytes: Option<u64> },
}

fn describe_lag(bytes: Option<u64>) -> String {
    bytes.map_or_else(|| "an unknown amount".to_owned(), |bytes| Size(bytes).to_string())
}

impl Candidates<'_> {
    /// Returns whether `standby` would relieve a primary that has a health problem. An archive outage that has filled the
    /// primary's disk fills other disks too.
    pub(super) fn relieves_primary(&self, standby: &Fitness<'_>) -> bool {
        let disk = self.primary.and_then(|pg| pg.probes.wal_disk());
        let is_full = disk.is_some_and(|it| it.is_full(self.state.settings.disk_reserve_bytes));
        standby.is_healthy() && !(is_full && standby.is_filling_up)
    }

    /// Returns the standby that would probably take over.
    ///
    /// # Errors
    /// None is eligible and healthy, or the promotion gate would block it.
    pub fn successor(&self) -> Result<NodeId, NoSuccessor> {
        let state = self.state;
        let is_async = state.settings.sync_mode == SyncMode::Async;
        let running = self.standbys().filter(|it| it.standby.is_some());
        let running =
            Vec::from_iter(running.filter_map(|it| Some((self.observation(it.node)?.position()?, it))));
        if running.is_empty() {
            return Err(NoSuccessor::NoRunningServer);
        }
        let (position, best) = running
            .iter()
            .filter(|(_, it)| it.is_eligible() && self.relieves_primary(it))
            .max_by_key(|(position, it)| {
                (
                    is_async.then_some(*position),
                    it.rank,
                    *position,
                    Reverse(it.node),
                )
            })
            .ok_or(NoSuccessor::NoneEligible)?;
        if is_async {
            let primary_end = self
                .primary
                .and_then(PgObservation::position)
                .unwrap_or(*position);
            return match state.missing_bytes(*position, primary_end) {
                Some(bytes) if bytes <= state.settings.max_lag_bytes => Ok(best.node),
                bytes => Err(NoSuccessor::Lagging {
                    name: state.name_of(best.node),
                    bytes,
                }),
            };
        }
        // Every running standby would pledge. Together they must overlap each quorum that may have acknowledged a commit,
        // unless one has reached the position of a later grant.
        let data_of = |node| self.observation(node)?.data;
        let pledging: Pledged = running
            .iter()
            .map(|(_, it)| (it.node, data_of(it.node)))
            .collect();
        let is_proved = |quorum: &Quorum| {
            state.level > 0
                && running
                    .iter()
                    .any(|(at, _)| state.has_all_commits_of(quorum.epoch, *at))
        };
        let is_covered = Quorum::possible(&state.sync)
            .iter()
            .all(|quorum| quorum.covered_by(&pledging) || is_proved(quorum));
        is_covered
            .then_some(best.node)
            .ok_or(NoSuccessor::CommitsMayBeMissing)
    }
}
