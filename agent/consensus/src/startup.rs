//! Starts the consensus layer: opens the store, serves peers, obtains an identity, and starts Raft.
//!
//! The caller uses the methods of `ConsensusStartup` in this order: `open`, `rpc`, `reject_if_clone` and
//! `join_or_bootstrap`. An identity consists of the IDs of the cluster and of this node. The founder is the node that
//! bootstraps a new cluster, and assigns the other initial members their identities.

use super::bootstrap;
use super::clone_check::{self, CloneError};
use super::config::{RaftTiming, StartConfig};
use super::context::RpcContext;
use super::handle::ConsensusHandle;
use super::identity::{self, Identity, IdentityStore};
use super::join;
use super::membership;
use super::network::Network;
use super::node::Node;
use super::own_membership;
use super::raft_timing::{self, Launcher, TimingUpdater};
use super::recovery;
use super::rpc::RaftRpc;
use super::start_error::StartError;
use super::state_machine::{StateMachine, StateView};
use super::store::{Directory, LogStore, OpenError, SNAPSHOT_FILE, StateDir};
use super::supervisor::{self, RaftHealth};
use super::types::RaftNode;
use super::version_check;
use super::wire::WireError;
use agent_core::cluster::Membership;
use std::collections::BTreeMap;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tokio::sync::{Mutex, watch};

/// The consensus layer before Raft runs. It can answer other agents immediately, while it waits for this node to belong
/// to a cluster.
pub struct ConsensusStartup {
    context: Arc<RpcContext>,
    store: LogStore,
    machine: StateMachine,
    view: StateView,
}

/// How often unchanged reasons for waiting are logged again.
const LOG_INTERVAL: Duration = Duration::from_secs(5);
/// Nodes normally start some seconds apart. A longer wait is logged as a warning.
const WARN_AFTER: Duration = Duration::from_secs(60);

impl ConsensusStartup {
    /// Opens the state directory. Starts only the thread that writes to it.
    ///
    /// # Errors
    /// Fails if another agent uses the directory, or its content is damaged, incomplete, too new for this agent, or
    /// belongs to another node. Each error includes a hint.
    pub fn open(config: StartConfig) -> Result<ConsensusStartup, OpenError> {
        let directory = StateDir::open(&config.state_dir)?;
        ConsensusStartup::open_in(config, Box::new(directory))
    }

    /// Like [`ConsensusStartup::open`], with the log and snapshot in `directory`, which a test can make slow or faulty.
    pub fn open_in(
        config: StartConfig,
        directory: Box<dyn Directory>,
    ) -> Result<ConsensusStartup, OpenError> {
        let state_dir = config.state_dir.clone();
        // If this agent is too old for the data, the error names the version that last used the directory.
        let startup = ConsensusStartup::load(config, directory).map_err(|error| match error {
            OpenError::TooOld { path, what } => OpenError::TooOld {
                path,
                what: what.understood_by(&version_check::last_version(&state_dir)),
            },
            other => other,
        })?;
        // The version serves only that message, so a full volume must not prevent the start.
        if let Err(error) = version_check::record_version(&state_dir) {
            tracing::warn!(%error, "could not record the agent version in the state directory");
        }
        Ok(startup)
    }

    /// Reads the identity, the log and the snapshot, checks that they fit together, and starts the writer thread.
    fn load(config: StartConfig, mut directory: Box<dyn Directory>) -> Result<ConsensusStartup, OpenError> {
        recovery::complete(&config.state_dir, &config.member.name, directory.as_mut())?;
        let identity_store = IdentityStore::open(&config.state_dir, &config.member.name)?;
        let identity = identity_store.get();
        // Create a missing log only if the node has no identity. The log is created before a node can get an identity,
        // so with an identity, a missing log was lost.
        let (store, writer_thread, snapshot) = LogStore::open(directory, identity.is_none())?;
        let is_store_empty = snapshot.is_none() && store.content().is_fresh();
        identity::check_against_log(&config.state_dir, identity.as_deref(), is_store_empty)?;
        let (machine, view) = StateMachine::new(snapshot, store.jobs()).map_err(|error| {
            let path = config.state_dir.join(SNAPSHOT_FILE).display().to_string();
            match error {
                WireError::TooOld(what) => OpenError::TooOld { path, what },
                WireError::Missing(_) | WireError::Unreadable { .. } => OpenError::Damaged {
                    path,
                    offset: 0,
                    why: error.to_string(),
                },
            }
        })?;
        writer_thread.spawn().map_err(|source| OpenError::Io {
            what: "could not start the writer thread for",
            path: config.state_dir.display().to_string(),
            source,
        })?;
        Ok(ConsensusStartup {
            context: Arc::new(RpcContext::new(config, identity_store)),
            store,
            machine,
            view,
        })
    }

    /// Returns the handler for peer requests. It must be served, or [`ConsensusStartup::join_or_bootstrap`] cannot
    /// complete.
    #[must_use]
    pub fn rpc(&self) -> RaftRpc {
        RaftRpc::new(Arc::clone(&self.context))
    }

    /// Returns the reasons why this node does not belong to a cluster yet. The list is empty if it is not waiting.
    #[must_use]
    pub fn waiting_for(&self) -> watch::Receiver<Vec<String>> {
        self.context.watch_wait_reasons()
    }

    /// Waits until no other agent can be using this node's identity. Call it while `ConsensusStartup::rpc` is served,
    /// and before `ConsensusStartup::join_or_bootstrap`. `incarnation` is the sequence number of this start of the
    /// agent.
    ///
    /// # Errors
    /// Fails if the state directory is a copy, or if its location record cannot be read or written.
    pub async fn reject_if_clone(&self, incarnation: u64) -> Result<(), CloneError> {
        // Dropping the set aborts the task.
        let mut reporter = tokio::task::JoinSet::new();
        reporter.spawn(log_wait_reasons(self.context.watch_wait_reasons()));
        let log = self.store.content();
        let state = raft_timing::stored_state(&self.view, &log).unwrap_or_default();
        let last_index = log.last().map_or(0, |id| id.index).max(self.view.applied_index());
        clone_check::verify(&self.context, &state, last_index, incarnation).await
    }

    /// Waits until this node belongs to a cluster, bootstrapping one if necessary, and starts Raft. The future may be
    /// dropped while it waits.
    ///
    /// # Errors
    /// Fails if the identity cannot be written or Raft does not start.
    pub async fn join_or_bootstrap(self) -> Result<ConsensusHandle, StartError> {
        // Dropping the set aborts the task.
        let mut reporter = tokio::task::JoinSet::new();
        reporter.spawn(log_wait_reasons(self.context.watch_wait_reasons()));

        let identity = join::obtain_identity(&self.context).await?;
        let timing = self.initial_timing();
        // The initial membership is the very first write, so an empty log means that the bootstrap is unfinished.
        let must_bootstrap =
            identity.founder && self.store.content().is_fresh() && self.view.applied_index() == 0;
        if must_bootstrap {
            // This assigns the other initial members their identities.
            bootstrap::adopt_others(&self.context, &identity).await;
        }
        self.context.set_wait_reasons(Vec::new());

        let (context, store_jobs) = (Arc::clone(&self.context), self.store.jobs());
        let (node, timing) = self.start_node(&identity, timing).await?;
        if must_bootstrap {
            initialize(&node, &identity).await?;
        }
        // Start the background tasks.
        let (health, watch) = watch::channel(RaftHealth::Running);
        tokio::spawn(membership::reconcile_loop(Arc::clone(&node)));
        tokio::spawn(own_membership::watch_own_membership(
            Arc::clone(&node),
            Arc::clone(&context),
        ));
        tokio::spawn(supervisor::supervise(Arc::clone(&node), timing, health));
        Ok(ConsensusHandle::new(context, node, store_jobs, watch))
    }

    /// Returns Raft's timeouts. Unless `config.timing` fixes them, they follow the timing of the PostgreSQL primary's
    /// lease. That comes from the stored state, or else from the configured initial settings.
    fn initial_timing(&self) -> RaftTiming {
        let config = &self.context.config;
        let stored_state = raft_timing::stored_state(&self.view, &self.store.content());
        let lease_timing = stored_state.map_or(config.settings.timing, |state| state.settings.timing);
        config.timing.unwrap_or(RaftTiming::for_lease(&lease_timing))
    }

    /// Starts Raft, assembles the node around it, and publishes that to the request handlers.
    async fn start_node(
        self,
        identity: &Arc<Identity>,
        timing: RaftTiming,
    ) -> Result<(Arc<Node>, TimingUpdater), StartError> {
        let disk = self.store.health();
        let channels = self.context.channels.clone();
        let network = Network::new(
            identity.cluster_id.clone(),
            identity.node_id.0,
            channels.clone(),
            self.view.clone(),
        );
        let launcher = Launcher {
            id: identity.node_id,
            cluster_name: self.context.config.cluster_name.clone(),
            network,
            store: self.store,
            is_fixed: self.context.config.timing.is_some(),
        };
        let (instance, timing) = launcher.start(timing, self.machine).await?;
        let node = Arc::new(Node {
            identity: Arc::clone(identity),
            cluster_name: self.context.config.cluster_name.clone(),
            settings: self.context.config.settings.clone(),
            // These three options apply only if this node bootstraps the cluster: whether it initially rejects clients,
            // whether it waits for an existing data directory, and which other cluster it replicates from.
            refuses_clients: self.context.config.refuses_clients,
            awaits_data: self.context.config.awaits_data,
            follows: self.context.config.follows.clone(),
            instance: instance.into(),
            view: self.view,
            channels,
            disk,
            membership: Mutex::new(()),
            own_membership: watch::channel(Membership::Unchecked).0,
            // Set later if the leader sends data that this agent is too old to understand.
            too_old: OnceLock::new(),
            shutting_down: AtomicBool::new(false),
            last_append: watch::Sender::new(None),
            rejected_leader: watch::Sender::new(None),
            // Set later to the source of this agent's observations of the other members.
            sightings: OnceLock::new(),
        });
        Ok((self.context.set_node(node), timing))
    }
}

/// Creates the Raft group from the initial members. Only the node that bootstraps the cluster (the founder) calls it.
async fn initialize(node: &Node, identity: &Identity) -> Result<(), StartError> {
    let initial_members: BTreeMap<u64, RaftNode> = identity
        .founding_members
        .iter()
        .map(|(node_id, member)| (node_id.0, RaftNode::from(member)))
        .collect();
    // Another initial member may have started an election meanwhile, which has initialized this node.
    if node
        .raft()
        .is_initialized()
        .await
        .map_err(|fatal| StartError::Raft(fatal.into()))?
    {
        return Ok(());
    }
    node.raft()
        .initialize(initial_members)
        .await
        .map_err(|error| StartError::Raft(error.into()))
}

/// Logs the reasons for waiting when they change, and periodically.
async fn log_wait_reasons(mut waiting_for: watch::Receiver<Vec<String>>) {
    let started = tokio::time::Instant::now();
    loop {
        // Log after either a change or the timeout.
        if let Ok(Err(_)) = tokio::time::timeout(LOG_INTERVAL, waiting_for.changed()).await {
            return;
        }
        for reason in waiting_for.borrow_and_update().iter() {
            if started.elapsed() < WARN_AFTER {
                tracing::info!("waiting: {reason}");
            } else {
                tracing::warn!("waiting: {reason}");
            }
        }
    }
}
