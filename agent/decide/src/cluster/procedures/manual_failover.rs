//! The coordinator's steps in a failover to the node that an operator has chosen.
//!
//! First the primary (`holder`) steps down, which ends its epoch, the numbered period in which it may be primary. The
//! ordinary failover logic then promotes the target.

use super::step::{Step, Wait};
use crate::Decision;
use crate::cluster::failover::{self, EndedEpoch};
use crate::cluster::{ClusterAction, CoordinatorView};
use agent_core::cluster::{Command, ManualFailoverRequest};
use agent_core::ids::NodeId;
use std::time::Duration;

/// How long a round waits for the pledges if its request has already expired.
const PLEDGE_TIME: Duration = Duration::from_millis(1_500);

fn age(view: &CoordinatorView<'_>, request: &ManualFailoverRequest) -> Duration {
    Duration::from_millis(view.wall.0.saturating_sub(request.since.0))
}

/// Waits for the primary to step down, which it does only if the target is a running standby. The wait is limited, so
/// that the request cannot take effect much later, when the target returns.
pub(super) fn wait_for_step_down(
    view: &CoordinatorView<'_>,
    holder: NodeId,
    request: &ManualFailoverRequest,
) -> Step {
    let limit = Duration::from_millis(view.state.settings.switchover_deadline_ms);
    let failure = format!(
        "node \"{}\" remains the primary: it saw no running standby on node \"{}\" within {} s",
        view.name(holder),
        view.name(request.to),
        limit.as_secs()
    );
    let wait = Wait::in_progress(Decision::idle("primary-has-not-yielded"));
    Step::Wait(wait.until(view.now.plus(limit.saturating_sub(age(view, request))), failure))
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
    // The deadline applies only once the nodes have been asked for their WAL positions (`round`) and a check blocks.
    let (Some(round), Some(error), false) = (ended.round, &wait.error, proposes_promotion) else {
        return Step::Execute(wait.decision);
    };
    if view.state.is_recovering() {
        // Replay of the archived WAL can take any time, and no other node may have that WAL.
        return Step::Wait(wait);
    }
    let limit = Duration::from_millis(view.state.settings.switchover_deadline_ms);
    let failure = format!(
        "could not promote node \"{}\" within {} s: {error}",
        view.name(request.to),
        limit.as_secs()
    );
    // Time does not count before the request, nor while the target is catching up or its source is recovering.
    let since = view
        .memory
        .catch_up
        .last_advance()
        .map_or(round.started, |at| at.max(round.started));
    // An accepted loss takes effect only once every source has had its attempt.
    let attempt_end = view
        .memory
        .catch_up
        .first_attempt_end()
        .filter(|_| request.accept_data_loss);
    let mut deadline = since.plus(limit).max(attempt_end.unwrap_or(since));
    // A new Raft leader begins a new round, which must not prolong the wait unless the target is catching up.
    let stalled_since = match round.position_of(request.to) {
        None => Some(round.started),
        Some(_) => view.memory.catch_up.requested().is_none().then_some(since),
    };
    if let Some(stalled_since) = stalled_since {
        let request_expires = view.now.plus(limit.saturating_sub(age(view, request)));
        deadline = deadline.min(request_expires.max(stalled_since.plus(PLEDGE_TIME)));
    }
    Step::Wait(wait.until(deadline, failure))
}
