//! The coordinator's part of an in-place restore (point-in-time recovery of the running cluster). It first ends the
//! primary's lease, the time-limited permission to be primary. Once the operator commits the restore, it makes the
//! restored node the primary.
//!
//! That takes a *grant*: the log entry that starts the next *epoch*, a numbered period with at most one primary. Before
//! it, the nodes *pledge*: they durably abandon the old epoch and report their WAL positions (`released`).

use super::shutdown::{self, Shutdown};
use super::step::{Step, Wait};
use crate::cluster::{
    Cause, Command, EpochChange, InPlaceRestore, RestoreCommand, RestorePhase, promotion_gate,
};
use crate::decide::Decision;
use crate::decide::cluster::failover::EndedEpoch;
use crate::decide::cluster::{ClusterAction, CoordinatorView, candidate, stonith};
use crate::ids::NodeId;
use crate::reason::Reason;

/// The ID of the check that `pgctl explain` shows as blocked during the restore.
const ID: &str = "no-restore-in-the-way";

/// Returns the step while the primary, `holder`, still has its lease: wait for it to shut down.
pub(super) fn stopping(view: &CoordinatorView<'_>, holder: NodeId) -> Step {
    let shutdown = Shutdown {
        rule: "restore-stopping",
        reason: ID,
        purpose: "for an in-place restore",
        cancel: "pgctl restore --abort",
    };
    shutdown.wait(view, holder)
}

/// Returns the step after the lease has ended.
pub(super) fn step(view: &CoordinatorView<'_>, ended: &EndedEpoch<'_>, running: &InPlaceRestore) -> Step {
    match running.phase {
        RestorePhase::Stopping => shutdown::confirm(view, ended, |released| {
            let id = running.id.clone();
            Command::Restore {
                request: None,
                action: Box::new(RestoreCommand::Stopped { id, released }),
                at: view.wall,
            }
        }),
        RestorePhase::Restoring | RestorePhase::Inspecting => {
            let reason = Reason::blocked(
                ID,
                format!(
                    "an in-place restore is in progress on node \"{}\" ({})",
                    view.name(running.node),
                    running.phase.name()
                ),
                "Check \"pgctl restore --status\", then use --commit, --step or --abort.",
            );
            let decision = Decision::wait("restore-under-way", reason);
            Step::Wait(Wait::on_node(
                view,
                running.node,
                running.last_error.as_deref(),
                decision,
            ))
        }
        RestorePhase::Committing => {
            let decision = commit(view, ended, running);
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
    running: &InPlaceRestore,
) -> Decision<ClusterAction> {
    let Some(round) = ended.round else {
        return ended.request_pledges("begin-release");
    };
    let mut released = round.released.clone();
    for (node, release) in &mut released {
        // The other nodes' positions are from before the restore, however far ahead they are.
        release.left_out = *node != running.node;
    }
    let change = EpochChange {
        from: view.state.epoch,
        to: running.node,
        cause: Cause::Restore,
        why: format!(
            "an in-place restore on node \"{}\" was committed",
            view.name(running.node)
        ),
        sync: candidate::initial_sync_rule(view, running.node, &released),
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
