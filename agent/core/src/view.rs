//! Observations: what was seen of a server, and when. Everything that a decision may look at is here or in the
//! replicated state.

use crate::ids::{DataId, Epoch, NodeId};
use crate::not_streaming::NotStreaming;
use crate::pg::{ControlFile, Lsn, Position, SystemId, TimelineHistory, WalScan};
use crate::shared::Shared;
use crate::time::MonoTime;
use crate::vitals::Vitals;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::time::Duration;

/// What one look at a node's PostgreSQL showed.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct PgObservation {
    /// The server's condition.
    pub server: Server,
    /// The control file, where there is a data directory. Read from disk, so it is known of a stopped server too.
    pub control: Option<ControlFile>,
    /// `server_version_num`, such as 150018 or 180006; of the binaries where no server runs.
    pub version_num: u32,
    /// The postmaster's process id.
    pub postmaster_pid: Option<i32>,
    /// Why the last start, rejoin or copy failed; cleared by the next success.
    pub trouble: Option<String>,
    /// Settings that wait for a restart of the server.
    pub pending_restart: Vec<String>,
    /// Settings that people made and that do not take effect, each with the reason.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub without_effect: Vec<String>,
    /// What the probes of server and disks say.
    #[serde(default)]
    pub vitals: Vitals,
    /// Which data directory it is; `None` where there is none, or where that cannot be read or written.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub data: Option<DataId>,
    /// Why nothing in the data directory counts: it was written to without a grant. Kept in it until it was rewound.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub strayed: Option<String>,
    /// A copy that no server has recovered yet: its control file is that of its source.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub unrecovered: bool,
    /// The data directory was set up as a standby by something other than pgctl.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub external_standby: bool,
    /// The names of the replication slots in the data directory; `None` if they could not be listed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub slot_names: Option<Vec<String>>,
    /// Cluster-wide PostgreSQL settings for which this node's `node.toml` has another value.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub overridden_settings: Vec<String>,
    /// Of a server that is to follow another one and does not stream, or is held up: what was found out about that.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub not_streaming: Option<NotStreaming>,
    /// Logical slots of the primary that would be gone if this standby were promoted.
    #[serde(default, skip_serializing_if = "MissingSlots::is_default")]
    pub missing_slots: MissingSlots,
    /// On a primary: physical slots of readers outside of the cluster, and where their WAL begins; `None` while that is not known.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub outside_slots: Option<BTreeMap<String, Lsn>>,
    /// Settings of a primary that an operator has lowered: they take effect when it is restarted where it is, and on standbys after that.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub lowered: Vec<String>,
    /// Whether it shows a certificate of the cluster's own authority; `None` while it does not answer, and of agents that do not say.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub certified: Option<bool>,
    /// Only at a bootstrap with several data directories.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub wal_scan: Option<WalScan>,
}

/// Logical slots that a standby has no copies of.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MissingSlots {
    pub names: Vec<String>,
    /// Copies are ready: the server takes them up when it starts.
    pub at_start: bool,
    /// The standby has not compared its slots with the primary's since it started, so `names` may be incomplete.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub unchecked: bool,
}

/// Replication slots with this prefix belong to the agents.
pub const SLOT_PREFIX: &str = "pgctl_";

impl MissingSlots {
    fn is_default(&self) -> bool {
        *self == MissingSlots::default()
    }

    /// The standby has all that the primary has, as far as is known.
    #[must_use]
    pub fn is_none(&self) -> bool {
        self.names.is_empty()
    }
}

/// A server's condition, as observed.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(tag = "is", rename_all = "kebab-case")]
pub enum Server {
    /// The data directory does not exist or is empty.
    NoData,
    /// There is a data directory that must not be touched: not PostgreSQL's, of another version, wrong owner.
    Unusable { why: String },
    /// A data directory, and no server process that uses it.
    Down,
    /// A job of the agent's own is at work on the data directory: `initdb`, `base backup`, `rewind`.
    Busy { job: String },
    /// There is a postmaster that does not take connections yet.
    Starting,
    /// In recovery.
    Standby(StandbyView),
    /// Out of recovery: this server takes writes.
    Primary(PrimaryView),
    /// A postmaster is there, and a connection got no answer in time.
    Unresponsive { why: String },
}

/// What a standby says of itself.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct StandbyView {
    /// The end of the WAL that is safe on disk here: received and flushed, or found and replayed.
    pub position: Position,
    /// How far it was replayed.
    pub replay: Lsn,
    /// Milliseconds since the last replayed transaction was committed; `None` if none was replayed yet.
    pub replay_age_ms: Option<u64>,
    /// `primary_conninfo`'s host, port and application name as the running server has them; `None` when empty.
    pub upstream: Option<Upstream>,
    /// The walreceiver, if one runs.
    pub receiver: Option<Receiver>,
    /// Replay is paused.
    pub replay_paused: bool,
}

/// Where a standby is told to stream from.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Upstream {
    pub host: String,
    pub port: u16,
    /// Carries the epoch, such as `n2_e5`: an old primary's synchronous set never lists the names of a new epoch.
    pub application_name: String,
    /// The connection is encrypted, and the server has to show that it is the one at this address.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub certified: bool,
    /// It is of another cluster, whose connection string says the rest, and is followed while it takes writes.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub outside: bool,
}

/// A running walreceiver.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Receiver {
    /// It is connected and streams.
    pub streaming: bool,
    /// The last WAL end that the upstream told of.
    pub latest_end: Lsn,
}

/// What a primary says of itself.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PrimaryView {
    /// Its current timeline and the end of its flushed WAL.
    pub position: Position,
    /// The history of its timeline, which tells a returning server whether it diverged.
    pub history: TimelineHistory,
    /// `synchronous_standby_names` as a fresh connection sees it.
    pub synchronous_standby_names: String,
    /// The connected walsenders.
    pub standbys: Vec<StandbyConnection>,
    /// `pg_is_in_backup`-like jobs and prepared transactions do not matter here; default_transaction_read_only does.
    pub read_only: bool,
}

/// One row of `pg_stat_replication`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct StandbyConnection {
    pub application_name: String,
    /// `state` is `streaming`.
    pub streaming: bool,
    /// `sync_state`: `async`, `potential`, `sync` or `quorum`.
    pub sync_state: String,
    pub flush: Lsn,
    pub replay: Lsn,
}

/// What a node tells the coordinator, and what everybody is told of it.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct NodeReport {
    pub node: NodeId,
    /// Changes with every start of the agent.
    pub incarnation: u64,
    /// `None` on a witness, and before the first look.
    pub pg: Option<PgObservation>,
    /// What this node's voter knows of the lease.
    pub voter: VoterReport,
    /// What this node's holder side knows; `None` where it holds nothing.
    pub holder: Option<HolderReport>,
    /// The highest epoch below which this node has revoked its support, safe on its disk.
    pub pledge: Epoch,
    /// The Raft log index up to which this node has applied.
    pub applied: u64,
    /// The switchover for which the holder has made its checkpoint.
    pub prepared_for: Option<crate::ids::RequestId>,
    /// What the holder is doing to prepare the current switchover.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub preparation: Option<Preparation>,
    /// The order of restarts in whose turn its server was started.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub restarted: Option<Restarted>,
    /// Why this node does what it does, in the words of [`crate::reason`].
    pub explain: Vec<crate::reason::Reason>,
    /// The agent's version.
    pub agent_version: String,
    /// The watchdog, where one is configured.
    #[serde(default)]
    pub watchdog: Option<WatchdogReport>,
    /// What fences its server when the agent does not; `None` on a witness.
    #[serde(default)]
    pub fencing: Option<FencingReport>,
    /// Of its archive; `None` on a node without a repository.
    #[serde(default)]
    pub archive: Option<ArchiveReport>,
    /// The [feature level](crate::cluster::FEATURE_LEVEL) that its agent understands.
    #[serde(default)]
    pub level: u64,
    /// Whether its agent lets those in who do not have the cluster's secret; `None` of one that knows no secrets.
    #[serde(default)]
    pub open_port: Option<bool>,
    /// The longest delay of a lease datagram from each node since the agent started, beyond the renewal interval.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub silences_ms: Vec<(NodeId, u64)>,
    /// How much of the Raft log has taken effect; `None` from agents that do not report it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub progress: Option<Progress>,
    /// Progress within the steps of procedures that this node is executing.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub work: Vec<crate::cluster::WorkProgress>,
}

/// A primary's work before a switchover. While it reports this, the primary enforces the deadline itself.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Preparation {
    pub request: crate::ids::RequestId,
    /// The first checkpoint is running. It may take any time while it makes progress.
    pub checkpointing: bool,
    /// What the switchover is waiting for.
    pub obstacle: String,
}

/// How much of the Raft log has taken effect, so that a command can wait until its result is visible.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Progress {
    /// The node has acted on the log up to this index, and this report describes the result.
    pub effective: u64,
    /// The lowest `effective` among the current reports that this node has of all nodes.
    pub visible: u64,
    /// The version of the cluster settings on which this report's `pending_restart` is based.
    pub settings_version: Option<u64>,
    /// The ID of the password rotation that the node has applied, while that procedure is in progress.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rotation: Option<u64>,
}

impl Progress {
    /// A node that has not reported for this long is not waited for.
    pub const MAX_AGE: Duration = Duration::from_secs(2);
}

/// A server that was restarted by an operator's order.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Restarted {
    pub order: crate::ids::RequestId,
    /// The settings with which it does not start, and why: it runs with those that it had before.
    pub held: Option<String>,
    /// The shutdown stalled, and the agent killed the server.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub killed: bool,
}

/// What a node says of its archive. It affects backups and the choice among safe failover candidates.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ArchiveReport {
    /// Files that its server waits to have archived.
    pub ready: u64,
    /// For how long the oldest of them has waited, milliseconds.
    pub oldest_ready_ms: Option<u64>,
    /// Since the agent started: archived, refused or failed, and put into quarantine.
    pub archived: u64,
    pub failed: u64,
    pub quarantined: u64,
    /// Segments that were given up because the queue was too long, since the agent started.
    #[serde(default)]
    pub given_up: u64,
    /// Damaged WAL segments, and backups with damaged pages, since the agent started.
    #[serde(default)]
    pub damaged: u64,
    /// Segments missing in a repository, at the last look; only the primary's node looks.
    pub missing_segments: Option<u64>,
    /// The claimed duties that it is at.
    pub duties: Vec<String>,
    /// Found by the same search as `missing_segments`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub recoverable: Option<Recoverable>,
    /// The node does not have the current encryption key of a repository, so it cannot write to it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub lacks_key: bool,
}

/// The latest period to which a backup can be recovered.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Recoverable {
    pub from: crate::time::WallTime,
    pub to: Option<crate::time::WallTime>,
    /// When its latest backups ended, oldest first.
    pub backups: Vec<crate::time::WallTime>,
}

/// What keeps a server from outliving its node's lease when the agent cannot. Shown, and never decided by: the `F` of the
/// lease's arithmetic counts on the slowest layer, so that it holds where the others are missing.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FencingReport {
    /// The process beside the agent that ends the server.
    pub guard: FenceLayer,
    /// The kernel's timer, without which no client reaches the server.
    pub kernel_lease: FenceLayer,
}

/// One way to fence.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FenceLayer {
    pub state: FenceLayerState,
    /// For people: what is missing or limited; empty where there is nothing to say.
    pub detail: String,
}

/// Whether a way to fence would act.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum FenceLayerState {
    On,
    /// It is not wanted.
    Off,
    /// It is wanted, and does not work.
    Missing,
}

/// A node's watchdog: the device that resets the machine when nobody pets it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct WatchdogReport {
    /// The node is not to be promoted without it.
    pub required: bool,
    /// Its timeout (`W`), seconds.
    pub timeout_s: u64,
    pub state: WatchdogState,
    /// For people: the device, or why there is none.
    pub detail: String,
}

/// Whether a watchdog would act.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum WatchdogState {
    /// It resets the machine unless it is petted.
    Armed,
    /// It is there, and armed as soon as this node holds the lease.
    Ready,
    /// It is not there, or the terms of the lease leave no room for it.
    Absent,
}

/// A voter's side of the lease.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct VoterReport {
    /// The epoch of the last renewal that was acknowledged.
    pub epoch: Epoch,
    /// How much longer the promise binds this voter, quarantine after a start included.
    pub bound_for: Duration,
    /// How much longer it releases nothing because its agent has restarted, whatever receipt it is shown.
    #[serde(default)]
    pub quarantine: Duration,
    /// Time since the last renewal of the current epoch arrived; `None` if none did since the start.
    pub silent_for: Option<Duration>,
}

/// The holder's side of the lease.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct HolderReport {
    pub epoch: Epoch,
    /// Time left until this node must have stopped; zero once it is over.
    pub left: Duration,
    /// The gate is open: a sync-acknowledged row was written under this epoch.
    pub gate_open: bool,
    /// The server processes were ended under this epoch, and how.
    pub fenced: Option<FenceReceipt>,
}

/// The proof that a node's server can write nothing more under an epoch.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct FenceReceipt {
    /// The epoch that is over on that node.
    pub epoch: Epoch,
    pub node: NodeId,
    pub incarnation: u64,
    /// For a server that was shut down cleanly: the end of its WAL, the shutdown checkpoint included.
    pub clean_end: Option<Position>,
    /// The data directory that this is the end of.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub data: Option<DataId>,
}

/// All that the coordinator may look at.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct ClusterView {
    /// The newest report of each node, and when it arrived.
    pub reports: BTreeMap<NodeId, (MonoTime, Shared<NodeReport>)>,
}

impl ClusterView {
    /// The report of `node` if it is no older than `age`.
    #[must_use]
    pub fn fresh(&self, node: NodeId, now: MonoTime, age: Duration) -> Option<&Shared<NodeReport>> {
        self.reports
            .get(&node)
            .filter(|(at, _)| now.since(*at) <= age)
            .map(|(_, report)| report)
    }
}

impl PgObservation {
    /// The database cluster's identity, where there is a data directory.
    #[must_use]
    pub fn system_id(&self) -> Option<SystemId> {
        self.control.map(|control| control.system_id)
    }

    /// How far this server's durable WAL reaches, where that is known and counts.
    #[must_use]
    pub fn position(&self) -> Option<Position> {
        if self.strayed.is_some() {
            return None;
        }
        match &self.server {
            Server::Standby(standby) => Some(standby.position),
            Server::Primary(primary) => Some(primary.position),
            Server::NoData | Server::Unusable { .. } | Server::Down | Server::Busy { .. } => None,
            Server::Starting | Server::Unresponsive { .. } => None,
        }
    }
}
