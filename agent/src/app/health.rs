//! Starts the HTTP server for the health endpoints. It serves an empty snapshot until the node publishes its first one.

use super::{Clock, HttpServer, OptionalTlsAcceptor};
use crate::config::NodeConfig;
use crate::lease;
use agent_api::http::HttpLimits;
use agent_core::cluster::ClusterState;
use agent_core::health::{HealthSnapshot, RequestTime};
use anyhow::Context;
use std::net::TcpListener;
use std::sync::Arc;
use tokio::sync::watch;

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
    let now = Arc::new(move || RequestTime {
        reading: lease::clock::read(),
        mono: clock.now(),
    });
    let server = HttpServer::start(listener, tls_acceptor, HttpLimits::default(), receiver, now)
        .context("could not start the HTTP server")?;
    Ok((sender, server))
}
