//! The gRPC services for major upgrades: one for `pgctl` (this file), and one between the agents of the old and the new
//! cluster (`clients`).
//!
//! An upgrade builds a second cluster on the same machines, with every port shifted by an offset. `plan` runs the
//! checks. `start` repeats them and records the upgrade in the replicated cluster state. `direct` records an operator's
//! later request, such as a cutover, which arrives in the field `order`. None of them executes the upgrade.
//!
//! Throughout, `to` is the new major version, and `transfer` is the file transfer mode of `pg_upgrade`, or `None` for
//! an upgrade by logical replication. The feature level (`state.level`) is the protocol version that all agents
//! understand. A request that needs a higher level is refused.

mod clients;
mod planning;

use super::error::AgentError;
use super::new_cluster::new_agent;
use super::new_cluster::node_file::{new_cluster_name, with_port_offset};
use super::plan::preflight::PassedPlan;
use super::plan::transfer_mode::parse_transfer;
use super::primary::Primary;
use super::replication::compare;
use super::{PROPOSAL_TIMEOUT, Upgrades};
use agent_core::cluster::{
    ClientAdmission, ClusterState, FEATURE_LEVEL, ProcedureKind, Rejected, TransferMode, UPGRADE_LEVEL,
    UPGRADE_OPTIONS_LEVEL, Upgrade, UpgradeCommand, UpgradeOptions, UpgradeRequest, UpgradeUpdate,
};
use agent_core::ids::RequestId;
use agent_ports::ProposeError;
use agent_ports::grpc_error::{refuse, request_id};
use proto::upgrade as wire;
use proto::upgrade::clients_client::ClientsClient;
use proto::upgrade::clients_server::ClientsServer;
use proto::upgrade::upgrade_server::{Upgrade as UpgradeRpc, UpgradeServer};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;
use tonic::transport::Channel;
use tonic::{Code, Request, Response, Status};

/// How long the server may take to apply new `pg_hba.conf` entries.
const ADMISSION_TIMEOUT: Duration = Duration::from_secs(6);
/// How often to check whether the new `pg_hba.conf` entries are in effect.
const POLL: Duration = Duration::from_millis(1);
/// The maximum length of a cluster name.
const NAME_MAX: usize = 60;
/// The maximum number of names in `--accept`.
const MAX_ACCEPTED: usize = 100;

/// Serves `pgctl` on any node, and the other cluster's agents on a primary.
#[derive(Clone)]
pub struct UpgradeService {
    upgrades: Arc<Upgrades>,
    /// The last plan whose checks passed, so that `start` need not repeat them right away.
    passed_plan: Arc<PassedPlan>,
}

impl UpgradeService {
    /// Creates both gRPC services.
    #[must_use]
    pub fn servers(
        upgrades: Arc<Upgrades>,
    ) -> (UpgradeServer<UpgradeService>, ClientsServer<UpgradeService>) {
        let service = UpgradeService {
            upgrades,
            passed_plan: Arc::default(),
        };
        (UpgradeServer::new(service.clone()), ClientsServer::new(service))
    }

    async fn propose(&self, request: RequestId, upgrade_command: UpgradeCommand) -> Result<(), Status> {
        self.upgrades
            .propose(Some(request), upgrade_command)
            .await
            .map_err(propose_error_status)
    }

    /// Fails unless every agent understands upgrade commands. Older agents could not apply them from the log.
    fn require_upgrade_level(&self) -> Result<(), Status> {
        let level = self.upgrades.consensus.state().level;
        if level >= UPGRADE_LEVEL {
            return Ok(());
        }
        Err(refuse(
            Code::FailedPrecondition,
            "not-understood-by-all",
            format!(
                "major upgrades require feature level {UPGRADE_LEVEL}, but the cluster is at level {level} of {FEATURE_LEVEL}"
            ),
            "Update the agents that `pgctl status` lists as outdated. If the cluster was just created, retry in a few seconds.",
        ))
    }

    /// Checks that `role` may be the `--preview-role` of an upgrade with this transfer mode.
    async fn check_preview_role(
        &self,
        state: &ClusterState,
        role: &str,
        transfer: Option<TransferMode>,
    ) -> Result<(), Status> {
        require_upgrade_options_level(state, "--preview-role")?;
        let invalid =
            |message: &str, hint: &str| Err(refuse(Code::InvalidArgument, "bad-preview-role", message, hint));
        // A PostgreSQL name has at most 63 bytes.
        if role.len() > 63 || role.starts_with('/') || role.contains(|it: char| it.is_control() || it == '"')
        {
            return invalid(
                &format!("invalid role name {role:?}"),
                "Specify the name of one role.",
            );
        }
        // A witness has no server to ask, and forwards only the plan.
        if let Some(server) = &self.upgrades.server
            && !server
                .pg_upgrade()
                .is_unprivileged(role)
                .await
                .map_err(|error| Status::unavailable(error.to_string()))?
        {
            return invalid(
                &format!("role \"{role}\" does not exist, cannot log in, or is privileged"),
                "Specify a role without superuser, replication and server file privileges.",
            );
        }
        if transfer.is_some() || state.data_members().count() < 2 {
            return invalid(
                "--preview-role needs a standby that runs the new version before the cutover",
                "Add a data node, and do not use --pg-upgrade.",
            );
        }
        Ok(())
    }

    /// Runs the checks for `request`, and returns the options that follow from them.
    async fn plan_options(
        &self,
        state: &ClusterState,
        request: &wire::StartRequest,
    ) -> Result<UpgradeOptions, Status> {
        // Run the checks only if an upgrade can start. Otherwise the state machine rejects the request or, if it is a
        // retry, repeats its first answer.
        if state.upgrade.is_some() || state.may_start(ProcedureKind::Upgrade).is_err() {
            return Ok(UpgradeOptions::default());
        }
        let plan_request = wire::PlanRequest {
            to: request.to,
            bin_dir: request.bin_dir.clone(),
            pg_upgrade: request.pg_upgrade.clone(),
            copies_files: request.copies_files,
            rehearse: false,
            directories_only: false,
        };
        let plan = self.preflight(state, plan_request).await?;
        if state.level < UPGRADE_OPTIONS_LEVEL {
            return Ok(UpgradeOptions::default());
        }
        Ok(UpgradeOptions {
            replaces: request.replace,
            backs_up: plan.has_repository,
            parameters: plan.parameters.into_iter().collect(),
            initdb: plan.initdb_options,
            preview_role: Some(request.preview_role.clone()).filter(|role| !role.is_empty()),
        })
    }

    /// Records the differences between the clusters that the operator accepts, if they have changed.
    async fn record_accepted(&self, state: &ClusterState, accepted: BTreeSet<String>) -> Result<(), Status> {
        let Some(upgrade) = state.upgrade.as_ref().filter(|it| it.accepted != accepted) else {
            return Ok(());
        };
        require_upgrade_options_level(state, "--accept")?;
        let updated = self.upgrades.update(&upgrade.id, UpgradeUpdate::Accept(accepted));
        updated.await.map_err(propose_error_status)
    }

    fn status(&self) -> wire::Status {
        let state = self.upgrades.consensus.state();
        wire::Status {
            upgrade: state
                .upgrade
                .as_ref()
                .map(|upgrade| self.describe_upgrade(&state, upgrade)),
        }
    }

    fn describe_upgrade(&self, state: &ClusterState, upgrade: &Upgrade) -> wire::UpgradeState {
        // Maps an address of this cluster to the corresponding address of the new cluster.
        let in_new_cluster = |address: &String| with_port_offset(address, upgrade.port_offset).ok();
        // The name of the operator's pending request, or an empty string.
        let order = match upgrade.pending_request {
            None | Some(UpgradeRequest::Pause | UpgradeRequest::Resume) => "",
            Some(request) => request.name(),
        };
        let state_dir = self.upgrades.file.paths(upgrade.to).state_dir;
        let health = upgrade.current_health().cloned().unwrap_or_default();
        wire::UpgradeState {
            id: upgrade.id.0.clone(),
            to: upgrade.to,
            phase: upgrade.phase.name().to_owned(),
            since_unix_ms: upgrade.since.0,
            phase_since_unix_ms: upgrade.phase_since.0,
            order: order.to_owned(),
            paused: upgrade.paused,
            // Older agents store the note unredacted.
            note: redact::status_message(upgrade.note.as_deref().unwrap_or_default()),
            pause_ms: upgrade.pause_ms,
            agents: state
                .members
                .values()
                .filter_map(|member| in_new_cluster(&member.peer))
                .collect(),
            servers: state
                .data_members()
                .filter_map(|(_, member)| in_new_cluster(&member.postgres))
                .collect(),
            node_file: state_dir.join(new_agent::CONFIG_FILE).display().to_string(),
            old_node_file: self.upgrades.file.path.display().to_string(),
            pg_upgrade: upgrade.transfer.map_or("", TransferMode::name).to_owned(),
            copies_files: upgrade.copies_files,
            replace: upgrade.options.replaces,
            lag_bytes: health.lag_bytes,
            error: health.error.unwrap_or_default(),
            can_roll_back: health.can_roll_back,
            forwards_ports: upgrade.forwards_ports,
            ..Default::default()
        }
    }

    /// Waits until the local state satisfies `condition`. A follower applies a commit slightly later than the leader.
    async fn wait_until_applied(&self, condition: impl Fn(&ClusterState) -> bool) {
        let mut states = self.upgrades.consensus.watch();
        let _ = tokio::time::timeout(PROPOSAL_TIMEOUT, states.wait_for(|state| condition(state))).await;
    }
}

#[tonic::async_trait]
impl UpgradeRpc for UpgradeService {
    async fn plan(&self, request: Request<wire::PlanRequest>) -> Result<Response<wire::PlanReply>, Status> {
        let is_admin = agent_ports::connections::ClientIdentity::is_admin(&request);
        let request = request.into_inner();
        let reply = self.check(request.clone(), is_admin).await?;
        if !request.directories_only {
            self.passed_plan.remember(request, &reply);
        }
        Ok(Response::new(reply))
    }

    /// Validates the request, runs the checks, records the upgrade and returns its status.
    async fn start(&self, request: Request<wire::StartRequest>) -> Result<Response<wire::Status>, Status> {
        let start = request.into_inner();
        let transfer = parse_transfer(&start.pg_upgrade, start.to, &self.upgrades.consensus.state())?;
        let request = request_id(start.request.clone())?;
        self.require_upgrade_level()?;
        let state = self.upgrades.consensus.state();
        require_short_name(&state, start.to, start.replace)?;
        let port_offset = parse_port_offset(&state, start.port_offset)?;
        if start.replace {
            require_upgrade_options_level(&state, "--replace")?;
        }
        if !start.preview_role.is_empty() {
            self.check_preview_role(&state, &start.preview_role, transfer)
                .await?;
        }
        let options = self.plan_options(&state, &start).await?;
        // Record the upgrade, with a random password for its database role. The request's ID becomes the upgrade's ID.
        let begin_command = UpgradeCommand::Begin {
            to: start.to,
            bin_dir: Some(start.bin_dir).filter(|dir| !dir.is_empty()),
            port_offset,
            password: format!("{:032x}", rand::random::<u128>()).into(),
            transfer,
            copies_files: start.copies_files && transfer.is_none(),
            options,
        };
        self.propose(request.clone(), begin_command).await?;
        self.wait_until_applied(|state| {
            state
                .upgrade
                .as_ref()
                .is_some_and(|upgrade| upgrade.id == request)
        })
        .await;
        Ok(Response::new(self.status()))
    }

    async fn get_status(&self, _: Request<wire::StatusRequest>) -> Result<Response<wire::Status>, Status> {
        Ok(Response::new(self.status()))
    }

    /// Compares the next tables of the old and the new cluster, continuing after the given database and table.
    async fn compare(
        &self,
        request: Request<wire::CompareRequest>,
    ) -> Result<Response<wire::CompareReply>, Status> {
        let wire::CompareRequest {
            after_database,
            after_table,
            batch,
        } = request.into_inner();
        let compared = compare::compare_next(&self.upgrades, &after_database, &after_table, batch).await;
        let compared = compared.map_err(|error| {
            refuse(
                Code::Unavailable,
                "not-comparable",
                error.to_string(),
                "Both clusters need a primary. Check `pgctl upgrade status`.",
            )
        })?;
        Ok(Response::new(compared.unwrap_or_default()))
    }

    /// Records an operator's request for the running upgrade: cutover, rollback, abort, finish, pause or resume.
    async fn direct(&self, request: Request<wire::DirectRequest>) -> Result<Response<wire::Status>, Status> {
        let wire::DirectRequest {
            request,
            order,
            accept_data_loss,
            accept,
            ..
        } = request.into_inner();
        let request = request_id(request)?;
        self.require_upgrade_level()?;
        let Some(order) = UpgradeRequest::from_name(&order) else {
            let message = format!(
                "unrecognized action {order:?}: expected cutover, rollback, abort, finish, pause or resume"
            );
            return Err(refuse(Code::InvalidArgument, "bad-order", message, ""));
        };
        let state = self.upgrades.consensus.state();
        if order == UpgradeRequest::Rollback && !accept_data_loss {
            require_lossless_rollback(&state)?;
        }
        let accepted = parse_accepted(accept)?;
        if !is_applied(&state, &request) {
            self.record_accepted(&state, accepted).await?;
        }
        self.propose(request.clone(), UpgradeCommand::Request { action: order })
            .await?;
        self.wait_until_applied(|state| is_applied(state, &request)).await;
        Ok(Response::new(self.status()))
    }
}

/// Whether the request with this ID was already applied.
fn is_applied(state: &ClusterState, request: &RequestId) -> bool {
    state.requests.iter().any(|(applied, _)| applied == request)
}

/// Fails if a rollback would lose data, which it does after `pg_upgrade`.
#[allow(clippy::result_large_err, reason = "the RPC's own type")]
fn require_lossless_rollback(state: &ClusterState) -> Result<(), Status> {
    if state.upgrade.as_ref().is_none_or(|it| it.transfer.is_none()) {
        return Ok(());
    }
    Err(refuse(
        Code::FailedPrecondition,
        "loses-data",
        "rollback would lose all writes since the cutover: there is no reverse replication after pg_upgrade",
        "To return to the old version anyway, run `pgctl upgrade rollback --accept-data-loss`.",
    ))
}

/// Validates the names in `--accept`: the differences between the clusters that the operator accepts.
#[allow(clippy::result_large_err, reason = "the RPC's own type")]
fn parse_accepted(names: Vec<String>) -> Result<BTreeSet<String>, Status> {
    if names.len() > MAX_ACCEPTED || names.iter().any(|name| name.is_empty() || name.len() > 300) {
        let message = format!("--accept takes up to {MAX_ACCEPTED} names of 1 to 300 bytes");
        return Err(refuse(
            Code::InvalidArgument,
            "bad-order",
            message,
            "End a name with * to accept several.",
        ));
    }
    Ok(names.into_iter().collect())
}

/// Fails if the new cluster's name would be too long.
#[allow(clippy::result_large_err, reason = "the RPC's own type")]
fn require_short_name(state: &ClusterState, to: u32, replace: bool) -> Result<(), Status> {
    let name = new_cluster_name(state, to, replace);
    if name.len() <= NAME_MAX {
        return Ok(());
    }
    Err(refuse(
        Code::InvalidArgument,
        "name-too-long",
        format!("the new cluster's name \"{name}\" would exceed {NAME_MAX} characters"),
        "Rename the cluster first.",
    ))
}

/// Checks that `requested` results in valid ports for every member.
#[allow(clippy::result_large_err, reason = "the RPC's own type")]
fn parse_port_offset(state: &ClusterState, requested: u32) -> Result<u16, Status> {
    let invalid =
        |message: String, hint: &str| refuse(Code::InvalidArgument, "bad-port-offset", message, hint);
    let Some(offset) = u16::try_from(requested).ok().filter(|offset| *offset > 0) else {
        return Err(invalid(
            format!("invalid port offset: {requested}"),
            "Specify a --port-offset of at least 1 that results in valid ports.",
        ));
    };
    let addresses = state
        .members
        .values()
        .flat_map(|member| [&member.peer, &member.http, &member.postgres]);
    for address in addresses.filter(|address| !address.is_empty()) {
        with_port_offset(address, offset)
            .map_err(|error| invalid(error.to_string(), "Specify a different --port-offset."))?;
    }
    Ok(offset)
}

/// Fails unless the feature level is high enough for the options of an upgrade. `feature` is named in the error.
#[allow(clippy::result_large_err, reason = "the RPC's own type")]
fn require_upgrade_options_level(state: &ClusterState, feature: &str) -> Result<(), Status> {
    if state.level >= UPGRADE_OPTIONS_LEVEL {
        return Ok(());
    }
    Err(refuse(
        Code::FailedPrecondition,
        "not-understood-by-all",
        format!(
            "{feature} requires feature level {UPGRADE_OPTIONS_LEVEL}, but the cluster is at level {}",
            state.level
        ),
        "Update the agents that `pgctl status` lists as outdated.",
    ))
}

/// Makes the new cluster accept or reject clients, and returns once that is in effect. `channel` is a connection to its
/// primary's agent.
pub(super) async fn set_new_cluster_admission(
    channel: &Channel,
    new: &Primary,
    wanted: ClientAdmission,
) -> Result<(), AgentError> {
    if wanted.sequence == 0 {
        // Sequence number 0 is the setting with which the cluster was bootstrapped, so it is already in effect.
        return Ok(());
    }
    // `turn` is the sequence number of this decision. `refused` is the reason for rejecting clients, or empty to accept
    // them.
    let request = wire::AdmitRequest {
        turn: wanted.sequence,
        refused: wanted.refused.unwrap_or_default(),
    };
    let (mut client, agent) = (ClientsClient::new(channel.clone()), new.agent.clone());
    match tokio::time::timeout(ADMISSION_TIMEOUT, client.admit(request)).await {
        Ok(Ok(_)) => Ok(()),
        Ok(Err(status)) => Err(AgentError::AdmissionFailed {
            agent,
            detail: status.message().to_owned(),
        }),
        Err(_) => Err(AgentError::AdmissionTimeout { agent }),
    }
}

fn propose_error_status(error: ProposeError) -> Status {
    const STATUS_HINT: &str = "Check `pgctl upgrade status`.";
    match error {
        ProposeError::Rejected(Rejected::Conflict { id, message }) => {
            refuse(Code::FailedPrecondition, &id, message, STATUS_HINT)
        }
        ProposeError::Rejected(rejected) => refuse(
            Code::FailedPrecondition,
            "refused",
            rejected.to_string(),
            STATUS_HINT,
        ),
        ProposeError::Unknown { .. } => {
            refuse(Code::Unknown, "outcome-unknown", error.to_string(), STATUS_HINT)
        }
        ProposeError::NoLeader { .. } | ProposeError::Stopped { .. } => refuse(
            Code::Unavailable,
            "no-raft-leader",
            error.to_string(),
            "A majority of the agents must be running and able to reach each other. Check `pgctl status` on each node.",
        ),
    }
}
