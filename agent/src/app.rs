//! The agent's main routine: starts its components in order, waits, and shuts them down.
//!
//! `Agent::run` has the whole sequence, and each step has its own module:
//!
//! 1. `fences` starts the *lease*, the time-limited permission to be primary, and the mechanisms that stop the server
//!    from accepting writes once the lease expires.
//! 2. `ports` serves HTTP and gRPC. The agent then waits until the node is a member of a Raft cluster.
//! 3. `server` starts the WAL archive.
//! 4. `driver_tasks` starts the *driver*: the tasks that observe this node and act on it. They share a `Node`.
//! 5. `background` starts the remaining tasks. The last is the *coordinator*, which makes cluster-wide decisions, such
//!    as a failover, while this node is the Raft leader.
//! 6. `exit` shuts down after a stop request or a failure.

mod background;
mod consensus;
mod driver_tasks;
mod exit;
mod fences;
mod health;
mod integrations;
mod major_upgrade;
mod ports;
mod server;
mod services;
mod shared_watchdog;
mod sightings;
mod state_dir;

use crate::cluster_record::import_initial_state;
use crate::credentials::trust;
use crate::driver::Clock;
use crate::driver::node::Node;
use crate::node_file::Source;
use crate::shutdown::{self, StopTargets, StopTrigger, consensus_failed, unexpected_exit_error};
use crate::{endpoints, notify, reload, volumes};
use agent_api::{listen, take_over};
use agent_config::NodeConfig;
use agent_consensus::{ConsensusHandle, ConsensusStartup};
use agent_ports::connections::Connector;
use agent_ports::{Consensus, hardening};
use agent_upgrade::NodeFile;
use anyhow::Context;
use ports::Ports;
use std::net::TcpListener;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio::task::JoinSet;

/// Runs the agent until shutdown.
///
/// PostgreSQL keeps running afterward. The next agent adopts it. Until then, a separate process (the guard) kills
/// it if its lease expires.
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
    /// The text that `file` was loaded from.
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
        // This collects the components to stop on a host shutdown, each as soon as it exists.
        let stop_targets = StopTargets::default();
        let mut stop = shutdown::on_signal(
            stop_targets.clone(),
            self.stop_trigger,
            self.file,
            &self.source.text,
        )?;
        let raft_startup = ConsensusStartup::open(self.consensus_config())?;
        let leased = self.start_lease(&stop_targets)?;
        let Ports {
            http_server: _http_server,
            health,
            services,
            request_state,
            mut tasks,
        } = self.serve_ports(peer, http, clock, &raft_startup, &stop)?;
        self.report_started(&stop_targets);

        let handle = tokio::select! {
            joined = self.join_cluster(raft_startup) => joined?,
            never = notify::keep_alive_without_a_cluster() => match never {},
            _ = stop.wait_for(|stop| *stop) => return Ok(()),
        };
        let consensus: Arc<dyn Consensus> = Arc::new(handle.clone());
        tracing::info!(node = %consensus.node_id(), incarnation = self.incarnation, "node is a member of the cluster");
        tokio::spawn(endpoints::follow_members(
            self.config.peer.listen,
            consensus.clone(),
        ));

        let instance = leased.server.as_ref().map(|(instance, _fencer)| instance);
        if let Some(instance) = instance {
            major_upgrade::watch_server(self.file, instance, &leased.guards, &consensus);
        }
        let archive = self.start_archive(instance, &consensus, &leased.lease)?;
        services.install_archive(archive.clone(), &consensus);

        let node = self.create_node(clock, consensus, leased, archive.clone());
        self.start_driver(&node, health, &stop, &mut tasks);
        // This is the only initialization, so `set` cannot fail.
        let _ = stop_targets.node.set(node.clone());
        // Tell other starting agents what this node has seen of them, so that they can detect clones.
        handle.share_sightings(sightings::source(&node));
        self.start_background_tasks(
            &node,
            archive.as_ref(),
            &services,
            &stop_targets,
            &stop,
            &mut tasks,
        )?;
        self.start_coordination(&node, &handle, &services, request_state, &stop, &mut tasks);

        let result = self.wait_for_exit(&node, &handle, stop, &mut tasks).await;
        exit::shut_down(&node, &handle, &result, &mut tasks).await;
        result
    }

    /// Waits until this node is a member of a cluster. The ports already answer meanwhile. Fails if this agent is a
    /// *clone*: a second agent that runs from a copy of a node's state directory.
    async fn join_cluster(&self, raft_startup: ConsensusStartup) -> anyhow::Result<ConsensusHandle> {
        raft_startup.reject_if_clone(self.incarnation).await?;
        let handle = raft_startup.join_or_bootstrap().await?;
        import_initial_state(&self.config.node.state_dir, self.source, &handle).await?;
        Ok(handle)
    }

    /// Reports that the agent has started: to `pgctl`, which learns the agents' addresses from a file, to systemd, and
    /// to the reload that has restarted the agent, if any. Also records the configuration as valid.
    fn report_started(&self, stop_targets: &StopTargets) {
        endpoints::publish(self.config);
        notify::ready(proto::STATUS_WAITING_FOR_CLUSTER);
        // Only the new cluster's agent in a major upgrade has a predecessor.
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
}

/// Spawns a task that cannot fail. If it ends before a stop request, the agent exits.
fn run_task(tasks: &mut JoinSet<anyhow::Result<()>>, task: impl Future<Output = ()> + Send + 'static) {
    tasks.spawn(async move {
        task.await;
        Ok(())
    });
}
