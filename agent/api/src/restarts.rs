//! Handlers for rolling restart requests.

use super::errors;
use super::validate_request::{member, previous_result};
use agent_core::cluster::{ClusterState, Command, ProcedureKind, RestartCommand};
use agent_core::ids::RequestId;
use agent_core::time::WallTime;
use proto::control as wire;
use std::collections::BTreeSet;
use tonic::Status;

/// Builds the command that starts or cancels a rolling restart.
pub(super) fn command(
    state: &ClusterState,
    request: RequestId,
    message: &wire::RestartServersRequest,
    now: WallTime,
) -> Result<Command, Status> {
    let command = if message.cancel {
        RestartCommand::End {
            why: "canceled by an operator".to_owned(),
        }
    } else {
        let nodes = message.nodes.iter().map(|name| member(state, name));
        let nodes: BTreeSet<_> = nodes.collect::<Result<_, Status>>()?;
        // Only a new request for an immediate restart is checked against the operations in progress.
        if message.due_unix_ms == 0 && previous_result(state, &request)?.is_none() {
            state
                .may_start(ProcedureKind::Restart)
                .map_err(errors::from_rejection)?;
        }
        RestartCommand::Request {
            nodes,
            due: Some(WallTime(message.due_unix_ms)).filter(|due| due.0 > 0),
            in_place: message.in_place,
        }
    };
    Ok(Command::Restart {
        request: Some(request),
        action: command,
        at: now,
    })
}

/// Returns the current restart and the outcome of the last one, for the cluster status. In the released API, a
/// `RestartOrder` is a requested restart, `left` lists the remaining nodes, and `turn` is the node that is being
/// restarted.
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
