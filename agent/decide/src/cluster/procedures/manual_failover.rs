//! The coordinator's steps in a failover to the node that an operator has chosen.
//!
//! First the primary (`holder`) steps down, which ends its epoch, the numbered period in which it may be primary. The
//! ordinary failover logic then promotes the target. In a *round*, it collects the *pledges* of the nodes: they abandon
//! the old primary and report their WAL positions. The target may then *catch up* from a node that has more WAL.

use super::step::{Step, Wait};
use crate::Decision;
use crate::cluster::failover::{self, EndedEpoch};
use crate::cluster::{ClusterAction, CoordinatorView, ReleaseRound};
use agent_core::cluster::{Command, ManualFailoverRequest};
use agent_core::ids::NodeId;
use agent_core::time::MonoTime;
use std::time::Duration;

/// How long a round waits for the pledges if its request has already expired.
const PLEDGE_TIME: Duration = Duration::from_millis(1_500);

fn time_limit(view: &CoordinatorView<'_>) -> Duration {
    Duration::from_millis(view.state.settings.switchover_deadline_ms)
}

/// Returns when the time limit has passed, counted from the operator's request.
fn request_expiration(view: &CoordinatorView<'_>, request: &ManualFailoverRequest) -> MonoTime {
    let age = Duration::from_millis(view.wall.0.saturating_sub(request.since.0));
    view.now.plus(time_limit(view).saturating_sub(age))
}

/// Waits for the primary to step down, which it does only if the target is a running standby. The wait is limited, so
/// that the request cannot take effect much later, when the target returns.
pub(super) fn wait_for_step_down(
    view: &CoordinatorView<'_>,
    holder: NodeId,
    request: &ManualFailoverRequest,
) -> Step {
    let failure = format!(
        "node \"{}\" remains the primary: it saw no running standby on node \"{}\" within {} s",
        view.name(holder),
        view.name(request.to),
        time_limit(view).as_secs()
    );
    let wait = Wait::in_progress(Decision::idle("primary-has-not-yielded"));
    Step::Wait(wait.until(request_expiration(view, request), failure))
}

/// Promotes the requested node. A request that stays blocked must not leave the cluster without a primary, so it fails
/// at its deadline and any eligible node is promoted.
pub(super) fn step(
    view: &CoordinatorView<'_>,
    ended: &EndedEpoch<'_>,
    request: &ManualFailoverRequest,
) -> Step {
    let wait = Wait::blocked(failover::replace_primary(view, ended));
    let mut actions = wait.decision.actions.iter();
    let proposes_promotion =
        actions.any(|action| matches!(action, ClusterAction::Propose(Command::ChangeEpoch(_))));
    if proposes_promotion {
        return Step::Execute(wait.decision);
    }
    // The deadline applies only once the nodes have been asked for their WAL positions (`round`) and a check blocks.
    let (Some(round), Some(error)) = (ended.round, &wait.error) else {
        return Step::Execute(wait.decision);
    };
    if view.state.is_recovering() {
        // Replay of the archived WAL can take any time, and no other node may have that WAL.
        return Step::Wait(wait);
    }
    let failure = format!(
        "could not promote node \"{}\" within {} s: {error}",
        view.name(request.to),
        time_limit(view).as_secs()
    );
    Step::Wait(wait.until(promotion_deadline(view, round, request), failure))
}

/// Returns when a blocked promotion fails.
fn promotion_deadline(
    view: &CoordinatorView<'_>,
    round: &ReleaseRound,
    request: &ManualFailoverRequest,
) -> MonoTime {
    let catch_up = &view.memory.catch_up;
    // Time does not count before the request, nor while the target is catching up or its source is recovering.
    let last_progress = catch_up
        .last_advance()
        .map_or(round.started, |at| at.max(round.started));
    let mut deadline = last_progress.plus(time_limit(view));

    // An accepted loss takes effect only once every source has had its attempt.
    if request.accept_data_loss
        && let Some(attempt_end) = catch_up.first_attempt_end()
    {
        deadline = deadline.max(attempt_end);
    }

    // A new Raft leader begins a new round, which must not prolong the wait unless the target is catching up.
    let stalled_since = match round.position_of(request.to) {
        None => round.started,
        Some(_) if catch_up.requested().is_none() => last_progress,
        Some(_) => return deadline,
    };
    let latest_deadline = request_expiration(view, request).max(stalled_since.plus(PLEDGE_TIME));
    deadline.min(latest_deadline)
}
