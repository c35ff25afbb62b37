//! A major upgrade with `pg_upgrade`: clients wait while one node converts this cluster's data directory to the new
//! version.
//!
//! The phases are `Building`, `Ready` once the checks have passed, and then `Stopping`, `Converting` and `Switched`
//! during the cutover. From there the upgrade is `Finished`, or goes through `RollingBack` to `Aborting`.
//! `Upgrade::transfer` is set only for this kind of upgrade.
//!
//! Only this cluster can serve clients until [`UpgradePhase::Switched`] is in the log, and only the new one afterward.
//! During the conversion, neither accepts writes. All other nodes keep their old data unchanged, for a rollback.

use super::outcome::{Outcome, conflict};
use super::upgrade::{no_upgrade_error, wrong_phase_error};
use super::{Applied, ClusterState, NO_BACKUP, Upgrade, UpgradePhase, UpgradeRequest};
use crate::ids::{NodeId, RequestId};
use crate::time::WallTime;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

/// The file transfer mode of `pg_upgrade`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum TransferMode {
    /// Hard links. The old server must never start on the files once the new one has.
    Link,
    /// Copy-on-write clones, if the file system supports them.
    Clone,
    Copy,
    /// Moves the files, so that the old server has none. The fastest mode with many files.
    Swap,
}

impl TransferMode {
    /// Returns the name of the `pg_upgrade` option.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            TransferMode::Link => "link",
            TransferMode::Clone => "clone",
            TransferMode::Copy => "copy",
            TransferMode::Swap => "swap",
        }
    }

    /// Returns whether the old server can never start on its files again once the new one has.
    #[must_use]
    pub fn consumes_old_files(self) -> bool {
        matches!(self, TransferMode::Link | TransferMode::Swap)
    }
}

impl Upgrade {
    /// Returns whether the primary's agent may move an upgrade with `pg_upgrade` to the phase `to`.
    pub(super) fn may_enter_in_place(&self, to: UpgradePhase) -> bool {
        use UpgradePhase::{Building, Converting, Ready, Stopping, Switched};
        match (self.phase, to) {
            (Building, Ready) | (Ready, Building) => true,
            (Ready, Stopping) => self.pending_request == Some(UpgradeRequest::Cutover),
            (Switched, UpgradePhase::Finished) => self.pending_request == Some(UpgradeRequest::Finish),
            // The conversion was completed or reverted.
            (Converting, Switched) | (Stopping | Converting, Building) => true,
            _ => false,
        }
    }
}

impl ClusterState {
    /// Returns the phase of an upgrade that has stopped this cluster, if any. No node may then be promoted.
    #[must_use]
    pub fn stopped_by_upgrade(&self) -> Option<UpgradePhase> {
        use UpgradePhase::{Converting, Finished, RollingBack, Stopping, Switched};
        // An upgrade without `pg_upgrade` stops this cluster only once it is finished and the new cluster replaces it.
        let is_replaced = |upgrade: &Upgrade| upgrade.options.replaces && upgrade.phase == Finished;
        let upgrade = self
            .upgrade
            .as_ref()
            .filter(|upgrade| upgrade.transfer.is_some() || is_replaced(upgrade))?;
        let is_stopped = matches!(
            upgrade.phase,
            Stopping | Converting | Switched | RollingBack | Finished
        );
        is_stopped.then_some(upgrade.phase)
    }

    /// Returns whether the new version's server has written to the files of `node`, the former primary. Its earlier
    /// positions then no longer count, and it must be reinitialized.
    #[must_use]
    pub fn files_consumed_by_upgrade(&self, node: NodeId) -> bool {
        let upgrade = self.upgrade.as_ref();
        self.holder == Some(node)
            && upgrade.is_some_and(|upgrade| {
                // `ended` is filled only in a rollback, so it shows that the new cluster has served clients.
                let has_served_clients = !upgrade.ended.is_empty();
                upgrade.transfer.is_some_and(TransferMode::consumes_old_files)
                    && upgrade.phase == UpgradePhase::Aborting
                    && has_served_clients
            })
    }

    /// Applies an operator's request. With `pg_upgrade`, most requests need no work on a writable server, so they
    /// change the phase directly. Only a cutover, and a finish that needs a backup, are stored for the primary's agent
    /// to execute.
    pub(super) fn request_in_place_upgrade_step(&mut self, request: UpgradeRequest, at: WallTime) -> Outcome {
        use UpgradePhase::{
            Aborting, Building, Converting, Finished, Ready, RollingBack, Stopping, Switched,
        };
        let is_single_node = self.data_members().count() < 2;
        let upgrade = self.upgrade.as_mut().ok_or_else(no_upgrade_error)?;
        let (id, phase) = (upgrade.id.clone(), upgrade.phase);
        if request == UpgradeRequest::Rollback
            && is_single_node
            && upgrade.transfer.is_some_and(TransferMode::consumes_old_files)
        {
            return Err(conflict(
                "no-way-back",
                "cannot roll back: the new version has modified the only copy of the old data files; \
                 run \"pgctl upgrade finish\" to complete the upgrade",
            ));
        }
        let needs_backup = upgrade.options.backs_up && !upgrade.accepts(NO_BACKUP);
        let next_phase = match (request, phase) {
            // These requests are left for the primary's agent to execute.
            (UpgradeRequest::Cutover, Ready) | (UpgradeRequest::Finish, Switched)
                if request == UpgradeRequest::Cutover || needs_backup =>
            {
                upgrade.pending_request = Some(request);
                upgrade.note = None;
                return Ok(Applied::Done);
            }
            (UpgradeRequest::Abort, Building | Ready | Stopping | Converting) => Aborting,
            (UpgradeRequest::Rollback, Switched) => RollingBack,
            (UpgradeRequest::Finish, Switched) => Finished,
            (UpgradeRequest::Pause | UpgradeRequest::Resume, _) => {
                return Err(conflict(
                    "nothing-to-pause",
                    "cannot pause or resume an upgrade with pg_upgrade: no data is copied before the cutover",
                ));
            }
            (UpgradeRequest::Cutover, _) => {
                return Err(wrong_phase_error(
                    "after the pg_upgrade checks have passed",
                    phase,
                ));
            }
            (UpgradeRequest::Abort, _) => {
                return Err(wrong_phase_error("before the new cluster serves clients", phase));
            }
            (UpgradeRequest::Rollback | UpgradeRequest::Finish, _) => {
                return Err(wrong_phase_error("after a cutover", phase));
            }
        };
        self.enter_upgrade_phase(&id, next_phase, at)
    }

    /// Starts the conversion once the voters in `released`, a majority, have durably withdrawn their support for the
    /// primary, so that no server can be writable.
    pub(super) fn stopped_for_upgrade(
        &mut self,
        id: &RequestId,
        released: &BTreeSet<NodeId>,
        at: WallTime,
    ) -> Outcome {
        let has_majority = self.voters.is_majority(released);
        if self.upgrade_mut(id)?.phase != UpgradePhase::Stopping {
            return Ok(Applied::Unchanged);
        }
        if !has_majority {
            return Err(conflict(
                "not-stopped",
                "a majority of the voters has not yet released the primary's lease",
            ));
        }
        self.enter_upgrade_phase(id, UpgradePhase::Converting, at)
    }

    /// Records that `node` has stopped its part of the new cluster. Once a majority has, the new cluster has no lease
    /// and cannot write, so the rollback proceeds.
    pub(super) fn record_new_agent_stopped(&mut self, id: &RequestId, node: NodeId, at: WallTime) -> Outcome {
        let upgrade = self.upgrade_mut(id)?;
        if upgrade.phase != UpgradePhase::RollingBack || !upgrade.ended.insert(node) {
            return Ok(Applied::Unchanged);
        }
        let stopped_nodes = upgrade.ended.clone();
        match self.voters.is_majority(&stopped_nodes) {
            true => self.enter_upgrade_phase(id, UpgradePhase::Aborting, at),
            false => Ok(Applied::Done),
        }
    }
}
