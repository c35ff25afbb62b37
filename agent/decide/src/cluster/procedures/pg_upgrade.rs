//! The coordinator's part of a major upgrade with `pg_upgrade`: keeps the cluster stopped during the conversion.
//!
//! The lease (the time-limited permission to be primary) ends, and no other node is promoted. `holder` is the node that
//! had the lease, and it runs `pg_upgrade`.

use super::shutdown::{self, Shutdown};
use super::step::{Step, Wait};
use crate::Decision;
use crate::cluster::CoordinatorView;
use crate::cluster::failover::EndedEpoch;
use agent_core::catalog::check;
use agent_core::cluster::{Command, UpgradeCommand, UpgradePhase};
use agent_core::ids::NodeId;
use std::time::Duration;

/// If the converting node is silent for this long, clients return to the old version on another node.
const CONVERTER_TIMEOUT: Duration = Duration::from_secs(30);

/// Returns the step while the primary still has its lease: wait for it to shut down.
pub(super) fn stopping(view: &CoordinatorView<'_>, holder: NodeId) -> Step {
    let shutdown = Shutdown {
        rule: "upgrade-stopping",
        reason: check::NO_UPGRADE_IN_THE_WAY,
        purpose: "for a major upgrade",
        cancel: "pgctl upgrade abort",
    };
    shutdown.wait(view, holder)
}

/// Returns the step after the lease has ended. It confirms the stop, or reverts the conversion if its node is silent.
/// Otherwise it only explains why the cluster has no primary.
pub(super) fn step(view: &CoordinatorView<'_>, ended: &EndedEpoch<'_>, phase: UpgradePhase) -> Step {
    let Some(upgrade) = &view.state.upgrade else {
        return Step::Execute(Decision::idle("no-upgrade"));
    };
    let holder = ended.holder;
    let command = |upgrade_command: UpgradeCommand| Command::Upgrade {
        request: None,
        action: Box::new(upgrade_command),
        at: view.wall,
    };
    let (detail, hint) = match phase {
        UpgradePhase::Stopping => {
            return shutdown::confirm(view, ended, |released| {
                command(UpgradeCommand::Stopped {
                    id: upgrade.id.clone(),
                    released,
                })
            });
        }
        UpgradePhase::Converting if is_silent(view, holder) => {
            let upgrade_command = UpgradeCommand::Reach {
                id: upgrade.id.clone(),
                epoch: view.state.epoch,
                sequence: view.state.clients.sequence,
                phase: UpgradePhase::Building,
            };
            return Step::propose("converter-is-silent", command(upgrade_command));
        }
        UpgradePhase::Converting => (
            format!("pg_upgrade is running on node \"{}\"", view.name(holder)),
            "Wait for pg_upgrade to finish, or run \"pgctl upgrade abort\" to return to the old version.",
        ),
        UpgradePhase::RollingBack => (
            "the servers of the new cluster are being stopped".to_owned(),
            "A majority of the agents must confirm the stop. Start any agents that are down.",
        ),
        UpgradePhase::Finished => (
            format!("this cluster was replaced by a PostgreSQL {} cluster", upgrade.to),
            "See \"pgctl upgrade status\" for the new cluster's agents.",
        ),
        _ => (
            format!("this cluster was replaced by a PostgreSQL {} cluster", upgrade.to),
            "To keep the new version, run \"pgctl upgrade finish\". To return to the old one and lose all writes \
             since the upgrade, run \"pgctl upgrade rollback --accept-data-loss\".",
        ),
    };
    Step::Wait(Wait::in_progress(Decision::wait(
        "upgrade-under-way",
        check::NO_UPGRADE_IN_THE_WAY.blocked(detail, hint),
    )))
}

/// Returns whether `node` has not reported for `CONVERTER_TIMEOUT`. A new coordinator has received no reports yet, so
/// it first waits for the full timeout.
fn is_silent(view: &CoordinatorView<'_>, node: NodeId) -> bool {
    let since = view.memory.epoch_since;
    since.is_some_and(|since| view.now.since(since) >= CONVERTER_TIMEOUT)
        && view.reports.fresh(node, view.now, CONVERTER_TIMEOUT).is_none()
}
