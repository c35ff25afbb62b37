//! Has servers restarted one after the other, as an operator has ordered: the next one only when commits go on without it.

use super::planned::LATEST_MS;
use super::{ClusterAction, CoordinatorView};
use crate::cluster::{
    Command, ProcedureKind, RestartAct, RestartCandidate, RestartOrder, RestartPlan, RestartSelection,
    choose_target, keeps_all_slots,
};
use crate::decide::Decision;
use crate::ids::{NodeId, RequestId};
use crate::reason::Reason;
use crate::schedule::Schedule;
use crate::time::WallTime;
use crate::view::{PrimaryView, Server};
use std::time::Duration;

/// A restart ends if a node that it still needs has not reported for this long.
const NODE_LOST_AFTER: Duration = Duration::from_secs(300);

/// What comes next of an order.
enum Next {
    Commit(&'static str, Command),
    Wait(Reason),
}

pub(super) fn decide(view: &CoordinatorView<'_>, holder: NodeId) -> Option<Decision<ClusterAction>> {
    match next(view, holder).or_else(|| by_schedule(view, holder))? {
        Next::Commit(rule, command) => Some(Decision::act(rule, ClusterAction::Propose(command))),
        Next::Wait(_) => None,
    }
}

/// What `pgctl restart --pending` would order, at the time that the cluster's settings say.
fn by_schedule(view: &CoordinatorView<'_>, holder: NodeId) -> Option<Next> {
    let state = &view.state;
    if state.restart.is_some() || state.pause.is_some() || state.switchover.is_some() {
        return None;
    }
    let schedule = Schedule::parse(&state.settings.restart_schedule).ok()??;
    if schedule.zone_is_missing() {
        // Falling back to UTC would restart servers outside the maintenance window.
        return None;
    }
    let WallTime(now) = view.wall;
    let due = schedule.last_due(now, now.saturating_sub(LATEST_MS))?;
    let request = RequestId(format!("restart-schedule-{due}"));
    if state
        .last_restart
        .as_ref()
        .is_some_and(|last| last.request == request)
    {
        return None;
    }
    let candidate = |(node, _)| {
        let pg = view.fresh(node).and_then(|report| report.pg.as_ref());
        RestartCandidate {
            node,
            is_primary: node == holder,
            has_pending_restart: pg.is_some_and(|pg| !pg.pending_restart.is_empty()),
            has_lowered: pg.is_some_and(|pg| !pg.lowered.is_empty()),
        }
    };
    let all: Vec<_> = state.data_members().map(candidate).collect();
    let selection = RestartSelection {
        nodes: &[],
        only_pending: true,
        in_place: false,
    };
    let plan = RestartPlan::new(&all, &selection);
    if plan.nodes.is_empty() {
        return None;
    }
    let act = RestartAct::Order {
        in_place: plan.in_place,
        nodes: plan.nodes.into_iter().collect(),
        due: Some(WallTime(due)),
    };
    let command = Command::Restart {
        request: Some(request),
        act,
        at: view.wall,
    };
    Some(Next::Commit("restart-by-schedule", command))
}

/// Why the next server is not restarted yet.
pub(super) fn in_the_way(view: &CoordinatorView<'_>, holder: NodeId) -> Option<Reason> {
    match next(view, holder)? {
        Next::Commit(..) => None,
        Next::Wait(reason) => Some(reason),
    }
}

fn next(view: &CoordinatorView<'_>, holder: NodeId) -> Option<Next> {
    let order = view.state.restart.as_ref()?;
    let WallTime(now) = view.wall;
    let due = order.due.map_or(0, |due| due.0);
    if now < due || view.state.switchover.is_some() {
        return None;
    }
    let paused = view.state.pause.is_some();
    let held = view
        .state
        .procedures
        .is_paused(ProcedureKind::Restart, &order.request);
    let late = due > 0 && now > due.saturating_add(LATEST_MS);
    if late && order.turn.is_none() {
        let obstacle = match whose_turn(view, holder, order) {
            _ if paused => Some(": the cluster is paused".to_owned()),
            _ if held => Some(": the restart is paused".to_owned()),
            // One slow shutdown can outlast the window, and the synchronous set must then still settle.
            Err(_) if has_begun(view) && all_stream(view, holder) => None,
            Err(reason) => Some(format!(": {}", reason.found)),
            Ok(_) => (!has_begun(view)).then(String::new),
        };
        if let Some(obstacle) = obstacle {
            return Some(end(
                view,
                format!("the scheduled time window has passed{obstacle}"),
            ));
        }
    }
    let blocked = view.state.may_start(ProcedureKind::Restart).is_err();
    if paused || ((held || blocked) && order.turn.is_none()) {
        return None;
    }
    let end_if_lost = |node: NodeId| {
        let why = || format!("node \"{}\" stopped reporting", view.name(node));
        is_lost(view, node).then(|| end(view, why()))
    };
    let Some(node) = order.turn else {
        return Some(match whose_turn(view, holder, order) {
            Ok(node) => act("restart-next", view, RestartAct::Begin { node }),
            Err(reason) => {
                let lost = order.left.iter().copied().find_map(end_if_lost);
                lost.unwrap_or(Next::Wait(reason))
            }
        });
    };
    if let Some(end) = end_if_lost(node) {
        return Some(end);
    }
    let report = view.fresh(node);
    let restarted = report
        .and_then(|report| report.restarted.as_ref())
        .filter(|restarted| restarted.order == order.request);
    let name = view.name(node);
    let last = view.state.last_switchover.as_ref();
    let stopped = last.is_some_and(|last| last.request == order.switchover() && last.succeeded);
    let is_back = if node == holder {
        serves(view, holder)
    } else if view.state.delay_ms(node) > 0 {
        // It streams again only after it has replayed the WAL that it holds back.
        let pg = report.and_then(|report| report.pg.as_ref());
        pg.is_some_and(|pg| matches!(pg.server, Server::Standby(_)))
    } else {
        streams(view, node)
    };
    Some(match restarted {
        Some(restarted) if restarted.held.is_some() => {
            let held = restarted.held.clone().unwrap_or_default();
            end(
                view,
                format!("node \"{name}\" is running with its previous settings: {held}"),
            )
        }
        Some(restarted) if is_back && restarted.killed => end(
            view,
            format!(
                "could not restart node \"{name}\" cleanly: its shutdown stalled, so the server was \
                 killed and has recovered"
            ),
        ),
        Some(_) if is_back => done(view, node),
        None if node == holder && !order.in_place => hand_over(view, order),
        // Its agent was restarted afterward, and no longer reports the restart.
        None if node == holder && stopped && is_back => done(view, node),
        None if node == holder && !stopped && report.is_some() => {
            end(view, format!("node \"{name}\" was not restarted"))
        }
        _ => Next::Wait(Reason::shut(
            "server-is-back",
            format!("node \"{name}\" is restarting"),
            "Wait for the node to return to service. Run \"pgctl explain\" to see what blocks it.",
        )),
    })
}

pub(super) fn is_lost(view: &CoordinatorView<'_>, node: NodeId) -> bool {
    let last_report = view.reports.reports.get(&node).map(|(at, _)| *at);
    let silent_since = last_report.max(view.memory.epoch_since);
    silent_since.is_some_and(|since| view.now.since(since) > NODE_LOST_AFTER)
}

fn has_begun(view: &CoordinatorView<'_>) -> bool {
    let events = view.state.events.iter().rev();
    events
        .take_while(|event| event.kind != "restart-ordered")
        .any(|event| event.kind == "server-restarts")
}

fn all_stream(view: &CoordinatorView<'_>, holder: NodeId) -> bool {
    let mut nodes = view.state.data_members();
    nodes.all(|(node, _)| node == holder || streams(view, node))
}

fn act(rule: &'static str, view: &CoordinatorView<'_>, act: RestartAct) -> Next {
    let command = Command::Restart {
        request: None,
        act,
        at: view.wall,
    };
    Next::Commit(rule, command)
}

fn done(view: &CoordinatorView<'_>, node: NodeId) -> Next {
    act("restart-done", view, RestartAct::Done { node })
}

fn end(view: &CoordinatorView<'_>, why: String) -> Next {
    act("restart-given-up", view, RestartAct::End { why })
}

/// Another node takes over; the old primary's server comes back as a standby, and was restarted with that.
fn hand_over(view: &CoordinatorView<'_>, order: &RestartOrder) -> Next {
    let request = order.switchover();
    let last = view.state.last_switchover.as_ref();
    if let Some(last) = last.filter(|last| last.request == request) {
        return end(view, format!("could not switch over: {}", last.message));
    }
    // The state repeats its first answer to a request, so the switchover cannot be requested again.
    match view.state.requests.iter().find(|(seen, _)| *seen == request) {
        Some((_, Err(rejected))) => return end(view, format!("could not switch over: {rejected}")),
        Some((_, Ok(_))) => {
            return end(
                view,
                "the node became the primary again before its restart".to_owned(),
            );
        }
        None => {}
    }
    if let Err(rejected) = view.state.may_start(ProcedureKind::Switchover) {
        let next = "The restart continues afterward.";
        return Next::Wait(Reason::shut(
            "another-node-takes-over",
            rejected.to_string(),
            next,
        ));
    }
    let age = |node| {
        let (at, _) = view.reports.reports.get(&node)?;
        Some(view.now.since(*at))
    };
    let target = choose_target(&view.state, &view.reports, age);
    match target.and_then(|to| keeps_all_slots(&view.state, &view.reports, to).map(|()| to)) {
        Ok(to) => Next::Commit(
            "restart-hands-over",
            Command::StartSwitchover {
                request,
                to,
                at: view.wall,
            },
        ),
        Err(unfit) => Next::Wait(Reason::shut(
            "another-node-takes-over",
            unfit.found,
            "Wait for an eligible standby, or run \"pgctl restart --in-place\". Writes are unavailable \
             during an in-place restart.",
        )),
    }
}

/// Standbys first. A primary that is restarted where it is comes before them: what it has lowered they may lower only then.
fn whose_turn(view: &CoordinatorView<'_>, holder: NodeId, order: &RestartOrder) -> Result<NodeId, Reason> {
    let standbys: Vec<NodeId> = order
        .left
        .iter()
        .copied()
        .filter(|node| *node != holder)
        .collect();
    if order.left.contains(&holder) && (order.in_place || standbys.is_empty()) {
        return Ok(holder);
    }
    let spared = |node: &&NodeId| {
        let lowered = !order.in_place || has_replayed_the_start(view, **node);
        view.fresh(**node).is_some() && lowered && can_be_spared(view, holder, **node)
    };
    standbys.iter().find(spared).copied().ok_or_else(|| {
        let names: Vec<String> = standbys.iter().map(|node| view.name(*node)).collect();
        Reason::shut(
            "commits-go-on-meanwhile",
            format!(
                "each remaining node is required for synchronous commits or is not reporting: {}",
                names.join(", ")
            ),
            "Wait for another standby to stream. Check \"pgctl list\".",
        )
    })
}

/// Whether a node is the primary and lets clients in.
fn serves(view: &CoordinatorView<'_>, holder: NodeId) -> bool {
    primary(view, holder).is_some() && view.state.promotion.is_some()
}

/// What the primary has lowered is in its WAL, where it has begun its epoch. A standby that starts before it has read that starts with
/// what was.
fn has_replayed_the_start(view: &CoordinatorView<'_>, node: NodeId) -> bool {
    let pg = view.fresh(node).and_then(|report| report.pg.as_ref());
    match (pg.map(|pg| &pg.server), view.state.granted_at) {
        (Some(Server::Standby(standby)), Some(granted)) => standby.replay > granted.lsn,
        _ => false,
    }
}

fn primary<'a>(view: &'a CoordinatorView<'_>, holder: NodeId) -> Option<&'a PrimaryView> {
    match &view.fresh(holder)?.pg.as_ref()?.server {
        Server::Primary(primary) => Some(primary),
        _ => None,
    }
}

/// By the node's own word: the primary may not have noticed yet that the old connection is gone.
pub(super) fn streams(view: &CoordinatorView<'_>, node: NodeId) -> bool {
    let pg = view.fresh(node).and_then(|report| report.pg.as_ref());
    let receiver = pg.and_then(|pg| match &pg.server {
        Server::Standby(standby) => standby.receiver.as_ref(),
        _ => None,
    });
    receiver.is_some_and(|receiver| receiver.streaming)
}

/// Whether commits go on while a standby is away, or could not in any case.
fn can_be_spared(view: &CoordinatorView<'_>, holder: NodeId, node: NodeId) -> bool {
    let Some(rule) = view.state.sync_rule().filter(|rule| rule.members.contains(&node)) else {
        return true;
    };
    let Some(primary) = primary(view, holder) else {
        return false;
    };
    let needed = rule.k as usize;
    let mut streaming = view.state.members_streaming(&primary.standbys);
    let helps = streaming.remove(&node);
    !view.state.sync_unsettled() && (!helps || rule.members.len() <= needed || streaming.len() >= needed)
}
