//! Predicts which node a failover would promote. A primary is stopped or replaced for a fault only if there is one.

use super::{Candidates, Fitness, Pledged, Quorum, SyncMode};
use crate::ids::NodeId;
use crate::view::PgObservation;
use pg_formats::Position;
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

/// A standby whose server is running, and its end of WAL.
struct RunningStandby<'a> {
    position: Position,
    fitness: Fitness<'a>,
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
        let running = self.running_standbys();
        if running.is_empty() {
            return Err(NoSuccessor::NoRunningServer);
        }
        let is_async = self.state.settings.sync_mode == SyncMode::Async;
        let best = running
            .iter()
            .filter(|standby| standby.fitness.is_eligible() && self.relieves_primary(&standby.fitness))
            .max_by_key(|standby| {
                // In `async` mode, the position determines which commits survive, so it outweighs the rank.
                let kept_commits = is_async.then_some(standby.position);
                (
                    kept_commits,
                    standby.fitness.rank,
                    standby.position,
                    Reverse(standby.fitness.node),
                )
            })
            .ok_or(NoSuccessor::NoneEligible)?;

        if is_async {
            self.check_lag(best)?;
        } else if !self.have_acknowledged_commits(&running) {
            return Err(NoSuccessor::CommitsMayBeMissing);
        }
        Ok(best.fitness.node)
    }

    fn running_standbys(&self) -> Vec<RunningStandby<'_>> {
        let running = self.standbys().filter(|fitness| fitness.standby.is_some());
        let with_position = running.filter_map(|fitness| {
            let position = self.observation(fitness.node)?.position()?;
            Some(RunningStandby { position, fitness })
        });
        with_position.collect()
    }

    /// Checks that `standby` is within `max_lag_bytes` of the primary.
    fn check_lag(&self, standby: &RunningStandby<'_>) -> Result<(), NoSuccessor> {
        let primary_end = self
            .primary
            .and_then(PgObservation::position)
            .unwrap_or(standby.position);
        match self.state.missing_bytes(standby.position, primary_end) {
            Some(bytes) if bytes <= self.state.settings.max_lag_bytes => Ok(()),
            bytes => Err(NoSuccessor::Lagging {
                name: self.state.name_of(standby.fitness.node),
                bytes,
            }),
        }
    }

    /// Returns whether the `running` standbys, which would all take part in the failover, overlap each quorum that may
    /// have acknowledged a commit. They need not if one has reached the position at which a later primary was chosen.
    fn have_acknowledged_commits(&self, running: &[RunningStandby<'_>]) -> bool {
        let state = self.state;
        let nodes = running.iter().map(|standby| standby.fitness.node);
        let pledging: Pledged = nodes
            .map(|node| (node, self.observation(node).and_then(|pg| pg.data)))
            .collect();
        let is_proved = |quorum: &Quorum| {
            state.level > 0
                && running
                    .iter()
                    .any(|standby| state.has_all_commits_of(quorum.epoch, standby.position))
        };
        Quorum::possible(&state.sync)
            .iter()
            .all(|quorum| quorum.covered_by(&pledging) || is_proved(quorum))
    }
}
