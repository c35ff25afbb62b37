//! The state of the local node that the driver's tasks share. The driver is the part of the agent that observes the
//! node and executes decisions on it.
//!
//! At most one node may be primary in each epoch, a numbered period. A Raft log entry, the grant, starts the epoch and
//! names that node. The node accepts writes while it holds the lease, a time-limited permission, and its write gate is
//! open for that epoch. To fence a server is to stop it from accepting writes, and a fence receipt confirms that it has
//! stopped. Before the next grant, nodes pledge durably never to support an earlier epoch again. See `docs/safety.md`.

use super::data_state::DataStateFile;
use super::report_codec::ReportCodec;
use super::restore_marker::RestoreMarkerFile;
use super::rounds::Rounds;
use super::single_flight::SingleFlight;
use super::state::DriverState;
use super::{Clock, Reports};
use crate::integrations::HookEvent;
use crate::integrations::{Hooks, Poolers};
use crate::lease::Lease;
use crate::readiness::Results;
use agent_core::cluster::Release;
use agent_core::ids::{Epoch, NodeId};
use agent_core::probe_results::ProbeResults;
use agent_core::reason::Reason;
use agent_core::shared::Shared;
use agent_core::time::MonoTime;
use agent_core::view::{ArchiveReport, FenceReceipt, NodeReport, PgObservation};
use agent_decide::node::{Conf, DataState, Effect, Outcome};
use agent_fencing::Fencer;
use agent_fencing::kernel_lease::KernelLeaseSetup;
use agent_fencing::stonith::Stonith;
use agent_fencing::watchdog::Watchdog;
use agent_ports::connections::Connector;
use agent_ports::{Consensus, Restores};
use agent_postgres::{Instance, PgError, Recovery, ServerConf};
use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::Duration;
use tokio::sync::{Notify, watch};

/// The local node: its Raft handle, its lease and its PostgreSQL server.
pub struct Node {
    pub clock: Clock,
    /// The number of this start of the agent.
    pub incarnation: u64,
    /// Opens connections to other agents.
    pub connector: Connector,
    pub consensus: Arc<dyn Consensus>,
    pub lease: Lease,
    /// The latest status report of each node.
    pub reports: Reports,
    /// Omits from those reports what their recipient already has.
    pub(super) report_codec: ReportCodec,
    /// Detects a primary that runs without its agent.
    pub(super) standalone: super::standalone_primary::StandaloneWatch,
    /// The progress of the procedures that this node is executing.
    pub meters: agent_runner::Meters,
    /// `None` on a witness, which is a node without PostgreSQL.
    pub server: Option<ManagedServer>,
    /// The packet filter that blocks clients when the lease expires.
    pub kernel_lease: KernelLeaseSetup,
    /// The machine's watchdog, if one is configured.
    pub watchdog: Option<Watchdog>,
    /// The devices with which this node can power off other nodes.
    pub stonith: Stonith,
    /// The archive's status, if the node has an archive.
    pub archive: OnceLock<watch::Receiver<ArchiveReport>>,
    /// Access to backups, if the node has a repository.
    pub restores: OnceLock<Arc<dyn Restores>>,
    /// The operator's hooks.
    pub hooks: OnceLock<Hooks>,
    /// The PgBouncer instances in front of the cluster.
    pub poolers: OnceLock<Arc<Poolers>>,
    /// The latest results of the checks of whether this node could take over as the primary.
    pub readiness: Results,
    /// The latest observation of the server, and when it began.
    pub observed: watch::Sender<Option<(MonoTime, Arc<PgObservation>)>>,
    /// When the node loop last started an iteration.
    pub heartbeat: watch::Sender<MonoTime>,
    /// Paces the periodic tasks.
    pub(super) rounds: Rounds,
    /// Notified when this node's report has changed and should be sent immediately.
    pub report_now: Notify,
    /// Notified when the node starts or stops accepting writes.
    pub gate_changed: Notify,
    /// Notified when the node loop should run again immediately.
    pub wake_loop: Notify,
    /// Whether the replicated member list has this node's configured entry.
    pub is_announced: watch::Sender<bool>,
    /// Never held during disk I/O, because the node loop locks it in every iteration.
    pub(super) driver_state: Mutex<DriverState>,
    /// The file that records the condition of the data directory. Locked while it is being written.
    data_state_file: tokio::sync::Mutex<DataStateFile>,
    /// The file that records an in-place restore. It is written without holding `driver_state`.
    pub(super) marker_file: RestoreMarkerFile,
}

/// Values that are specific to this start of the agent.
pub struct NodeStartup {
    pub clock: Clock,
    /// The number of this start of the agent.
    pub incarnation: u64,
    /// Opens connections to other agents.
    pub connector: Connector,
}

/// The fencing layers that do not depend on the fenced node's agent.
#[derive(Default)]
pub struct FencingLayers {
    pub kernel_lease: KernelLeaseSetup,
    pub watchdog: Option<Watchdog>,
    pub stonith: Stonith,
}

/// The local server and its fencer.
pub struct ManagedServer {
    pub instance: Instance,
    /// The thread that kills the server when it must be fenced.
    pub fencer: Fencer,
    /// The latest results of the health probes.
    pub probe_results: watch::Sender<ProbeResults>,
    /// Held during each operation on the server. It protects the record of the applied configuration.
    pub(crate) operation_lock: tokio::sync::Mutex<AppliedConf>,
    /// Lets concurrent requests for the same pledge share one disconnection of the standby from its upstream, and its
    /// result.
    pub(super) pledging: SingleFlight<Epoch, Release>,
    /// The latest request to fetch missing WAL from another node before a failover.
    pub(super) catch_up: super::supervision::catch_up::Requested,
    /// Held while the agent archives or removes WAL for the server.
    pub(super) wal_backlog: tokio::sync::Mutex<()>,
}

/// The configuration that was last applied to the server, or `None` if it is unknown.
#[derive(Default)]
pub(crate) struct AppliedConf {
    pub conf: Option<Conf>,
}

impl Node {
    /// Creates the node and loads the persisted state of its data directory.
    pub fn new(
        start: NodeStartup,
        consensus: Arc<dyn Consensus>,
        lease: Lease,
        server: Option<(Instance, Fencer)>,
        layers: FencingLayers,
        state_dir: &Path,
    ) -> Arc<Node> {
        let NodeStartup {
            clock,
            incarnation,
            connector,
        } = start;
        let data_state_file = DataStateFile::new(state_dir);
        let stored = data_state_file.load();
        let marker_file = RestoreMarkerFile::new(state_dir);
        let marker = marker_file.load().inspect_err(|error| {
            // If restored data were started normally, it could be mistaken for the cluster's data.
            tracing::error!(
                error = error.to_string(),
                "could not read the restore state of the data directory; the server will not be started"
            );
        });
        let stored = DataState {
            broken: stored.broken || marker.is_err(),
            ..stored
        };
        let driver_state = DriverState::new(incarnation, stored, marker.unwrap_or_default());
        Arc::new(Node {
            clock,
            incarnation,
            connector,
            consensus,
            lease,
            reports: Reports::new(clock),
            report_codec: ReportCodec::default(),
            standalone: Default::default(),
            meters: Default::default(),
            readiness: Results::new(clock, server.is_some()),
            server: server.map(|(instance, fencer)| ManagedServer {
                instance,
                fencer,
                probe_results: watch::channel(ProbeResults::default()).0,
                operation_lock: Default::default(),
                pledging: Default::default(),
                catch_up: Default::default(),
                wal_backlog: Default::default(),
            }),
            kernel_lease: layers.kernel_lease,
            watchdog: layers.watchdog,
            stonith: layers.stonith,
            archive: OnceLock::new(),
            restores: OnceLock::new(),
            hooks: OnceLock::new(),
            poolers: OnceLock::new(),
            observed: watch::channel(None).0,
            heartbeat: watch::channel(clock.now()).0,
            rounds: Rounds::default(),
            report_now: Notify::new(),
            gate_changed: Notify::new(),
            wake_loop: Notify::new(),
            is_announced: watch::Sender::new(false),
            data_state_file: tokio::sync::Mutex::new(data_state_file),
            marker_file,
            driver_state: Mutex::new(driver_state),
        })
    }

    /// Allows a server that is running at bootstrap to be adopted without a restart.
    pub fn adopt_running_server(&self) {
        self.record(Outcome::AdoptionAllowed);
    }

    #[must_use]
    pub fn id(&self) -> NodeId {
        self.consensus.node_id()
    }

    pub(super) fn lock_state(&self) -> MutexGuard<'_, DriverState> {
        self.driver_state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Leaves `outcome` for later decisions.
    pub(super) fn record(&self, outcome: Outcome) {
        self.lock_state().memory.record(outcome, self.clock.now());
    }

    /// Runs the hooks for `event`. Waits only for those with `wait = true`.
    pub(super) async fn run_hooks(&self, event: HookEvent) {
        let state = self.consensus.state();
        // Promotion and demotion hooks route clients to this node, so skip them while the cluster rejects clients,
        // which is when `clients.refused` holds a reason.
        let concerns_clients = !matches!(event, HookEvent::BeforeRestart | HookEvent::Restart);
        if let Some(hooks) = self
            .hooks
            .get()
            .filter(|_| !concerns_clients || state.clients.refused.is_none())
        {
            hooks.notify(event, state.epoch).await;
        }
    }

    /// Returns whether this node has pledged that its server receives no WAL until the next grant. That is the case
    /// while its `pledge`, the earliest epoch that it still supports, has not begun. A standby cluster grants no epoch,
    /// so its nodes are exempt.
    pub(super) fn must_stay_disconnected(&self) -> bool {
        let state = self.consensus.state();
        self.lease.status().pledge > state.epoch && !state.is_standby_cluster()
    }

    /// Returns whether this node currently accepts clients as the primary.
    #[must_use]
    pub fn accepts_clients(&self) -> bool {
        self.writable().is_some() && self.consensus.state().clients.refused.is_none()
    }

    /// Returns the epoch in which the local server currently accepts writes.
    #[must_use]
    pub fn writable(&self) -> Option<Epoch> {
        let epoch = self.consensus.state().epoch;
        let lease = self.lease.status();
        (self.gate_open(epoch) && lease.epoch == epoch && lease.valid()).then_some(epoch)
    }

    /// Returns whether the server, if it runs, has the settings that this agent has loaded.
    pub(crate) fn has_applied_settings(&self) -> bool {
        self.server.is_none() || self.lock_state().applied.progress.settings_version.is_some()
    }

    /// Returns whether this agent has caught up with a Raft leader and the other nodes, and serves if it is the
    /// primary.
    pub(crate) fn has_resumed(&self) -> bool {
        let (state, view) = (self.consensus.state(), self.reports.view());
        let leader = self.consensus.raft_leader().and_then(|id| view.reports.get(&id));
        let is_current = leader.is_some_and(|(_, report)| report.applied <= self.consensus.applied_index());
        is_current
            && self.consensus.is_in_contact()
            && (state.holder != Some(self.id()) || self.writable().is_some())
    }

    /// Returns whether the write gate is open for `epoch`.
    #[must_use]
    pub fn gate_open(&self, epoch: Epoch) -> bool {
        self.lock_state().memory.client_gate_epoch == Some(epoch)
    }

    /// Opens the write gate for an epoch, or closes it with `None`.
    pub(super) fn set_write_gate(&self, open: Option<Epoch>) {
        self.record(Outcome::ClientGate(open));
        self.gate_changed.notify_one();
    }

    /// Raises the alert for `effect`, a side task such as applying changed passwords, or clears it if
    /// `error` is `None`. Only the first error of a series is logged.
    pub fn report_effect(&self, effect: Effect, error: Option<String>) {
        let previous_error = self.lock_state().memory.failing_effects.get(&effect).cloned();
        self.record(Outcome::SideTask(effect, error.clone()));
        if let (None, Some(error)) = (&previous_error, &error) {
            tracing::warn!("{error}");
        }
        if previous_error != error {
            self.wake_loop.notify_one();
        }
    }

    /// Returns the reasons for this node's last decision, its failed takeover checks and its outage risks.
    #[must_use]
    pub fn explain(&self) -> Vec<Reason> {
        let mut reasons = self.lock_state().explanation.reasons().to_vec();
        self.readiness.current().explain(&mut reasons);
        reasons.extend(self.readiness.risks());
        reasons
    }

    /// Returns the other nodes' reports that are no older than `max_age`.
    pub(super) fn peers(&self, now: MonoTime, max_age: Duration) -> Vec<Shared<NodeReport>> {
        let view = self.reports.view();
        let fresh = view
            .reports
            .values()
            .filter(|(at, report)| report.node != self.id() && now.since(*at) <= max_age);
        fresh.map(|(_, report)| report.clone()).collect()
    }

    /// Stores a fence receipt and reports it to the coordinator immediately.
    pub(super) fn record_receipt(&self, receipt: FenceReceipt) {
        self.lock_state().primary.record_receipt(receipt);
        self.report_now.notify_one();
    }

    /// Records that the data directory is intact, and follows the timeline history of `epoch`.
    pub(super) async fn mark_following(&self, epoch: Epoch) -> std::io::Result<()> {
        self.set_data_state(DataState {
            lineage: Some(epoch),
            broken: false,
            rewound: false,
        })
        .await
    }

    /// Records that the data directory is not broken, but is not known to follow any epoch's timeline history.
    pub(super) async fn mark_history_unknown(&self) -> std::io::Result<()> {
        self.set_data_state(DataState {
            lineage: None,
            broken: false,
            rewound: false,
        })
        .await
    }

    /// Records that the data directory is unusable.
    pub(super) async fn mark_broken(&self) -> std::io::Result<()> {
        self.set_data_state(DataState {
            lineage: None,
            broken: true,
            rewound: false,
        })
        .await
    }

    /// Replaces the data state. Only the caller waits for the disk.
    async fn set_data_state(&self, data_state: DataState) -> std::io::Result<()> {
        self.update_data_state(|_| data_state).await
    }

    /// Records that a rewind or restore finished in `epoch`. The flag `rewound` means that the data needs more WAL to
    /// become consistent.
    pub(super) async fn mark_rewound(&self, epoch: Epoch) -> std::io::Result<()> {
        self.update_data_state(|_| DataState {
            lineage: Some(epoch),
            broken: false,
            rewound: true,
        })
        .await
    }

    /// Records that the data is consistent, which a server proves by accepting sessions.
    pub(super) async fn mark_consistent(&self) -> std::io::Result<()> {
        self.update_data_state(|current| DataState {
            rewound: false,
            ..current
        })
        .await
    }

    /// Applies `change` to the data state, first on disk and then in memory.
    pub(super) async fn update_data_state(
        &self,
        change: impl FnOnce(DataState) -> DataState,
    ) -> std::io::Result<()> {
        let file = self.data_state_file.lock().await;
        let before = self.lock_state().memory.stored();
        let updated = change(before);
        if updated != before {
            let file = file.clone();
            run_blocking(move || file.store(updated)).await?;
            self.record(Outcome::Stored(updated));
        }
        Ok(())
    }
}

/// Returns the local server, or fails on a witness.
pub(super) fn server_of(node: &Node) -> Result<&ManagedServer, PgError> {
    node.server.as_ref().ok_or(PgError::NotRunning {
        action: "use the server of a witness",
    })
}

/// Runs disk I/O on a blocking thread, so that only the caller waits for it.
pub(crate) async fn run_blocking<T: Send + 'static>(
    work: impl FnOnce() -> std::io::Result<T> + Send + 'static,
) -> std::io::Result<T> {
    tokio::task::spawn_blocking(work)
        .await
        .map_err(std::io::Error::other)?
}

impl Node {
    /// Returns whether this node's standby may have commits that the next primary lacks. Clients must not read those.
    pub(super) fn may_have_discarded_commits(&self) -> bool {
        let (state, observed) = (self.consensus.state(), self.observed.borrow().clone());
        let pledge = self.lease.status().pledge;
        observed.is_some_and(|(_, pg)| {
            self.lock_state()
                .memory
                .may_have_discarded_commits(&state, self.id(), pledge, &pg)
        })
    }

    /// Returns the configuration of a standby that follows no server.
    pub(super) fn conf_without_upstream(&self) -> Conf {
        Conf::without_upstream(&self.consensus.state(), self.id())
            .refusing_clients_if(self.may_have_discarded_commits())
    }
}

/// Converts the core's configuration to the form that `agent_postgres` uses.
pub(crate) fn server_conf(conf: &Conf) -> ServerConf {
    startup_conf(conf, None)
}

/// Like [`server_conf`], for a server start. `recovery` is the target at which a restored server pauses.
pub(super) fn startup_conf(conf: &Conf, recovery: Option<Recovery>) -> ServerConf {
    ServerConf {
        upstream: conf.upstream.clone(),
        other_upstreams: Vec::new(),
        source_may_be_standby: conf.missed_wal_end.is_some(),
        upstream_password: None,
        slot: conf.slot.clone(),
        synchronous_standby_names: conf.synchronous_standby_names.clone(),
        synchronous_slots: conf.synchronous_slots.clone(),
        slot_budget_bytes: conf.slot_budget_bytes,
        refuse_clients: conf.refuse_clients,
        login_block: conf.login_block,
        standby_cluster: conf.standby_cluster,
        apply_delay_ms: conf.apply_delay_ms,
        settings: conf.settings.clone(),
        // After an automatic restart, the server could acknowledge commits before the new checkpointer tells backends
        // to wait for standbys. So the server exits instead, and must pass the checks for a promotion again.
        restart_after_crash: false,
        recovery,
        lowers_limits: false,
        resumes_from: None,
        socket_only: false,
    }
}
