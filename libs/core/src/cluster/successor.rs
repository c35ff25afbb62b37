//! Predicts which node a failover would promote. A primary is stopped or replaced for a fault only if there is one.

use super::{Candidates, Fitness, SyncMode, WalEnd};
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

/// A standby whose server is running, and its end of WAL.
struct RunningStandby<'a> {
    end: WalEnd,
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
            .filter(|standby| self.has_promotable_wal(standby))
            .max_by_key(|standby| {
                // In `async` mode, the position determines which commits survive, so it outweighs the rank.
                let kept_commits = is_async.then(|| self.state.position_in_history(standby.end.position));
                (
                    kept_commits,
                    standby.fitness.rank,
                    standby.end.position,
                    Reverse(standby.fitness.node),
                )
            })
            .ok_or(NoSuccessor::NoneEligible)?;

        if is_async {
            self.check_lag(best)?;
        } else if !self
            .state
            .have_every_commit(running.iter().map(|it| (it.fitness.node, it.end)))
        {
            return Err(NoSuccessor::CommitsMayBeMissing);
        }
        Ok(best.fitness.node)
    }

    fn running_standbys(&self) -> Vec<RunningStandby<'_>> {
        let running = self.standbys().filter(|fitness| fitness.standby.is_some());
        let with_position = running.filter_map(|fitness| {
            let end = WalEnd::reported(self.observation(fitness.node)?)?;
            Some(RunningStandby { end, fitness })
        });
        with_position.collect()
    }

    /// In `async` mode, a timeline that lacks returned commits counts up to its fork.
    fn has_promotable_wal(&self, standby: &RunningStandby<'_>) -> bool {
        let position = match self.state.settings.sync_mode {
            SyncMode::Async => self.state.position_in_history(standby.end.position),
            SyncMode::Quorum | SyncMode::Strict => standby.end.position,
        };
        self.state.is_on_current_history(standby.fitness.node, position)
    }

    /// Checks that `standby` is within `max_lag_bytes` of the primary.
    fn check_lag(&self, standby: &RunningStandby<'_>) -> Result<(), NoSuccessor> {
        let primary_end = self
            .primary
            .and_then(PgObservation::position)
            .unwrap_or(standby.end.position);
        match self.state.missing_bytes(standby.end.position, primary_end) {
            Some(bytes) if bytes <= self.state.settings.max_lag_bytes => Ok(()),
            bytes => Err(NoSuccessor::Lagging {
                name: self.state.name_of(standby.fitness.node),
                bytes,
            }),
        }
    }
}
