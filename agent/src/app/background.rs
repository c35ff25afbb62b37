//! Starts the tasks that run once the local `Node` exists, and installs their gRPC services.
//!
//! An *executor* performs the steps of a long procedure, such as a schema change or a major upgrade. The *coordinator*
//! makes cluster-wide decisions, such as a failover, while this node is the Raft leader.

use super::services::Services;
use super::{Agent, run_task};
use crate::cluster_record::RepositoryRecords;
use crate::departure::DepartureService;
use crate::driver::coordinator::Coordinator;
use crate::driver::node::Node;
use crate::driver::{health_monitor, journal};
use crate::shutdown::StopTargets;
use agent_api::RequestState;
use agent_archive::Archive;
use agent_consensus::ConsensusHandle;
use agent_core::ids::Epoch;
use agent_ports::SchemaServer;
use agent_rollout::Rollouts;
use agent_upgrade::Upgrades;
use anyhow::Context;
use std::sync::Arc;
use tokio::sync::watch;
use tokio::task::JoinSet;

impl Agent<'_> {
    /// Starts the archive's scheduled jobs, the executors, the integrations and the monitors.
    pub(super) fn start_background_tasks(
        &self,
        node: &Arc<Node>,
        archive: Option<&Arc<Archive>>,
        services: &Services,
        stop_targets: &StopTargets,
        stop: &watch::Receiver<bool>,
        tasks: &mut JoinSet<anyhow::Result<()>>,
    ) -> anyhow::Result<()> {
        let config = Arc::new(self.config.clone());
        services.install_configuration(config.clone(), node.consensus.clone());
        let job_reports = archive.map(|archive| {
            let records = Arc::new(RepositoryRecords(config));
            archive.start_background_tasks(&node.consensus, self.incarnation, &node.meters, records)
        });
        self.start_executors(node, services, stop_targets, stop, tasks);
        self.start_integrations(node, stop, tasks);
        if let Some(job_reports) = job_reports {
            // This is the only initialization, so `set` cannot fail.
            let _ = node.archive.set(job_reports);
        }
        self.start_monitors(node, stop)
    }

    /// Starts the coordinator and the other tasks that follow the cluster state. They log its events, wait for
    /// `pgctl leave`, and track revoked credentials.
    pub(super) fn start_coordination(
        &self,
        node: &Arc<Node>,
        handle: &ConsensusHandle,
        services: &Services,
        request_state: Arc<RequestState>,
        stop: &watch::Receiver<bool>,
        tasks: &mut JoinSet<anyhow::Result<()>>,
    ) {
        let coordinator = Coordinator::new(node.clone());
        services.install_driver(node, handle, &coordinator, &request_state);
        tokio::spawn(journal::run(node.clone(), self.config.node.state_dir.clone()));
        let departure = DepartureService::new(node.clone(), self.file);
        services.install_departure(departure.clone());
        tokio::spawn(departure.follow());
        run_task(
            tasks,
            request_state.track_revocations(node.consensus.clone(), stop.clone()),
        );
        run_task(tasks, coordinator.run(stop.clone()));
    }

    /// Starts the executors of schema changes and major upgrades.
    fn start_executors(
        &self,
        node: &Arc<Node>,
        services: &Services,
        stop_targets: &StopTargets,
        stop: &watch::Receiver<bool>,
        tasks: &mut JoinSet<anyhow::Result<()>>,
    ) {
        let rollouts = rollouts(node);
        services.install_rollouts(rollouts.clone());
        run_task(tasks, rollouts.run(stop.clone()));
        let upgrades = self.upgrades(node);
        services.install_upgrades(upgrades.clone());
        run_task(tasks, upgrades.clone().run(stop.clone()));
        run_task(tasks, upgrades.clone().forward_state(stop.clone()));
        // During a major upgrade, this agent supervises the new cluster's agent. The shutdown code sends its requests
        // for that agent through this channel.
        let (to_new_agent, requests) = tokio::sync::mpsc::unbounded_channel();
        let _ = stop_targets.new_agent.set(to_new_agent);
        let new_agent_task = upgrades.supervise_new_agent(requests, stop.clone());
        tasks.spawn(async move { Ok(new_agent_task.await?) });
    }

    /// Starts the health probes, and the tasks that limit the server's logs and its WAL backlog.
    fn start_monitors(&self, node: &Arc<Node>, stop: &watch::Receiver<bool>) -> anyhow::Result<()> {
        health_monitor::start(node, stop.clone())
            .context("could not start the health probe threads (check the thread limit)")?;
        if let Some((server, postgres)) = node.server.as_ref().zip(self.config.postgres.as_ref()) {
            let (instance, max_bytes) = (server.instance.clone(), postgres.log_max_bytes);
            tokio::spawn(async move { instance.lifecycle().limit_logs(max_bytes).await });
        }
        tokio::spawn(crate::driver::wal_backlog::run(node.clone(), stop.clone()));
        Ok(())
    }

    /// Builds this node's executor for major upgrades.
    fn upgrades(&self, node: &Arc<Node>) -> Arc<Upgrades> {
        Arc::new(Upgrades {
            persistent_error: Default::default(),
            pause_limit: Default::default(),
            consensus: node.consensus.clone(),
            server: node.server.as_ref().map(|server| server.instance.clone()),
            connector: self.connector.clone(),
            file: self.file.clone(),
            writable: writable(node),
            meters: node.meters.clone(),
            reports: {
                let node = node.clone();
                Box::new(move || node.reports.view())
            },
            poolers: {
                let node = node.clone();
                Box::new(move || Some(node.poolers.get()?.clone()))
            },
        })
    }
}

/// Builds this node's executor for schema changes.
fn rollouts(node: &Arc<Node>) -> Arc<Rollouts> {
    let server = node
        .server
        .as_ref()
        .map(|server| Arc::new(server.instance.clone()) as Arc<dyn SchemaServer>);
    Rollouts::new(
        node.consensus.clone(),
        server,
        writable(node),
        node.meters.clone(),
    )
}

/// Returns a callback that reports the epoch (a numbered period with at most one primary) in which the local server
/// currently accepts writes.
fn writable(node: &Arc<Node>) -> Box<dyn Fn() -> Option<Epoch> + Send + Sync> {
    let node = node.clone();
    Box::new(move || node.writable())
}
