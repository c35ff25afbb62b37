//! The state of the local node that the driver's tasks share.

use super::marks::{Marks, MarksFile};
use super::restoring::{RestoredFile, RestoredMark};
use super::retry_log::Failures;
use super::single_flight::SingleFlight;
use super::{Clock, Reports};
use crate::lease::Lease;
use crate::neighbours::{Hooks, Moment, Poolers};
use agent_core::cluster::{Release, SyncRule};
use agent_core::decide::node::{BackupSight, Conf, Effect, NodeMemory, Rung};
use agent_core::ids::{Epoch, NodeId};
use agent_core::pg::{Lsn, WalScan};
use agent_core::reason::Reason;
use agent_core::shared::Shared;
use agent_core::time::MonoTime;
use agent_core::view::{ArchiveReport, FenceReceipt, NodeReport, PgObservation, Preparation, Progress};
use agent_core::vitals::Vitals;
use agent_fencing::Fencer;
use agent_fencing::kernel_lease::KernelLeasing;
use agent_fencing::stonith::Stonith;
use agent_fencing::watchdog::Watchdog;
use agent_ports::links::Connector;
use agent_ports::{Consensus, Restores};
use agent_postgres::{Credentials, Instance, Recovery, ServerConf};
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::Duration;
use tokio::sync::{Notify, watch};

/// The local node: its Raft handle, its lease and, unless it is a witness, its server.
pub struct Node {
    pub clock: Clock,
    pub incarnation: u64,
    /// Opens connections to other agents.
    pub connector: Connector,
    pub consensus: Arc<dyn Consensus>,
    pub lease: Lease,
    pub reports: Reports,
    /// The progress of the procedures that this node is executing.
    pub meters: agent_runner::Meters,
    pub server: Option<ServerSide>,
    /// The packet filter that blocks clients when the lease expires.
    pub kernel_lease: KernelLeasing,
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
    /// The latest observation of the server, and when it began.
    pub observed: watch::Sender<Option<(MonoTime, Arc<PgObservation>)>>,
    /// When the node loop last started an iteration.
    pub heartbeat: watch::Sender<MonoTime>,
    /// Notified when this node's report has changed and should be sent immediately.
    pub report_now: Notify,
    /// Notified when the node starts or stops accepting writes.
    pub gate_turned: Notify,
    /// Notified when the server's roles may lack the cluster's passwords.
    pub roles_are_due: Notify,
    /// Notified when the node loop should run again immediately.
    pub look_now: Notify,
    /// Never held during disk I/O, because the node loop locks it in every iteration.
    pub(super) desk: Mutex<Desk>,
    /// Locked while the file is being written.
    marks: tokio::sync::Mutex<MarksFile>,
}

/// Values that are specific to this start of the agent.
pub struct Start {
    pub clock: Clock,
    pub incarnation: u64,
    /// Opens connections to other agents.
    pub connector: Connector,
}

/// The fencing layers that do not depend on the fenced node's agent.
#[derive(Default)]
pub struct Guards {
    pub kernel_lease: KernelLeasing,
    pub watchdog: Option<Watchdog>,
    pub stonith: Stonith,
}

/// The local server and its fencer.
pub struct ServerSide {
    pub instance: Instance,
    pub fencer: Fencer,
    /// The latest results of the health probes.
    pub vitals: watch::Sender<Vitals>,
    /// Held during each operation on the server. It protects the record of the applied configuration.
    pub(super) hands: tokio::sync::Mutex<Hands>,
    /// The disconnection from the upstream for a pledge.
    pub(super) pledging: SingleFlight<Epoch, Release>,
    /// Held while the agent archives or removes WAL for the server.
    pub(super) wal_backlog: tokio::sync::Mutex<()>,
}

/// An operation that may block for long. It runs outside the node loop, because health checks fail when the loop
/// stalls.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Errand {
    OpenGate,
    MarkSync,
    Checkpoint,
    Propose,
    Slots,
    LogicalSlots,
    LookForBackup,
    MarkConsistent,
    ArchiveHistory,
    ReplayConflicts,
    RestoreAgentLines,
    ScanWal,
    Fence,
}

impl Errand {
    /// Completes the message "could not ...".
    pub(super) fn action(self) -> &'static str {
        match self {
            Errand::OpenGate => "start accepting writes",
            Errand::MarkSync => "mark the change of the synchronous set in the WAL",
            Errand::Checkpoint => "prepare the switchover",
            Errand::Propose => "update the cluster state",
            Errand::Slots => "maintain the physical replication slots",
            Errand::LogicalSlots => "maintain the logical replication slots",
            Errand::LookForBackup => "search for a backup",
            Errand::MarkConsistent => "mark the data directory as consistent",
            Errand::ArchiveHistory => "archive the timeline history",
            Errand::ReplayConflicts => "terminate the sessions that block replay",
            Errand::RestoreAgentLines => "restore the agent's lines in the configuration files",
            Errand::ScanWal => "find the end of WAL",
            Errand::Fence => "fence the server",
        }
    }
}

/// The configuration that was last applied to the server, or `None` if it is unknown.
#[derive(Default)]
pub(super) struct Hands {
    pub conf: Option<Conf>,
}

/// The driver's mutable state.
pub(super) struct Desk {
    pub memory: NodeMemory,
    /// The state of the data directory during an in-place restore.
    pub restored: Option<RestoredMark>,
    pub restored_file: RestoredFile,
    /// Since when this standby has been streaming without interruption.
    pub streaming_since: Option<MonoTime>,
    /// Since when this standby has had an upstream without streaming steadily. The next field is its last observed end
    /// of WAL.
    pub without_stream_since: Option<MonoTime>,
    pub reached: Option<Lsn>,
    /// The time and result of the last search for a backup.
    pub backup: Option<(MonoTime, Option<BackupSight>)>,
    /// The reasons for choosing the source of the copy in progress.
    pub copied_because: Vec<Reason>,
    /// The source of the last copy, kept until the standby streams steadily.
    pub came_by: Option<Rung>,
    pub reinit: super::reinit::Reinit,
    /// The name of the long job that is running on the data directory.
    pub job: Option<String>,
    /// The epoch for which the promotion hooks ran.
    pub promoted: Option<Epoch>,
    /// The epoch in which the timeline history in the operator's WAL archive was completed.
    pub history_archived: Option<Epoch>,
    /// How much of the Raft log has taken effect on the server.
    pub progress: Progress,
    /// The passwords that were last applied to the server.
    pub credentials: Option<Credentials>,
    /// How far this primary has prepared a switchover.
    pub preparation: Option<Preparation>,
    /// The PID of the postmaster that this agent started last.
    pub started: Option<i32>,
    /// Set between the stop and the start of a restart that an operator requested.
    pub restarting: bool,
    /// The rolling restart during which the server had to be killed.
    pub killed_for: Option<agent_core::ids::RequestId>,
    /// The running background tasks. At most one of each kind runs at a time.
    pub errands: BTreeSet<Errand>,
    /// The failures of each background task since its last success.
    pub errand_failures: BTreeMap<Errand, Failures>,
    /// An epoch, and the number of failed rewinds in it.
    pub rewind_failures: (Epoch, u32),
    pub wal_scan: Option<(super::bootstrap::ScanKey, WalScan)>,
    pub receipt: Option<FenceReceipt>,
    pub trouble: Option<String>,
    pub explain: Vec<Reason>,
}

impl Node {
    /// Creates the node and loads the persisted state of its data directory.
    pub fn new(
        start: Start,
        consensus: Arc<dyn Consensus>,
        lease: Lease,
        server: Option<(Instance, Fencer)>,
        guards: Guards,
        state_dir: &Path,
    ) -> Arc<Node> {
        let Start {
            clock,
            incarnation,
            connector,
        } = start;
        let marks = MarksFile::new(state_dir);
        let known = marks.load();
        let restored_file = RestoredFile::new(state_dir);
        let (restored, unknown) = match restored_file.load() {
            Ok(restored) => (restored, false),
            Err(error) => {
                // If restored data were started normally, it could be mistaken for the cluster's data.
                tracing::error!(
                    error,
                    "could not read the restore state of the data directory; the server will not be started"
                );
                (None, true)
            }
        };
        let memory = NodeMemory {
            lineage: known.lineage,
            broken: known.broken || unknown,
            rewound: known.rewound,
            start: incarnation,
            restored: restored.as_ref().map(|mark| mark.data().clone()),
            ..NodeMemory::default()
        };
        Arc::new(Node {
            clock,
            incarnation,
            connector,
            consensus,
            lease,
            reports: Reports::new(clock),
            meters: Default::default(),
            server: server.map(|(instance, fencer)| ServerSide {
                instance,
                fencer,
                vitals: watch::channel(Vitals::default()).0,
                hands: Default::default(),
                pledging: Default::default(),
                wal_backlog: Default::default(),
            }),
            kernel_lease: guards.kernel_lease,
            watchdog: guards.watchdog,
            stonith: guards.stonith,
            archive: OnceLock::new(),
            restores: OnceLock::new(),
            hooks: OnceLock::new(),
            poolers: OnceLock::new(),
            observed: watch::channel(None).0,
            heartbeat: watch::channel(clock.now()).0,
            report_now: Notify::new(),
            gate_turned: Notify::new(),
            roles_are_due: Notify::new(),
            look_now: Notify::new(),
            marks: tokio::sync::Mutex::new(marks),
            desk: Mutex::new(Desk {
                memory,
                restored,
                restored_file,
                streaming_since: None,
                without_stream_since: None,
                reached: None,
                backup: None,
                copied_because: Vec::new(),
                came_by: None,
                reinit: Default::default(),
                job: None,
                promoted: None,
                history_archived: None,
                progress: Progress::default(),
                credentials: None,
                preparation: None,
                started: None,
                restarting: false,
                killed_for: None,
                errands: BTreeSet::new(),
                errand_failures: BTreeMap::new(),
                rewind_failures: (Epoch(0), 0),
                wal_scan: None,
                receipt: None,
                trouble: None,
                explain: Vec::new(),
            }),
        })
    }

    /// Allows a server that is running at bootstrap to be adopted without a restart.
    pub fn keep_running(&self) {
        self.desk().memory.keeps_running = true;
    }

    #[must_use]
    pub fn id(&self) -> NodeId {
        self.consensus.node_id()
    }

    pub(super) fn desk(&self) -> MutexGuard<'_, Desk> {
        self.desk.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Runs the hooks for `moment`. Waits only for those with `wait = true`.
    pub(super) async fn tell(&self, moment: Moment) {
        let state = self.consensus.state();
        // Hooks direct clients, and a cluster that rejects them must not attract them.
        let concerns_clients = !matches!(moment, Moment::BeforeRestart | Moment::Restart);
        if let Some(hooks) = self
            .hooks
            .get()
            .filter(|_| !concerns_clients || state.clients.refused.is_none())
        {
            hooks.tell(moment, state.epoch).await;
        }
    }

    /// Returns whether this node has pledged that its server receives no WAL until the next grant. A standby cluster
    /// grants no epoch, so its nodes are exempt.
    pub(super) fn has_pledged_to_stay_cut(&self) -> bool {
        let state = self.consensus.state();
        self.lease.status().pledge > state.epoch && !state.follows_another_site()
    }

    /// Returns whether this node currently accepts clients as the primary.
    #[must_use]
    pub fn serves(&self) -> bool {
        self.writable().is_some() && self.consensus.state().clients.refused.is_none()
    }

    /// Returns the epoch in which the local server currently accepts writes.
    #[must_use]
    pub fn writable(&self) -> Option<Epoch> {
        let epoch = self.consensus.state().epoch;
        let lease = self.lease.status();
        (self.gate_open(epoch) && lease.epoch == epoch && lease.valid()).then_some(epoch)
    }

    /// Returns whether the write gate is open for `epoch`.
    #[must_use]
    pub fn gate_open(&self, epoch: Epoch) -> bool {
        self.desk().memory.gate == Some(epoch)
    }

    /// Opens the write gate for an epoch, or closes it with `None`.
    pub(super) fn turn_gate(&self, open: Option<Epoch>) {
        self.desk().memory.gate = open;
        self.gate_turned.notify_one();
    }

    /// Raises or clears the alert for `effect`.
    pub fn report_effect(&self, effect: Effect, error: Option<String>) {
        let before = match error.clone() {
            Some(error) => self.desk().memory.failing_effects.insert(effect, error),
            None => self.desk().memory.failing_effects.remove(&effect),
        };
        if let (None, Some(error)) = (&before, &error) {
            tracing::warn!("{error}");
        }
        if before != error {
            self.look_now.notify_one();
        }
    }

    /// Returns the reasons for this node's last decision.
    #[must_use]
    pub fn explain(&self) -> Vec<Reason> {
        self.desk().explain.clone()
    }

    /// Returns the other nodes' reports that are no older than `age`.
    pub(super) fn peers(&self, now: MonoTime, age: Duration) -> Vec<Shared<NodeReport>> {
        let view = self.reports.view();
        let fresh = view
            .reports
            .values()
            .filter(|(at, report)| report.node != self.id() && now.since(*at) <= age);
        fresh.map(|(_, report)| report.clone()).collect()
    }

    /// Stores a fence receipt and reports it to the coordinator immediately.
    pub(super) fn give_receipt(&self, receipt: FenceReceipt) {
        let mut desk = self.desk();
        if desk
            .receipt
            .is_none_or(|old| (old.epoch, old.incarnation) <= (receipt.epoch, receipt.incarnation))
        {
            // Keep the receipt of a clean shutdown. It has the end of WAL, which a later receipt for the same epoch may
            // lack.
            let keep = desk
                .receipt
                .is_some_and(|old| old.epoch == receipt.epoch && old.clean_end.is_some());
            if !keep {
                desk.receipt = Some(receipt);
            }
        }
        drop(desk);
        self.report_now.notify_one();
    }
}

impl Node {
    /// Records the lineage of the data directory and whether it is unusable. Only the caller waits for the disk.
    pub(super) async fn mark(&self, lineage: Option<Epoch>, broken: bool) -> std::io::Result<()> {
        self.keep(|_| Marks {
            lineage,
            broken,
            rewound: false,
        })
        .await
    }

    /// Records that a rewind or restore finished in `epoch`, and that the data needs more WAL to become consistent.
    pub(super) async fn mark_rewound(&self, epoch: Epoch) -> std::io::Result<()> {
        self.keep(|_| Marks {
            lineage: Some(epoch),
            broken: false,
            rewound: true,
        })
        .await
    }

    /// Records that the data is consistent, which a server proves by accepting sessions.
    pub(super) async fn mark_consistent(&self) -> std::io::Result<()> {
        self.keep(|marks| Marks {
            rewound: false,
            ..marks
        })
        .await
    }

    /// Applies `change` to the data state, first on disk and then in memory.
    pub(super) async fn keep(&self, change: impl FnOnce(Marks) -> Marks) -> std::io::Result<()> {
        let file = self.marks.lock().await;
        let before = self.desk().marked();
        let marks = change(before);
        if marks != before {
            let file = file.clone();
            on_disk(move || file.store(marks)).await?;
            let mut desk = self.desk();
            desk.memory.lineage = marks.lineage;
            desk.memory.broken = marks.broken;
            desk.memory.rewound = marks.rewound;
        }
        Ok(())
    }
}

/// Runs disk I/O on a blocking thread, so that only the caller waits for it.
pub(super) async fn on_disk<T: Send + 'static>(
    work: impl FnOnce() -> std::io::Result<T> + Send + 'static,
) -> std::io::Result<T> {
    tokio::task::spawn_blocking(work)
        .await
        .map_err(std::io::Error::other)?
}

impl Desk {
    pub(super) fn marked(&self) -> Marks {
        Marks {
            lineage: self.memory.lineage,
            broken: self.memory.broken,
            rewound: self.memory.rewound,
        }
    }

    /// Drops the WAL marker of a synchronous set change unless it belongs to `rule`.
    pub(super) fn keep_mark_only_for(&mut self, rule: Option<&SyncRule>) {
        if self
            .memory
            .sync_mark
            .as_ref()
            .is_some_and(|(marked, _)| Some(marked) != rule)
        {
            self.memory.sync_mark = None;
        }
    }
}

/// Converts the core's configuration to the form that `agent_postgres` uses.
pub(super) fn server_conf(conf: &Conf) -> ServerConf {
    started_conf(conf, None)
}

/// Like [`server_conf`], for a server start. `recovery` is the target at which a restored server pauses.
pub(super) fn started_conf(conf: &Conf, recovery: Option<Recovery>) -> ServerConf {
    ServerConf {
        upstream: conf.upstream.clone(),
        other_upstreams: Vec::new(),
        slot: conf.slot.clone(),
        synchronous_standby_names: conf.synchronous_standby_names.clone(),
        synchronous_slots: conf.synchronous_slots.clone(),
        slot_budget_bytes: conf.slot_budget_bytes,
        refuse_clients: conf.refuse_clients,
        standby_cluster: conf.standby_cluster,
        apply_delay_ms: conf.apply_delay_ms,
        settings: conf.settings.clone(),
        // After an automatic restart, the server could acknowledge commits before the new checkpointer tells backends
        // to wait for standbys. So it exits instead, and has to pass the promotion gate again.
        restart_after_crash: false,
        recovery,
        lowers_limits: false,
    }
}
