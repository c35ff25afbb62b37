//! Who may call what. What is more than a look is written to the log, with who asked for it.

use super::refusal::refuse;
use super::visits::{Told, Visits};
use crate::links::Visitor;
use futures::future::BoxFuture;
use std::convert::Infallible;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Instant;
use tonic::body::Body;
use tonic::codegen::{Service, http};
use tonic::server::NamedService;
use tonic::{Code, Status};
use trust::Role;

/// A gRPC service behind that question.
#[derive(Clone)]
pub struct Authorised<S> {
    service: S,
    visits: Arc<Visits>,
}

impl<S> Authorised<S> {
    pub fn new(service: S, visits: &Arc<Visits>) -> Authorised<S> {
        Authorised {
            service,
            visits: visits.clone(),
        }
    }
}

impl<S: NamedService> NamedService for Authorised<S> {
    const NAME: &'static str = S::NAME;
}

impl<S> Service<http::Request<Body>> for Authorised<S>
where
    S: Service<http::Request<Body>, Response = http::Response<Body>, Error = Infallible>,
    S::Future: Send + 'static,
{
    type Response = http::Response<Body>;
    type Error = Infallible;
    type Future = BoxFuture<'static, Result<Self::Response, Infallible>>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        self.service.poll_ready(cx)
    }

    fn call(&mut self, request: http::Request<Body>) -> Self::Future {
        let (needed, method) = needed(request.uri().path());
        let Some(visitor) = request.extensions().get::<Visitor>().cloned() else {
            let unknown = refuse(
                Code::Unauthenticated,
                "nobody",
                "internal error: request has no client identity",
                "Restart this agent and report the error as a bug.",
            );
            return Box::pin(std::future::ready(Ok(unknown.into_http())));
        };
        let visits = self.visits.clone();
        let changes = matches!(needed, Role::Joiner | Role::Operator | Role::Admin);
        let refused = if visits.is_revoked(&visitor.caller) {
            Some(revoked(&visitor, &method))
        } else if !may(visitor.caller.role, needed) {
            Some(refusal(&visitor, needed, &method))
        } else {
            let too_many = changes && !visits.has_patience_with(&visitor, Instant::now());
            too_many.then(too_often)
        };
        if let Some(refused) = refused {
            return Box::pin(async move {
                // Whoever asks without end must not push everything else out of what is written down.
                if visits.has_patience_with(&visitor, Instant::now()) {
                    let outcome = refused.message().to_owned();
                    note(visits, visitor, method, String::new(), outcome).await;
                }
                Ok(refused.into_http())
            });
        }
        let answer = self.service.call(request);
        if !changes {
            return Box::pin(answer);
        }
        Box::pin(async move {
            let answer = answer.await?;
            // A refusal comes with the head of the answer. What comes of the rest is told by the cluster's events.
            let refused =
                Status::from_header_map(answer.headers()).filter(|status| status.code() != Code::Ok);
            let outcome = refused.map_or_else(|| "taken".to_owned(), |status| status.message().to_owned());
            let what = answer.extensions().get::<Told>().map(|told| told.0.clone());
            let what = what.unwrap_or_default();
            tracing::info!(method, by = %visitor.caller, from = %visitor.from, what, outcome, "API request");
            note(visits, visitor, method, what, outcome).await;
            Ok(answer)
        })
    }
}

/// Whoever has asked hears of it when it is written down.
async fn note(visits: Arc<Visits>, visitor: Visitor, method: String, what: String, outcome: String) {
    let writing = tokio::task::spawn_blocking(move || visits.note(&visitor, &method, what, &outcome));
    // It can only fail while the agent ends.
    let _ = writing.await;
}

fn too_often() -> Status {
    refuse(
        Code::ResourceExhausted,
        "too-often",
        "rate limit exceeded: more than 100 change requests from this client in a short time",
        "Retry in a few seconds. Check \"pgctl audit log\" for a program that repeats requests.",
    )
}

fn revoked(visitor: &Visitor, method: &str) -> Status {
    tracing::warn!(method, by = %visitor.caller, from = %visitor.from, "request rejected: credential was revoked");
    refuse(
        Code::PermissionDenied,
        "access-revoked",
        "credential was revoked",
        "Request a new credential from an administrator who can read the cluster secret.",
    )
}

fn refusal(visitor: &Visitor, needed: Role, method: &str) -> Status {
    tracing::warn!(method, by = %visitor.caller, from = %visitor.from, needed = %needed, "refused");
    refuse(
        Code::PermissionDenied,
        "not-allowed",
        format!(
            "permission denied: {method} requires role \"{needed}\", but the credential is for {}",
            visitor.caller
        ),
        "Ask an administrator who can read the cluster secret to run \"pgctl access grant NAME --role \
         ROLE\".",
    )
}

/// Each role may do what those before it may, but for one thing: nobody else is given the secret.
fn may(role: Role, needed: Role) -> bool {
    match needed {
        Role::Joiner => role == Role::Joiner,
        _ => role >= needed,
    }
}

/// The role that a call needs, and the call's own name. What is not listed is for agents alone.
fn needed(path: &str) -> (Role, String) {
    let (service, method) = path.trim_start_matches('/').rsplit_once('/').unwrap_or_default();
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
        | ("pgctl.archive.v1.Archive", "Status" | "Schedule")
        | ("pgctl.rollout.v1.Rollout", "GetStatus" | "History")
        | ("pgctl.upgrade.v1.Upgrade", "GetStatus") => Role::Viewer,
        (
            "pgctl.control.v1.Control",
            "Switchover" | "PlanSwitchover" | "Failover" | "Pause" | "Resume" | "Maintenance" | "FenceNode"
            | "UnfenceNode" | "TestFence" | "RestartServers" | "ReloadServer" | "CopyAnew",
        )
        | ("pgctl.archive.v1.Archive", "CreateBackup" | "Drill" | "CreateDump")
        | ("pgctl.rollout.v1.Rollout", "Schema" | "Versions")
        | ("pgctl.upgrade.v1.Upgrade", "Plan" | "Compare") => Role::Operator,
        (
            "pgctl.control.v1.Control",
            "ChangeSettings" | "AddMember" | "RemoveMember" | "TagMember" | "ConfirmOff" | "ChangeAccess"
            | "ChangePasswords" | "DirectSite",
        )
        | ("pgctl.archive.v1.Archive", "RestoreCluster")
        | ("pgctl.rollout.v1.Rollout", "Trace" | "Start" | "Direct" | "Janitor")
        | ("pgctl.upgrade.v1.Upgrade", "Start" | "Direct") => Role::Admin,
        _ => Role::Agent,
    };
    (role, method.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The calls of a service, as its definition lists them.
    fn calls(definition: &str) -> Vec<String> {
        let after = |line: &str, word: &str| line.trim().strip_prefix(word).map(str::to_owned);
        let package = definition
            .lines()
            .find_map(|line| after(line, "package "))
            .expect("a package");
        let service = definition
            .lines()
            .find_map(|line| after(line, "service "))
            .expect("a service");
        let methods = definition.lines().filter_map(|line| after(line, "rpc "));
        methods
            .map(|method| {
                let method = method.split('(').next().unwrap_or_default().to_owned();
                format!(
                    "/{}.{}/{method}",
                    package.trim_end_matches(';'),
                    service.trim_end_matches(" {")
                )
            })
            .collect()
    }

    #[test]
    fn every_call_that_pgctl_makes_has_a_role_that_people_can_have_and_no_other_has() {
        let proto = |name: &str| {
            let path = format!("{}/../proto/proto/{name}.proto", env!("CARGO_MANIFEST_DIR"));
            calls(&std::fs::read_to_string(path).expect("a definition"))
        };
        let among_agents = ["SwitchWal", "FetchWal", "Admit"];
        for path in ["control", "archive", "rollout", "upgrade"]
            .into_iter()
            .flat_map(proto)
        {
            let (role, method) = needed(&path);
            let expected = among_agents.contains(&method.as_str());
            assert_eq!(role == Role::Agent, expected, "{path} needs {role}");
        }
        for path in ["peer", "supervision"].into_iter().flat_map(proto) {
            assert_eq!(needed(&path).0, Role::Agent, "{path}");
        }
        for odd in ["", "/", "GetCluster", "/GetCluster", "/pgctl.control.v1.Control/"] {
            assert_eq!(needed(odd).0, Role::Agent, "{odd:?}");
        }
    }
}
