//! Asks an agent for the list of backups, on a machine that has no repository configuration.

use crate::failure::{FailedAttempt, Failure};
use crate::globals::Globals;
use crate::repositories::Repositories;
use crate::request_error::RequestError;
use crate::session::Session;
use pg_formats::TimelineId;
use proto::archive as wire;
use proto::archive::archive_client::ArchiveClient;
use repository::{BackupList, BackupSummary, Pin, Tablespace, WalGap};
use std::time::Duration;
use tonic::Code;

/// The minimum time that an agent gets to read the repository.
const LISTING_TIMEOUT: Duration = Duration::from_secs(60);
const MAX_RESPONSE_BYTES: usize = 256 << 20;

/// Returns the list of the first agent that can read the repository. `no_config` explains why this machine cannot.
pub(super) async fn fetch(
    globals: &Globals,
    which: &Repositories,
    no_config: &Failure,
) -> Result<BackupList, Failure> {
    let session = globals.session()?;
    let cluster = session.cluster().await.map_err(|mut failure| {
        if let Failure::Unreachable { tried } = &mut failure {
            tried.push(FailedAttempt {
                message: format!("without an agent: {}", no_config.message()),
                is_authentication_error: false,
            });
        }
        failure
    })?;
    // The given endpoints come first, because the members' own addresses may be unreachable from this machine.
    let mut agents = session.endpoints().to_vec();
    for member in &cluster.members {
        if !agents.contains(&member.peer) {
            agents.push(member.peer.clone());
        }
    }
    let request = wire::ListBackupsRequest {
        repository: which.repository.clone(),
        incarnation: which.incarnation.clone(),
    };
    let (mut tried, mut refusals) = (Vec::new(), Vec::new());
    for agent in &agents {
        match ask(&session, agent, &request, globals.timeout.max(LISTING_TIMEOUT)).await {
            Ok(list) => {
                return Ok(BackupList {
                    backups: list.backups.into_iter().map(from_wire).collect(),
                    unreadable: list.unreadable,
                });
            }
            Err(error) => match refusal(agent, &error) {
                Some(failure) => refusals.push(failure),
                None => tried.push(error.at(agent)),
            },
        }
    }
    Err(most_informative(refusals, tried))
}

/// Selects the failure to report. A witness has no repository, so its refusal says the least about the cause.
fn most_informative(refusals: Vec<Failure>, tried: Vec<FailedAttempt>) -> Failure {
    let is_witness = |it: &Failure| matches!(it, Failure::Refused { id, .. } if id == "no-repository");
    match refusals.into_iter().min_by_key(is_witness) {
        Some(refusal) if !is_witness(&refusal) || tried.is_empty() => refusal,
        _ => Failure::Unreachable { tried },
    }
}

async fn ask(
    session: &Session,
    agent: &str,
    request: &wire::ListBackupsRequest,
    timeout: Duration,
) -> Result<wire::BackupList, RequestError> {
    let channel = session.connect(agent).await?;
    let mut client = ArchiveClient::new(channel).max_decoding_message_size(MAX_RESPONSE_BYTES);
    let reply = tokio::time::timeout(timeout, client.list_backups(request.clone())).await;
    Ok(reply
        .map_err(|_| RequestError::TimedOutAfter(timeout))??
        .into_inner())
}

/// Returns the agent's refusal, or `None` if it did not answer.
fn refusal(agent: &str, error: &RequestError) -> Option<Failure> {
    let RequestError::Status(status) = error else {
        return None;
    };
    // An agent reserves the methods that it does not know for other agents. This credential has just read the cluster's
    // status, which needs the same role as the list.
    if matches!(status.code(), Code::Unimplemented | Code::PermissionDenied) {
        return Some(Failure::Refused {
            id: "agent-too-old".to_owned(),
            message: format!("the agent at {agent} is too old to list backups"),
            hint: "Upgrade the agents, or run the command with sudo on a data node.".to_owned(),
        });
    }
    Failure::from_agent_status(status)
}

fn from_wire(backup: wire::BackupSummary) -> BackupSummary {
    let missing_wal = backup.missing_wal.into_iter().map(|gap| WalGap {
        timeline: TimelineId(gap.timeline),
        first: gap.first,
        last: gap.last,
        segments: gap.segments,
        after_ms: gap.after_ms,
        before_ms: gap.before_ms,
        given_up: gap.given_up,
    });
    let tablespaces = backup.tablespaces.into_iter().map(|it| Tablespace {
        oid: it.oid,
        location: it.location.into(),
        bytes: it.bytes,
    });
    let pins = backup.pins.into_iter().map(|pin| Pin {
        backup: backup.id.clone(),
        until_ms: pin.until_ms,
        hold: pin.hold,
        reason: pin.reason,
        at_ms: pin.at_ms,
    });
    BackupSummary {
        pins: pins.collect(),
        id: backup.id,
        state: backup.state,
        node: backup.node,
        from_standby: backup.from_standby,
        timeline: backup.timeline,
        start_lsn: backup.start_lsn,
        stop_lsn: backup.stop_lsn,
        begun_unix_ms: backup.begun_unix_ms,
        ended_unix_ms: backup.ended_unix_ms,
        bytes: backup.bytes,
        stored_bytes: backup.stored_bytes,
        parts: backup.parts,
        server_version: backup.server_version,
        missing_wal: missing_wal.collect(),
        tablespaces: tablespaces.collect(),
        parent: backup.parent,
        expires_unix_ms: backup.expires_unix_ms,
        proven_unix_ms: backup.proven_unix_ms,
        damaged_pages: backup.damaged_pages,
        behind_bytes: backup.behind_bytes,
        warning: backup.warning,
        hash: backup.hash,
    }
}
