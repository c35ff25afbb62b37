//! The coordinator's part of an in-place restore (point-in-time recovery of the running cluster). The coordinator is
//! the decision-making part of the Raft leader. It proceeds as follows:
//!
//! * It waits for the primary to shut down, which ends its lease, the time-limited permission to be primary.
//! * It waits while one node restores the data and the operator inspects it.
//! * Once the operator commits the restore, it asks the nodes to pledge: they durably abandon the old epoch (a numbered
//!   period with at most one primary) and report their WAL positions. It then proposes the grant, the log entry that
//!   starts the next epoch with the restored node as its primary.

use super::shutdown::{self, Shutdown};
use super::step::{Step, Wait};
use crate::Decision;
use crate::cluster::failover::EndedEpoch;
use crate::cluster::{ClusterAction, CoordinatorView, candidate, stonith};
use agent_core::catalog::check;
use agent_core::cluster::{
    Cause, Command, EpochChange, InPlaceRestore, RestoreCommand, RestorePhase, promotion_gate,
};
use agent_core::ids::NodeId;

/// Returns the step while the primary, `holder`, still has its lease: wait for it to shut down.
pub(super) fn stopping(view: &CoordinatorView<'_>, holder: NodeId) -> Step {
    let shutdown = Shutdown {
        rule: "restore-stopping",
        reason: check::NO_RESTORE_IN_THE_WAY,
        purpose: "for an in-place restore",
        cancel: "pgctl restore --abort",
    };
    shutdown.wait(view, holder)
}

/// Returns the step after the lease has ended. `ended` describes that epoch: its primary, and the pledges collected so
/// far.
pub(super) fn step(view: &CoordinatorView<'_>, ended: &EndedEpoch<'_>, restore: &InPlaceRestore) -> Step {
    match restore.phase {
        RestorePhase::Stopping => shutdown::confirm(view, ended, |released| {
            let id = restore.id.clone();
            Command::Restore {
                request: None,
                action: Box::new(RestoreCommand::Stopped { id, released }),
                at: view.wall,
            }
        }),
        RestorePhase::Restoring | RestorePhase::Inspecting => {
            let reason = check::NO_RESTORE_IN_THE_WAY.blocked(
                format!(
                    "an in-place restore is in progress on node \"{}\" ({})",
                    view.name(restore.node),
                    restore.phase.name()
                ),
                "Check \"pgctl restore --status\", then use --commit, --step or --abort.",
            );
            let decision = Decision::wait("restore-under-way", reason);
            Step::Wait(Wait::on_node(
                view,
                restore.node,
                restore.last_error.as_deref(),
                decision,
            ))
        }
        RestorePhase::Committing => {
            // Also power off the old primary's machine if the cluster is configured to (STONITH).
            let decision = commit(view, ended, restore);
            Step::Wait(Wait::blocked(stonith::add_power_off(
                view,
                ended.holder,
                ended.round,
                decision,
            )))
        }
    }
}

/// Proposes the grant for the restored node if its safety checks pass, and otherwise asks for pledges.
fn commit(
    view: &CoordinatorView<'_>,
    ended: &EndedEpoch<'_>,
    restore: &InPlaceRestore,
) -> Decision<ClusterAction> {
    // A round is one collection of pledges. Start one if there is none.
    let Some(round) = ended.round else {
        return ended.request_pledges("begin-release");
    };
    // `released` has each pledging node's WAL position. Only that of the restored node may count.
    let mut released = round.released.clone();
    for (node, release) in &mut released {
        // The other nodes' positions are from before the restore, however far ahead they are.
        release.left_out = *node != restore.node;
    }
    let change = EpochChange {
        from: view.state.epoch,
        to: restore.node,
        cause: Cause::Restore,
        why: format!(
            "an in-place restore on node \"{}\" was committed",
            view.name(restore.node)
        ),
        sync: candidate::initial_sync_rule(view, restore.node, &released),
        released,
        receipt: candidate::current_receipt(view),
        may_lose_bytes: None,
        at: view.wall,
        decided: None,
    };
    let checks = promotion_gate::check(&view.state, &change);
    let decision = if promotion_gate::all_passed(&checks) {
        Decision::execute("grant-epoch", view.propose_grant(change, &checks))
    } else {
        ended.retry_pledge_request(view, round)
    };
    Decision {
        reasons: checks,
        ..decision
    }
}
