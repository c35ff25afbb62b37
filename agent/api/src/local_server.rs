//! Requests that only the agent on the target server's node can execute: reloading the configuration, and
//! reinitializing a standby (`CopyAnew` in the released API), which replaces its data directory with a new copy.

use super::control_service::ControlService;
use super::errors;
use super::validate_request::{member, previous_result};
use agent_core::cluster::{Command, PROCEDURE_LEVEL, ProcedureCommand};
use agent_ports::grpc_error::request_id;
use agent_ports::wall_time::stamp;
use agent_ports::{Consensus, PortError, ReinitPlan};
use proto::control as wire;
use std::path::PathBuf;
use tonic::{Response, Status};

/// Rejects the request unless this is the agent of node `name`.
pub(super) fn require_local_node(consensus: &dyn Consensus, name: &str, action: &str) -> Result<(), Status> {
    let state = consensus.state();
    let node = member(&state, name)?;
    if node == consensus.node_id() {
        return Ok(());
    }
    let peer = state.members.get(&node).map(|member| member.peer.clone());
    Err(errors::conflict(
        "not-its-agent",
        format!("only the agent of node \"{name}\" can {action}"),
        &format!("Retry with \"--endpoint {}\".", peer.unwrap_or_default()),
    ))
}

/// Returns the value that this agent's server has for the parameter `name`.
pub(super) async fn effective_setting(
    service: &ControlService,
    name: &str,
) -> Result<Response<wire::EffectiveSetting>, Status> {
    let found = service.server.effective_setting(name.to_ascii_lowercase()).await;
    let found = found.map_err(|why| Status::failed_precondition(why.to_string()))?;
    Ok(Response::new(wire::EffectiveSetting {
        value: found.value,
        source: found.source,
        pending_restart: found.pending_restart,
        overridden_for: found.overridden_for,
    }))
}

/// Checks that this agent's standby can be reinitialized, and changes nothing.
pub(super) async fn check_reinit(
    service: &ControlService,
    message: wire::CheckReinitRequest,
) -> Result<Response<wire::ReinitPlan>, Status> {
    let wire::CheckReinitRequest {
        name,
        delete_old_data,
    } = message;
    require_local_node(service.consensus.as_ref(), &name, "check its data directory")?;
    let checked = service.server.check_reinit(delete_old_data).await;
    let ReinitPlan { old, source } = checked.map_err(|why| refusal("not-copied", &name, &why))?;
    let text = |path: PathBuf| path.display().to_string();
    Ok(Response::new(wire::ReinitPlan {
        data_dir: old.data_dir.map(text).unwrap_or_default(),
        tablespace_dirs: old.tablespace_dirs.into_iter().map(text).collect(),
        wal_dir: old.wal_dir.map(text).unwrap_or_default(),
        source,
    }))
}

/// Starts the reinitialization of this agent's standby.
pub(super) async fn reinit(
    service: &ControlService,
    message: wire::CopyAnewRequest,
) -> Result<Response<wire::Change>, Status> {
    let wire::CopyAnewRequest {
        request,
        name,
        delete_old_data,
    } = message;
    let request = request_id(request)?;
    require_local_node(
        service.consensus.as_ref(),
        &name,
        "reinitialize its data directory",
    )?;
    let state = service.consensus.state();
    if previous_result(&state, &request)?.is_some() {
        return Ok(Response::new(wire::Change { changed: true }));
    }
    let accepted = to_response(
        "not-copied",
        &name,
        service.server.check_reinit_briefly(delete_old_data).await,
    )?;
    // If some agent is too old to understand procedures (long operations recorded in the Raft log), start the work
    // without a record.
    if state.level < PROCEDURE_LEVEL {
        service.server.reinit_unrecorded(state.epoch, delete_old_data);
        return Ok(accepted);
    }
    let command = Box::new(ProcedureCommand::RequestReinit {
        node: service.consensus.node_id(),
        delete_old_data,
    });
    service
        .propose(Command::Procedure {
            request: Some(request),
            action: command,
            at: stamp(),
        })
        .await?;
    Ok(accepted)
}

/// Converts the outcome of an operation on node `name`. `id` is the error ID of a failure.
pub(super) fn to_response(
    id: &str,
    name: &str,
    outcome: Result<(), PortError>,
) -> Result<Response<wire::Change>, Status> {
    match outcome {
        Ok(()) => Ok(Response::new(wire::Change { changed: true })),
        Err(why) => Err(refusal(id, name, &why)),
    }
}

fn refusal(id: &str, name: &str, why: &PortError) -> Status {
    errors::conflict(
        id,
        format!("node \"{name}\": {why}"),
        "Check the node with \"pgctl list\".",
    )
}
