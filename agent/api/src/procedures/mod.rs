//! The gRPC service that lists, watches, pauses and cancels procedures: long operations such as switchovers, restores
//! and upgrades.
//!
//! Each procedure has a record in the replicated cluster state. Reads use this node's copy of the state. A pause,
//! resume or cancel is proposed through Raft. A client selects a procedure by its numeric ID, or by the ID of the
//! request that started it.

mod describe;
mod restart_plan;

use crate::validate_request::previous_result;
use crate::{errors, visibility};
use agent_core::cluster::{
    ClusterState, Command, PROCEDURE_LEVEL, ProcedureCommand, ProcedureControl, ProcedureKind,
    ProcedureRecord,
};
use agent_ports::connections::ClientIdentity;
use agent_ports::grpc_error::request_id;
use agent_ports::wall_time::stamp;
use agent_ports::{Consensus, Overview};
use proto::procedure as wire;
use proto::procedure::procedures_server::{Procedures, ProceduresServer};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::time::timeout;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Code, Request, Response, Status};

const PROPOSAL_TIMEOUT: Duration = Duration::from_secs(10);
/// How long this agent may lag behind the one that accepted a request.
const LOCAL_APPLY_TIMEOUT: Duration = Duration::from_secs(1);
/// How often `Watch` samples the progress within a step.
const PROGRESS_SAMPLE_INTERVAL: Duration = Duration::from_millis(500);

/// Serves procedure requests on any node.
#[derive(Clone)]
pub struct ProcedureService {
    /// The replicated cluster state, and the means to propose changes to it.
    pub(crate) consensus: Arc<dyn Consensus>,
    /// The agent's current view of the cluster.
    pub(crate) overview: Arc<dyn Overview>,
}

impl ProcedureService {
    /// Creates the service, wrapped for tonic's router.
    #[must_use]
    pub fn server(
        consensus: Arc<dyn Consensus>,
        overview: Arc<dyn Overview>,
    ) -> ProceduresServer<ProcedureService> {
        ProceduresServer::new(ProcedureService { consensus, overview })
    }

    /// Returns the selected record, with the state that contains it.
    async fn find(
        &self,
        selector: &wire::GetRequest,
    ) -> Result<(Arc<ClusterState>, ProcedureRecord), Status> {
        // Exactly one of the two IDs must be set. Zero and the empty string mean that an ID is not set.
        if (selector.id == 0) == selector.request.is_empty() {
            return Err(errors::invalid(
                "bad-procedure",
                "specify either a procedure ID or a request ID",
                "",
            ));
        }
        let find = |state: &ClusterState| {
            let selected = |record: &&ProcedureRecord| match selector.id {
                0 => record.key.request == selector.request,
                id => record.id == id,
            };
            state.procedures.records.iter().rfind(selected).cloned()
        };
        let mut states = self.consensus.watch();
        // Another agent may have just created the record, so give this one time to apply it.
        let _ = timeout(
            LOCAL_APPLY_TIMEOUT,
            states.wait_for(|state| find(state).is_some()),
        )
        .await;
        let state = self.consensus.state();
        match find(&state) {
            Some(record) => Ok((state, record)),
            None if state.level < PROCEDURE_LEVEL => Err(errors::conflict(
                "not-understood-by-all",
                "not every agent supports procedures",
                "Upgrade the agents that \"pgctl status\" lists as outdated.",
            )),
            None => Err(errors::refuse(
                Code::NotFound,
                "no-such-procedure",
                "the procedure does not exist, or its record was discarded",
                "Run \"pgctl procedure list --all\".",
            )),
        }
    }

    async fn describe_selected(&self, selector: &wire::GetRequest) -> Result<wire::Procedure, Status> {
        let (state, record) = self.find(selector).await?;
        Ok(describe::procedure(&state, &record, self.overview.as_ref()))
    }

    /// Pauses, resumes or cancels a procedure, and returns its resulting state. A retried request is not proposed
    /// again.
    async fn control(
        &self,
        request: Request<wire::ControlRequest>,
        control: ProcedureControl,
    ) -> Result<Response<wire::Procedure>, Status> {
        let is_admin = ClientIdentity::is_admin(&request);
        let wire::ControlRequest { request, id } = request.into_inner();
        let request = request_id(request)?;
        let selector = wire::GetRequest {
            id,
            request: String::new(),
        };
        let (state, record) = self.find(&selector).await?;
        if needs_admin(record.key.kind) && !is_admin {
            return Err(errors::refuse(
                Code::PermissionDenied,
                "not-allowed",
                format!(
                    "permission denied: a procedure of kind \"{}\" requires role \"admin\"",
                    record.key.kind.name()
                ),
                "Ask an administrator to run the command.",
            ));
        }
        // A request that already has a result is a retry.
        if previous_result(&state, &request)?.is_none() {
            let procedure_command = Box::new(ProcedureCommand::Control { id, control });
            let command = Command::Procedure {
                request: Some(request.clone()),
                action: procedure_command,
                at: stamp(),
            };
            self.consensus
                .propose(command, PROPOSAL_TIMEOUT)
                .await
                .map_err(errors::from_propose_error)?;
            let mut states = self.consensus.watch();
            // Wait until this node has applied the command and the others have acted on it, so that the reply shows its
            // effect.
            let applied = states.wait_for(|state| {
                state
                    .requests
                    .iter()
                    .any(|(applied_request, _)| *applied_request == request)
            });
            let _ = timeout(LOCAL_APPLY_TIMEOUT, applied).await;
            visibility::wait_until_visible(self.consensus.as_ref(), self.overview.as_ref()).await;
        }
        self.describe_selected(&selector).await.map(Response::new)
    }

    /// Sends each change until the procedure has ended or the client has left.
    async fn send_changes(&self, id: u64, sender: &mpsc::Sender<Result<wire::Procedure, Status>>) {
        let selector = wire::GetRequest {
            id,
            request: String::new(),
        };
        let (mut states, mut last_sent) = (self.consensus.watch(), None);
        loop {
            states.mark_unchanged();
            let current = self.describe_selected(&selector).await;
            // An error also ends the stream, after it has been sent.
            let ended = current
                .as_ref()
                .map_or(true, |current| current.ended_unix_ms.is_some());
            if ended || current.as_ref().ok() != last_sent.as_ref() {
                last_sent = current.as_ref().ok().cloned();
                if sender.send(current).await.is_err() || ended {
                    return;
                }
            }
            // Wait for a state change or for the next sample. The inner error means that the state's channel has
            // closed.
            if let Ok(Err(_)) = timeout(PROGRESS_SAMPLE_INTERVAL, states.changed()).await {
                let _ = sender
                    .send(Err(Status::unavailable("this agent is stopping")))
                    .await;
                return;
            }
        }
    }
}

/// Whether only an administrator can start this kind, and so only an administrator may change it.
fn needs_admin(kind: ProcedureKind) -> bool {
    use ProcedureKind::{
        Job, ManualFailover, PasswordRotation, Reinit, Restart, Restore, Rollout, SiteFollow, SitePromote,
        Switchover, Upgrade,
    };
    match kind {
        Switchover | ManualFailover | Restart | Reinit | Job(_) => false,
        Restore | Rollout | Upgrade | SiteFollow | SitePromote | PasswordRotation => true,
    }
}

#[tonic::async_trait]
impl Procedures for ProcedureService {
    type WatchStream = ReceiverStream<Result<wire::Procedure, Status>>;

    async fn list(&self, request: Request<wire::ListRequest>) -> Result<Response<wire::ListReply>, Status> {
        let (all, state) = (request.into_inner().all, self.consensus.state());
        if state.cluster_id.is_empty() {
            // An empty list would claim that nothing is in progress.
            return Err(Status::unavailable("this agent is starting up"));
        }
        let records = state.procedure_records();
        let listed = records.iter().filter(|record| all || record.outcome.is_none());
        let procedures = listed.map(|record| describe::procedure(&state, record, self.overview.as_ref()));
        Ok(Response::new(wire::ListReply {
            procedures: procedures.collect(),
        }))
    }

    async fn get(&self, request: Request<wire::GetRequest>) -> Result<Response<wire::Procedure>, Status> {
        self.describe_selected(request.get_ref()).await.map(Response::new)
    }

    async fn watch(&self, request: Request<wire::GetRequest>) -> Result<Response<Self::WatchStream>, Status> {
        let (_, record) = self.find(request.get_ref()).await?;
        let ((sender, receiver), service) = (mpsc::channel(16), self.clone());
        tokio::spawn(async move {
            tokio::select! {
                () = sender.closed() => {}
                () = service.send_changes(record.id, &sender) => {}
            }
        });
        Ok(Response::new(ReceiverStream::new(receiver)))
    }

    async fn pause(
        &self,
        request: Request<wire::ControlRequest>,
    ) -> Result<Response<wire::Procedure>, Status> {
        self.control(request, ProcedureControl::Pause).await
    }

    async fn resume(
        &self,
        request: Request<wire::ControlRequest>,
    ) -> Result<Response<wire::Procedure>, Status> {
        self.control(request, ProcedureControl::Resume).await
    }

    async fn cancel(
        &self,
        request: Request<wire::ControlRequest>,
    ) -> Result<Response<wire::Procedure>, Status> {
        self.control(request, ProcedureControl::Cancel).await
    }

    async fn plan_restart(
        &self,
        request: Request<wire::PlanRestartRequest>,
    ) -> Result<Response<wire::RestartPlan>, Status> {
        restart_plan::plan(self.consensus.as_ref(), self.overview.as_ref(), request.get_ref())
            .await
            .map(Response::new)
    }
}
