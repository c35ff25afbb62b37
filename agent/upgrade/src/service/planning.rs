//! Runs the checks of an upgrade for the `Plan` and `Start` RPCs.

use super::UpgradeService;
use crate::error::AgentError;
use crate::plan;
use crate::plan::checks::Planner;
use crate::plan::method::Method;
use crate::plan::preflight::reject_blocked;
use crate::plan::transfer_mode::parse_transfer;
use crate::primary::connect;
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
        let wire::PlanRequest {
            to,
            bin_dir,
            pg_upgrade,
            copies_files,
            rehearse,
            directories_only,
        } = request;
        if directories_only {
            return Ok(wire::PlanReply {
                checks: self.upgrades.check_own_directories(to).await,
                ..wire::PlanReply::default()
            });
        }
        if rehearse && !is_admin {
            let message = "a rehearsal requires a credential with role \"admin\"";
            return Err(refuse(
                Code::PermissionDenied,
                "not-allowed",
                message,
                "Omit --rehearse.",
            ));
        }
        let transfer = parse_transfer(&pg_upgrade, to, &self.upgrades.consensus.state())?;
        let server = self.upgrades.server.as_ref().ok_or_else(|| {
            // `Unavailable` makes the client try another agent.
            refuse(
                Code::Unavailable,
                "witness",
                "this node is a witness and has no PostgreSQL server",
                "Connect to the agent of a data node.",
            )
        })?;
        let state = self.upgrades.consensus.state();
        let node = state.name_of(self.upgrades.consensus.node_id());
        // The checks run programs from `bin_dir`, so only an administrator may name an arbitrary directory.
        let bin_dir = if is_admin || bin_dir.is_empty() {
            bin_dir
        } else {
            plan::bin_dir::require_trusted(bin_dir, server.server_account()).await?
        };
        let method = Method::of_request(transfer, copies_files);
        let view = (self.upgrades.reports)();
        let planner = Planner {
            server,
            state: &state,
            view: &view,
            to,
            bin_dir: Some(bin_dir.as_str()).filter(|dir| !dir.is_empty()),
            method,
            transfer,
        };
        let mut reply = planner.plan().await.map_err(|error| {
            refuse(
                Code::Unavailable,
                "no-server",
                error.to_string(),
                "Use `pgctl list` to find a node with a running server.",
            )
        })?;
        reply
            .checks
            .extend(self.upgrades.check_directories(&state, to).await);
        // A rehearsal adds one more check, which tries out the new version with the parameters that the plan computed.
        if rehearse && allows_rehearsal(&reply) && state.upgrade.is_none() {
            let bin_dir = Some(bin_dir).filter(|dir| !dir.is_empty());
            let minimums = reply.parameters.clone().into_iter().collect();
            reply.checks.extend(
                self.upgrades
                    .rehearse(to, bin_dir, minimums, transfer, method)
                    .await,
            );
        }
        let port_offset = plan::port_offset::first_unused(&state, self.upgrades.consensus.node_id()).await;
        Ok(wire::PlanReply {
            node,
            port_offset: port_offset.map_or(0, u32::from),
            server_version: server.version_num(),
            has_repository: !self.upgrades.file.config.repositories.is_empty(),
            ..reply
        })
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
                let unreachable = |error: AgentError| {
                    refuse(
                        Code::Unavailable,
                        "no-server",
                        error.to_string(),
                        "Connect to the agent of a data node.",
                    )
                };
                let channel = connect(&self.upgrades, &primary.peer)
                    .await
                    .map_err(unreachable)?;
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
