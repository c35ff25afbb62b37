//! While `pg_upgrade` makes another version's cluster out of this one: the old epoch is ended, and no other one is granted.

use super::{ClusterAction, CoordinatorView, Round, restoring};
use crate::cluster::{Command, UpgradeAct, UpgradePhase};
use crate::decide::Decision;
use crate::ids::NodeId;
use crate::reason::Reason;
use std::time::Duration;

const ID: &str = "no-upgrade-in-the-way";
/// For so long nothing may be heard of the node that converts, before clients go back to the old version on another one.
const SILENT: Duration = Duration::from_secs(30);

/// The primary has not ended yet.
pub(super) fn until_stopped(view: &CoordinatorView<'_>, holder: NodeId) -> Decision<ClusterAction> {
    let reason = Reason::shut(
        ID,
        format!(
            "primary \"{}\" is shutting down for a major upgrade",
            view.name(holder)
        ),
        "Wait for the last session to end or the lease to expire. To cancel without changes, run \
         \"pgctl upgrade abort\".",
    );
    Decision::wait("upgrade-stopping", reason)
}

/// The primary has ended, or its lease is over.
pub(super) fn decide(
    view: &CoordinatorView<'_>,
    holder: NodeId,
    phase: UpgradePhase,
    round: Option<&Round>,
    ask: impl Fn(&str) -> Decision<ClusterAction>,
) -> Decision<ClusterAction> {
    let Some(upgrade) = &view.state.upgrade else {
        return Decision::rest("no-upgrade");
    };
    let command = |act: UpgradeAct| Command::Upgrade {
        request: None,
        act: Box::new(act),
        at: view.wall,
    };
    let (found, next) = match phase {
        UpgradePhase::Stopping => {
            return restoring::end_the_epoch(view, round, ask, |released| {
                command(UpgradeAct::Stopped {
                    id: upgrade.id.clone(),
                    released,
                })
            });
        }
        UpgradePhase::Converting if is_silent(view, holder) => {
            let act = UpgradeAct::Reach {
                id: upgrade.id.clone(),
                epoch: view.state.epoch,
                turn: view.state.clients.turn,
                phase: UpgradePhase::Building,
            };
            return Decision::act("converter-is-silent", ClusterAction::Propose(command(act)));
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
            "To return to the old version, run \"pgctl upgrade rollback\". This loses all writes made \
             since the upgrade.",
        ),
    };
    Decision::wait("upgrade-under-way", Reason::shut(ID, found, next))
}

/// A coordinator that has just begun has not heard of anybody yet.
fn is_silent(view: &CoordinatorView<'_>, node: NodeId) -> bool {
    let since = view.memory.epoch_since;
    since.is_some_and(|since| view.now.since(since) >= SILENT)
        && view.reports.fresh(node, view.now, SILENT).is_none()
}
