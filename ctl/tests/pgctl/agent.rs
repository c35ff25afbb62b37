//! Mock agents that respond from a script, and helpers that run `pgctl` against them.
//!
//! A test fills in a `Script`, starts an agent with `scripted`, runs `pgctl` against its address and checks the output.
//! In the protobuf messages (`wire`), the field `request` is a request ID, and `holder` denotes the primary.

use proto::control::control_server::{Control, ControlServer};
use proto::control::{
    self as wire, Change, Cluster, Event, Explanation, FailoverRisk, MemberAdded, Outcome, Progress,
};
use std::collections::VecDeque;
use std::net::{SocketAddr, TcpListener};
use std::process::{Command, Output};
use std::sync::{Arc, Mutex};
use tokio::sync::oneshot;
use tokio_stream::wrappers::{ReceiverStream, TcpListenerStream};
use tonic::metadata::{BinaryMetadataValue, MetadataValue};
use tonic::{Code, Request, Response, Status};

pub type ProgressResult = Result<Progress, Status>;

/// A mock agent that responds according to its script.
#[derive(Default, Clone)]
pub struct Agent {
    pub script: Arc<Mutex<Script>>,
}

#[derive(Default)]
pub struct Script {
    pub cluster: Cluster,
    /// The errors with which the first status requests fail.
    pub status_errors: Vec<Status>,
    /// If set, the error that every write request returns.
    pub refusal: Option<Status>,
    /// The response to a failover preview: how much data the failover could lose.
    pub risk: FailoverRisk,
    /// The response to `pgctl fence test`.
    pub fence_test: wire::FenceTest,
    /// The messages for each stream, in the order in which streams are opened. A stream without an outcome simulates a
    /// broken connection.
    pub streams: VecDeque<Vec<ProgressResult>>,
    pub events: Vec<Event>,
    /// The request IDs that the agent has received.
    pub requests: Vec<String>,
}

impl Agent {
    /// Handles a request that changes state: records its ID, and returns the scripted error or success.
    fn write(&self, request: &str) -> Result<Response<Change>, Status> {
        let mut script = self.script.lock().expect("the script lock is poisoned");
        script.requests.push(request.to_owned());
        match &script.refusal {
            Some(status) => Err(status.clone()),
            None => Ok(Response::new(Change { changed: true })),
        }
    }

    /// Like `write`, but responds with the next scripted progress stream.
    fn stream(&self, request: String) -> Result<Response<ReceiverStream<ProgressResult>>, Status> {
        let mut script = self.script.lock().expect("the script lock is poisoned");
        script.requests.push(request);
        if let Some(status) = &script.refusal {
            return Err(status.clone());
        }
        let messages = script.streams.pop_front().unwrap_or_default();
        let (sender, receiver) = tokio::sync::mpsc::channel(messages.len().max(1));
        for message in messages {
            sender.try_send(message).expect("the channel has capacity");
        }
        Ok(Response::new(ReceiverStream::new(receiver)))
    }
}

#[tonic::async_trait]
impl Control for Agent {
    type EventsStream = ReceiverStream<Result<Event, Status>>;
    type SwitchoverStream = ReceiverStream<ProgressResult>;
    type FailoverStream = ReceiverStream<ProgressResult>;

    async fn get_cluster(&self, _: Request<wire::GetClusterRequest>) -> Result<Response<Cluster>, Status> {
        let mut script = self.script.lock().expect("the script lock is poisoned");
        match script.status_errors.pop() {
            Some(status) => Err(status),
            None => Ok(Response::new(script.cluster.clone())),
        }
    }
    async fn check_reachability(
        &self,
        _: Request<wire::CheckReachabilityRequest>,
    ) -> Result<Response<wire::Reachability>, Status> {
        Err(Status::unimplemented("not scripted"))
    }
    async fn explain(&self, _: Request<wire::ExplainRequest>) -> Result<Response<Explanation>, Status> {
        // A `Gate` is one check of `pgctl explain`. `open` means that it passed, `found` is the detail, and `next` the
        // hint.
        let gate = wire::Gate {
            id: "old-holder-is-fenced".to_owned(),
            open: false,
            found: "only n1 has released it".to_owned(),
            next: "start n2 or n3".to_owned(),
        };
        Ok(Response::new(Explanation {
            cluster: vec![gate],
            ..Explanation::default()
        }))
    }
    async fn events(
        &self,
        request: Request<wire::EventsRequest>,
    ) -> Result<Response<Self::EventsStream>, Status> {
        let from = request.into_inner().from;
        let events = self
            .script
            .lock()
            .expect("the script lock is poisoned")
            .events
            .clone();
        let (sender, receiver) = tokio::sync::mpsc::channel(events.len().max(1));
        for event in events.into_iter().filter(|event| event.number >= from) {
            sender.try_send(Ok(event)).expect("the channel has capacity");
        }
        Ok(Response::new(ReceiverStream::new(receiver)))
    }
    async fn switchover(
        &self,
        request: Request<wire::SwitchoverRequest>,
    ) -> Result<Response<ReceiverStream<ProgressResult>>, Status> {
        self.stream(request.into_inner().request)
    }
    async fn preview_failover(
        &self,
        _: Request<wire::PreviewFailoverRequest>,
    ) -> Result<Response<FailoverRisk>, Status> {
        Ok(Response::new(
            self.script
                .lock()
                .expect("the script lock is poisoned")
                .risk
                .clone(),
        ))
    }
    async fn failover(
        &self,
        request: Request<wire::FailoverRequest>,
    ) -> Result<Response<ReceiverStream<ProgressResult>>, Status> {
        self.stream(request.into_inner().request)
    }
    async fn pause(&self, request: Request<wire::PauseRequest>) -> Result<Response<Change>, Status> {
        self.write(&request.into_inner().request)
    }
    async fn resume(&self, request: Request<wire::ResumeRequest>) -> Result<Response<Change>, Status> {
        self.write(&request.into_inner().request)
    }
    async fn get_settings(
        &self,
        _: Request<wire::GetSettingsRequest>,
    ) -> Result<Response<wire::Settings>, Status> {
        let setting = wire::Setting {
            key: "sync_standbys".to_owned(),
            value: "1".to_owned(),
            default: "1".to_owned(),
            ..wire::Setting::default()
        };
        let promise = wire::Setting {
            key: "timing.promise_ms".to_owned(),
            value: "2300".to_owned(),
            default: "2300".to_owned(),
            ..wire::Setting::default()
        };
        Ok(Response::new(wire::Settings {
            version: 7,
            settings: vec![setting, promise],
        }))
    }
    async fn change_settings(
        &self,
        request: Request<wire::ChangeSettingsRequest>,
    ) -> Result<Response<wire::Settings>, Status> {
        let request = request.into_inner();
        self.write(&request.request)?;
        let setting = |given: wire::Assignment| wire::Setting {
            key: given.key,
            value: given.value,
            ..wire::Setting::default()
        };
        let settings = request.assignments.into_iter().map(setting).collect();
        Ok(Response::new(wire::Settings {
            version: request.version + 1,
            settings,
        }))
    }
    async fn check_settings(
        &self,
        _: Request<wire::CheckSettingsRequest>,
    ) -> Result<Response<wire::SettingsCheck>, Status> {
        Ok(Response::new(wire::SettingsCheck::default()))
    }
    async fn add_member(
        &self,
        request: Request<wire::AddMemberRequest>,
    ) -> Result<Response<MemberAdded>, Status> {
        self.write(&request.into_inner().request)?;
        Ok(Response::new(MemberAdded { id: 4 }))
    }
    async fn remove_member(
        &self,
        request: Request<wire::RemoveMemberRequest>,
    ) -> Result<Response<Change>, Status> {
        self.write(&request.into_inner().request)
    }
    async fn maintenance(
        &self,
        request: Request<wire::MaintenanceRequest>,
    ) -> Result<Response<Change>, Status> {
        self.write(&request.into_inner().request)
    }
    async fn fence_node(&self, request: Request<wire::FenceNodeRequest>) -> Result<Response<Change>, Status> {
        self.write(&request.into_inner().request)
    }
    async fn unfence_node(
        &self,
        request: Request<wire::UnfenceNodeRequest>,
    ) -> Result<Response<Change>, Status> {
        self.write(&request.into_inner().request)
    }
    async fn confirm_off(
        &self,
        request: Request<wire::ConfirmOffRequest>,
    ) -> Result<Response<Change>, Status> {
        self.write(&request.into_inner().request)
    }
    async fn plan_switchover(
        &self,
        _: Request<wire::PlanSwitchoverRequest>,
    ) -> Result<Response<wire::Change>, Status> {
        Ok(Response::new(wire::Change { changed: true }))
    }

    async fn get_server_authorities(
        &self,
        _: Request<wire::GetServerAuthoritiesRequest>,
    ) -> Result<Response<wire::ServerAuthorities>, Status> {
        Ok(Response::new(wire::ServerAuthorities::default()))
    }

    async fn direct_site(
        &self,
        _: Request<wire::DirectSiteRequest>,
    ) -> Result<Response<wire::Change>, Status> {
        Ok(Response::new(wire::Change { changed: true }))
    }

    async fn restart_servers(
        &self,
        _: Request<wire::RestartServersRequest>,
    ) -> Result<Response<wire::Change>, Status> {
        Ok(Response::new(wire::Change { changed: true }))
    }

    async fn reload_server(
        &self,
        request: Request<wire::ReloadServerRequest>,
    ) -> Result<Response<Change>, Status> {
        self.write(&request.into_inner().request)
    }

    /// Handles the request to reinitialize a node.
    async fn copy_anew(&self, request: Request<wire::CopyAnewRequest>) -> Result<Response<Change>, Status> {
        self.write(&request.into_inner().request)
    }

    /// Responds as an agent that predates this method.
    async fn check_reinit(
        &self,
        _: Request<wire::CheckReinitRequest>,
    ) -> Result<Response<wire::ReinitPlan>, Status> {
        Err(Status::unimplemented(""))
    }

    async fn tag_member(&self, request: Request<wire::TagMemberRequest>) -> Result<Response<Change>, Status> {
        self.write(&request.into_inner().request)
    }

    async fn get_accesses(
        &self,
        _: Request<wire::GetAccessesRequest>,
    ) -> Result<Response<wire::Accesses>, Status> {
        Ok(Response::new(wire::Accesses::default()))
    }

    async fn change_access(
        &self,
        request: Request<wire::ChangeAccessRequest>,
    ) -> Result<Response<Change>, Status> {
        self.write(&request.into_inner().request)
    }

    async fn change_passwords(
        &self,
        request: Request<wire::ChangePasswordsRequest>,
    ) -> Result<Response<Change>, Status> {
        self.write(&request.into_inner().request)
    }

    async fn join(&self, _: Request<wire::JoinRequest>) -> Result<Response<wire::Secret>, Status> {
        Ok(Response::new(wire::Secret::default()))
    }

    async fn get_audit(&self, _: Request<wire::GetAuditRequest>) -> Result<Response<wire::Audit>, Status> {
        Ok(Response::new(wire::Audit::default()))
    }

    async fn get_effective_setting(
        &self,
        _: Request<wire::GetEffectiveSettingRequest>,
    ) -> Result<Response<wire::EffectiveSetting>, Status> {
        Err(Status::unimplemented("an older agent"))
    }

    async fn get_past_settings(
        &self,
        _: Request<wire::GetPastSettingsRequest>,
    ) -> Result<Response<wire::PastSettings>, Status> {
        Ok(Response::new(wire::PastSettings::default()))
    }

    async fn test_fence(
        &self,
        _: Request<wire::TestFenceRequest>,
    ) -> Result<Response<wire::FenceTest>, Status> {
        Ok(Response::new(
            self.script
                .lock()
                .expect("the script lock is poisoned")
                .fence_test
                .clone(),
        ))
    }
}

/// A running mock agent, which stops on drop.
pub struct RunningAgent {
    pub agent: Agent,
    pub address: SocketAddr,
    /// Dropping this sender shuts the server down.
    _stop: oneshot::Sender<()>,
}

/// Serves `agent` on a free local port, in a thread of its own.
pub fn start(agent: Agent) -> RunningAgent {
    let (stop, stopped) = oneshot::channel::<()>();
    let listener = TcpListener::bind("127.0.0.1:0").expect("could not bind a port");
    listener
        .set_nonblocking(true)
        .expect("could not set up the socket");
    let address = listener.local_addr().expect("could not get the local address");
    let service = ControlServer::new(agent.clone());
    std::thread::spawn(move || {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()
            .expect("could not start the async runtime");
        runtime.block_on(async {
            let incoming = TcpListenerStream::new(
                tokio::net::TcpListener::from_std(listener).expect("could not set up the socket"),
            );
            let shutdown = async {
                let _ = stopped.await;
            };
            let server = tonic::transport::Server::builder().add_service(service);
            server
                .serve_with_incoming_shutdown(incoming, shutdown)
                .await
                .expect("the mock agent failed");
        });
    });
    RunningAgent {
        agent,
        address,
        _stop: stop,
    }
}

/// Starts a mock agent that responds according to `script`.
pub fn scripted(script: Script) -> RunningAgent {
    start(Agent {
        script: Arc::new(Mutex::new(script)),
    })
}

/// Returns an error status as an agent sends it, with the error ID and the hint in the metadata.
pub fn refusal(code: Code, id: &'static str, message: &str, hint: &str) -> Status {
    let mut status = Status::new(code, message);
    status
        .metadata_mut()
        .insert("pgctl-id", MetadataValue::from_static(id));
    status
        .metadata_mut()
        .insert_bin("pgctl-next-bin", BinaryMetadataValue::from_bytes(hint.as_bytes()));
    status
}

/// Returns a local address with no listener.
pub fn unused_address() -> SocketAddr {
    TcpListener::bind("127.0.0.1:0")
        .and_then(|listener| listener.local_addr())
        .expect("could not bind a port")
}

/// Runs the `pgctl` binary against `endpoints`, with an otherwise empty environment.
pub fn pgctl(endpoints: &[SocketAddr], args: &[&str]) -> Output {
    let endpoints: Vec<String> = endpoints.iter().map(SocketAddr::to_string).collect();
    Command::new(env!("CARGO_BIN_EXE_pgctl"))
        .args(args)
        .env_clear()
        .env("PGCTL_ENDPOINT", endpoints.join(","))
        .output()
        .expect("could not run pgctl")
}

pub fn code(output: &Output) -> i32 {
    output
        .status
        .code()
        .expect("pgctl should not be killed by a signal")
}

pub fn out(output: &Output) -> String {
    String::from_utf8_lossy(&output.stdout).into_owned()
}

pub fn err(output: &Output) -> String {
    String::from_utf8_lossy(&output.stderr).into_owned()
}

pub fn json(output: &Output) -> serde_json::Value {
    serde_json::from_slice(&output.stdout).unwrap_or_else(|error| panic!("{error}: {}", out(output)))
}

/// Returns the status of one mechanism that stops a server if its agent fails to.
fn fence_layer(state: &str, detail: &str) -> wire::FenceLayer {
    wire::FenceLayer {
        state: state.to_owned(),
        detail: detail.to_owned(),
        ..Default::default()
    }
}

/// Returns a healthy cluster with the primary `n1` (ID 1) and the synchronous standby `n2`. The standby lags by 2 kB,
/// and lacks the kernel lease, a packet filter that cuts off its server if the agent fails.
pub fn cluster() -> Cluster {
    let member = |id: u64, name: &str| wire::Member {
        id,
        name: name.to_owned(),
        kind: "data".to_owned(),
        role: if id == 1 {
            "primary".to_owned()
        } else {
            "standby".to_owned()
        },
        state: if id == 1 {
            "running".to_owned()
        } else {
            "streaming".to_owned()
        },
        peer: format!("{name}:7432"),
        postgres: format!("{name}:5432"),
        holder: id == 1,
        voter: true,
        in_sync_set: id != 1,
        upstream: if id == 1 {
            String::new()
        } else {
            "n1:5432".to_owned()
        },
        lag_bytes: (id != 1).then_some(2048),
        report_age_ms: Some(100),
        guard: Some(fence_layer("on", "")),
        kernel_lease: Some(match id {
            1 => fence_layer("on", ""),
            _ => fence_layer("missing", "give the agent CAP_NET_ADMIN"),
        }),
        ..wire::Member::default()
    };
    Cluster {
        name: "demo".to_owned(),
        epoch: 5,
        holder: "n1".to_owned(),
        writable: true,
        members: vec![member(1, "n1"), member(2, "n2")],
        sync: Some(wire::SyncSet {
            mode: "quorum".to_owned(),
            required: 1,
            members: vec!["n2".to_owned()],
            ..wire::SyncSet::default()
        }),
        history: vec![wire::EpochRecord {
            epoch: 5,
            holder: "n1".to_owned(),
            cause: "failover".to_owned(),
            why: "n3 was silent".to_owned(),
            // `n1` became the primary at 2024-03-01 00:00:00 UTC, and accepted writes 350 ms later.
            granted_at_unix_ms: 1_709_251_200_000,
            opened_at_unix_ms: Some(1_709_251_200_350),
            ..wire::EpochRecord::default()
        }],
        ..Cluster::default()
    }
}

/// Returns a progress message. If `succeeded` is set, it is the final message and has an outcome.
pub fn stage(phase: &str, succeeded: Option<bool>) -> ProgressResult {
    let outcome = succeeded.map(|succeeded| Outcome {
        succeeded,
        from: "n1".to_owned(),
        to: "n2".to_owned(),
        epoch: 6,
        timeline: 4,
    });
    Ok(Progress {
        phase: phase.to_owned(),
        message: format!("it is {phase}"),
        elapsed_ms: 120,
        outcome,
        ..Default::default()
    })
}
