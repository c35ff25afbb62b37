//! Restarts the primary, once it is its *turn* in a rolling restart.
//!
//! Normally a switchover moves the role to a standby, and the server restarts when it rejoins. A restart *in place* is
//! a switchover from the primary to itself. Either has a request ID that derives from the restart's, by which this file
//! finds its result: in `state.last_switchover` once it has ended, or in `state.requests` once it was submitted.

use super::{await_return, blocked, complete_turn, is_back};
use crate::cluster::CoordinatorView;
use crate::cluster::procedures::evaluator::START_WINDOW_MS;
use crate::cluster::procedures::step::Step;
use crate::cluster::procedures::switchover::select_target;
use agent_core::catalog::check;
use agent_core::cluster::{ProcedureKey, ProcedureKind, RollingRestart, SwitchoverOutcome};
use agent_core::ids::{NodeId, RequestId};

/// Restarts the primary by a switchover. Its server restarts when it rejoins as a standby.
pub(super) fn switch_over(view: &CoordinatorView<'_>, rolling: &RollingRestart) -> Step {
    let request = switchover_request(view, rolling);
    if let Some(failure) = earlier_switchover_failure(view, &request) {
        return Step::Fail(failure);
    }
    if has_missed_its_window(view, rolling) {
        return Step::Fail("the scheduled time window has passed: no standby could take over".to_owned());
    }
    if let Err(rejected) = view.state.may_start(ProcedureKind::Switchover) {
        let reason =
            check::ANOTHER_NODE_TAKES_OVER.waiting(rejected.to_string(), "The restart continues afterward.");
        return Step::Wait(blocked(reason));
    }
    // `None` selects the best standby.
    match select_target(view, None) {
        Ok(to) => Step::propose("restart-hands-over", to.start_switchover(request, view.wall)),
        Err(error) => {
            let hint = format!(
                "Wait for an eligible standby. Or, with writes unavailable meanwhile, run \"pgctl restart --cancel\" \
                 and then \"pgctl restart --in-place {}\".",
                view.state.holder.map(|it| view.name(it)).unwrap_or_default()
            );
            Step::Wait(blocked(
                check::ANOTHER_NODE_TAKES_OVER.waiting(error.detail, hint),
            ))
        }
    }
}

/// Returns whether a scheduled restart is too late to switch over. The primary's step gets a window of its own, because
/// slow standbys may have used up the first.
fn has_missed_its_window(view: &CoordinatorView<'_>, rolling: &RollingRestart) -> bool {
    let key = ProcedureKey::new(ProcedureKind::Restart, &rolling.request);
    let turn_began = view.state.procedures.find(&key).map(|record| record.step_since);
    rolling.due.is_some_and(|due| {
        let since = turn_began.map_or(due, |began| began.max(due));
        view.wall.0 > since.0.saturating_add(START_WINDOW_MS)
    })
}

/// Returns the request ID for the switchover of the current turn.
fn switchover_request(view: &CoordinatorView<'_>, rolling: &RollingRestart) -> RequestId {
    let mut request = rolling.switchover_request_id();
    let was_accepted = view
        .state
        .requests
        .iter()
        .any(|(id, result)| *id == request && result.is_ok());
    let belongs_to_this_turn =
        switchover_outcome(view, &request).is_some_and(|outcome| Some(outcome.from) == rolling.turn);
    // If the first primary has restarted before its standbys, its successor needs a switchover of its own.
    if was_accepted && !belongs_to_this_turn {
        request.0.push_str("-2");
    }
    request
}

/// Returns the error message if `request` was already made, although the node is still the primary. A repeated request
/// gets its first result, so the switchover cannot be requested again.
fn earlier_switchover_failure(view: &CoordinatorView<'_>, request: &RequestId) -> Option<String> {
    if let Some(outcome) = switchover_outcome(view, request) {
        return Some(match outcome.succeeded {
            true => "the node has become the primary again after its switchover".to_owned(),
            false => format!("could not switch over: {}", outcome.message),
        });
    }
    let (_, result) = view.state.requests.iter().find(|(id, _)| id == request)?;
    Some(match result {
        Ok(_) => "the node became the primary again before its restart".to_owned(),
        Err(rejected) => format!("could not switch over: {rejected}"),
    })
}

/// Returns the step for a primary that has not reported its in-place restart, which is a switchover to the same node.
pub(super) fn follow_in_place_restart(
    view: &CoordinatorView<'_>,
    primary: NodeId,
    rolling: &RollingRestart,
) -> Step {
    let switchover = switchover_outcome(view, &rolling.switchover_request_id());
    let has_succeeded = switchover.is_some_and(|outcome| outcome.succeeded);
    if has_succeeded && is_back(view, primary, rolling, primary) {
        // The node's agent was restarted afterward, and no longer reports the restart.
        return complete_turn(view, primary);
    }
    if has_succeeded || view.fresh_report(primary).is_none() {
        return await_return(view, primary);
    }
    let name = view.name(primary);
    let why = switchover.map_or("its shutdown was not started", |outcome| outcome.message.as_str());
    Step::Fail(format!("could not restart node \"{name}\": {why}"))
}

/// Returns the outcome of the last switchover, if `request` started it.
fn switchover_outcome<'a>(
    view: &'a CoordinatorView<'_>,
    request: &RequestId,
) -> Option<&'a SwitchoverOutcome> {
    view.state
        .last_switchover
        .as_ref()
        .filter(|last| last.request == *request)
}
