//! Middleware for the agent's gRPC services. It checks the credential, role and size of each request, and writes its
//! audit record.
//!
//! `required_role` maps each RPC to a role. In ascending order, the roles are joiner (a node that is joining the
//! cluster), viewer, operator, admin and agent.
//!
//! `check_request` admits or rejects a request, and audits it with the outcome `STARTED` or the reason for the
//! rejection. After the service has answered, `finish` writes the record again with the final outcome. Most RPCs that a
//! viewer may call are audited only if they are rejected here.

use super::audit_log::{AuditRecord, STARTED};
use super::errors::refuse;
use super::reflection::is_reflection;
use super::request_state::{AuditDetail, RequestState};
use super::{arguments, revocation};
use agent_ports::connections::ClientIdentity;
use bytes::Bytes;
use futures::future::BoxFuture;
use http_body_util::Full;
use proto::DecodedRequest;
use std::convert::Infallible;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Instant;
use tonic::body::Body;
use tonic::codegen::{Service, http};
use tonic::server::NamedService;
use tonic::{Code, Status};
use trust::Role;

/// The maximum size of the arguments, and of the change, in an audit record.
const RECORDED_BYTES: usize = 16 << 10;
/// The maximum size of the recorded arguments of a viewer RPC or a rejected request. It is smaller, so that these
/// cannot quickly displace other records.
const UNPRIVILEGED_RECORDED_BYTES: usize = 1 << 10;

/// Wraps a gRPC service with authorization and auditing. `request_state` is shared by all requests: it holds the
/// revoked credentials, the rate limits and the audit log.
#[derive(Clone)]
pub struct Authorized<S> {
    service: S,
    request_state: Arc<RequestState>,
}

impl<S> Authorized<S> {
    pub fn new(service: S, request_state: &Arc<RequestState>) -> Authorized<S> {
        Authorized {
            service,
            request_state: request_state.clone(),
        }
    }
}

impl<S: NamedService> NamedService for Authorized<S> {
    const NAME: &'static str = S::NAME;
}

impl<S> Service<http::Request<Body>> for Authorized<S>
where
    S: Service<http::Request<Body>, Response = http::Response<Body>, Error = Infallible>
        + Clone
        + Send
        + 'static,
    S::Future: Send + 'static,
{
    type Response = http::Response<Body>;
    type Error = Infallible;
    type Future = BoxFuture<'static, Result<Self::Response, Infallible>>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        self.service.poll_ready(cx)
    }

    fn call(&mut self, request: http::Request<Body>) -> Self::Future {
        let Some(client) = request.extensions().get::<ClientIdentity>().cloned() else {
            let unknown = refuse(
                Code::Unauthenticated,
                "nobody",
                "internal error: request has no client identity",
                "Restart this agent and report the error as a bug.",
            );
            return Box::pin(std::future::ready(Ok(unknown.into_http())));
        };
        // Internal RPCs between agents are neither checked further nor audited.
        if client.caller.role == Role::Agent && required_role(request.uri().path()).0 == Role::Agent {
            return Box::pin(self.service.call(request));
        }
        // Take the instance for which `poll_ready` succeeded.
        let spare = self.service.clone();
        let mut service = std::mem::replace(&mut self.service, spare);
        let request_state = self.request_state.clone();
        Box::pin(async move {
            // gRPC reflection is open to viewers, and is not audited.
            if is_reflection(service_and_method(request.uri().path()).0) {
                if let Err(status) = check_reflection(&request_state, &client) {
                    return Ok(status.into_http());
                }
                let response = service.call(request).await?;
                // Reflection starts no operation that could continue after its stream has ended.
                let reports_on_operation = false;
                return Ok(response.map(|body| {
                    revocation::while_valid(body, request_state, client.caller, reports_on_operation)
                }));
            }
            let (request, call) = match check_request(request_state, client, request).await {
                Ok(admitted) => admitted,
                Err(status) => return Ok(status.into_http()),
            };
            let response = service.call(request).await?;
            Ok(call.finish(response).await)
        })
    }
}

/// Checks the role and the credential for gRPC reflection. Its request is a stream, so the body cannot be read in
/// advance.
fn check_reflection(request_state: &RequestState, client: &ClientIdentity) -> Result<(), Status> {
    if !role_permits(client.caller.role, Role::Viewer) {
        return Err(permission_denied(client, Role::Viewer, "ServerReflectionInfo"));
    }
    request_state.verify(&client.caller)
}

/// A request whose body has been read, but which has not been checked yet.
struct ReceivedCall {
    required: Role,
    method: String,
    /// The raw and the decoded body, or why it is invalid.
    body: Result<(Bytes, DecodedRequest), Status>,
}

impl ReceivedCall {
    /// Whether the request, if it is accepted, is audited and counted against the rate limit.
    fn is_audited(&self) -> bool {
        // `CheckSettings` changes nothing, but runs PostgreSQL programs on the caller's input.
        let is_sensitive = self.required != Role::Viewer || self.method == "CheckSettings";
        is_sensitive && !self.continues_comparison()
    }

    /// Comparing the two clusters of an upgrade (`Compare`) takes one request per table. Only the first one counts.
    fn continues_comparison(&self) -> bool {
        let Ok((_, decoded)) = &self.body else {
            return false;
        };
        self.method == "Compare"
            && decoded.fields["after_table"]
                .as_str()
                .is_some_and(|it| !it.is_empty())
    }

    /// Checks the credential, the role, the field sizes and the rate limit. Returns the body.
    fn check(
        &self,
        request_state: &RequestState,
        client: &ClientIdentity,
    ) -> Result<&(Bytes, DecodedRequest), Status> {
        request_state.verify(&client.caller)?;
        if !role_permits(client.caller.role, self.required) {
            return Err(permission_denied(client, self.required, &self.method));
        }
        let body = self.body.as_ref().map_err(Status::clone)?;
        let (_, decoded) = body;
        // The empty field path selects the whole request.
        arguments::check_sizes(&self.method, "", &decoded.fields)?;
        if self.is_audited() && !request_state.try_acquire_token(client, Instant::now()) {
            return Err(rate_limit_error());
        }
        Ok(body)
    }

    /// Builds the first audit record. `rejection` is `None` if the request is accepted.
    fn record(&self, client: &ClientIdentity, rejection: Option<&Status>) -> AuditRecord {
        let max_argument_bytes = match rejection {
            None if self.required != Role::Viewer => RECORDED_BYTES,
            _ => UNPRIVILEGED_RECORDED_BYTES,
        };
        let fields = match &self.body {
            Ok((_, decoded)) => arguments::for_audit(decoded.fields.clone()),
            Err(_) => String::new(),
        };
        AuditRecord {
            id: Some(uuid::Uuid::new_v4().to_string()),
            at_unix_ms: agent_ports::wall_time::stamp().0,
            by: client.caller.to_string(),
            from: client.from.ip().to_string(),
            method: self.method.clone(),
            arguments: limits::truncate(&fields, max_argument_bytes),
            what: String::new(),
            outcome: rejection.map_or(STARTED, Status::message).to_owned(),
        }
    }
}

/// An accepted request.
struct AcceptedCall {
    request_state: Arc<RequestState>,
    client_identity: ClientIdentity,
    /// Whether the response is a stream.
    streams: bool,
    /// `None` if the request is not audited.
    record: Option<AuditRecord>,
}

/// Reads the request body and checks the credential, the role, the field sizes and the rate limit. Writes the first
/// audit record, and returns the rebuilt request if it is accepted.
async fn check_request(
    request_state: Arc<RequestState>,
    client: ClientIdentity,
    request: http::Request<Body>,
) -> Result<(http::Request<Body>, AcceptedCall), Status> {
    let (head, body) = request.into_parts();
    let (required, method) = required_role(head.uri.path());
    // The role determines how large the body may be. A caller that will be denied gets the limit for no role.
    let may_call = role_permits(client.caller.role, required) && !request_state.is_revoked(&client.caller);
    let body = arguments::read(head.uri.path(), body, may_call.then_some(client.caller.role)).await;
    let call = ReceivedCall {
        required,
        method,
        body,
    };
    // Check after reading: a client can delay the body until its credential has expired.
    let checked = call.check(&request_state, &client);
    let should_record = match &checked {
        Ok(_) => call.is_audited(),
        // A rejection is recorded only while the client is within its rate limit.
        Err(_) => request_state.try_acquire_token(&client, Instant::now()),
    };
    let record = should_record.then(|| call.record(&client, checked.as_ref().err()));
    if let Some(record) = &record {
        request_state.log.write(record.clone()).await;
    }
    let (bytes, decoded) = checked?;
    let request = http::Request::from_parts(head, Body::new(Full::new(bytes.clone())));
    Ok((
        request,
        AcceptedCall {
            request_state,
            client_identity: client,
            streams: decoded.streams,
            record,
        },
    ))
}

impl AcceptedCall {
    /// Writes the outcome to the audit log. Wraps a streamed response so that it ends if the credential becomes
    /// invalid.
    async fn finish(self, response: http::Response<Body>) -> http::Response<Body> {
        // The service reports a rejection in the headers. The later result of a streamed operation is not audited: it
        // appears in the cluster's events.
        let refused = Status::from_header_map(response.headers()).filter(|status| status.code() != Code::Ok);
        // In the audit log, the outcome `taken` means that the service accepted the request, and `what` describes the
        // change.
        let is_audited = self.record.is_some();
        if let Some(mut record) = self.record {
            record.outcome = redact::text(refused.as_ref().map_or("taken", Status::message));
            if let Some(detail) = response.extensions().get::<AuditDetail>() {
                record.what =
                    limits::truncate(&agent_core::cluster::redact_record(&detail.0), RECORDED_BYTES);
            }
            self.request_state.log.write(record).await;
        }
        if !self.streams || refused.is_some() {
            return response;
        }
        let (request_state, caller) = (self.request_state, self.client_identity.caller);
        // An audited stream reports on an operation, so its final error warns that the operation may continue.
        response.map(|body| revocation::while_valid(body, request_state, caller, is_audited))
    }
}

fn rate_limit_error() -> Status {
    refuse(
        Code::ResourceExhausted,
        "too-often",
        "rate limit exceeded: more than 100 change requests from this client in a short time",
        "Retry in a few seconds. Check \"pgctl audit log\" for a program that repeats requests.",
    )
}

fn permission_denied(client_identity: &ClientIdentity, needed: Role, method: &str) -> Status {
    tracing::warn!(method, by = %client_identity.caller, from = %client_identity.from, needed = %needed, "refused");
    refuse(
        Code::PermissionDenied,
        "not-allowed",
        format!(
            "permission denied: {method} requires role \"{needed}\", but the credential is for {}",
            client_identity.caller
        ),
        "Ask an administrator who can read the cluster secret to run \"pgctl access grant NAME --role \
         ROLE\".",
    )
}

/// Returns whether `role` satisfies `needed`. Roles are ordered, except that only a joiner may fetch the cluster
/// secret.
fn role_permits(role: Role, needed: Role) -> bool {
    match needed {
        Role::Joiner => role == Role::Joiner,
        _ => role >= needed,
    }
}

fn service_and_method(path: &str) -> (&str, &str) {
    path.trim_start_matches('/').rsplit_once('/').unwrap_or_default()
}

/// Returns the role that an RPC requires, and its method name. RPCs that are not listed are restricted to agents.
pub(crate) fn required_role(path: &str) -> (Role, String) {
    let (service, method) = service_and_method(path);
    let role = match (service, method) {
        ("pgctl.control.v1.Control", "Join") => Role::Joiner,
        (
            "pgctl.control.v1.Control",
            "GetCluster"
            | "Explain"
            | "Events"
            | "PreviewFailover"
            | "GetSettings"
            | "GetPastSettings"
            | "CheckSettings"
            | "GetAccesses"
            | "GetAudit"
            | "GetServerAuthorities",
        )
        | ("pgctl.control.v1.Recovery", "GetRecovery")
        | ("pgctl.control.v1.Departure", "GetDeparture")
        | ("pgctl.archive.v1.Archive", "Status" | "Schedule" | "ListBackups")
        | ("pgctl.procedure.v1.Procedures", "List" | "Get" | "Watch" | "PlanRestart")
        | ("pgctl.rollout.v1.Rollout", "GetStatus" | "History")
        | ("pgctl.upgrade.v1.Upgrade", "GetStatus") => Role::Viewer,
        (
            "pgctl.control.v1.Control",
            "Switchover" | "PlanSwitchover" | "Failover" | "Pause" | "Resume" | "Maintenance" | "FenceNode"
            | "UnfenceNode" | "TestFence" | "RestartServers" | "ReloadServer" | "CopyAnew" | "CheckReinit"
            | "GetEffectiveSetting",
        )
        | ("pgctl.archive.v1.Archive", "CreateBackup" | "Drill" | "CompareStandby" | "CreateDump" | "ArchiveCurrentWal" | "RecordMaintenance")
        // The service requires an administrator for the kinds that only an administrator can start.
        | ("pgctl.procedure.v1.Procedures", "Pause" | "Resume" | "Cancel")
        | ("pgctl.rollout.v1.Rollout", "Schema" | "Versions")
        | ("pgctl.upgrade.v1.Upgrade", "Plan" | "Compare") => Role::Operator,
        (
            "pgctl.control.v1.Control",
            "ChangeSettings" | "AddMember" | "RemoveMember" | "TagMember" | "ConfirmOff" | "ChangeAccess"
            | "ChangePasswords" | "DirectSite" | "CheckReachability",
        )
        | ("pgctl.control.v1.Diagnostics", "GetDiagnostics")
        | ("pgctl.control.v1.Departure", "Leave")
        | ("pgctl.control.v1.Recovery", "PlanRecovery" | "Recover")
        | ("pgctl.archive.v1.Archive", "RestoreCluster")
        | ("pgctl.rollout.v1.Rollout", "Trace" | "Start" | "Direct" | "Janitor" | "Migrations" | "StoreStatements")
        | ("pgctl.upgrade.v1.Upgrade", "Start" | "Direct") => Role::Admin,
        _ => Role::Agent,
    };
    // The method name comes from the client, so its length is limited.
    (role, limits::truncate(method, 100))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the RPC paths in a `.proto` service definition.
    fn rpc_paths(definition: &str) -> Vec<String> {
        let after = |line: &str, word: &str| line.trim().strip_prefix(word).map(str::to_owned);
        let package = definition
            .lines()
            .find_map(|line| after(line, "package "))
            .expect("a package");
        let (mut service, mut paths) = (String::new(), Vec::new());
        for line in definition.lines() {
            service = after(line, "service ").unwrap_or(service);
            if let Some(method) = after(line, "rpc ") {
                let (package, service) = (package.trim_end_matches(';'), service.trim_end_matches(" {"));
                let method = method.split('(').next().unwrap_or_default();
                paths.push(format!("/{package}.{service}/{method}"));
            }
        }
        paths
    }

    #[test]
    fn only_internal_rpcs_require_agent_role() {
        let proto = |name: &str| {
            let path = format!("{}/../../proto/proto/{name}.proto", env!("CARGO_MANIFEST_DIR"));
            rpc_paths(&std::fs::read_to_string(path).expect("a definition"))
        };
        let agent_only = ["SwitchWal", "FetchWal", "ReadDigests", "Admit", "Inherit"];
        for path in ["control", "archive", "procedure", "rollout", "upgrade"]
            .into_iter()
            .flat_map(proto)
        {
            let (role, method) = required_role(&path);
            let expected = agent_only.contains(&method.as_str());
            assert_eq!(role == Role::Agent, expected, "{path} needs {role}");
            assert!(expected || proto::decode_request(&path, &[]).is_some(), "{path}");
        }
        for path in ["peer", "supervision"].into_iter().flat_map(proto) {
            assert_eq!(required_role(&path).0, Role::Agent, "{path}");
        }
        for malformed in ["", "/", "GetCluster", "/GetCluster", "/pgctl.control.v1.Control/"] {
            assert_eq!(required_role(malformed).0, Role::Agent, "{malformed:?}");
        }
    }
}
