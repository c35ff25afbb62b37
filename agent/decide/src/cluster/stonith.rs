//! STONITH: powers off the machine of a failed primary (the lease holder), concurrently with the failover. The checks
//! in `promotion_gate` decide whether the promotion waits for the power-off.

use super::{ClusterAction, CoordinatorView, ReleaseRound, StonithProgress, candidate};
use crate::Decision;
use agent_core::catalog::check;
use agent_core::cluster::{StonithMode, self_fencing_proof};
use agent_core::ids::NodeId;
use agent_core::reason::Reason;
use agent_core::time::MonoTime;
use std::collections::BTreeMap;
use std::time::Duration;

/// The next step in powering off the lease holder.
enum NextAttempt {
    Now,
    /// The pause after the previous attempt ends at this time.
    At(MonoTime),
    /// An attempt is in progress.
    Running,
    /// Further attempts are not allowed, or would do harm.
    Never,
}

/// Adds a power-off of the lease holder to `decision`, if STONITH is enabled and the holder is not yet known to be
/// fenced. `round` is the failover's round of asking the nodes for their WAL positions, if it has begun.
pub(super) fn add_power_off(
    view: &CoordinatorView<'_>,
    holder: NodeId,
    round: Option<&ReleaseRound>,
    mut decision: Decision<ClusterAction>,
) -> Decision<ClusterAction> {
    if !needs_power_off(view, holder, round) {
        return decision;
    }
    let epoch = view.state.epoch;
    let progress = view
        .memory
        .stonith
        .as_ref()
        .filter(|progress| progress.epoch == epoch);
    match next_attempt(view, holder, progress) {
        NextAttempt::Never => return decision,
        NextAttempt::Now => decision
            .actions
            .insert(0, ClusterAction::TurnOff { node: holder, epoch }),
        NextAttempt::At(due) if decision.wake_at.is_none() => {
            decision = decision.recheck_at(due, "retry powering off the old primary");
        }
        NextAttempt::At(_) | NextAttempt::Running => {}
    }
    decision.with_reason(unconfirmed(view, holder, progress))
}

fn needs_power_off(view: &CoordinatorView<'_>, holder: NodeId, round: Option<&ReleaseRound>) -> bool {
    let state = &view.state;
    // If the lease holder is this node, its agent is alive and kills the server itself. That is faster than a
    // power-off, and the agent's confirmation is a stronger proof. A removed holder's machine may have rejoined under a
    // new node ID.
    if state.settings.stonith == StonithMode::None || holder == view.me || state.was_removed(holder) {
        return false;
    }
    // A WAL position that the old primary has reported for this failover proves that its server is no longer writable.
    let no_positions = BTreeMap::new();
    let released = round.map_or(&no_positions, |round| &round.released);
    state.holder_power_off_proof().is_none()
        && self_fencing_proof(state, candidate::current_receipt(view).as_ref(), released).is_none()
}

/// `progress` has this coordinator's earlier attempts in the current epoch.
fn next_attempt(
    view: &CoordinatorView<'_>,
    holder: NodeId,
    progress: Option<&StonithProgress>,
) -> NextAttempt {
    let settings = &view.state.settings;
    let tries = progress.map_or(0, |progress| progress.tries);
    if settings.stonith == StonithMode::BestEffort && tries >= settings.stonith_tries {
        return NextAttempt::Never;
    }
    let Some(progress) = progress else {
        return NextAttempt::Now;
    };
    let Some(ended) = progress.ended else {
        return NextAttempt::Running;
    };
    let pause = Duration::from_millis(settings.stonith_pause_ms);
    if view.now.since(ended) < pause {
        return NextAttempt::At(ended.plus(pause));
    }
    // If recording a power-off needs the holder's own vote, repeating it only keeps the majority from returning.
    let has_succeeded = progress.failure.is_none();
    if has_succeeded && !has_majority_without(view, holder) {
        return NextAttempt::Never;
    }
    NextAttempt::Now
}

fn has_majority_without(view: &CoordinatorView<'_>, holder: NodeId) -> bool {
    let mut others = view.state.voters.all();
    others.retain(|node| *node != holder && view.fresh_report(*node).is_some());
    view.state.voters.is_majority(&others)
}

/// Returns the check that shows in `pgctl explain` that the power-off is not confirmed yet.
fn unconfirmed(view: &CoordinatorView<'_>, holder: NodeId, progress: Option<&StonithProgress>) -> Reason {
    let name = view.name(holder);
    let tries = progress.map_or(0, |progress| progress.tries);
    let detail = match progress.and_then(|progress| progress.failure.as_deref()) {
        Some(failure) => format!("could not power off node \"{name}\" (attempts: {tries}): {failure}"),
        None => format!("node \"{}\" is powering off node \"{name}\"", view.name(view.me)),
    };
    check::FENCE_DEVICE_WORKS.waiting(
        detail,
        format!(
            "Wait for the fence device to confirm the power-off, or test it with \"pgctl fence test \
             {name}\". If you have verified that the machine is off, run \"pgctl fence confirm \
             {name}\"."
        ),
    )
}
