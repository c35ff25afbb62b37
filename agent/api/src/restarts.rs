//! Handlers for rolling restart requests.

use super::admit::{earlier, member};
use super::refusal;
use agent_core::cluster::{ClusterState, Command, ProcedureKind, RestartAct};
use agent_core::ids::RequestId;
use agent_core::time::WallTime;
use proto::control as wire;
use std::collections::BTreeSet;
use tonic::Status;

/// Builds the command that starts or cancels a rolling restart.
pub(super) fn command(
    state: &ClusterState,
    request: RequestId,
    asked: &wire::RestartServersRequest,
    now: WallTime,
) -> Result<Command, Status> {
    let act = if asked.cancel {
        RestartAct::End {
            why: "canceled by an operator".to_owned(),
        }
    } else {
        let nodes = asked.nodes.iter().map(|name| member(state, name));
        let nodes: BTreeSet<_> = nodes.collect::<Result<_, Status>>()?;
        if asked.due_unix_ms == 0 && earlier(state, &request)?.is_none() {
            state
                .may_start(ProcedureKind::Restart)
                .map_err(refusal::of_rejection)?;
        }
        RestartAct::Order {
            nodes,
            due: Some(WallTime(asked.due_unix_ms)).filter(|due| due.0 > 0),
            in_place: asked.in_place,
        }
    };
    Ok(Command::Restart {
        request: Some(request),
        act,
        at: now,
    })
}

/// Returns the current restart and the outcome of the last one, for the cluster status.
pub(super) fn describe(state: &ClusterState) -> (Option<wire::RestartOrder>, Option<wire::RestartOutcome>) {
    let order = state.restart.as_ref().map(|order| wire::RestartOrder {
        request: order.request.0.clone(),
        left: order.left.iter().map(|node| state.name_of(*node)).collect(),
        turn: order.turn.map(|node| state.name_of(node)).unwrap_or_default(),
        due_unix_ms: order.due.map(|due| due.0).unwrap_or_default(),
        in_place: order.in_place,
    });
    let last = state.last_restart.as_ref().map(|last| wire::RestartOutcome {
        request: last.request.0.clone(),
        succeeded: last.succeeded,
        message: last.message.clone(),
    });
    (order, last)
}
