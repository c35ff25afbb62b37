//! Serves the agent's two ports: HTTP for the health endpoints, and gRPC (the *peer* port) for other agents and
//! `pgctl`.

use super::services::Services;
use super::{Agent, health, run_task};
use crate::credentials::reload_periodically;
use crate::driver::Clock;
use agent_api::RequestState;
use agent_api::http::HttpServer;
use agent_consensus::ConsensusStartup;
use agent_health::HealthSnapshot;
use agent_ports::connections::accept_authenticated;
use anyhow::Context;
use std::net::TcpListener;
use std::sync::Arc;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tonic::transport::server::Router;
use trust::OptionalTlsAcceptor;

/// The running servers, and the handles through which later components are connected to them.
pub(super) struct Ports {
    /// Must be kept for as long as the agent runs.
    pub http_server: HttpServer,
    /// Publishes the snapshot from which the health endpoints respond.
    pub health: watch::Sender<Arc<HealthSnapshot>>,
    /// The components behind the gRPC services are installed here as they start.
    pub services: Services,
    /// What the gRPC services share to authorize requests.
    pub request_state: Arc<RequestState>,
    /// The agent's tasks, beginning with the gRPC server. If one ends before a stop request, the agent exits.
    pub tasks: JoinSet<anyhow::Result<()>>,
}

impl Agent<'_> {
    /// Starts serving on the bound gRPC (`peer`) and HTTP ports.
    pub(super) fn serve_ports(
        &self,
        peer: TcpListener,
        http: TcpListener,
        clock: Clock,
        raft_startup: &ConsensusStartup,
        stop: &watch::Receiver<bool>,
    ) -> anyhow::Result<Ports> {
        let tls_acceptor = match &self.config.http_tls {
            Some([certificate, key]) => {
                let acceptor = OptionalTlsAcceptor::open(certificate, key).context("http.certificate")?;
                Some(Arc::new(acceptor))
            }
            None => None,
        };
        let (health, http_server) = health::serve(self.config, http, clock, tls_acceptor.clone())?;
        let services = Services::new(raft_startup);
        let request_state = RequestState::new(
            &self.config.node.state_dir,
            self.config.security.secret_file.clone(),
        );
        let request_state =
            Arc::new(request_state.with_credentials(self.connector.trust.credentials.clone()));
        let mut tasks = JoinSet::new();
        let router = services.router(self.config, raft_startup, &request_state)?;
        self.serve_peers(router, peer, tls_acceptor, stop, &mut tasks)?;
        Ok(Ports {
            http_server,
            health,
            services,
            request_state,
            tasks,
        })
    }

    /// Serves gRPC on the peer port, and keeps the TLS certificates of both ports current.
    fn serve_peers(
        &self,
        router: Router,
        peer: TcpListener,
        tls_acceptor: Option<Arc<OptionalTlsAcceptor>>,
        stop: &watch::Receiver<bool>,
        tasks: &mut JoinSet<anyhow::Result<()>>,
    ) -> anyhow::Result<()> {
        let incoming = accept_authenticated(
            tokio::net::TcpListener::from_std(peer)?,
            self.connector.trust.clone(),
        );
        if let Some(tls_credentials) = self.connector.trust.credentials.clone() {
            run_task(
                tasks,
                reload_periodically(Arc::new(move || tls_credentials.refresh()), stop.clone()),
            );
        }
        if let Some(tls_acceptor) = tls_acceptor {
            run_task(
                tasks,
                reload_periodically(Arc::new(move || tls_acceptor.refresh()), stop.clone()),
            );
        }
        let mut grpc_stop = stop.clone();
        tasks.spawn(async move {
            let closed = async move {
                let _ = grpc_stop.wait_for(|stop| *stop).await;
            };
            router
                .serve_with_incoming_shutdown(incoming, closed)
                .await
                .context("gRPC server failed")
        });
        Ok(())
    }
}
