//! Handlers for credentials, joining nodes and the audit log.

use super::refusal::refuse;
use super::visits::Visits;
use agent_core::cluster::{AccessChange, ClusterState};
use agent_core::time::WallTime;
use agent_ports::links::Visitor;
use proto::control as wire;
use std::sync::Arc;
use tonic::{Code, Status};
use trust::Role;

/// The number of audit records returned if the request sets no limit.
const SHOWN: usize = 100;
const MOST: usize = 10_000;

pub fn list(state: &ClusterState, now: WallTime) -> wire::Accesses {
    let granted = state.accesses.granted.iter();
    let granted = granted
        .filter(|(_, one)| one.until > now)
        .map(|(name, one)| wire::Access {
            name: name.clone(),
            role: one.role.clone(),
            granted_unix_ms: one.at.0,
            until_unix_ms: one.until.0,
            ..wire::Access::default()
        });
    let revoked = state.accesses.revoked.iter();
    let revoked = revoked.map(|(name, at)| wire::Access {
        name: name.clone(),
        revoked_unix_ms: at.0,
        ..wire::Access::default()
    });
    wire::Accesses {
        accesses: granted.chain(revoked).collect(),
    }
}

/// Validates a request. Without a cluster secret, an external CA issues the certificates, for any DNS name.
pub fn change(asked: &wire::ChangeAccessRequest, has_secret: bool) -> Result<AccessChange, Status> {
    let wrong = |found: String, next: &str| Err(refuse(Code::InvalidArgument, "no-such-access", found, next));
    let in_dns_name = |c: char| c.is_ascii_alphanumeric() || matches!(c, '-' | '_' | '.' | '*');
    let possible = match has_secret {
        true => trust::is_credential_name(&asked.name),
        false => (1..=253).contains(&asked.name.len()) && asked.name.chars().all(in_dns_name),
    };
    if !possible {
        return wrong(
            format!("invalid credential name {:?}", asked.name),
            "List the credentials with \"pgctl access list\".",
        );
    }
    if asked.role.is_empty() {
        return Ok(AccessChange::Revoked);
    }
    match Role::granted(&asked.role) {
        Some(role) => Ok(AccessChange::Granted {
            role: role.to_string(),
            until: WallTime(asked.until_unix_ms),
        }),
        None => wrong(
            format!("invalid role \"{}\"", asked.role),
            "Valid roles are \"viewer\", \"operator\", and \"admin\".",
        ),
    }
}

/// Returns the CA certificates that issue the certificates of the cluster's servers.
pub fn authorities(visits: &Visits) -> Result<wire::ServerAuthorities, Status> {
    let no_secret = |found: String| {
        refuse(
            Code::FailedPrecondition,
            "no-secret",
            found,
            "Configure a cluster secret (docs/security.md), or set \"ssl_cert_file\" to your own \
             certificate.",
        )
    };
    let file = visits.secret_file();
    let file = file
        .ok_or_else(|| no_secret("cannot issue server certificates without a cluster secret".to_owned()))?;
    let certificates = trust::authorities_of_servers(file).map_err(|error| no_secret(error.to_string()))?;
    Ok(wire::ServerAuthorities { certificates })
}

/// Returns the cluster secret to an invited node. An invitation for a named node is single-use, which `first` enforces.
pub async fn join<F: Future<Output = Result<(), Status>>>(
    visits: &Visits,
    visitor: Option<&Visitor>,
    first: impl FnOnce(String, WallTime) -> F,
) -> Result<wire::Secret, Status> {
    let nobody = || {
        refuse(
            Code::FailedPrecondition,
            "no-secret",
            "this agent has no cluster secret",
            "Set \"security.secret_file\" first (docs/security.md).",
        )
    };
    let caller = visitor.map(|visitor| visitor.caller.clone()).ok_or_else(nobody)?;
    let file = visits.secret_file().ok_or_else(nobody)?;
    let name = caller.name.ok_or_else(nobody)?;
    if name != trust::ANY_NODE {
        first(name, WallTime(caller.granted_ms)).await?;
    }
    let secret = trust::first_secret(file).map_err(|error| {
        refuse(
            Code::Internal,
            "secret-unreadable",
            error.to_string(),
            "Correct the secret file, then invite the node again.",
        )
    })?;
    Ok(wire::Secret { secret })
}

/// Checks whether this agent can reach a node that is about to join.
pub async fn reachability(asked: wire::CheckReachabilityRequest) -> Result<wire::Reachability, Status> {
    if asked.tcp.len() > 4 {
        return Err(refuse(
            Code::InvalidArgument,
            "bad-peer",
            "too many addresses",
            "Specify at most 4.",
        ));
    }
    let checked = tokio::task::spawn_blocking(move || proto::reachability::check(&asked.tcp, &asked.udp));
    let failures = checked
        .await
        .map_err(|error| Status::internal(error.to_string()))?;
    Ok(wire::Reachability { failures })
}

/// Returns the records of this agent's audit log.
pub async fn audit(visits: &Arc<Visits>, asked: wire::GetAuditRequest) -> Result<wire::Audit, Status> {
    let most = match usize::try_from(asked.most).unwrap_or(MOST) {
        0 => SHOWN,
        most => most.min(MOST),
    };
    let visits = visits.clone();
    let reading = tokio::task::spawn_blocking(move || visits.log.since(asked.since_unix_ms, most));
    let read = reading
        .await
        .unwrap_or_else(|error| Err(std::io::Error::other(error)));
    let visits = read.map_err(|error| {
        refuse(
            Code::Internal,
            "audit-unreadable",
            format!("could not read file \"audit.log\" in the agent's state directory: {error}"),
            "Check the file's owner and its disk.",
        )
    })?;
    let visits = visits.into_iter().map(|visit| wire::Visit {
        at_unix_ms: visit.at_unix_ms,
        by: visit.by,
        from: visit.from,
        method: visit.method,
        arguments: visit.arguments,
        what: agent_core::redact::record(&visit.what),
        outcome: agent_core::redact::text(&visit.outcome),
    });
    Ok(wire::Audit {
        visits: visits.collect(),
    })
}
