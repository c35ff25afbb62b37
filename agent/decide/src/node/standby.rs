//! Decides the next action on a node that should be a standby, from the state of its server. `holder` is the lease
//! holder, the node chosen as primary for the current *epoch* (a numbered period with one primary).
//!
//! | Server | Decision |
//! |---|---|
//! | no data | `copy_source` chooses where to copy from |
//! | stopped | `repair` starts, rewinds or reinitializes it |
//! | starting | `startup` waits for its replay |
//! | standby | `following` connects it to the primary, unless `timeline` finds that its WAL has diverged |
//! | may be writable | It is *fenced*: all of its processes are killed |
//!
//! During a failover the node is *pledged*: it has durably abandoned the old primary and reported its WAL position. It
//! must then stay disconnected, with its data unchanged, until the next primary is chosen.
//!
//! Strings such as `cut-off-as-pledged` label the decisions, and are part of the public API.

mod delayed;
mod following;
mod repair;
mod startup;
mod timeline;

pub(super) use repair::reinitialize;

use super::{Decision, NodeAction, NodeView, copy_source, later_timelines, restarts, unhealthy};
use crate::Poll;
use agent_core::catalog::check;
use agent_core::ids::NodeId;
use agent_core::sabotage::Rule;
use agent_core::view::{Server, ServerPhase};
use following::follow;
use pg_formats::ControlState;
use repair::start_or_repair;
use std::time::Duration;

/// How long a streaming problem must last before the server is stopped for a restart, a rewind or a copy.
pub(super) const REMEDY_DELAY: Duration = Duration::from_secs(60);
/// Replay that stays in one segment for this long is diagnosed.
const REPLAY_STALL_THRESHOLD: Duration = Duration::from_secs(10);

pub(super) fn decide(view: &NodeView<'_>, holder: NodeId) -> Decision<NodeAction> {
    let pledged = is_pledged(view);
    if !pledged && view.can_reinitialize() {
        return reinitialize(view, holder, super::REINIT_REQUESTED);
    }
    // A restart needs no session, so it also applies to a server that the agent cannot query.
    let restart_if_due = || restarts::restart_if_due(view).filter(|_| !pledged);
    match &view.pg.server {
        Server::Primary(_) => Decision::execute(
            "writable-without-the-epoch",
            fence_former_primary(view, holder, None),
        ),
        Server::NoData => copy_source::decide(view, holder),
        Server::Down => start_or_repair(view, holder),
        Server::Standby(standby) if pledged => {
            later_timelines::decide(view, standby).unwrap_or_else(|| stay_disconnected(view))
        }
        Server::Standby(standby) => restart_if_due().unwrap_or_else(|| follow(view, holder, standby)),
        Server::Starting { .. } if refuses_while_writable(view) => {
            let symptom = Some("PostgreSQL is not in recovery");
            Decision::execute(
                "writable-without-the-epoch",
                fence_former_primary(view, holder, symptom),
            )
        }
        Server::Starting { phase } => {
            restart_if_due().unwrap_or_else(|| startup::decide(view, holder, *phase))
        }
        // An earlier agent left a hung primary that it could not kill.
        Server::Unresponsive { .. } if was_writable(view) && unhealthy::is_hung(view) => {
            let symptom = Some("PostgreSQL is not responding");
            Decision::execute(
                "hung-without-the-epoch",
                fence_former_primary(view, holder, symptom),
            )
        }
        Server::Unresponsive { why } => restart_if_due().unwrap_or_else(|| wait_for_response(view, why)),
        Server::Unusable { .. } | Server::Busy { .. } => {
            Decision::idle("server-not-free").polling(Poll::Fast)
        }
    }
}

/// Returns whether this node has committed to a later epoch than the current one, which means a failover.
fn is_pledged(view: &NodeView<'_>) -> bool {
    view.pledge > view.state.epoch
}

/// Kills a server that may be writable. It belongs to an earlier epoch at best, so it is fenced for the previous one.
fn fence_former_primary(view: &NodeView<'_>, holder: NodeId, symptom: Option<&str>) -> NodeAction {
    let current = view.state.epoch;
    let cause = format!(
        "node \"{}\" is the lease holder of epoch {current}",
        view.state.name_of(holder)
    );
    let why = match symptom {
        Some(symptom) => format!("{symptom}, and {cause}"),
        None => cause,
    };
    let epoch = agent_core::ids::Epoch(current.0.saturating_sub(1));
    NodeAction::Fence { epoch, why }
}

fn wait_for_response(view: &NodeView<'_>, why: &str) -> Decision<NodeAction> {
    let name = view.state.name_of(view.me);
    let hint = format!("If this persists, check the server log, and run \"pgctl restart {name}\".");
    Decision::wait("server-unresponsive", check::SERVER_ANSWERS.blocked(why, hint))
}

/// Describes a server that has never accepted a session of the agent.
pub(super) fn refusal(view: &NodeView<'_>) -> String {
    let cause = view
        .pg
        .last_error
        .as_deref()
        .unwrap_or("its socket does not accept connections");
    format!("the agent cannot connect to PostgreSQL: {cause}")
}

/// Returns whether a server that rejects the agent has left recovery, and so may be accepting writes from others.
pub(super) fn refuses_while_writable(view: &NodeView<'_>) -> bool {
    view.pg.server.phase() == Some(ServerPhase::RefusingAgent) && was_writable(view)
}

/// Returns whether the control file shows that the server was last out of recovery.
pub(super) fn was_writable(view: &NodeView<'_>) -> bool {
    view.pg
        .control
        .is_some_and(|control| control.state == ControlState::InProduction)
}

/// Keeps a pledged standby without an upstream. Only fault injection tests can turn this rule off.
fn stay_disconnected(view: &NodeView<'_>) -> Decision<NodeAction> {
    let conf = view.without_upstream();
    if !Rule::PledgedStandbyDisconnects.is_off() && view.conf.as_ref() != Some(&conf) {
        return Decision::execute(
            "cut-off-as-pledged",
            NodeAction::Configure { conf, lineage: None },
        );
    }
    wait_for_next_epoch(view)
}

fn wait_for_next_epoch(view: &NodeView<'_>) -> Decision<NodeAction> {
    Decision::wait(
        "pledged",
        check::NEXT_EPOCH_GRANTED.waiting(
            format!("this node has pledged to epoch {}", view.pledge),
            "Wait for the coordinator to grant that epoch. The other checks show what blocks it.",
        ),
    )
}

fn wait_for_history(view: &NodeView<'_>, holder: NodeId) -> Decision<NodeAction> {
    Decision::wait(
        "compare-with-the-primary",
        check::HISTORY_KNOWN.waiting(
            format!(
                "node \"{}\" has not reported its timeline history yet",
                view.state.name_of(holder)
            ),
            "Wait for that node to be promoted and report.",
        ),
    )
}

fn holder_has_no_address(view: &NodeView<'_>, holder: NodeId) -> Decision<NodeAction> {
    Decision::wait(
        "holder-has-no-address",
        check::HOLDER_ADDRESS_KNOWN.waiting(
            format!(
                "the PostgreSQL address of node \"{}\" is unknown",
                view.state.name_of(holder)
            ),
            "Wait for the agent on that node to announce its \"postgres.advertise\" address.",
        ),
    )
}
