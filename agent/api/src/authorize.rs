//! Middleware for the agent's gRPC services, which authorizes and audits each request.
//!
//! | Request | Handling |
//! |---|---|
//! | An internal RPC from another agent | Passed on, without further checks or an audit record |
//! | gRPC reflection | Open to viewers, and not audited |
//! | Any other | Checked and audited by the submodule `call` |
//!
//! The submodule `roles` defines the role that each RPC requires.

mod call;
mod roles;

pub(crate) use roles::required_role;

use super::errors::refuse;
use super::reflection::is_reflection;
use super::request_state::RequestState;
use super::revocation;
use agent_ports::connections::ClientIdentity;
use call::check_request;
use futures::future::BoxFuture;
use roles::{role_permits, service_and_method};
use std::sync::Arc;
use std::task::{Context, Poll};
use tonic::body::Body;
use tonic::codegen::{Service, http};
use tonic::server::NamedService;
use tonic::{Code, Status};
use trust::Role;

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
    S: Service<http::Request<Body>, Response = http::Response<Body>, Error = !> + Clone + Send + 'static,
    S::Future: Send + 'static,
{
    type Response = http::Response<Body>;
    type Error = !;
    type Future = BoxFuture<'static, Result<Self::Response, !>>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), !>> {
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
        if is_internal_rpc(&client, request.uri().path()) {
            return Box::pin(self.service.call(request));
        }
        let (service_name, _) = service_and_method(request.uri().path());
        let is_for_reflection = is_reflection(service_name);
        // Take the instance for which `poll_ready` succeeded.
        let spare = self.service.clone();
        let mut service = std::mem::replace(&mut self.service, spare);
        let request_state = self.request_state.clone();
        Box::pin(async move {
            if is_for_reflection {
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

/// Returns whether an agent calls an RPC that only agents may call.
fn is_internal_rpc(client: &ClientIdentity, path: &str) -> bool {
    let (required, _) = required_role(path);
    client.caller.role == Role::Agent && required == Role::Agent
}

/// Checks the role and the credential for gRPC reflection. Its request is a stream, so the body cannot be read in
/// advance.
fn check_reflection(request_state: &RequestState, client: &ClientIdentity) -> Result<(), Status> {
    if !role_permits(client.caller.role, Role::Viewer) {
        return Err(permission_denied(client, Role::Viewer, "ServerReflectionInfo"));
    }
    request_state.verify(&client.caller)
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
