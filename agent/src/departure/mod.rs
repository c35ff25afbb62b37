//! What an agent does once its node has *left* pgctl (`pgctl leave`): it converts the server to plain PostgreSQL, or
//! sets its data aside, and reports the result.
//!
//! It first ends the *fencing*, which stops a primary that has lost its *lease* (its permission to accept writes). That
//! consists of the *guard*, a process that kills or freezes the server, and the *kernel lease*, an nftables packet
//! filter.
//!
//! The managing agent writes a [`Record`] and executes itself again. An agent that finds the record has neither Raft
//! nor a lease, so it promotes and kills nothing. Once the record has a result, it no longer touches the server.

mod record;
mod service;

pub use record::{Record, Work};
pub(crate) use service::DepartureService;

use crate::server_config::server_config;
use crate::{container, notify};
use agent_api::{Authorized, DeferredService, RequestState, take_over};
use agent_config::{FencePolicy, NodeConfig, Postgres};
use agent_core::cluster::{ClusterState, Departure};
use agent_fencing::kernel_lease::{KernelLeaseSetup, TableId};
use agent_ports::connections::accept_authenticated;
use agent_ports::grpc_error::refuse;
use agent_postgres::Instance;
use anyhow::Context;
use parking_lot::Mutex;
use proto::control::control_server::ControlServer;
use proto::control::departure_server::{self, DepartureServer};
use proto::control::{DepartureStatus, GetDepartureRequest, LeaveRequest};
use std::sync::Arc;
use std::time::Duration;
use tokio::signal::unix::{SignalKind, signal};
use tonic::{Code, Request, Response, Status};

const RETRY_INTERVAL: Duration = Duration::from_millis(200);
/// For how long after the cluster began to leave a stopped server may be started. Later, an operator may have promoted
/// another server.
const START_PERIOD_MS: u64 = 120_000;

/// Opens the server for a process that does not manage it.
pub(crate) fn open_server(config: &NodeConfig, postgres: &Postgres) -> anyhow::Result<Instance> {
    let credentials = crate::server_config::credentials(&ClusterState::default());
    Ok(Instance::open(
        server_config(config, postgres, None),
        credentials,
    )?)
}

/// Ends the guard and the kernel lease. No agent may be managing the server.
pub(crate) fn end_fencing(config: &NodeConfig, postgres: &Postgres) -> anyhow::Result<()> {
    let state_dir = &config.node.state_dir;
    agent_fencing::guard::retire(state_dir).context("could not stop the guard")?;
    let table = TableId::new(postgres.listen, state_dir);
    // With the policy `Off`, this only removes the table.
    KernelLeaseSetup::start(FencePolicy::Off, table, agent_fencing::clock::read)?;
    // The guard may have frozen the server.
    let (cluster, node) = (&config.cluster.name, &config.node.name);
    agent_postgres::TreeKiller::for_server(cluster, node, &postgres.data_dir, state_dir).thaw();
    Ok(())
}

/// Runs until a signal arrives, or until the record is moved away. The server keeps running.
///
/// # Errors
/// Fails if the agent's port cannot be served.
pub fn run(config: &NodeConfig, record: Record) -> anyhow::Result<()> {
    // Do this first, because nothing renews the lease anymore, and the guard kills the server when it expires.
    if let Some(postgres) = &config.postgres
        && record.status.result.is_none()
    {
        end_fencing(config, postgres)?;
    }
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;
    runtime.block_on(async {
        let mut stops = Vec::new();
        for kind in [
            SignalKind::terminate(),
            SignalKind::interrupt(),
            SignalKind::from_raw(container::SHUTDOWN as i32),
        ] {
            let mut stop = signal(kind)?;
            stops.push(Box::pin(async move { stop.recv().await }));
        }
        // Installing a handler keeps a reload from terminating this process.
        let _hangups = signal(SignalKind::hangup())?;
        let status = Arc::new(Mutex::new(record.status.clone()));
        notify::ready("this node has left pgctl");
        tokio::select! {
            served = serve(config, status.clone()) => served,
            () = complete(config, record, &status) => Ok(()),
            _ = futures::future::select_all(stops) => Ok(()),
            never = notify::keep_alive_without_a_cluster() => match never {},
        }
    })
}

/// Works until the node has a result, and returns once its record is gone.
async fn complete(config: &NodeConfig, mut record: Record, status: &Mutex<DepartureStatus>) {
    let mut is_configured = false;
    while record.status.result.is_none() {
        // Work on a copy, so that a result counts only once it is on disk.
        let mut next = record.clone();
        let attempt = async {
            next.status.result = Some(Box::pin(attempt_work(config, &mut next, &mut is_configured)).await?);
            next.write(&config.node.state_dir)
                .context("could not record the result")
        };
        match attempt.await {
            Ok(()) => record = next,
            Err(error) => {
                status.lock().obstacle = Some(format!("{error:#}"));
                tokio::time::sleep(RETRY_INTERVAL).await;
            }
        }
    }
    tracing::info!("this node has left pgctl: {}", record.status.result());
    *status.lock() = record.status;
    while config.node.state_dir.join(Departure::FILE).exists() {
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
}

/// Makes one attempt at the work in `record`, and returns the description of the result. `is_configured` keeps later
/// attempts from rewriting the configuration.
async fn attempt_work(
    config: &NodeConfig,
    record: &mut Record,
    is_configured: &mut bool,
) -> anyhow::Result<String> {
    let Some(postgres) = &config.postgres else {
        return Ok("the witness has stopped voting".to_owned());
    };
    let instance = open_server(config, postgres)?;
    let server = instance.lifecycle();
    let Work::Convert { plain, since } = &record.work else {
        return stop_and_set_data_aside(&instance).await;
    };
    if !*is_configured {
        server.configure_plain(plain).await?;
        *is_configured = true;
    }
    let may_start = agent_ports::wall_time::stamp().0.abs_diff(since.0) < START_PERIOD_MS;
    server.complete_plain(plain, may_start).await?;
    // Repeat this, because at the start the nftables table may still have belonged to the previous agent process.
    end_fencing(config, postgres)?;
    let unit = config
        .node
        .state_dir
        .join(format!("postgresql-{}.service", config.cluster.name));
    agent_ports::durable::replace(&unit, server.systemd_unit().as_bytes())
        .context("could not write the unit")?;
    record.status.unit_file = Some(unit.display().to_string());
    let role = if plain.is_primary {
        "primary, accepting commits"
    } else {
        "standby, streaming"
    };
    Ok(format!("{role} at {}", postgres.advertise))
}

/// Stops the server, renames its data directory, and returns the description of the result.
async fn stop_and_set_data_aside(instance: &Instance) -> anyhow::Result<String> {
    instance.lifecycle().stop_completely().await?;
    if !instance.data_directory().has_data() {
        return Ok("there is no data directory".to_owned());
    }
    let aside = instance
        .data_directory()
        .set_data_aside("This node has left its cluster.")?;
    Ok(format!(
        "the server is stopped, and its data is in \"{}\"",
        aside.display()
    ))
}

/// Serves `status` to `pgctl leave`, and rejects the other `pgctl` commands.
async fn serve(config: &NodeConfig, status: Arc<Mutex<DepartureStatus>>) -> anyhow::Result<()> {
    let trust = crate::credentials::trust(&config.security)?;
    let listener = tokio::net::TcpListener::from_std(take_over("peer.listen", config.peer.listen)?)?;
    let requests = RequestState::new(&config.node.state_dir, config.security.secret_file.clone());
    let requests = Arc::new(requests.with_credentials(trust.credentials.clone()));
    let control = DeferredService::<ControlServer<agent_api::control::ControlService>>::refusing(refuse(
        Code::Unavailable,
        "left",
        "this node has left pgctl",
        "\"pgctl leave\" shows the result. \"pgctl init\" or \"pgctl join\" sets the node up again.",
    ));
    crate::endpoints::publish(config);
    tonic::transport::Server::builder()
        .add_service(Authorized::new(DepartureServer::new(LeftNode(status)), &requests))
        .add_service(Authorized::new(control, &requests))
        .serve_with_incoming(accept_authenticated(listener, trust))
        .await
        .context("gRPC server failed")
}

struct LeftNode(Arc<Mutex<DepartureStatus>>);

#[tonic::async_trait]
impl departure_server::Departure for LeftNode {
    async fn leave(&self, _: Request<LeaveRequest>) -> Result<Response<DepartureStatus>, Status> {
        Ok(Response::new(self.0.lock().clone()))
    }

    async fn get_departure(
        &self,
        _: Request<GetDepartureRequest>,
    ) -> Result<Response<DepartureStatus>, Status> {
        Ok(Response::new(self.0.lock().clone()))
    }
}
