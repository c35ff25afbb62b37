//! Runs the checks of an upgrade for the `Plan` and `Start` RPCs.

use super::UpgradeService;
use crate::agents::connect;
use crate::error::{AgentError, UpgradeError};
use crate::plan;
use crate::plan::checks::Planner;
use crate::plan::method::Method;
use crate::plan::preflight::reject_blocked;
use crate::plan::transfer_mode::parse_transfer;
use agent_core::api_states::CheckVerdict;
use agent_core::catalog::plan::{DATA_VOLUME, NEW_VERSION};
use agent_core::cluster::ClusterState;
use agent_ports::grpc_error::refuse;
use proto::upgrade as wire;
use proto::upgrade::upgrade_client::UpgradeClient;
use tonic::{Code, Status};

impl UpgradeService {
    /// Runs the checks of `pgctl upgrade plan` against this node's server. `is_admin` says that the caller has the role
    /// `admin`.
    pub(super) async fn check(
        &self,
        request: wire::PlanRequest,
        is_admin: bool,
    ) -> Result<wire::PlanReply, Status> {
        if request.directories_only {
            return Ok(wire::PlanReply {
                checks: self.upgrades.check_own_directories(request.to).await,
                ..wire::PlanReply::default()
            });
        }
        if request.rehearse && !is_admin {
            return Err(rehearsal_denied());
        }
        let transfer = parse_transfer(&request.pg_upgrade, request.to, &self.upgrades.consensus.state())?;
        let server = self.upgrades.server.as_ref().ok_or_else(witness_cannot_plan)?;
        let state = self.upgrades.consensus.state();
        // The checks run programs from `bin_dir`, so only an administrator may name an arbitrary directory.
        let bin_dir = if is_admin || request.bin_dir.is_empty() {
            request.bin_dir
        } else {
            plan::bin_dir::require_trusted(request.bin_dir, server.server_account()).await?
        };
        let view = (self.upgrades.reports)();
        let planner = Planner {
            server,
            state: &state,
            view: &view,
            to: request.to,
            bin_dir: Some(bin_dir.as_str()).filter(|dir| !dir.is_empty()),
            method: Method::of_request(transfer, request.copies_files),
            transfer,
        };
        let mut reply = planner.plan().await.map_err(plan_failed)?;
        reply
            .checks
            .extend(self.upgrades.check_directories(&state, request.to).await);
        if request.rehearse && allows_rehearsal(&reply) && state.upgrade.is_none() {
            self.add_rehearsal(&planner, &mut reply).await;
        }
        Ok(self.with_node_details(&planner, reply).await)
    }

    /// Adds the checks that try out the new version with the parameters that the plan computed.
    async fn add_rehearsal(&self, planner: &Planner<'_>, reply: &mut wire::PlanReply) {
        let bin_dir = planner.bin_dir.map(str::to_owned);
        let minimums = reply.parameters.clone().into_iter().collect();
        let checks = self
            .upgrades
            .rehearse(planner.to, bin_dir, minimums, planner.transfer, planner.method)
            .await;
        reply.checks.extend(checks);
    }

    /// Completes `reply` with the facts about this node, and a suggested port offset, which is 0 if none is unused.
    async fn with_node_details(&self, planner: &Planner<'_>, reply: wire::PlanReply) -> wire::PlanReply {
        let node = self.upgrades.consensus.node_id();
        let port_offset = plan::port_offset::first_unused(planner.state, node).await;
        wire::PlanReply {
            node: planner.state.name_of(node),
            port_offset: port_offset.map_or(0, u32::from),
            server_version: planner.server.version_num(),
            has_repository: !self.upgrades.file.config.repositories.is_empty(),
            ..reply
        }
    }

    /// Runs the checks of `plan` before an upgrade starts, unless they have just passed, and fails if one blocks it. A
    /// witness (a node without PostgreSQL) forwards them to the primary's agent.
    pub(super) async fn preflight(
        &self,
        state: &ClusterState,
        request: wire::PlanRequest,
    ) -> Result<wire::PlanReply, Status> {
        if let Some(reply) = self.passed_plan.take(&request) {
            return Ok(reply);
        }
        // The holder of the lease is the primary.
        let primary = state.holder.and_then(|holder| state.members.get(&holder));
        let reply = match (&self.upgrades.server, primary) {
            (None, Some(primary)) => {
                let channel = connect(&self.upgrades, &primary.peer)
                    .await
                    .map_err(primary_unreachable)?;
                UpgradeClient::new(channel).plan(request).await?.into_inner()
            }
            // This node has a server, or there is no primary to ask. `is_admin` is true, because only an
            // administrator can start an upgrade.
            _ => self.check(request, true).await?,
        };
        reject_blocked(&reply).map(|()| reply)
    }
}

/// Whether a temporary server of the new version can run: its binaries exist, and it would be on the data volume.
fn allows_rehearsal(reply: &wire::PlanReply) -> bool {
    let mut blockers = reply
        .checks
        .iter()
        .filter(|check| CheckVerdict::parse(&check.verdict) == CheckVerdict::Block);
    !blockers.any(|check| check.id == NEW_VERSION.id || check.id == DATA_VOLUME.id)
}

fn rehearsal_denied() -> Status {
    let message = "a rehearsal requires a credential with role \"admin\"";
    refuse(Code::PermissionDenied, "not-allowed", message, "Omit --rehearse.")
}

/// The code `Unavailable` makes the client try another agent.
fn witness_cannot_plan() -> Status {
    refuse(
        Code::Unavailable,
        "witness",
        "this node is a witness and has no PostgreSQL server",
        "Connect to the agent of a data node.",
    )
}

fn plan_failed(error: UpgradeError) -> Status {
    let hint = "Use `pgctl list` to find a node with a running server.";
    refuse(Code::Unavailable, "no-server", error.to_string(), hint)
}

fn primary_unreachable(error: AgentError) -> Status {
    let hint = "Connect to the agent of a data node.";
    refuse(Code::Unavailable, "no-server", error.to_string(), hint)
}
