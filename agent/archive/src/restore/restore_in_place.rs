//! Handles the requests of `pgctl restore --in-place` (point-in-time recovery of the running cluster).
//!
//! One node restores a backup and pauses at the recovery target. The operator inspects the data, and then commits the
//! restore, aborts it, or steps to another target, which starts a new round.
//!
//! `handle_request` turns each request into a command for the Raft log. For a new target, `preflight` first makes a
//! plan, so that an impossible restore is refused before anything is stopped.

use crate::Archive;
use crate::restore::in_place_plan::{InPlacePlan, Requested, Stage, describe_target};
use agent_core::cluster::{
    ClusterState, Command, ProcedureKey, ProcedureKind, RestoreCommand, RestorePhase, RestorePoint,
    RestoreTarget,
};
use agent_core::ids::RequestId;
use agent_ports::grpc_error::refuse;
use agent_ports::wall_time::stamp;
use agent_ports::{Consensus, ProposeError};
use pg_formats::TimelineId;
use proto::archive::{RestoreClusterReply, RestoreClusterRequest, RestoreClusterTarget};
use repository::{RecoveryTarget, show_time, show_time_exactly};
use std::sync::Arc;
use std::time::Duration;
use tonic::{Code, Status};

/// How long to wait for a restore command to be committed.
const PROPOSAL_TIMEOUT: Duration = Duration::from_secs(10);

const INSPECT_HINT: &str = "Inspect the restored data on that node. Then run \"pgctl restore --commit\", \
                            \"pgctl restore --step\" with another target, or \"pgctl restore --abort\".";
const RETRY_HINT: &str = "The step is retried automatically. Fix the reported error, or run \
                          \"pgctl restore --step\" with another target, or \"pgctl restore --abort\".";
const WAIT_HINT: &str = "Wait for the restore, or run \"pgctl restore --abort\" to revert it.";

/// Parses the target of a request. An empty `backup` and a `timeline` of zero leave that choice to the planner.
fn parse_target(wire: Option<RestoreClusterTarget>) -> Result<Requested, Status> {
    let wire = wire.ok_or_else(|| Status::invalid_argument("no recovery target specified"))?;
    let invalid = || {
        Status::invalid_argument(format!(
            "invalid recovery target {:?} of type {:?}",
            wire.value, wire.kind
        ))
    };
    let mut microseconds = 0;
    let point = match wire.kind.as_str() {
        "immediate" => RestorePoint::Immediate,
        "time" => {
            // The value is in Unix milliseconds, optionally followed by a period and three digits of microseconds.
            let (ms, fraction) = wire.value.split_once('.').unwrap_or((wire.value.as_str(), "000"));
            if fraction.len() != 3 || !fraction.bytes().all(|byte| byte.is_ascii_digit()) {
                return Err(invalid());
            }
            microseconds = fraction.parse().map_err(|_| invalid())?;
            RestorePoint::Time(ms.parse().map_err(|_| invalid())?)
        }
        "lsn" => RestorePoint::Lsn(wire.value.parse().map_err(|_| invalid())?),
        "xid" => RestorePoint::Xid(wire.value.parse().map_err(|_| invalid())?),
        // The name becomes a setting, and the server accepts at most 63 bytes.
        "name" if (1..64).contains(&wire.value.len()) && !wire.value.contains(['\n', '\0']) => {
            RestorePoint::Name(wire.value.clone())
        }
        _ => return Err(invalid()),
    };
    let target = RestoreTarget {
        point,
        exclusive: wire.exclusive,
        backup: (!wire.backup.is_empty()).then(|| wire.backup.clone()),
        timeline: (wire.timeline > 0).then_some(TimelineId(wire.timeline)),
    };
    Ok(Requested { target, microseconds })
}

/// Describes the target as the operator gave it, including any microseconds.
fn describe_requested(requested: &Requested) -> String {
    match requested.point() {
        RecoveryTarget::Time(us) if requested.microseconds > 0 => {
            let before = if requested.target.exclusive {
                "just before "
            } else {
                ""
            };
            format!("{before}{}", show_time_exactly(us))
        }
        _ => describe_target(&requested.target),
    }
}

/// Returns the state of the running restore, and the outcome of the last one.
fn status(consensus: &dyn Consensus) -> RestoreClusterReply {
    // Read the index first, so that the state is at least as new.
    let applied_index = consensus.applied_index();
    let state = consensus.state();
    let last = state.restores.past.last();
    let last = last.map(|past| format!("{}: {}", show_time(past.at.0.cast_signed()), past.message));
    let mut reply = RestoreClusterReply {
        last: last.unwrap_or_default(),
        applied_index,
        next: "Preview a restore with \"pgctl restore --in-place --dry-run --to-time ...\".".to_owned(),
        ..RestoreClusterReply::default()
    };
    let Some(running) = &state.restores.running else {
        return reply;
    };
    running.phase.name().clone_into(&mut reply.phase);
    reply.node = state.name_of(running.node);
    reply.target = describe_target(&running.target);
    reply.round = running.round;
    reply.since_unix_ms = running.since.0;
    // The coordinator records what the node cannot report as a failed step, such as the error with which its server exits.
    let record = state
        .procedures
        .find(&ProcedureKey::new(ProcedureKind::Restore, &running.id));
    let recorded = record.and_then(|it| Some(it.error.as_ref()?.message.clone()));
    reply.trouble = running.last_error.clone().or(recorded).unwrap_or_default();
    if let Some(reached) = &running.reached {
        reply.reached_lsn = reached.position.lsn.to_string();
        reply.timeline = reached.position.timeline.0;
        reply.backup.clone_from(&reached.backup);
        reply.last_commit_unix_ms = reached.last_commit().map(|at| at.0);
    }
    reply.next = match running.phase {
        RestorePhase::Inspecting => INSPECT_HINT,
        _ if reply.trouble.is_empty() => WAIT_HINT,
        _ => RETRY_HINT,
    }
    .to_owned();
    reply
}

/// Executes the restore action that `request.act` names. `preview` and `begin` must be sent to the node that will
/// restore. `archive` is `None` if this node has no repository.
pub(crate) async fn handle_request(
    archive: Option<&Arc<Archive>>,
    consensus: &Arc<dyn Consensus>,
    request: RestoreClusterRequest,
) -> Result<RestoreClusterReply, Status> {
    let state = consensus.state();
    let mut lines = Vec::new();
    let action = match request.act.as_str() {
        "status" => return Ok(status(consensus.as_ref())),
        "preview" | "begin" => {
            let target = parse_target(request.target)?;
            let plan = preflight(archive, &state, &target, Stage::Serving).await?;
            if request.act == "preview" {
                let name = state.name_of(consensus.node_id());
                return Ok(RestoreClusterReply {
                    node: name,
                    target: describe_requested(&target),
                    lines: plan.lines(),
                    ..status(consensus.as_ref())
                });
            }
            RestoreCommand::Begin {
                node: consensus.node_id(),
                target: plan.target,
            }
        }
        "step" => {
            let target = parse_target(request.target)?;
            let plan = preflight(archive, &state, &target, Stage::Stopped).await?;
            lines = plan.lines();
            RestoreCommand::Step { target: plan.target }
        }
        "commit" => RestoreCommand::Commit { round: request.round },
        "abort" => RestoreCommand::Abort {
            why: "by an operator".to_owned(),
        },
        other => {
            return Err(Status::invalid_argument(format!(
                "unrecognized restore action {other:?}"
            )));
        }
    };
    if !(1..=100).contains(&request.request.len()) {
        return Err(Status::invalid_argument(
            "request ID must be 1 to 100 characters long",
        ));
    }
    let command = Command::Restore {
        request: Some(RequestId(request.request)),
        action: Box::new(action),
        at: stamp(),
    };
    consensus
        .propose(command, PROPOSAL_TIMEOUT)
        .await
        .map_err(proposal_error)?;
    Ok(RestoreClusterReply {
        lines,
        ..status(consensus.as_ref())
    })
}

fn proposal_error(error: ProposeError) -> Status {
    match error {
        ProposeError::Rejected(rejected) => refuse(
            Code::FailedPrecondition,
            "restore-refused",
            rejected.to_string(),
            "Check \"pgctl restore --status\".",
        ),
        ProposeError::Unknown { .. } => refuse(
            Code::Unknown,
            "outcome-unknown",
            error.to_string(),
            "Check \"pgctl restore --status\".",
        ),
        error => refuse(
            Code::Unavailable,
            "no-raft-leader",
            error.to_string(),
            "Check \"pgctl status\".",
        ),
    }
}

/// Checks that the restore is possible before anything is stopped, and returns its plan.
async fn preflight(
    archive: Option<&Arc<Archive>>,
    state: &ClusterState,
    target: &Requested,
    stage: Stage,
) -> Result<InPlacePlan, Status> {
    let precondition_error = |id, why: String, hint| refuse(Code::FailedPrecondition, id, why, hint);
    let archive = archive.ok_or_else(|| {
        precondition_error(
            "no-repository",
            "this node has no repository, or is a witness".to_owned(),
            "Choose another node with --node, or add [[archive.repositories]] to this node's node.toml.",
        )
    })?;
    let system_id = state.system_id.ok_or_else(|| {
        precondition_error(
            "no-database",
            "the cluster has no database yet".to_owned(),
            "Use \"pgctl restore --into\" instead.",
        )
    })?;
    let plan = archive
        .plan_in_place(system_id, None, target, archive.recovering.aside_wal(), stage)
        .await
        .map_err(|error| precondition_error("no-plan", error.to_string(), error.hint()))?;
    if let Some(message) = super::tablespace_check::obstacle(&archive.config.data_dir, &plan.mappings) {
        let hint = "Set another location in \"postgres.tablespace_map\" on every node.";
        return Err(precondition_error("no-plan", message, hint));
    }
    if stage == Stage::Serving {
        archive.check_free_space(&plan).map_err(|error| {
            precondition_error(
                "no-room",
                error.to_string(),
                "Free disk space, or choose another node with --node.",
            )
        })?;
    }
    Ok(plan)
}

#[cfg(test)]
mod tests;
