//! Checks and audits one gRPC request.
//!
//! 1. `check_request` reads the body (`ReceivedCall`), and checks the credential, the role, the field sizes and the
//!    rate limit. It writes an audit record with the outcome `STARTED`, or with the reason for the rejection.
//! 2. After the service has answered, `AcceptedCall::finish` writes the record again, with the final outcome.
//!
//! | Request | Audited |
//! |---|---|
//! | Accepted | Unless a viewer may call it; `ReceivedCall::is_audited` has the exceptions |
//! | Rejected here | While the client is within its rate limit |

use super::permission_denied;
use super::roles::{required_role, role_permits};
use crate::audit_log::{AuditRecord, STARTED};
use crate::errors::refuse;
use crate::request_state::{AuditDetail, RequestState};
use crate::{arguments, revocation};
use agent_ports::connections::ClientIdentity;
use bytes::Bytes;
use http_body_util::Full;
use proto::DecodedRequest;
use std::sync::Arc;
use std::time::Instant;
use tonic::body::Body;
use tonic::codegen::http;
use tonic::{Code, Status};
use trust::Role;

/// The maximum size of the arguments, and of the change, in an audit record.
const RECORDED_BYTES: usize = 16 << 10;

/// The maximum size of the recorded arguments of a viewer RPC or a rejected request. It is smaller, so that these
/// cannot quickly displace other records.
const UNPRIVILEGED_RECORDED_BYTES: usize = 1 << 10;

/// A request whose body has been read, but which has not been checked yet.
struct ReceivedCall {
    required: Role,
    method: String,
    /// The body, or why it is invalid.
    body: Result<RequestBody, Status>,
}

struct RequestBody {
    /// The bytes as received, which are passed on to the service.
    raw: Bytes,
    decoded: DecodedRequest,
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
        let Ok(RequestBody { decoded, .. }) = &self.body else {
            return false;
        };
        self.method == "Compare"
            && decoded.fields["after_table"]
                .as_str()
                .is_some_and(|it| !it.is_empty())
    }

    /// Checks the credential, the role, the field sizes and the rate limit. Returns the body.
    fn check(&self, request_state: &RequestState, client: &ClientIdentity) -> Result<&RequestBody, Status> {
        request_state.verify(&client.caller)?;
        if !role_permits(client.caller.role, self.required) {
            return Err(permission_denied(client, self.required, &self.method));
        }
        let body = self.body.as_ref().map_err(Status::clone)?;

        // The empty field path selects the whole request.
        arguments::check_sizes(&self.method, "", &body.decoded.fields)?;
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
            Ok(RequestBody { decoded, .. }) => arguments::for_audit(decoded.fields.clone()),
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
pub(super) struct AcceptedCall {
    request_state: Arc<RequestState>,
    client_identity: ClientIdentity,
    /// Whether the response is a stream.
    streams: bool,
    /// `None` if the request is not audited.
    record: Option<AuditRecord>,
}

/// Reads the request body and checks the credential, the role, the field sizes and the rate limit. Writes the first
/// audit record, and returns the rebuilt request if it is accepted.
pub(super) async fn check_request(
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
        body: body.map(|(raw, decoded)| RequestBody { raw, decoded }),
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
    let RequestBody { raw, decoded } = checked?;
    let request = http::Request::from_parts(head, Body::new(Full::new(raw.clone())));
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
    pub(super) async fn finish(self, response: http::Response<Body>) -> http::Response<Body> {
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
