//! Revocation, audit records and size limits, through a gRPC client.

use super::fixture::*;
use crate::control::ControlService;
use crate::{Authorized, RequestState, access, revocation};
use agent_core::cluster::{CredentialRegistry, IssuedCredential};
use agent_core::time::WallTime;
use agent_ports::connections::ClientIdentity;
use proto::control as wire;
use proto::control::control_client::ControlClient;
use proto::control::control_server::ControlServer;
use std::sync::Arc;
use std::task::{Context, Poll};
use tempfile::TempDir;
use tonic::body::Body;
use tonic::codegen::{Service, http};
use tonic::{Code, Request};
use trust::{Caller, Role};

type Client = ControlClient<Authorized<ControlServer<ControlService>>>;

/// Returns an in-process client, the service's revocation and audit state, and the directory that holds that state's
/// files.
fn connect() -> (Client, Arc<RequestState>, TempDir) {
    let directory = tempfile::tempdir().expect("create a temporary directory");
    let request_state = Arc::new(RequestState::new(directory.path(), None));
    let service = Authorized::new(ControlServer::new(control_fixture().service), &request_state);
    (ControlClient::new(service), request_state, directory)
}

/// Returns the test user Ann, an operator. `not_before_ms` is the start of validity of a certificate from an external
/// CA.
fn ann(not_before_ms: Option<u64>) -> Caller {
    Caller {
        role: Role::Operator,
        name: Some("Ann".to_owned()),
        granted_ms: 0,
        not_before_ms,
        chain: Vec::new(),
    }
}

/// Wraps `message` in a request that is authenticated as Ann.
fn by_ann<T>(message: T) -> Request<T> {
    let mut request = Request::new(message);
    request.extensions_mut().insert(ClientIdentity {
        caller: ann(None),
        from: "127.0.0.1:1".parse().expect("an address"),
    });
    request
}

/// Returns a registry in which Ann's credential was revoked at time 7.
fn revoked() -> CredentialRegistry {
    CredentialRegistry {
        revoked: [("ann".to_owned(), WallTime(7))].into(),
        ..CredentialRegistry::default()
    }
}

/// Waits for the first record, whose write may outlast the request on a slow disk.
async fn first_record(request_state: &Arc<RequestState>) -> wire::Visit {
    for _ in 0..3_000 {
        let audit = access::audit(request_state, wire::GetAuditRequest::default()).await;
        if let Some(record) = audit.expect("readable").visits.into_iter().next() {
            return record;
        }
        tokio::time::sleep(std::time::Duration::from_millis(10)).await;
    }
    panic!("no audit record");
}

#[tokio::test(start_paused = true)]
async fn revocation_ends_an_idle_stream() {
    let (mut client, request_state, _directory) = connect();
    let opened = client
        .events(by_ann(wire::EventsRequest {
            from: 0,
            follow: true,
        }))
        .await;
    let mut stream = opened.expect("a stream").into_inner();
    request_state.set_accesses(&revoked());
    assert_rejected(stream.message().await, Code::PermissionDenied, "access-revoked");
}

#[test]
fn an_external_certificate_needs_renewal_and_registration() {
    // A certificate issued after the revocation (time 7) is accepted only once the credential is granted again.
    let mut accesses = revoked();
    assert!(revocation::is_revoked(&accesses, &ann(Some(8))));
    let grant = IssuedCredential {
        role: "operator".to_owned(),
        at: WallTime(9),
        until: WallTime(99),
    };
    accesses.granted.insert("ann".to_owned(), grant);
    assert!(!revocation::is_revoked(&accesses, &ann(Some(8))));
    assert!(revocation::is_revoked(&accesses, &ann(Some(7))));
    assert!(revocation::is_revoked(&accesses, &ann(None)));
}

#[test]
fn token_revocation_does_not_depend_on_clocks() {
    use trust::join_token::{ANY_NODE, name};
    let register = |registry: &mut CredentialRegistry, id, now| {
        let grant = IssuedCredential {
            role: "joiner".to_owned(),
            at: revocation::change_time(registry, &name(id, None), WallTime(now)),
            until: WallTime(9_999),
        };
        registry.granted.insert(name(id, None), grant);
    };
    let revoked_tokens = |registry: &CredentialRegistry| {
        [1, 2, 3, 4].map(|id| {
            let token = Caller {
                role: Role::Joiner,
                name: Some(name(id, None)),
                granted_ms: 5_000,
                ..ann(None)
            };
            revocation::is_revoked(registry, &token)
        })
    };
    // An agent whose clock is ahead registers token 2. Tokens 1 and 3 are never registered.
    let mut registry = CredentialRegistry::default();
    register(&mut registry, 2, 5_000);
    registry.revoked.insert(name(1, None), WallTime(7));
    assert_eq!(revoked_tokens(&registry), [true, false, false, false]);
    let revoked_at = revocation::change_time(&registry, ANY_NODE, WallTime(8));
    registry.revoked.insert(ANY_NODE.to_owned(), revoked_at);
    register(&mut registry, 4, 9);
    assert_eq!(revoked_tokens(&registry), [true, true, true, false]);
}

#[test]
fn an_impossible_name_is_refused() {
    let revoke = |name: &str| wire::ChangeAccessRequest {
        name: name.to_owned(),
        ..Default::default()
    };
    // With a cluster secret, pgctl's own rules for names apply. Without one, an external CA issues the certificates,
    // and any DNS name is valid.
    let (with_secret, without_secret) = (true, false);
    assert_rejected(
        access::change(&revoke("Ann"), with_secret),
        Code::InvalidArgument,
        "no-such-access",
    );
    assert!(access::change(&revoke("a\nb"), without_secret).is_err());
    assert!(access::change(&revoke(&format!("Ann.{}", "b".repeat(60))), without_secret).is_ok());
}

#[tokio::test]
async fn oversized_text_is_refused() {
    let (mut client, _, _directory) = connect();
    let pause = |bytes: usize| {
        by_ann(wire::PauseRequest {
            request: "1".to_owned(),
            reason: "a".repeat(bytes),
            until_unix_ms: 0,
        })
    };
    for bytes in [limits::TEXT_BYTES + 1, 1 << 20] {
        assert_rejected(
            client.pause(pause(bytes)).await,
            Code::InvalidArgument,
            "too-large",
        );
    }
    client.pause(pause(limits::TEXT_BYTES)).await.expect("accepted");
}

#[tokio::test]
async fn a_denied_request_is_recorded_without_its_password() {
    let (mut client, request_state, _directory) = connect();
    let follow = wire::DirectSiteRequest {
        follow: "host=db1 password=MARKER".to_owned(),
        ..Default::default()
    };
    assert_rejected(
        client.direct_site(by_ann(follow)).await,
        Code::PermissionDenied,
        "not-allowed",
    );
    let arguments = first_record(&request_state).await.arguments;
    assert!(
        arguments.contains("db1") && !arguments.contains("MARKER"),
        "{arguments}"
    );
}

/// A gRPC service that never responds.
#[derive(Clone)]
struct Hung;

impl Service<http::Request<Body>> for Hung {
    type Response = http::Response<Body>;
    type Error = !;
    type Future = std::future::Pending<Result<Self::Response, !>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), !>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, _: http::Request<Body>) -> Self::Future {
        std::future::pending()
    }
}

#[tokio::test]
async fn a_call_that_never_returns_is_recorded_with_its_arguments() {
    let (_, request_state, _directory) = connect();
    let mut client = ControlClient::new(Authorized::new(Hung, &request_state));
    let failover = wire::FailoverRequest {
        request: "1".to_owned(),
        to: "n2".to_owned(),
        accept_data_loss: true,
        lose_slots: false,
    };
    let record = tokio::select! {
        _ = client.failover(by_ann(failover)) => panic!("the call returned"),
        record = first_record(&request_state) => record,
    };
    assert_eq!(record.outcome, "started");
    for field in [r#""to":"n2""#, r#""accept_data_loss":true"#] {
        assert!(record.arguments.contains(field), "{record:?}");
    }
}

#[tokio::test]
async fn a_check_of_a_long_commented_file_is_accepted_and_recorded() {
    let (_, request_state, _directory) = connect();
    let mut client = ControlClient::new(Authorized::new(Hung, &request_state));
    let hba = format!("# {}\n", "a".repeat(150)).repeat(2_000);
    let mut check = by_ann(wire::CheckSettingsRequest {
        assignments: vec![assignment("postgres.hba", &hba)],
    });
    let identity = check
        .extensions_mut()
        .get_mut::<ClientIdentity>()
        .expect("the request has a client identity");
    identity.caller.role = Role::Admin;
    let record = tokio::select! {
        result = client.check_settings(check) => panic!("{result:?}"),
        record = first_record(&request_state) => record,
    };
    assert_eq!(record.outcome, "started");
    assert!(record.arguments.contains("postgres.hba"), "{record:?}");
}
