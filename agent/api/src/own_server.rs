//! What `pgctl` orders of one server, which only the agent beside it can do.

use super::admit::member;
use super::refusal;
use agent_ports::Consensus;
use proto::control as wire;
use tonic::{Response, Status};

/// Whether this is the agent of `name`.
pub(super) fn check(consensus: &dyn Consensus, name: &str, what: &str) -> Result<(), Status> {
    let state = consensus.state();
    let node = member(&state, name)?;
    if node == consensus.node_id() {
        return Ok(());
    }
    let peer = state.members.get(&node).map(|member| member.peer.clone());
    Err(refusal::conflict(
        "not-its-agent",
        format!("only the agent of node \"{name}\" can {what}"),
        &format!("Retry with \"--endpoint {}\".", peer.unwrap_or_default()),
    ))
}

pub(super) fn done(
    id: &str,
    name: &str,
    outcome: Result<(), String>,
) -> Result<Response<wire::Change>, Status> {
    match outcome {
        Ok(()) => Ok(Response::new(wire::Change { changed: true })),
        Err(why) => Err(refusal::conflict(
            id,
            format!("node \"{name}\": {why}"),
            "Check the node with \"pgctl list\".",
        )),
    }
}
