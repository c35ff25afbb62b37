//! A major upgrade by `pg_upgrade`: clients wait while one node makes the new version's data directory out of this cluster's files.
//!
//! Until [`UpgradePhase::Switched`] is in the log only this cluster can serve, and from then on only the new one. In between no server of
//! either takes writes. Every node but that one keeps its old data as they are: they are the way back.

use super::apply::{Outcome, conflict};
use super::upgrade::{no_upgrade, not_now};
use super::{Applied, ClusterState, NO_BACKUP, Upgrade, UpgradeOrder, UpgradePhase};
use crate::ids::{NodeId, RequestId};
use crate::time::WallTime;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

/// How files come into the new data directory, in the words of `pg_upgrade`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Transfer {
    /// Both share them. The old server must never start on them again once the new one has.
    Link,
    /// Copies that take no room until one of them changes, where the file system can do that.
    Clone,
    Copy,
    /// The new one gets them, and the old server has none from then on. The quickest where there are many.
    Swap,
}

impl Transfer {
    /// `pg_upgrade` has it as an option.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Transfer::Link => "link",
            Transfer::Clone => "clone",
            Transfer::Copy => "copy",
            Transfer::Swap => "swap",
        }
    }

    /// Whether the old server can never start again on its files once the new one has.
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
            // Done, or undone.
            (Converting, Switched) | (Stopping | Converting, Building) => true,
            _ => false,
        }
    }
}

impl ClusterState {
    /// The phase of an upgrade for which this cluster stands still: nobody is promoted.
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

    /// Whether another version's server has written to the files of `node`, which was the primary until then: nothing that was told of
    /// them counts any more, and the node is copied anew.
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

    /// No server takes writes that could be asked to do something first: all but a cutover takes effect at once.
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

    /// Without a majority of its agents the new cluster has no lease, and nobody there can write.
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
