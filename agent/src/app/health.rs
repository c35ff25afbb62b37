//! Starts the HTTP server for the health endpoints, which load balancers and monitoring query.
//!
//! Requests are answered from a snapshot that the node publishes. Until the first one, the server uses an empty
//! snapshot, in which this node is not the primary and accepts no writes (`client_gate_open`).

use crate::driver::Clock;
use agent_api::http::HttpLimits;
use agent_api::http::HttpServer;
use agent_config::NodeConfig;
use agent_core::cluster::ClusterState;
use agent_health::{HealthSnapshot, RequestTime};
use anyhow::Context;
use std::net::TcpListener;
use std::sync::Arc;
use tokio::sync::watch;
use trust::OptionalTlsAcceptor;

/// Starts serving on `listener`. Returns the sender through which new snapshots are published, and the running server.
pub(super) fn serve(
    config: &NodeConfig,
    listener: TcpListener,
    clock: Clock,
    tls_acceptor: Option<Arc<OptionalTlsAcceptor>>,
) -> anyhow::Result<(watch::Sender<Arc<HealthSnapshot>>, HttpServer)> {
    let initial = HealthSnapshot {
        node: Default::default(),
        name: config.node.name.clone(),
        state: Arc::new(ClusterState::default()),
        membership: Default::default(),
        probe: None,
        last_known: Default::default(),
        lease: None,
        client_gate_open: false,
        fencing: false,
        awaits_admission: false,
        heartbeat: clock.now(),
        view: Arc::default(),
        raft_leader: None,
        log_writes: None,
        patroni_compatible: config.patroni_compatible,
        taken: agent_ports::wall_time::stamp(),
        server_started: None,
        agent_version: env!("CARGO_PKG_VERSION").to_owned(),
    };
    let (sender, receiver) = watch::channel(Arc::new(initial));
    // Each request reads the current time, so that an outdated snapshot or an expired lease is noticed.
    let now = Arc::new(move || RequestTime {
        reading: agent_fencing::clock::read(),
        mono: clock.now(),
    });
    let server = HttpServer::start(listener, tls_acceptor, HttpLimits::default(), receiver, now)
        .context("could not start the HTTP server")?;
    Ok((sender, server))
}
