//! The agent's main routine: starts its components in order, connects them and shuts them down.
//!
//! `Agent::run` has the whole sequence:
//!
//! * It starts the *lease*, the time-limited permission to be primary, and the fencing layers that stop the server from
//!   accepting writes once the lease expires. These include the guard, a separate process that kills the server, and
//!   the kernel lease, a packet filter that blocks its traffic.
//! * It opens the HTTP and gRPC ports, and waits until the node is a member of a Raft cluster.
//! * It starts the WAL archive, and the *driver*: the tasks that observe this node and act on it. `Node` is their
//!   shared state.
//! * It starts the background tasks. Among them is the *coordinator*, which makes cluster-wide decisions, such as a
//!   failover, while this node is the Raft leader.
//! * It waits for a stop request or a failure, and shuts down.

mod consensus;
mod exit;
mod fences;
mod health;
mod integrations;
mod major_upgrade;
mod services;
mod shared_watchdog;
mod sightings;
mod state_dir;

use crate::cluster_record::import_initial_state;
use crate::credentials::{reload_periodically, trust};
use crate::driver::coordinator::Coordinator;
use crate::driver::node::{FencingLayers, Node, NodeStartup};
use crate::driver::{
    Clock, announce, certificate, follow_state, health_monitor, node_loop, passwords, publisher, reporter,
    resume_wal_supply,
};
use crate::guard_command::kill_callback;
use crate::lease::Lease;
use crate::node_file::Source;
use crate::server_config::{credentials, member, server_config, server_names};
use crate::shutdown::{self, StopTargets, StopTrigger, consensus_failed, unexpected_exit_error};
use crate::{endpoints, notify, reload, volumes};
use agent_api::http::HttpServer;
use agent_api::{RequestState, listen, take_over};
use agent_archive::{self as archive, Archive, ArchiveConfig, ArchiveView};
use agent_config::{NodeConfig, Postgres};
use agent_consensus::{ConsensusHandle, ConsensusStartup};
use agent_core::cluster::ClusterState;
use agent_core::ids::Epoch;
use agent_core::sabotage::Rule;
use agent_fencing::kernel_lease::KernelLease;
use agent_fencing::{Fencer, ServerControl};
use agent_health::HealthSnapshot;
use agent_ports::connections::{Connector, accept_authenticated};
use agent_ports::{Consensus, SchemaServer, WalCommands, hardening};
use agent_postgres::Instance;
use agent_rollout::Rollouts;
use agent_upgrade::{NodeFile, Upgrades};
use anyhow::Context;
use fences::LeasedServer;
use services::Services;
use std::net::TcpListener;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tonic::transport::server::Router;
use trust::OptionalTlsAcceptor;

/// Runs the agent until shutdown.
///
/// PostgreSQL keeps running afterward. The next agent adopts it; until then, the guard kills it if its lease expires.
pub fn run(file: &NodeFile, source: &Source) -> anyhow::Result<()> {
    // Besides signals, the agent of a major upgrade's new cluster stops when its parent, the old cluster's agent,
    // exits.
    let stop_trigger = major_upgrade::stop_trigger(file);
    let config = &file.config;
    let incarnation = state_dir::prepare(&config.node.state_dir)?;
    volumes::use_state_dir(&file.path, &config.node.state_dir);
    let connector = Connector {
        trust: trust(&config.security)?,
        ..Connector::default()
    };
    // Bind the gRPC and HTTP ports. `take_over` allows for a previous agent that is still exiting and holds its port.
    let peer = take_over("peer.listen", config.peer.listen)?;
    let http = listen("http.listen", config.http.listen)?;
    // Exempt the agent from the OOM killer and lock its memory, because it must always be able to kill a primary whose
    // lease has expired.
    hardening::protect_process();
    hardening::release_large_allocations();
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(2)
        .max_blocking_threads(16)
        // Only the worker threads park, so only they get the higher priority. Blocking threads, which compress backups,
        // keep the normal one.
        .on_thread_park(hardening::raise_thread_priority)
        .enable_all()
        .build()
        .context("could not start the runtime (check the thread limit)")?;
    let agent = Agent {
        file,
        source,
        stop_trigger,
        config,
        incarnation,
        connector,
    };
    let outcome = runtime.block_on(agent.run(peer, http));
    // A task that is blocked on a child process must not delay the agent's exit.
    runtime.shutdown_timeout(Duration::from_secs(2));
    outcome
}

/// What is known before the asynchronous runtime starts, and is needed throughout the startup.
struct Agent<'a> {
    /// The node's configuration, with the path of its file.
    file: &'a NodeFile,
    source: &'a Source,
    /// What stops the agent, in addition to signals.
    stop_trigger: StopTrigger,
    config: &'a NodeConfig,
    /// The number of this start of the agent.
    incarnation: u64,
    /// Opens connections to other agents. Its `trust` has this node's TLS credentials.
    connector: Connector,
}

impl Agent<'_> {
    /// Starts all components on the bound gRPC (`peer`) and HTTP ports, and runs until the agent must exit.
    async fn run(&self, peer: TcpListener, http: TcpListener) -> anyhow::Result<()> {
        let clock = Clock::start();
        // `stop_targets` collects the components to stop on a host shutdown, each as soon as it exists.
        let stop_targets = StopTargets::default();
        let mut stop = shutdown::on_signal(
            stop_targets.clone(),
            self.stop_trigger,
            self.file,
            &self.source.text,
        )?;
        // Open the Raft state and start the lease. `server` is the local PostgreSQL server, if the node has one, and
        // `guards` are the fencing layers.
        let raft_startup = ConsensusStartup::open(self.consensus_config())?;
        let LeasedServer {
            server,
            lease,
            guards,
        } = self.start_lease(&stop_targets)?;
        // Serve HTTP and gRPC. The components behind the gRPC services are installed in `services` as they start.
        let tls_acceptor = self.config.http_tls.as_ref();
        let tls_acceptor = tls_acceptor
            .map(|[certificate, key]| OptionalTlsAcceptor::open(certificate, key).map(Arc::new))
            .transpose()
            .context("http.certificate")?;
        let (health, _http) = health::serve(self.config, http, clock, tls_acceptor.clone())?;
        let services = Services::new(&raft_startup);
        let request_state = Arc::new(
            RequestState::new(
                &self.config.node.state_dir,
                self.config.security.secret_file.clone(),
            )
            .with_credentials(self.connector.trust.credentials.clone()),
        );
        let mut tasks = JoinSet::new();
        let router = services.router(self.config, &raft_startup, &request_state)?;
        self.serve_peers(router, peer, tls_acceptor, &stop, &mut tasks)?;
        // Write the file from which `pgctl` learns the agents' addresses, and tell systemd that the agent has started.
        endpoints::publish(self.config);
        notify::ready(proto::STATUS_WAITING_FOR_CLUSTER);
        self.confirm_configuration(&stop_targets);
        // Wait until this node is a member of a cluster. The ports already answer meanwhile. The agent refuses to start
        // if it is a clone: a second agent that runs from a copy of a node's state directory.
        let join = async {
            raft_startup.reject_if_clone(self.incarnation).await?;
            let handle = raft_startup.join_or_bootstrap().await?;
            import_initial_state(&self.config.node.state_dir, self.source, &handle).await?;
            anyhow::Ok(handle)
        };
        let handle = tokio::select! {
            joined = join => joined?,
            never = notify::keep_alive_without_a_cluster() => match never {},
            _ = stop.wait_for(|stop| *stop) => return Ok(()),
        };
        let consensus: Arc<dyn Consensus> = Arc::new(handle.clone());
        tracing::info!(node = %consensus.node_id(), incarnation = self.incarnation, "node is a member of the cluster");
        tokio::spawn(endpoints::follow_members(
            self.config.peer.listen,
            consensus.clone(),
        ));
        if let Some((instance, _)) = &server {
            major_upgrade::watch_server(self.file, instance, &guards, &consensus);
        }
        // Start the archive and the driver.
        let archive =
            self.start_archive(server.as_ref().map(|(instance, _)| instance), &consensus, &lease)?;
        services.install_archive(archive.clone(), &consensus);
        let node = self.start_driver(
            clock,
            consensus,
            lease,
            server,
            guards,
            archive.clone(),
            health,
            &stop,
            &mut tasks,
        );
        // This is the only initialization, so `set` cannot fail.
        let _ = stop_targets.node.set(node.clone());
        // Tell other starting agents what this node has seen of them, so that they can detect clones.
        handle.share_sightings(sightings::source(&node));
        // Start the background tasks, with the coordinator last.
        let config = Arc::new(self.config.clone());
        services.install_configuration(config.clone(), node.consensus.clone());
        let job_reports = archive.as_ref().map(|archive| {
            let records = Arc::new(crate::cluster_record::RepositoryRecords(config));
            archive.start_background_tasks(&node.consensus, self.incarnation, &node.meters, records)
        });
        self.start_executors(&node, &services, &stop_targets, &stop, &mut tasks);
        self.start_integrations(&node, &stop, &mut tasks);
        if let Some(job_reports) = job_reports {
            // This is the only initialization, so `set` cannot fail.
            let _ = node.archive.set(job_reports);
        }
        self.start_monitors(&node, &stop)?;
        let coordinator = Coordinator::new(node.clone());
        services.install_driver(&node, &handle, &coordinator, &request_state);
        self.start_records(&node, &services);
        run_task(
            &mut tasks,
            request_state.track_revocations(node.consensus.clone(), stop.clone()),
        );
        run_task(&mut tasks, coordinator.run(stop.clone()));
        let result = self.wait_for_exit(&node, &handle, stop, &mut tasks).await;
        exit::shut_down(&node, &handle, &result, &mut tasks).await;
        result
    }

    /// Records that the agent has started with its configuration, and answers the reload that has restarted it.
    fn confirm_configuration(&self, stop_targets: &StopTargets) {
        if self.file.predecessor.is_none() {
            self.source.record_as_valid();
        }
        let rejection = self.source.rejection.as_ref().map(|it| it.why.clone());
        let state_dir = self.config.node.state_dir.clone();
        tokio::spawn(reload::answer_after_start(
            state_dir,
            rejection,
            stop_targets.clone(),
        ));
    }

    /// Starts the tasks that follow the cluster: into the log, and out of pgctl.
    fn start_records(&self, node: &Arc<Node>, services: &Services) {
        tokio::spawn(crate::driver::journal::run(
            node.clone(),
            self.config.node.state_dir.clone(),
        ));
        let departure = crate::departure::DepartureService::new(node.clone(), self.file);
        services.install_departure(departure.clone());
        tokio::spawn(departure.follow());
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

    /// Waits for a stop request, or for a failure that ends the agent: Raft fails, a clone displaces this agent, or one
    /// of `tasks` ends prematurely.
    async fn wait_for_exit(
        &self,
        node: &Arc<Node>,
        handle: &ConsensusHandle,
        mut stop: watch::Receiver<bool>,
        tasks: &mut JoinSet<anyhow::Result<()>>,
    ) -> anyhow::Result<()> {
        let stopping = stop.clone();
        let result = tokio::select! {
            _ = stop.wait_for(|stop| *stop) => Ok(()),
            failed = consensus_failed(node) => Err(failed),
            displaced = handle.displaced(self.incarnation) => Err(displaced.into()),
            recovered = handle.recovered() => Err(recovered.into()),
            Some(result) = tasks.join_next() => match result {
                Ok(Ok(())) if *stopping.borrow() => Ok(()),
                Ok(Ok(())) => Err(unexpected_exit_error(node).await),
                Ok(Err(error)) => Err(error),
                Err(error) => Err(error.into()),
            },
        };
        // If the cluster requires a newer agent, report that instead of the result.
        match handle.too_old() {
            Some(too_old) => {
                Err(anyhow::Error::new(too_old).context("this agent is too old for its cluster"))
            }
            None => result,
        }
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

    /// Creates the handle on the local PostgreSQL server, and starts the thread that kills it when it must be fenced.
    fn open_server(
        &self,
        postgres: &Postgres,
        kernel: Option<KernelLease>,
    ) -> anyhow::Result<(Instance, Fencer)> {
        let config = server_config(self.config, postgres, self.wal_commands(postgres)?);
        let instance = Instance::open(config, credentials(&ClusterState::default()))?;
        // In the new cluster of a major upgrade, tell the instance about the old cluster's server.
        if let Some(old) = self
            .file
            .predecessor
            .as_ref()
            .and_then(|predecessor| predecessor.old_server.clone())
        {
            instance.set_old_server(old);
        }
        if let Some(secret) = &self.connector.trust.credentials {
            instance
                .certificate_files()
                .set_certificate(secret.server_certificate(&server_names(self.config, postgres))?)?;
        }
        let (killer, kill) = (instance.killer(), kill_callback(instance.killer(), Rule::Fence));
        let fencer = Fencer::start(ServerControl {
            kill: Box::new(move |within| {
                kernel.iter().for_each(KernelLease::reset_connections);
                kill(within)
            }),
            is_only_finishing: Box::new(move || killer.is_only_finishing()),
        })
        .context("could not start the fencing thread (check the thread limit)")?;
        Ok((instance, fencer))
    }

    /// Returns the archive and restore commands through which PostgreSQL reaches the agent's archive. `None` without a
    /// repository.
    fn wal_commands(&self, postgres: &Postgres) -> anyhow::Result<Option<WalCommands>> {
        if self.config.repositories.is_empty() {
            return Ok(None);
        }
        let socket = archive::socket_path(&postgres.socket_dir, postgres.listen.port());
        archive::wal_commands(&socket)
            .map(Some)
            .map_err(anyhow::Error::msg)
    }

    /// Starts the archive, or returns `None` if the node has no server or no repository.
    fn start_archive(
        &self,
        instance: Option<&Instance>,
        consensus: &Arc<dyn Consensus>,
        lease: &Lease,
    ) -> anyhow::Result<Option<Arc<Archive>>> {
        let (Some(instance), Some(postgres)) = (instance, &self.config.postgres) else {
            return Ok(None);
        };
        if self.config.repositories.is_empty() {
            return Ok(None);
        }
        let config = ArchiveConfig {
            cluster: self.config.cluster.name.clone(),
            node: self.config.node.name.clone(),
            data_dir: postgres.data_dir.clone(),
            tablespace_map: postgres.tablespace_map.clone(),
            state_dir: self.config.node.state_dir.clone(),
            socket: archive::socket_path(&postgres.socket_dir, postgres.listen.port()),
            owner: instance.server_account(),
            repositories: self.config.repositories.clone(),
            connector: self.connector.clone(),
            workers: self.config.backup_workers,
        };
        let (consensus, lease) = (Arc::clone(consensus), lease.clone());
        let read_archive_view = move || {
            // Read the pledge (the earliest epoch that this node still supports) first, so that the cluster state is at
            // least as new.
            let pledge = lease.status().pledge;
            ArchiveView::from_state(&consensus.state(), consensus.node_id(), pledge)
        };
        Archive::start(config, Arc::new(instance.clone()), read_archive_view)
            .map(Some)
            .context("could not start the archive threads (check the thread limit)")
    }

    #[expect(
        clippy::too_many_arguments,
        reason = "the driver connects all of the agent's components"
    )]
    /// Creates the `Node`, and starts the tasks that report its state and act on its server. `restores` is the archive
    /// from which backups are restored.
    fn start_driver(
        &self,
        clock: Clock,
        consensus: Arc<dyn Consensus>,
        lease: Lease,
        server: Option<(Instance, Fencer)>,
        guards: FencingLayers,
        restores: Option<Arc<Archive>>,
        health: watch::Sender<Arc<HealthSnapshot>>,
        stop: &watch::Receiver<bool>,
        tasks: &mut JoinSet<anyhow::Result<()>>,
    ) -> Arc<Node> {
        let instance = server.as_ref().map(|(instance, _)| instance.clone());
        let node = Node::new(
            NodeStartup {
                clock,
                incarnation: self.incarnation,
                connector: self.connector.clone(),
            },
            consensus,
            lease,
            server,
            guards,
            &self.config.node.state_dir,
        );
        if self
            .config
            .postgres
            .as_ref()
            .is_some_and(|postgres| postgres.adopt_running)
        {
            node.adopt_running_server();
        }
        // This must precede the first decision, which would otherwise assume that there is no repository.
        if let Some(restores) = restores {
            resume_wal_supply(&node, restores.as_ref());
            let _ = node.restores.set(restores);
        }
        let name = self.config.node.name.clone();
        run_task(tasks, follow_state(node.clone(), stop.clone()));
        run_task(tasks, reporter::run(node.clone(), stop.clone()));
        run_task(tasks, crate::driver::observer::run(node.clone(), stop.clone()));
        run_task(tasks, publisher::run(node.clone(), name, health, stop.clone()));
        run_task(tasks, notify::keep_alive(node.clone(), stop.clone()));
        run_task(tasks, announce(node.clone(), member(self.config), stop.clone()));
        if let (Some(postgres), Some(secret)) = (&self.config.postgres, &self.connector.trust.credentials) {
            let names = server_names(self.config, postgres);
            run_task(
                tasks,
                certificate::renew_on_change(node.clone(), Arc::clone(secret), names, stop.clone()),
            );
        }
        // On a data node, start the node loop, which acts on the server, and keep the server's passwords current.
        if let Some(instance) = instance {
            let (node, mut stop) = (node.clone(), stop.clone());
            run_task(tasks, async move {
                // A node that rejoins after losing its state directory replays the log from the start. It must not act
                // on the states from before its new ID was assigned, so wait until the next free ID is above its own.
                let mut states = node.consensus.watch();
                let state = tokio::select! {
                    state = states.wait_for(|state| state.next_node > node.id().0) => state.ok().map(|s| s.clone()),
                    _ = stop.wait_for(|stop| *stop) => None,
                };
                if let Some(state) = state {
                    let initial_credentials = credentials(&state);
                    instance.set_credentials(initial_credentials.clone());
                    let password_updates =
                        passwords::apply_changes(node.clone(), initial_credentials, stop.clone());
                    tokio::join!(node_loop::run(node, stop), password_updates);
                }
            });
        }
        node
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

/// Spawns a task that cannot fail. If it ends before a stop request, the agent exits.
fn run_task(tasks: &mut JoinSet<anyhow::Result<()>>, task: impl Future<Output = ()> + Send + 'static) {
    tasks.spawn(async move {
        task.await;
        Ok(())
    });
}
