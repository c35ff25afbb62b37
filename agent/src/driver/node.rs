//! What the rooms of the driver share about this node.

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

/// This node: its consensus, its lease, and its server if it is no witness.
pub struct Node {
    pub clock: Clock,
    pub incarnation: u64,
    /// How the other agents are reached.
    pub connector: Connector,
    pub consensus: Arc<dyn Consensus>,
    pub lease: Lease,
    pub reports: Reports,
    /// The progress of the procedures that this node is executing.
    pub meters: agent_runner::Meters,
    pub server: Option<ServerSide>,
    /// What keeps clients from a server whose lease is over.
    pub kernel_lease: KernelLeasing,
    /// The machine's watchdog, where one is used.
    pub watchdog: Option<Watchdog>,
    /// The devices with which this node can turn others off.
    pub stonith: Stonith,
    /// What its archive says, where there is one.
    pub archive: OnceLock<watch::Receiver<ArchiveReport>>,
    /// Backups to restore from, where there is a repository.
    pub restores: OnceLock<Arc<dyn Restores>>,
    /// The operator's programs.
    pub hooks: OnceLock<Hooks>,
    /// The poolers before the cluster.
    pub poolers: OnceLock<Arc<Poolers>>,
    /// The newest look at the server, and when it began.
    pub observed: watch::Sender<Option<(MonoTime, Arc<PgObservation>)>>,
    /// When the node's loop last came round.
    pub heartbeat: watch::Sender<MonoTime>,
    /// Woken when this node's report has changed and should go out at once.
    pub report_now: Notify,
    /// Woken when clients are let in, or not any more.
    pub gate_turned: Notify,
    /// The roles may lack the cluster's passwords.
    pub roles_are_due: Notify,
    /// Woken when the node's loop should look again at once.
    pub look_now: Notify,
    /// Never held while somebody waits for a disk: the loop needs it at each turn.
    pub(super) desk: Mutex<Desk>,
    /// Held by whoever writes it.
    marks: tokio::sync::Mutex<MarksFile>,
}

/// What this start of the agent brings.
pub struct Start {
    pub clock: Clock,
    pub incarnation: u64,
    /// How the other agents are reached.
    pub connector: Connector,
}

/// What makes sure of a node besides its own agent.
#[derive(Default)]
pub struct Guards {
    pub kernel_lease: KernelLeasing,
    pub watchdog: Option<Watchdog>,
    pub stonith: Stonith,
}

/// The server, and what ends it.
pub struct ServerSide {
    pub instance: Instance,
    pub fencer: Fencer,
    /// What the probes last said.
    pub vitals: watch::Sender<Vitals>,
    /// Held while something is done to the server; guards what its include file is known to say.
    pub(super) hands: tokio::sync::Mutex<Hands>,
    /// The disconnection from the upstream for a pledge.
    pub(super) pledging: SingleFlight<Epoch, Release>,
    /// Held while the agent archives or removes WAL for the server.
    pub(super) wal_backlog: tokio::sync::Mutex<()>,
}

/// Something that may wait for long, and must not hold the loop up: a health answer decays when the loop stands still.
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

/// What is known of the server's configuration by whoever changed it last.
#[derive(Default)]
pub(super) struct Hands {
    pub conf: Option<Conf>,
}

/// What the driver remembers.
pub(super) struct Desk {
    pub memory: NodeMemory,
    /// What a restore of the whole cluster has done to the data directory.
    pub restored: Option<RestoredMark>,
    pub restored_file: RestoredFile,
    /// Since when this standby has been streaming without a break.
    pub streaming_since: Option<MonoTime>,
    /// Since when it has not been, although it should; how far its WAL reaches meanwhile.
    pub without_stream_since: Option<MonoTime>,
    pub reached: Option<Lsn>,
    /// The newest backup, and when somebody looked.
    pub backup: Option<(MonoTime, Option<BackupSight>)>,
    /// Why the copy that is being made comes from where it does.
    pub copied_because: Vec<Reason>,
    /// How the data came here, until it was seen to follow.
    pub came_by: Option<Rung>,
    pub reinit: super::reinit::Reinit,
    /// The long job that is at work on the data directory.
    pub job: Option<String>,
    /// The epoch for whose promotion the operator's programs were told.
    pub promoted: Option<Epoch>,
    /// The epoch in which the timeline history in the operator's WAL archive was completed.
    pub history_archived: Option<Epoch>,
    /// How much of the Raft log has taken effect on the server.
    pub progress: Progress,
    /// The passwords that were last applied to the server.
    pub credentials: Option<Credentials>,
    /// How far this primary has prepared a switchover.
    pub preparation: Option<Preparation>,
    /// The postmaster that this agent has started last.
    pub started: Option<i32>,
    /// An operator has restarted the server, and it has not been started yet.
    pub restarting: bool,
    /// The rolling restart during which the server had to be killed.
    pub killed_for: Option<agent_core::ids::RequestId>,
    /// Errands under way beside the loop: each at most once at a time.
    pub errands: BTreeSet<Errand>,
    /// The failures of each errand since its last success.
    pub errand_failures: BTreeMap<Errand, Failures>,
    /// How often a rewind to this epoch's holder has failed.
    pub rewind_failures: (Epoch, u32),
    pub wal_scan: Option<(super::bootstrap::ScanKey, WalScan)>,
    pub receipt: Option<FenceReceipt>,
    pub trouble: Option<String>,
    pub explain: Vec<Reason>,
}

impl Node {
    /// A node that has seen nothing yet.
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
                // Restored data that are started like any other would count for what they are not.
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

    /// A server that runs already when the cluster begins is not restarted.
    pub fn keep_running(&self) {
        self.desk().memory.keeps_running = true;
    }

    /// This node's number.
    #[must_use]
    pub fn id(&self) -> NodeId {
        self.consensus.node_id()
    }

    pub(super) fn desk(&self) -> MutexGuard<'_, Desk> {
        self.desk.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Tells the operator's programs; waits only for those that are marked so.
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

    /// Whether this node has given its word that its server receives nothing before the next epoch is granted. No epoch is to come
    /// as long as the cluster follows another one.
    pub(super) fn has_pledged_to_stay_cut(&self) -> bool {
        let state = self.consensus.state();
        self.lease.status().pledge > state.epoch && !state.follows_another_site()
    }

    /// Whether clients are let in here at this moment.
    #[must_use]
    pub fn serves(&self) -> bool {
        self.writable().is_some() && self.consensus.state().clients.refused.is_none()
    }

    /// The epoch under which this node's server takes writes at this moment.
    #[must_use]
    pub fn writable(&self) -> Option<Epoch> {
        let epoch = self.consensus.state().epoch;
        let lease = self.lease.status();
        (self.gate_open(epoch) && lease.epoch == epoch && lease.valid()).then_some(epoch)
    }

    /// Whether the gate stands open under the newest epoch.
    #[must_use]
    pub fn gate_open(&self, epoch: Epoch) -> bool {
        self.desk().memory.gate == Some(epoch)
    }

    /// Lets clients of an epoch in, or nobody any more.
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

    /// The reasons of this node's last decision.
    #[must_use]
    pub fn explain(&self) -> Vec<Reason> {
        self.desk().explain.clone()
    }

    /// What the other nodes have reported within `age`.
    pub(super) fn peers(&self, now: MonoTime, age: Duration) -> Vec<Shared<NodeReport>> {
        let view = self.reports.view();
        let fresh = view
            .reports
            .values()
            .filter(|(at, report)| report.node != self.id() && now.since(*at) <= age);
        fresh.map(|(_, report)| report.clone()).collect()
    }

    /// Keeps a receipt, and has it told to the coordinator at once.
    pub(super) fn give_receipt(&self, receipt: FenceReceipt) {
        let mut desk = self.desk();
        if desk
            .receipt
            .is_none_or(|old| (old.epoch, old.incarnation) <= (receipt.epoch, receipt.incarnation))
        {
            // A clean shutdown's receipt says more than a later one of a kill that found nothing left to kill.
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
    /// Changes what is known of the data directory, on disk first where it must not be forgotten. Nobody but the caller
    /// waits for the disk.
    pub(super) async fn mark(&self, lineage: Option<Epoch>, broken: bool) -> std::io::Result<()> {
        self.keep(|_| Marks {
            lineage,
            broken,
            rewound: false,
        })
        .await
    }

    /// A rewind or a restore in `epoch` has ended, and the WAL that makes the data consistent is still to come.
    pub(super) async fn mark_rewound(&self, epoch: Epoch) -> std::io::Result<()> {
        self.keep(|_| Marks {
            lineage: Some(epoch),
            broken: false,
            rewound: true,
        })
        .await
    }

    /// The server admits sessions, so its data are consistent.
    pub(super) async fn mark_consistent(&self) -> std::io::Result<()> {
        self.keep(|marks| Marks {
            rewound: false,
            ..marks
        })
        .await
    }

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

/// Does what waits for a disk where only the caller waits with it.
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

    /// The mark for `rule`, if it was made.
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

/// What the core asks for, as the server's room takes it.
pub(super) fn server_conf(conf: &Conf) -> ServerConf {
    started_conf(conf, None)
}

/// The same at a start. `recovery`: what a restored server is held at.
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
        // A server that restarts by itself may acknowledge commits before its new checkpointer has told the others
        // that commits must wait. It ends instead, and comes back through the gate like any other.
        restart_after_crash: false,
        recovery,
        lowers_limits: false,
    }
}
