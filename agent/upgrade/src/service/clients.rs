//! The gRPC service `Clients`, through which the old cluster's agents control the new cluster during an upgrade.
//!
//! The old cluster's replicated state decides which cluster serves clients. The new cluster has its own Raft log, so it
//! receives that decision (`Admit`) and the old cluster's settings (`Inherit`) through this service.
//!
//! Invariants:
//! * Both requests can be repeated, because the sender retries them after a timeout, a restart or a failover.
//! * A successful reply to `Admit` means that the primary's server enforces the decision. A rollback relies on this
//!   before it replicates the last changes.

use super::super::PROPOSAL_TIMEOUT;
use super::{ADMISSION_TIMEOUT, POLL, UpgradeService, propose_error_status, require_upgrade_options_level};
use agent_core::cluster::{ClientAdmission, ClusterState, Command, Predecessor};
use agent_ports::grpc_error::refuse;
use agent_ports::trace::Traced;
use agent_ports::wall_time::stamp;
use proto::upgrade as wire;
use proto::upgrade::clients_server::Clients;
use tonic::{Code, Request, Response, Status};

#[tonic::async_trait]
impl Clients for UpgradeService {
    /// Commits the old cluster's state to this cluster's log, unless it is already there. Any agent can serve this.
    ///
    /// The reply has the state as it was inherited, and as it is now. Before a rollback, the old cluster adopts the
    /// difference: the changes that operators have made directly on this cluster.
    async fn inherit(
        &self,
        request: Request<wire::InheritRequest>,
    ) -> Result<Response<wire::InheritReply>, Status> {
        let predecessor_state: Predecessor = serde_json::from_str(&request.into_inner().predecessor)
            .map_err(|_| {
                refuse(
                    Code::InvalidArgument,
                    "bad-request",
                    "invalid state of the old cluster",
                    "",
                )
            })?;
        let state = self.upgrades.consensus.state();
        // Every agent must be new enough to apply the log entry.
        require_upgrade_options_level(&state, "inheritance")?;
        if state.predecessor.as_ref() != Some(&predecessor_state) {
            let (predecessor_state, at) = (Box::new(predecessor_state), stamp());
            let proposed = self.upgrades.consensus.propose(
                Command::Inherit {
                    from: predecessor_state,
                    at,
                },
                PROPOSAL_TIMEOUT,
            );
            proposed.await.map_err(propose_error_status)?;
        }
        let state = self.upgrades.consensus.state();
        let inherited = state.predecessor.clone().unwrap_or_default().inheritance;
        let current = state.inheritance(state.clients.refused.is_none());
        Ok(Response::new(wire::InheritReply {
            inherited: serde_json::json!(inherited).to_string(),
            current: serde_json::json!(current).to_string(),
        }))
    }

    /// Commits whether this cluster accepts clients, and waits until the server applies that. Only the primary's agent
    /// can serve this, because it must observe its own server.
    ///
    /// `turn` is the sequence number of the decision. `refused` is the reason for rejecting clients, or empty to accept
    /// them.
    async fn admit(
        &self,
        request: Request<wire::AdmitRequest>,
    ) -> Result<Response<wire::AdmitReply>, Status> {
        let wire::AdmitRequest { turn, refused } = request.into_inner();
        self.require_upgrade_level()?;
        let state = self.upgrades.consensus.state();
        let Some(server) = self
            .upgrades
            .server
            .as_ref()
            .filter(|_| (self.upgrades.writable)().is_some())
        else {
            return Err(refuse(
                Code::Unavailable,
                "not-the-primary",
                format!(
                    "node \"{}\" is not the primary",
                    state.name_of(self.upgrades.consensus.node_id())
                ),
                "Connect to the primary's agent.",
            ));
        };
        let accepts_clients = refused.is_empty();
        let wanted = ClientAdmission {
            sequence: turn,
            refused: (!accepts_clients).then_some(refused),
        };
        self.commit_admission(&state, wanted).await?;
        let in_effect = async {
            while server.clients().admits_clients() != Some(accepts_clients) {
                tokio::time::sleep(POLL).await;
            }
        };
        match tokio::time::timeout(ADMISSION_TIMEOUT, in_effect).await {
            Ok(()) => Ok(Response::new(wire::AdmitReply {})),
            Err(_) => Err(refuse(
                Code::Unavailable,
                "not-in-force-yet",
                "the server has not loaded the new pg_hba.conf entries yet",
                "Retry the request.",
            )),
        }
    }
}

impl UpgradeService {
    /// Commits `wanted` to this cluster's log. The old cluster repeats its decision periodically, so only a change is
    /// traced as a step of the cutover.
    async fn commit_admission(&self, state: &ClusterState, wanted: ClientAdmission) -> Result<(), Status> {
        let is_repeated = state.clients == wanted;
        let command = Command::AdmitClients {
            request: None,
            wanted,
            at: stamp(),
        };
        let proposal = self.upgrades.consensus.propose(command, PROPOSAL_TIMEOUT);
        let proposed = match is_repeated {
            true => proposal.await,
            false => proposal.step("record the admission").await,
        };
        proposed.map(drop).map_err(propose_error_status)
    }
}
