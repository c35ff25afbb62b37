//! Decides the coordinator's next step in a rolling restart, in which the nodes take *turns*.
//!
//! * Between turns, `order` chooses the next node, and `prechecks` verifies that it would come back.
//! * During a turn, this file waits until the node is in service again, or fails the restart.
//! * The primary's turn is a switchover (see `primary_turn`).
//!
//! In a `RollingRestart`, `left` has the nodes that remain, and `turn` the one that is restarting. With `in_place`, the
//! primary keeps its role. A standby is *in service* if it streams, or is a delayed standby that answers queries. Rule
//! names such as `restart-next` are part of the public API.

mod order;
mod prechecks;
mod primary_turn;
mod schedule;

pub(in crate::cluster) use schedule::request_scheduled_restart;

use super::step::{Start, Step, Wait};
use crate::Decision;
use crate::cluster::CoordinatorView;
use agent_core::catalog::check;
use agent_core::cluster::{Command, PrimaryCondition, RestartCommand, RollingRestart};
use agent_core::ids::NodeId;
use agent_core::reason::Reason;
use agent_core::streaming_diagnosis::UpstreamAnswer;
use agent_core::time::WallTime;
use agent_core::view::{PgObservation, RestartReport, Server};
use order::{next_node, primary_comes_first};
use prechecks::{await_recheck, check_may_stop};
use primary_turn::{follow_in_place_restart, switch_over};

/// How long after the start of its turn a restarted standby may be unable to connect to its upstream.
const RECONNECT_TIMEOUT_MS: u64 = 45_000;

/// Returns the next step: starts the turn of the next node, or follows the current turn.
pub(super) fn step(view: &CoordinatorView<'_>, primary: NodeId, rolling: &RollingRestart) -> Step {
    match rolling.turn {
        None => start_next(view, primary, rolling),
        Some(_) if view.state.pause.is_some() => Step::Idle,
        Some(node) => continue_turn(view, primary, rolling, node),
    }
}

/// Returns the step that begins the next node's turn, or the reason why no node can restart yet.
fn start_next(view: &CoordinatorView<'_>, primary: NodeId, rolling: &RollingRestart) -> Step {
    let next = next_node(view, primary, rolling);
    let command = match &next {
        Ok(node) => match check_may_stop(view, primary, rolling, *node) {
            Ok(()) => Ok((
                "restart-next",
                command(RestartCommand::Begin { node: *node }, view.wall),
            )),
            Err(error) => Err(await_recheck(view, rolling, &error)),
        },
        // Keep waiting, but fail if one of the remaining nodes is lost.
        Err(reason) => Err(blocked(reason.clone()).requiring_nodes(rolling.left.iter().copied())),
    };
    let has_begun = view.state.restart_times(rolling).turn_began.is_some();
    Step::Start(Start {
        due: rolling.due,
        // `continues` lets a restart that has begun go on after its scheduled time window, which one slow shutdown can
        // outlast. This applies even if it must first wait for the synchronous set to settle.
        continues: has_begun && (next.is_ok() || all_standbys_are_in_service(view, primary)),
        command,
    })
}

/// Returns the step while it is the turn of `node`: complete the turn, fail, switch over, or keep waiting.
fn continue_turn(
    view: &CoordinatorView<'_>,
    primary: NodeId,
    rolling: &RollingRestart,
    node: NodeId,
) -> Step {
    if let Some(failure) = turn_failure(view, primary, rolling, node) {
        return Step::Fail(failure);
    }
    match restart_report(view, rolling, node) {
        Some(restarted) if is_back(view, primary, rolling, node) => {
            // The next server's shutdown could stall for the same reason.
            if restarted.killed && rolling.left.len() > 1 {
                let name = view.name(node);
                return Step::Fail(format!(
                    "could not restart node \"{name}\" cleanly: its shutdown stalled, so the server was killed and has \
                     recovered"
                ));
            }
            complete_turn(view, node)
        }
        None if node == primary && rolling.in_place => follow_in_place_restart(view, primary, rolling),
        None if node == primary => switch_over(view, rolling),
        _ => await_return(view, node),
    }
}

/// Returns the report of `node` that it has restarted its server for this request.
fn restart_report<'a>(
    view: &'a CoordinatorView<'_>,
    rolling: &RollingRestart,
    node: NodeId,
) -> Option<&'a RestartReport> {
    let restarted = view.fresh_report(node)?.restarted.as_ref();
    restarted.filter(|restarted| restarted.request == rolling.request)
}

/// Returns the error message if `node` cannot start, has kept its previous settings, or cannot stream again.
fn turn_failure(
    view: &CoordinatorView<'_>,
    primary: NodeId,
    rolling: &RollingRestart,
    node: NodeId,
) -> Option<String> {
    let name = view.name(node);
    let restarted = restart_report(view, rolling, node);
    let start_failure = restarted.and_then(|restarted| restarted.failure.clone());
    if let Some(why) = start_failure.or_else(|| start_obstacle(view, primary, node)) {
        return Some(format!("could not restart node \"{name}\": {why}"));
    }
    // The remaining failures apply only after the restart.
    let restarted = restarted?;
    if let Some(why) = &restarted.held {
        return Some(format!(
            "node \"{name}\" is running with its previous settings: {why}"
        ));
    }
    if is_back(view, primary, rolling, node) {
        return None;
    }
    let why = reconnect_failure(view, rolling, node)?;
    Some(format!(
        "node \"{name}\" was restarted, but cannot stream from its upstream: {why}"
    ))
}

fn complete_turn(view: &CoordinatorView<'_>, node: NodeId) -> Step {
    Step::propose("restart-done", command(RestartCommand::Done { node }, view.wall))
}

/// Waits for `node` to return to service, and fails if the node is lost.
fn await_return(view: &CoordinatorView<'_>, node: NodeId) -> Step {
    let name = view.name(node);
    let reason = check::SERVER_IS_BACK.waiting(
        format!("node \"{name}\" is restarting"),
        "Wait for the node to return to service. Run \"pgctl explain\" to see what blocks it.",
    );
    let decision = Decision::wait("restart-in-progress", reason);
    let failed_attempt = None;
    Step::Wait(Wait::on_node(view, node, failed_attempt, decision).requiring_nodes([node]))
}

/// Returns whether `node` is in service, as far as that depends on the node itself.
fn is_back(view: &CoordinatorView<'_>, primary: NodeId, rolling: &RollingRestart, node: NodeId) -> bool {
    let server = observation(view, node).map(|pg| &pg.server);
    if node == primary {
        // `promotion` is set once the synchronous set has acknowledged the primary's first write.
        return matches!(server, Some(Server::Primary(_)))
            && view.state.promotion.is_some()
            && !view.state.is_stopped_by_switchover(primary);
    }
    // No standby can connect to a primary that refuses logins, so that one restarts next.
    is_standby_in_service(view, node)
        || (primary_comes_first(view, primary, rolling) && matches!(server, Some(Server::Standby(_))))
}

fn is_standby_in_service(view: &CoordinatorView<'_>, node: NodeId) -> bool {
    view.is_streaming(node) || view.is_delayed_and_up(node)
}

/// Returns why the agent of a standby does not even try to start its server.
fn start_obstacle(view: &CoordinatorView<'_>, primary: NodeId, node: NodeId) -> Option<String> {
    if view.state.fenced.contains_key(&node) {
        return Some("it was fenced manually; run \"pgctl unfence\" first".to_owned());
    }
    match &observation(view, node)?.server {
        Server::Unusable { why } if node != primary => Some(why.clone()),
        _ => None,
    }
}

/// Returns the error with which the upstream of a standby rejects it, once that has lasted too long.
fn reconnect_failure(view: &CoordinatorView<'_>, rolling: &RollingRestart, node: NodeId) -> Option<String> {
    // The standbys reconnect after each change of primary, too.
    let turn_began = view.state.restart_times(rolling).turn_began?;
    let since = view
        .state
        .history
        .back()
        .map_or(turn_began, |it| it.granted_at.max(turn_began));
    match observation(view, node)?.not_streaming.as_ref()?.answer.as_ref()? {
        UpstreamAnswer::Refused { why, .. } | UpstreamAnswer::Unreachable { why }
            if view.wall.0.saturating_sub(since.0) > RECONNECT_TIMEOUT_MS =>
        {
            Some(why.clone())
        }
        _ => None,
    }
}

fn all_standbys_are_in_service(view: &CoordinatorView<'_>, primary: NodeId) -> bool {
    let mut nodes = view.state.data_members();
    nodes.all(|(node, _)| node == primary || is_standby_in_service(view, node))
}

pub(super) fn command(restart_command: RestartCommand, at: WallTime) -> Command {
    Command::Restart {
        request: None,
        action: restart_command,
        at,
    }
}

fn blocked(reason: Reason) -> Wait {
    Wait::blocked(Decision::wait("restart-blocked", reason))
}

fn observation<'a>(view: &'a CoordinatorView<'_>, node: NodeId) -> Option<&'a PgObservation> {
    view.fresh_report(node)?.pg.as_ref()
}

fn condition(view: &CoordinatorView<'_>, primary: NodeId) -> PrimaryCondition {
    PrimaryCondition::of(view.fresh_report(primary))
}
