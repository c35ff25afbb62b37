//! The gRPC services on the peer port.
//!
//! The port is served before this node belongs to a cluster, because joining needs the Raft service. Every service that
//! needs the cluster responds with `UNAVAILABLE` until it is installed.
//!
//! Invariant: every service is wrapped in [`Authorized`].

use crate::cluster_record::ConfigurationService;
use crate::departure::DepartureService;
use crate::diagnostics::DiagnosticsService;
use crate::driver::coordinator::Coordinator;
use crate::driver::node::Node;
use crate::driver::recovery::RecoveryService;
use crate::driver::supervision::SupervisionService;
use crate::driver::{DriverDevices, DriverOverview, DriverServer};
use agent_api::control::ControlService;
use agent_api::{Authorized, DeferredService, Freshness, ProcedureService, RequestState};
use agent_archive::{Archive, ArchiveService};
use agent_config::NodeConfig;
use agent_consensus::{ConsensusHandle, ConsensusStartup, peer_server};
use agent_ports::{Consensus, Overview};
use agent_rollout::{RolloutService, Rollouts};
use agent_upgrade::{UpgradeService, Upgrades};
use anyhow::Context;
use proto::archive::archive_server::ArchiveServer;
use proto::control::control_server::ControlServer;
use proto::control::departure_server::DepartureServer;
use proto::control::diagnostics_server::DiagnosticsServer;
use proto::control::recovery_server::RecoveryServer;
use proto::procedure::procedures_server::ProceduresServer;
use proto::rollout::rollout_server::RolloutServer;
use proto::supervision::configuration_server::ConfigurationServer;
use proto::supervision::supervision_server::SupervisionServer;
use proto::upgrade::clients_server::ClientsServer;
use proto::upgrade::upgrade_server::UpgradeServer;
use std::sync::Arc;
use std::time::Duration;
use tonic::transport::Server;
use tonic::transport::server::Router;

/// The services that are installed once this node belongs to a cluster.
pub(super) struct Services {
    /// Calls between agents about the state of their nodes.
    supervision: DeferredService<SupervisionServer<SupervisionService>>,
    /// The shared configuration, for `pgctl join`.
    configuration: DeferredService<ConfigurationServer<ConfigurationService>>,
    /// The general commands of the `pgctl` client.
    control: DeferredService<ControlServer<ControlService>>,
    archive: DeferredService<ArchiveServer<ArchiveService>>,
    /// Schema changes.
    rollout: DeferredService<RolloutServer<RolloutService>>,
    upgrade: DeferredService<UpgradeServer<UpgradeService>>,
    /// Accepts or rejects clients during a major upgrade.
    admission: DeferredService<ClientsServer<UpgradeService>>,
    /// The status and control of long operations.
    procedures: DeferredService<ProceduresServer<ProcedureService>>,
    recovery: DeferredService<RecoveryServer<RecoveryService>>,
    departure: DeferredService<DepartureServer<DepartureService>>,
    freshness: Freshness,
}

impl Services {
    pub(super) fn new(raft: &ConsensusStartup) -> Services {
        let freshness = Freshness::default();
        Services {
            supervision: DeferredService::new(raft.waiting_for()),
            configuration: DeferredService::new(raft.waiting_for()),
            control: DeferredService::new(raft.waiting_for()).with_freshness(&freshness),
            archive: DeferredService::new(raft.waiting_for()),
            rollout: DeferredService::new(raft.waiting_for()).with_freshness(&freshness),
            upgrade: DeferredService::new(raft.waiting_for()).with_freshness(&freshness),
            admission: DeferredService::new(raft.waiting_for()),
            procedures: DeferredService::new(raft.waiting_for()).with_freshness(&freshness),
            recovery: DeferredService::new(raft.waiting_for()),
            departure: DeferredService::new(raft.waiting_for()),
            freshness,
        }
    }

    /// Returns the router for these services, Raft, diagnostics and gRPC reflection.
    pub(super) fn router(
        &self,
        config: &NodeConfig,
        raft: &ConsensusStartup,
        request_state: &Arc<RequestState>,
    ) -> anyhow::Result<Router> {
        let (reflection, legacy_reflection) =
            agent_api::reflection::services().context("could not set up gRPC reflection")?;
        let diagnostics = DiagnosticsServer::new(DiagnosticsService::new(config));
        Ok(Server::builder()
            .http2_keepalive_interval(Some(Duration::from_secs(2)))
            .http2_keepalive_timeout(Some(Duration::from_secs(2)))
            .add_service(Authorized::new(peer_server(raft.rpc()), request_state))
            .add_service(Authorized::new(self.supervision.clone(), request_state))
            .add_service(Authorized::new(self.configuration.clone(), request_state))
            .add_service(Authorized::new(self.control.clone(), request_state))
            .add_service(Authorized::new(self.archive.clone(), request_state))
            .add_service(Authorized::new(self.rollout.clone(), request_state))
            .add_service(Authorized::new(self.upgrade.clone(), request_state))
            .add_service(Authorized::new(self.admission.clone(), request_state))
            .add_service(Authorized::new(self.procedures.clone(), request_state))
            .add_service(Authorized::new(self.recovery.clone(), request_state))
            .add_service(Authorized::new(self.departure.clone(), request_state))
            .add_service(Authorized::new(diagnostics, request_state))
            .add_service(Authorized::new(reflection, request_state))
            .add_service(Authorized::new(legacy_reflection, request_state)))
    }

    pub(super) fn install_archive(&self, archive: Option<Arc<Archive>>, consensus: &Arc<dyn Consensus>) {
        let service = ArchiveService::new(archive, Arc::clone(consensus));
        self.archive.install(ArchiveServer::new(service));
    }

    pub(super) fn install_configuration(&self, config: Arc<NodeConfig>, consensus: Arc<dyn Consensus>) {
        let service = ConfigurationService { config, consensus };
        self.configuration.install(ConfigurationServer::new(service));
    }

    pub(super) fn install_departure(&self, service: DepartureService) {
        self.departure.install(DepartureServer::new(service));
    }

    pub(super) fn install_rollouts(&self, rollouts: Arc<Rollouts>) {
        self.rollout.install(RolloutService::server(rollouts));
    }

    pub(super) fn install_upgrades(&self, upgrades: Arc<Upgrades>) {
        let (upgrade, admission) = UpgradeService::servers(upgrades);
        self.upgrade.install(upgrade);
        self.admission.install(admission);
    }

    /// Installs the services that need the driver, the part of the agent that observes this node and acts on it:
    /// recovery, supervision, procedures and control.
    pub(super) fn install_driver(
        &self,
        node: &Arc<Node>,
        raft: &ConsensusHandle,
        coordinator: &Arc<Coordinator>,
        request_state: &Arc<RequestState>,
    ) {
        let overview: Arc<dyn Overview> = Arc::new(DriverOverview::new(node.clone(), coordinator.clone()));
        self.freshness.start(node.consensus.clone(), overview.clone());
        let recovery = RecoveryService::new(node.clone(), raft.clone());
        self.recovery.install(RecoveryServer::new(recovery));
        let supervision = SupervisionService::new(node.clone(), coordinator.clone());
        self.supervision.install(SupervisionServer::new(supervision));
        self.procedures
            .install(ProcedureService::server(node.consensus.clone(), overview.clone()));
        self.control.install(ControlServer::new(ControlService::new(
            node.consensus.clone(),
            overview,
            Arc::new(DriverDevices::new(node.clone())),
            Arc::new(DriverServer::new(node.clone())),
            request_state.clone(),
        )));
    }
}
