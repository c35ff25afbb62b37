//! Handlers of the gRPC control service for user credentials, joining nodes and the audit log.
//!
//! The protobuf messages keep their released names: an `Access` is a credential, a `Visit` is an audit record, and
//! `ServerAuthorities` holds CA certificates. In an error, `found` describes the problem and `next` is the hint.

use super::errors::refuse;
use super::request_state::RequestState;
use agent_core::cluster::{ClusterState, CredentialChange};
use agent_core::time::WallTime;
use agent_ports::connections::ClientIdentity;
use proto::control as wire;
use std::sync::Arc;
use tonic::{Code, Status};
use trust::{Role, join_token};

/// The number of audit records returned if the request sets no limit.
const DEFAULT_AUDIT_LIMIT: usize = 100;
const MAX_AUDIT_LIMIT: usize = 10_000;

/// Lists the credentials that have not expired, followed by the revoked ones.
pub fn list(state: &ClusterState, now: WallTime) -> wire::Accesses {
    let granted = state.credentials.granted.iter();
    let granted = granted
        .filter(|(_, grant)| grant.until > now)
        .filter(|(name, _)| !super::revocation::is_revoked_token(&state.credentials, name))
        .map(|(name, grant)| wire::Access {
            name: name.clone(),
            role: grant.role.clone(),
            granted_unix_ms: grant.at.0,
            until_unix_ms: grant.until.0,
            ..wire::Access::default()
        });
    let revoked = state.credentials.revoked.iter();
    let revoked = revoked.map(|(name, at)| wire::Access {
        name: name.clone(),
        revoked_unix_ms: at.0,
        ..wire::Access::default()
    });
    wire::Accesses {
        accesses: granted.chain(revoked).collect(),
    }
}

/// Validates a request to grant or revoke a credential. Without a cluster secret, an external CA issues the
/// certificates, so any DNS name is a valid credential name.
pub fn change(request: &wire::ChangeAccessRequest, has_secret: bool) -> Result<CredentialChange, Status> {
    let invalid =
        |found: String, next: &str| Err(refuse(Code::InvalidArgument, "no-such-access", found, next));
    let in_dns_name = |c: char| c.is_ascii_alphanumeric() || matches!(c, '-' | '_' | '.' | '*');
    let is_valid_name = match has_secret {
        true => trust::is_credential_name(&request.name),
        false => (1..=253).contains(&request.name.len()) && request.name.chars().all(in_dns_name),
    };
    if !is_valid_name {
        return invalid(
            format!("invalid credential name {:?}", request.name),
            "List the credentials with \"pgctl access list\".",
        );
    }
    // A request without a role revokes the credential.
    if request.role.is_empty() {
        return Ok(CredentialChange::Revoked);
    }
    match Role::parse_grantable(&request.role) {
        Some(role) => Ok(CredentialChange::Granted {
            role: role.to_string(),
            until: WallTime(request.until_unix_ms),
        }),
        None => invalid(
            format!("invalid role \"{}\"", request.role),
            "Valid roles are \"viewer\", \"operator\", and \"admin\".",
        ),
    }
}

/// Returns the CA certificates that issue the certificates of the cluster's servers.
pub fn server_cas(request_state: &RequestState) -> Result<wire::ServerAuthorities, Status> {
    let no_secret = |found: String| {
        refuse(
            Code::FailedPrecondition,
            "no-secret",
            found,
            "Configure a cluster secret (docs/security.md), or set \"ssl_cert_file\" to your own \
             certificate.",
        )
    };
    let file = request_state.secret_file();
    let file = file
        .ok_or_else(|| no_secret("cannot issue server certificates without a cluster secret".to_owned()))?;
    let certificates = trust::server_ca_pem(file).map_err(|error| no_secret(error.to_string()))?;
    Ok(wire::ServerAuthorities { certificates })
}

/// How often the credential of a joining node can be used.
#[derive(Debug, PartialEq, Eq)]
enum Uses {
    Unlimited,
    /// Once for each of these invitations.
    Limited(Vec<String>),
}

impl Uses {
    /// `name` is the name of an invited node, or of a join token.
    fn of_credential(name: &str) -> Uses {
        if name != join_token::ANY_NODE && !join_token::is_name(name) {
            return Uses::Limited(vec![name.to_owned()]);
        }
        match join_token::uses(name) {
            None | Some(0) => Uses::Unlimited,
            Some(uses) => Uses::Limited((1..=uses).map(|number| format!("{name}/{number}")).collect()),
        }
    }
}

/// Redeems the first of `invitations` that has not been used. If all have, returns the rejection of the last.
async fn redeem_one<F: Future<Output = Result<(), Status>>>(
    invitations: Vec<String>,
    granted: WallTime,
    redeem_invitation: impl Fn(String, WallTime) -> F,
) -> Result<(), Status> {
    let mut result = Ok(());
    for invitation in invitations {
        result = redeem_invitation(invitation, granted).await;
        let was_used = matches!(&result, Err(status) if status.code() == Code::FailedPrecondition);
        if !was_used {
            break;
        }
    }
    result
}

/// Returns the cluster secret to an invited node. `redeem_invitation` must reject an invitation that has been used.
pub async fn join<F: Future<Output = Result<(), Status>>>(
    request_state: &RequestState,
    client: Option<&ClientIdentity>,
    redeem_invitation: impl Fn(String, WallTime) -> F,
) -> Result<wire::Secret, Status> {
    let missing_secret = || {
        refuse(
            Code::FailedPrecondition,
            "no-secret",
            "this agent has no cluster secret",
            "Set \"security.secret_file\" first (docs/security.md).",
        )
    };
    let caller = client
        .map(|client| client.caller.clone())
        .ok_or_else(missing_secret)?;
    let file = request_state.secret_file().ok_or_else(missing_secret)?;
    let name = caller.name.ok_or_else(missing_secret)?;
    if let Uses::Limited(invitations) = Uses::of_credential(&name) {
        redeem_one(invitations, WallTime(caller.granted_ms), redeem_invitation).await?;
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
pub async fn reachability(request: wire::CheckReachabilityRequest) -> Result<wire::Reachability, Status> {
    if request.tcp.len() > 4 {
        return Err(refuse(
            Code::InvalidArgument,
            "bad-peer",
            "too many addresses",
            "Specify at most 4.",
        ));
    }
    let checked = tokio::task::spawn_blocking(move || proto::reachability::check(&request.tcp, &request.udp));
    let failures = checked
        .await
        .map_err(|error| Status::internal(error.to_string()))?;
    Ok(wire::Reachability { failures })
}

/// Returns the records of this agent's audit log.
pub async fn audit(
    records: &Arc<RequestState>,
    request: wire::GetAuditRequest,
) -> Result<wire::Audit, Status> {
    let limit = match usize::try_from(request.most).unwrap_or(MAX_AUDIT_LIMIT) {
        0 => DEFAULT_AUDIT_LIMIT,
        limit => limit.min(MAX_AUDIT_LIMIT),
    };
    let records = records.clone();
    let reading = tokio::task::spawn_blocking(move || records.log.since(request.since_unix_ms, limit));
    let read = reading
        .await
        .unwrap_or_else(|error| Err(std::io::Error::other(error)));
    let records = read.map_err(|error| {
        refuse(
            Code::Internal,
            "audit-unreadable",
            format!("could not read file \"audit.log\" in the agent's state directory: {error}"),
            "Check the file's owner and its disk.",
        )
    })?;
    let records = records.into_iter().map(|record| wire::Visit {
        at_unix_ms: record.at_unix_ms,
        by: record.by,
        from: record.from,
        method: record.method,
        arguments: record.arguments,
        what: agent_core::cluster::redact_record(&record.what),
        outcome: redact::text(&record.outcome),
    });
    Ok(wire::Audit {
        visits: records.collect(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_token_without_a_limit_needs_no_invitation() {
        assert_eq!(
            Uses::of_credential("db-x2"),
            Uses::Limited(vec!["db-x2".to_owned()])
        );
        assert_eq!(Uses::of_credential(join_token::ANY_NODE), Uses::Unlimited);
        assert_eq!(Uses::of_credential(&join_token::name(7, None)), Uses::Unlimited);
        let limited = join_token::name(7, Some(2));
        let invitations = vec![format!("{limited}/1"), format!("{limited}/2")];
        assert_eq!(Uses::of_credential(&limited), Uses::Limited(invitations));
    }
}
