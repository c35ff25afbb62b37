//! Builds the requests of an in-place restore, and sends them to the agents.

use crate::commands::restore::request::Target;
use crate::failure::Failure;
use crate::request_error::RequestError;
use crate::session::{NO_TIMEOUT, Session};
use proto::archive::archive_client::ArchiveClient;
use proto::archive::{RestoreClusterReply, RestoreClusterRequest, RestoreClusterTarget};
use proto::control::{Cluster, Member};
use repository::RecoveryTarget;
use std::time::Duration;

/// The time within which an agent accepts or rejects a request.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);

/// Returns a request for `action`: `preview`, `begin`, `step`, `commit`, `abort` or `status`.
pub(super) fn new_request(action: &str) -> RestoreClusterRequest {
    RestoreClusterRequest {
        request: Session::request_id(),
        act: action.to_owned(),
        ..RestoreClusterRequest::default()
    }
}

pub(super) fn target_to_proto(target: &Target) -> Result<RestoreClusterTarget, Failure> {
    let (kind, value) = match target.point.clone() {
        RecoveryTarget::Immediate => ("immediate", String::new()),
        // The time is in microseconds, but is sent in milliseconds. It gets a fraction only if necessary, because
        // agents of release 0.3.0 and earlier accept only whole milliseconds.
        RecoveryTarget::Time(micros) if micros % 1_000 == 0 => ("time", (micros / 1_000).to_string()),
        RecoveryTarget::Time(micros) => (
            "time",
            format!("{}.{:03}", micros.div_euclid(1_000), micros.rem_euclid(1_000)),
        ),
        RecoveryTarget::Lsn(lsn) => ("lsn", lsn.to_string()),
        RecoveryTarget::Xid(xid) => ("xid", xid.to_string()),
        RecoveryTarget::Name(name) => ("name", name),
        RecoveryTarget::Latest => {
            return Err(Failure::usage(
                "in-place restore requires a target: --to-time, --to-lsn, --to-xid, --to-name or \
                 --to-immediate",
            ));
        }
    };
    Ok(RestoreClusterTarget {
        kind: kind.to_owned(),
        value,
        exclusive: target.exclusive,
        // An empty backup and timeline 0 leave the choice to the agent.
        backup: target.backup.clone().unwrap_or_default(),
        timeline: target.timeline.unwrap_or(0),
        ..Default::default()
    })
}

/// Returns the restore status from the agent with the highest applied log index. An agent that has just started may be
/// behind.
pub(super) async fn latest_status(
    session: &Session,
    cluster: &Cluster,
) -> Result<RestoreClusterReply, Failure> {
    let mut tasks = tokio::task::JoinSet::new();
    for member in cluster.members.clone() {
        let session = session.clone();
        tasks.spawn(async move { send_to_member(&session, &member, new_request("status")).await });
    }
    let mut newest: Option<RestoreClusterReply> = None;
    let mut tried = Vec::new();
    for answer in tasks.join_all().await {
        match answer {
            Ok(reply) => {
                if newest
                    .as_ref()
                    .is_none_or(|it| it.applied_index < reply.applied_index)
                {
                    newest = Some(reply);
                }
            }
            Err(Failure::Unreachable { tried: more }) => tried.extend(more),
            Err(failure) => return Err(failure),
        }
    }
    newest.ok_or(Failure::Unreachable { tried })
}

/// Sends the request to the first agent that responds.
pub(super) async fn send_to_any(
    session: &Session,
    cluster: &Cluster,
    request: RestoreClusterRequest,
) -> Result<RestoreClusterReply, Failure> {
    let mut tried = Vec::new();
    for member in &cluster.members {
        match send_to_member(session, member, request.clone()).await {
            Err(Failure::Unreachable { tried: more }) => tried.extend(more),
            answer => return answer,
        }
    }
    Err(Failure::Unreachable { tried })
}

pub(super) async fn send_to_member(
    session: &Session,
    member: &Member,
    request: RestoreClusterRequest,
) -> Result<RestoreClusterReply, Failure> {
    let unreachable = |error: RequestError| Failure::Unreachable {
        tried: vec![error.at_member(member)],
    };
    let mut client = ArchiveClient::new(session.connect(&member.peer).await.map_err(unreachable)?);
    // Finding a target may read all archived WAL. Each read has its own timeout in the agent.
    let timeout = if request.target.is_some() {
        NO_TIMEOUT
    } else {
        REQUEST_TIMEOUT
    };
    let answered = tokio::time::timeout(timeout, client.restore_cluster(request))
        .await
        .map_err(|_| unreachable(RequestError::TimedOutAfter(timeout)))?;
    answered
        .map(tonic::Response::into_inner)
        .map_err(|status| Failure::from_agent_status(&status).unwrap_or_else(|| unreachable(status.into())))
}
