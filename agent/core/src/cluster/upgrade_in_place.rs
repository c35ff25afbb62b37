//! A major upgrade with `pg_upgrade`: clients wait while one node converts this cluster's data directory to the new
//! version.
//!
//! Only this cluster can serve clients until [`UpgradePhase::Switched`] is in the log, and only the new one afterward.
//! During the conversion, neither accepts writes. All other nodes keep their old data unchanged, for a rollback.

use super::apply::{Outcome, conflict};
use super::upgrade::{no_upgrade, not_now};
use super::{Applied, ClusterState, NO_BACKUP, Upgrade, UpgradeOrder, UpgradePhase};
use crate::ids::{NodeId, RequestId};
use crate::time::WallTime;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

/// The file transfer mode of `pg_upgrade`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Transfer {
    /// Hard links. The old server must never start on the files once the new one has.
    Link,
    /// Copy-on-write clones, if the file system supports them.
    Clone,
    Copy,
    /// Moves the files, so that the old server has none. The fastest mode with many files.
    Swap,
}

impl Transfer {
    /// Returns the name of the `pg_upgrade` option.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Transfer::Link => "link",
            Transfer::Clone => "clone",
            Transfer::Copy => "copy",
            Transfer::Swap => "swap",
        }
    }

    /// Returns whether the old server can never start on its files again once the new one has.
    #[must_use]
    pub fn takes_files(self) -> bool {
        matches!(self, Transfer::Link | Transfer::Swap)
    }
}

impl Upgrade {
    pub(super) fn may_reach_in_place(&self, to: UpgradePhase) -> bool {
        use UpgradePhase::{Building, Converting, Ready, Stopping, Switched};
        match (self.phase, to) {
            (Building, Ready) | (Ready, Building) => true,
            (Ready, Stopping) => self.order == Some(UpgradeOrder::Cutover),
            (Switched, UpgradePhase::Finished) => self.order == Some(UpgradeOrder::Finish),
            // The conversion was completed or reverted.
            (Converting, Switched) | (Stopping | Converting, Building) => true,
            _ => false,
        }
    }
}

impl ClusterState {
    /// Returns the phase of an upgrade that has stopped this cluster, if any. No node may then be promoted.
    #[must_use]
    pub fn stands_still(&self) -> Option<UpgradePhase> {
        use UpgradePhase::{Converting, Finished, RollingBack, Stopping, Switched};
        let is_replaced = |upgrade: &Upgrade| upgrade.options.replaces && upgrade.phase == Finished;
        let upgrade = self
            .upgrade
            .as_ref()
            .filter(|upgrade| upgrade.transfer.is_some() || is_replaced(upgrade))?;
        let stands = matches!(
            upgrade.phase,
            Stopping | Converting | Switched | RollingBack | Finished
        );
        stands.then_some(upgrade.phase)
    }

    /// Returns whether the new version's server has written to the files of `node`, the former primary. Its earlier
    /// positions then no longer count, and it must be reinitialized.
    #[must_use]
    pub fn gave_its_files_away(&self, node: NodeId) -> bool {
        let upgrade = self.upgrade.as_ref();
        self.holder == Some(node)
            && upgrade.is_some_and(|upgrade| {
                let served = !upgrade.ended.is_empty();
                upgrade.transfer.is_some_and(Transfer::takes_files)
                    && upgrade.phase == UpgradePhase::Aborting
                    && served
            })
    }

    /// Applies an operator's request. With `pg_upgrade`, no writable server has work to do first, so only a cutover and
    /// a finish that needs a backup are left to the executor.
    pub(super) fn order_upgrade_in_place(&mut self, order: UpgradeOrder, at: WallTime) -> Outcome {
        use UpgradePhase::{
            Aborting, Building, Converting, Finished, Ready, RollingBack, Stopping, Switched,
        };
        let alone = self.data_members().count() < 2;
        let upgrade = self.upgrade.as_mut().ok_or_else(no_upgrade)?;
        let (id, phase) = (upgrade.id.clone(), upgrade.phase);
        if order == UpgradeOrder::Rollback && alone && upgrade.transfer.is_some_and(Transfer::takes_files) {
            return Err(conflict(
                "no-way-back",
                "cannot roll back: the new version has modified the only copy of the old data files; \
                 run \"pgctl upgrade finish\" to complete the upgrade",
            ));
        }
        let needs_backup = upgrade.options.backs_up && !upgrade.accepts(NO_BACKUP);
        let next = match (order, phase) {
            (UpgradeOrder::Cutover, Ready) | (UpgradeOrder::Finish, Switched)
                if order == UpgradeOrder::Cutover || needs_backup =>
            {
                upgrade.order = Some(order);
                upgrade.note = None;
                return Ok(Applied::Done);
            }
            (UpgradeOrder::Abort, Building | Ready | Stopping | Converting) => Aborting,
            (UpgradeOrder::Rollback, Switched) => RollingBack,
            (UpgradeOrder::Finish, Switched) => Finished,
            (UpgradeOrder::Pause | UpgradeOrder::Resume, _) => {
                return Err(conflict(
                    "nothing-to-pause",
                    "cannot pause or resume an upgrade with pg_upgrade: no data is copied before the cutover",
                ));
            }
            (UpgradeOrder::Cutover, _) => {
                return Err(not_now("after the pg_upgrade checks have passed", phase));
            }
            (UpgradeOrder::Abort, _) => return Err(not_now("before the new cluster serves clients", phase)),
            (UpgradeOrder::Rollback | UpgradeOrder::Finish, _) => {
                return Err(not_now("after a cutover", phase));
            }
        };
        self.enter(&id, next, at)
    }

    pub(super) fn stopped_for_upgrade(
        &mut self,
        id: &RequestId,
        released: &BTreeSet<NodeId>,
        at: WallTime,
    ) -> Outcome {
        let proven = self.voters.majority(released);
        if self.upgrade_of(id)?.phase != UpgradePhase::Stopping {
            return Ok(Applied::Unchanged);
        }
        if !proven {
            return Err(conflict(
                "not-stopped",
                "a majority of the voters has not yet released the primary's lease",
            ));
        }
        self.enter(id, UpgradePhase::Converting, at)
    }

    /// Records that `node` has stopped its part of the new cluster. Once a majority has, the new cluster has no lease
    /// and cannot write, so the rollback proceeds.
    pub(super) fn new_side_ended(&mut self, id: &RequestId, node: NodeId, at: WallTime) -> Outcome {
        let upgrade = self.upgrade_of(id)?;
        if upgrade.phase != UpgradePhase::RollingBack || !upgrade.ended.insert(node) {
            return Ok(Applied::Unchanged);
        }
        let ended = upgrade.ended.clone();
        match self.voters.majority(&ended) {
            true => self.enter(id, UpgradePhase::Aborting, at),
            false => Ok(Applied::Done),
        }
    }
}
