//! Decides the coordinator's next step in a rolling restart.
//!
//! The nodes take turns, and a turn begins only when commits can continue without that node. The primary restarts by a
//! switchover, unless the restart is `in_place`. Rule names such as `restart-next` are part of the public API.
//!
//! In a `RollingRestart`, `left` has the nodes that remain, and `turn` the one that is restarting. A standby is *in
//! service* if it streams, or is a delayed standby that answers queries. The synchronous *rule* makes commits wait for
//! `k` of its `members`.

use super::evaluator::START_WINDOW_MS;
use super::lockout;
use super::step::{Start, Step, Wait};
use crate::Decision;
use crate::cluster::{ClusterAction, CoordinatorView};
use agent_core::catalog::check;
use agent_core::cluster::{
    Command, PrimaryCondition, ProcedureKey, ProcedureKind, RestartCandidate, RestartCommand, RestartPlan,
    RestartSelection, RollingRestart, SwitchoverOutcome, SyncRule, TargetError, check_would_start,
};
use agent_core::ids::{NodeId, RequestId};
use agent_core::reason::Reason;
use agent_core::schedule::Schedule;
use agent_core::streaming_diagnosis::UpstreamAnswer;
use agent_core::time::WallTime;
use agent_core::view::{PgObservation, RestartReport, Server, ServerPhase};
use std::collections::BTreeSet;

/// How long after the request a node may still report that it would not start. The operator may just have fixed that.
const RECHECK_GRACE_MS: u64 = 15_000;
/// How long after the start of its turn a restarted standby may be unable to connect to its upstream.
const RECONNECT_TIMEOUT_MS: u64 = 45_000;

/// Requests the equivalent of `pgctl restart --pending` when `restart_schedule` is due.
pub(in crate::cluster) fn request_scheduled_restart(
    view: &CoordinatorView<'_>,
    primary: NodeId,
) -> Option<Decision<ClusterAction>> {
    let state = &view.state;
    if state.restart.is_some() || state.pause.is_some() || state.switchover.is_some() {
        return None;
    }
    let due = due_time(view)?;
    // The request ID includes the scheduled time, so that each one leads to only one restart.
    let request = RequestId(format!("restart-schedule-{due}"));
    if state
        .last_restart
        .as_ref()
        .is_some_and(|last| last.request == request)
    {
        return None;
    }
    let plan = plan_pending_restarts(view, primary);
    if plan.nodes.is_empty() {
        return None;
    }
    let restart_command = RestartCommand::Request {
        in_place: plan.in_place,
        nodes: plan.nodes.into_iter().collect(),
        due: Some(WallTime(due)),
    };
    let command = Command::Restart {
        request: Some(request),
        action: restart_command,
        at: view.wall,
    };
    Some(Decision::execute(
        "restart-by-schedule",
        ClusterAction::Propose(command),
    ))
}

/// Returns the time in `restart_schedule` that is at most `START_WINDOW_MS` ago, in Unix milliseconds.
fn due_time(view: &CoordinatorView<'_>) -> Option<u64> {
    // Schedules are validated before they are stored, and an empty one is `None`.
    let schedule = Schedule::parse(&view.state.settings.restart_schedule)
        .ok()
        .flatten()?;
    if schedule.zone_is_missing() {
        // Falling back to UTC would restart servers outside the maintenance window.
        return None;
    }
    let WallTime(now) = view.wall;
    schedule.last_due(now, now.saturating_sub(START_WINDOW_MS))
}

/// Plans the restart of the nodes that have settings waiting for one.
fn plan_pending_restarts(view: &CoordinatorView<'_>, primary: NodeId) -> RestartPlan<NodeId> {
    let candidate = |(node, _)| {
        let pg = observation(view, node);
        RestartCandidate {
            node,
            is_primary: node == primary,
            has_pending_restart: pg.is_some_and(|pg| !pg.pending_restart.is_empty()),
            // The lower value of these parameters must take effect on the primary before the standbys.
            has_lowered: pg.is_some_and(|pg| !pg.lowered.is_empty()),
        }
    };
    let candidates: Vec<_> = view.state.data_members().map(candidate).collect();
    let selection = RestartSelection {
        nodes: &[],
        only_pending: true,
        in_place: false,
    };
    RestartPlan::new(&candidates, &selection)
}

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

/// Checks that a server which is in service is not stopped although it, or the successor of a serving primary, is known
/// to fail at its next start.
fn check_may_stop(
    view: &CoordinatorView<'_>,
    primary: NodeId,
    rolling: &RollingRestart,
    node: NodeId,
) -> Result<(), TargetError> {
    let is_in_service = match node == primary {
        true => condition(view, primary) != PrimaryCondition::RefusesLogins,
        false => is_standby_in_service(view, node),
    };
    if !is_in_service {
        return Ok(());
    }
    check_would_start(&view.state, &view.reports, node)?;
    if node != primary && !rolling.in_place {
        lockout::check_may_disconnect(view, primary, node)?;
    }
    let will_switch_over = rolling.left.contains(&primary) && !rolling.in_place;
    if will_switch_over && !condition(view, primary).is_failing() {
        check_successor(view, primary, node)?;
    }
    Ok(())
}

/// Checks, before the turn of `node`, the standby that would take over from the primary.
fn check_successor(view: &CoordinatorView<'_>, primary: NodeId, node: NodeId) -> Result<(), TargetError> {
    match super::switchover::select_target(view, None) {
        // Waiting for these slots may be endless, so report them before the first standby restarts.
        Err(error) if error.id == TargetError::LACKS_UPGRADE_SLOTS => Err(error),
        // Any other finding matters only at the primary's own turn.
        _ if node != primary => Ok(()),
        Ok(successor) => check_would_start(&view.state, &view.reports, successor.node()),
        Err(error) if error.id == TargetError::NOT_READY => Err(error),
        // The primary's turn waits for an eligible standby.
        Err(_) => Ok(()),
    }
}

/// Waits briefly for a node to repeat the check that failed with `error`, and then fails the restart.
fn await_recheck(view: &CoordinatorView<'_>, rolling: &RollingRestart, error: &TargetError) -> Wait {
    let requested = view.state.restart_times(rolling).requested.max(rolling.due);
    let waited_ms = requested.map_or(u64::MAX, |at| view.wall.0.abs_diff(at.0));
    let left = std::time::Duration::from_millis(RECHECK_GRACE_MS.saturating_sub(waited_ms));
    let failure = format!("{}. {}", error.detail, error.hint.trim_end_matches('.'));
    blocked(check::SERVER_WOULD_RETURN.blocked(&error.detail, &error.hint))
        .until(view.now.plus(left), failure)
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

/// Returns the step for a primary that has not reported its in-place restart, which is a switchover to the same node.
fn follow_in_place_restart(view: &CoordinatorView<'_>, primary: NodeId, rolling: &RollingRestart) -> Step {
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

/// Restarts the primary by a switchover. Its server restarts when it rejoins as a standby.
fn switch_over(view: &CoordinatorView<'_>, rolling: &RollingRestart) -> Step {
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
    match super::switchover::select_target(view, None) {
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

/// Chooses the next node to restart, normally standbys first. With an in-place restart the primary goes first, because
/// standbys can lower a parameter only after the primary has. So does a primary that refuses connections.
fn next_node(
    view: &CoordinatorView<'_>,
    primary: NodeId,
    rolling: &RollingRestart,
) -> Result<NodeId, Reason> {
    let mut standbys: Vec<NodeId> = rolling
        .left
        .iter()
        .copied()
        .filter(|node| *node != primary)
        .collect();
    let needs_no_standby_first = rolling.in_place || standbys.is_empty();
    if primary_comes_first(view, primary, rolling)
        || (rolling.left.contains(&primary) && needs_no_standby_first)
    {
        return Ok(primary);
    }
    // Delayed standbys come last, because they confirm no commits for a long time after their restart. One that is out of
    // service comes first: its restart takes nothing away, and may bring it back.
    standbys.sort_by_key(|node| (is_delayed(view, *node), view.is_streaming(*node)));
    let mut candidates = standbys.iter().copied();
    candidates
        .find(|node| standby_can_restart(view, primary, rolling, *node))
        .ok_or_else(|| {
            let names: Vec<String> = standbys.iter().map(|node| view.name(*node)).collect();
            check::COMMITS_GO_ON_MEANWHILE.waiting(
                format!(
                    "each remaining node is required for synchronous commits or is not reporting: {}",
                    names.join(", ")
                ),
                "Wait for another standby to stream. Check \"pgctl list\".",
            )
        })
}

fn standby_can_restart(
    view: &CoordinatorView<'_>,
    primary: NodeId,
    rolling: &RollingRestart,
    node: NodeId,
) -> bool {
    // After an in-place restart of the primary, a standby must first replay the new settings. One that is out of service
    // may need its restart to replay that WAL, and a delayed one keeps the old values.
    let must_replay_first = rolling.in_place
        && !has_replayed_restart(view, rolling, node)
        && !is_server_broken(view, node)
        && !is_delayed(view, node);
    view.fresh_report(node).is_some() && !must_replay_first && commits_continue_without(view, primary, node)
}

fn is_delayed(view: &CoordinatorView<'_>, node: NodeId) -> bool {
    view.state.delay_ms(node) > 0
}

/// Returns whether the primary is still to be restarted, and would not accept a restarted standby before that.
fn primary_comes_first(view: &CoordinatorView<'_>, primary: NodeId, rolling: &RollingRestart) -> bool {
    rolling.left.contains(&primary)
        && view.state.promotion.is_some()
        && (condition(view, primary) == PrimaryCondition::RefusesLogins
            || lockout::locked_out(view, primary).is_some())
}

/// Returns whether the server of `node` is stopped, or cannot be queried for another reason than its startup.
fn is_server_broken(view: &CoordinatorView<'_>, node: NodeId) -> bool {
    observation(view, node).is_some_and(|pg| match pg.server {
        Server::Down | Server::Unusable { .. } => true,
        Server::Unresponsive { .. } => pg.probes.slowest().1.is_late(),
        Server::Starting { phase } => matches!(phase, ServerPhase::RefusingAgent | ServerPhase::Stopping),
        Server::NoData | Server::Busy { .. } | Server::Standby(_) | Server::Primary(_) => false,
    })
}

/// Returns whether a standby has replayed the WAL from the primary's restart, which records the lowered parameters. A
/// standby that restarts earlier starts with the old values. `granted_at` is the position of a primary that
/// needed a new epoch for its restart.
fn has_replayed_restart(view: &CoordinatorView<'_>, rolling: &RollingRestart, node: NodeId) -> bool {
    match (
        observation(view, node).map(|pg| &pg.server),
        view.state.granted_at,
    ) {
        (Some(Server::Standby(standby)), Some(granted)) => {
            standby.replay > granted.lsn && Some(standby.replay) >= rolling.resumed_at
        }
        _ => false,
    }
}

fn observation<'a>(view: &'a CoordinatorView<'_>, node: NodeId) -> Option<&'a PgObservation> {
    view.fresh_report(node)?.pg.as_ref()
}

fn condition(view: &CoordinatorView<'_>, primary: NodeId) -> PrimaryCondition {
    PrimaryCondition::of(view.fresh_report(primary))
}

/// Returns whether `node` may go down as far as synchronous commits are concerned: either they can continue without it,
/// or they would block whichever standby is restarted. A node that commits do not wait for always may.
fn commits_continue_without(view: &CoordinatorView<'_>, primary: NodeId, node: NodeId) -> bool {
    let Some(rule) = view.state.sync_rule().filter(|rule| rule.members.contains(&node)) else {
        return true;
    };
    let Some(mut others_streaming) = streaming_members(view, primary, rule, node) else {
        return false;
    };
    // Wait while the synchronous rule is changing, except that a failing primary may never complete the change.
    if view.state.has_multiple_sync_rules() && !condition(view, primary).is_failing() {
        return false;
    }
    let required_confirmations = rule.k as usize;
    let confirms_commits = others_streaming.contains(&node);
    others_streaming.remove(&node);
    let has_no_spare_member = rule.members.len() <= required_confirmations;
    !confirms_commits || has_no_spare_member || others_streaming.len() >= required_confirmations
}

/// Returns the members of `rule` that stream from the primary, or `None` if that is unknown.
fn streaming_members(
    view: &CoordinatorView<'_>,
    primary: NodeId,
    rule: &SyncRule,
    next_to_restart: NodeId,
) -> Option<BTreeSet<NodeId>> {
    if let Some(Server::Primary(server)) = observation(view, primary).map(|pg| &pg.server) {
        return Some(view.state.members_streaming(&server.standbys));
    }
    if !condition(view, primary).is_failing() {
        return None;
    }
    // The primary's agent has no session, so only the standbys' own reports show who streams. To be safe, assume that
    // the node to be restarted does, unless its server is known to be broken.
    let may_stream = |member: &NodeId| {
        view.is_streaming(*member) || (*member == next_to_restart && !is_server_broken(view, *member))
    };
    Some(rule.members.iter().copied().filter(may_stream).collect())
}
