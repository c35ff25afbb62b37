//! Observations of servers and agents. These and the replicated state are the only inputs of a decision.
//!
//! Terms (see section 2 of `docs/safety.md`):
//!
//! * An *epoch* is a numbered period in which only one node, the *lease holder*, may be primary. A *grant* is the Raft
//!   log entry that starts one.
//! * The *lease* is the holder's time-limited permission to write. A majority of the voting nodes (*voters*) keeps
//!   renewing it. Each renewal *binds* a voter for a fixed time (its *promise*) to support no other primary.
//! * To *fence* a server is to stop it from acknowledging writes, normally by killing it.
//! * The *coordinator* is the part of the Raft leader that makes cluster-wide decisions.
//!
//! Each agent probes its server (`PgObservation`) and sends the result, with its lease state, in a `NodeReport`.
//! `ClusterView` holds the newest report of each node. Agents of different versions exchange these types, so the
//! serialized names, such as `trouble` and `vitals` in `serde(rename)`, are part of the protocol and cannot change.

mod archive;
mod fencing;
mod member;
mod slots;

pub use archive::{ArchiveReport, Recoverable};
pub use fencing::{FenceLayer, FenceLayerState, FencingReport, WatchdogReport, WatchdogState};
pub use member::{MemberRole, MemberState};
pub use slots::{
    MissingSlots, SLOT_PREFIX, SlotObstacle, UPGRADE_SLOT_PREFIX, describe_missing_slots, is_internal_slot,
    is_table_sync_slot,
};

use crate::ids::{DataId, Epoch, NodeId};
use crate::probe_results::ProbeResults;
use crate::shared::Shared;
use crate::streaming_diagnosis::StreamingDiagnosis;
use crate::time::MonoTime;
use crate::timeline_mark::TimelineMarks;
use pg_formats::{ControlFile, Lsn, Position, SystemId, TimelineHistory, WalScan};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

pub use crate::server_phase::ServerPhase;

/// The age beyond which a report is stale.
pub const REPORT_MAX_AGE: Duration = Duration::from_millis(3_000);

/// The result of one probe of a node's PostgreSQL server.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct PgObservation {
    pub server: Server,
    /// The control file, if there is a data directory. It is read from disk, so it is also available for a stopped
    /// server.
    pub control: Option<ControlFile>,
    /// `server_version_num`, such as 150018 or 180006. Taken from the binaries if no server is running.
    pub version_num: u32,
    pub postmaster_pid: Option<i32>,
    /// Why the last start, rejoin or copy failed; cleared by the next success.
    #[serde(rename = "trouble")]
    pub last_error: Option<String>,
    /// Settings that are pending a restart.
    pub pending_restart: Vec<String>,
    /// How long ago the settings and files behind `pending_restart` were inspected; `None` if the list is incomplete.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pending_restart_age_ms: Option<u64>,
    /// User settings that do not take effect, each with the reason.
    #[serde(rename = "without_effect", default, skip_serializing_if = "Vec::is_empty")]
    pub ineffective_settings: Vec<String>,
    /// The results of the server and disk health probes.
    #[serde(rename = "vitals", default)]
    pub probes: ProbeResults,
    /// The data directory's ID; `None` if there is no data directory, or the ID cannot be read or written.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub data: Option<DataId>,
    /// Set, with the reason, if the data directory has diverged: it was written to without a grant, so its position
    /// does not count. The mark remains until a rewind.
    #[serde(rename = "strayed", default, skip_serializing_if = "Option::is_none")]
    pub diverged: Option<String>,
    /// Whether the data directory is a copy that no server has recovered yet, so that its control file is still that of
    /// the source.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub unrecovered: bool,
    /// Set if `pg_resetwal` has run on the data directory, and no server has since.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub wal_reset: Option<WalReset>,
    /// Whether the server has run as a primary outside the agent's control, and may have commits that no other node has.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_outside_writes: bool,
    /// Whether the data directory was set up as a standby by something other than pgctl.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub external_standby: bool,
    /// The names of the replication slots in the data directory; `None` if they could not be listed. A standby omits
    /// the copy of a physical slot that does not retain the WAL which the receiver needs next.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub slot_names: Option<Vec<String>>,
    /// Set if the disk did not respond in time: the age of the control file and the slots, which were read earlier.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub disk_age_ms: Option<u64>,
    /// The valid, persistent logical slots of the primary's consumers, or their complete copies, and whether each has
    /// `failover` set. Older agents omit those of a stopped server.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub consumer_slots: BTreeMap<String, bool>,
    /// Cluster-wide PostgreSQL settings for which this node's `node.toml` has another value.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    /// Also has `postgres.hba` if entries of `node.toml` precede those of that setting.
    pub overridden_settings: Vec<String>,
    /// The diagnosis of a standby that has an upstream but is not streaming or is stalled.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub not_streaming: Option<StreamingDiagnosis>,
    /// Logical slots of the primary that would be lost if this standby were promoted.
    #[serde(default, skip_serializing_if = "MissingSlots::is_default")]
    pub missing_slots: MissingSlots,
    /// On a primary, the physical slots of consumers outside the cluster, with the oldest LSN that each retains; `None`
    /// while unknown.
    #[serde(rename = "outside_slots", default, skip_serializing_if = "Option::is_none")]
    pub external_slots: Option<BTreeMap<String, Lsn>>,
    /// Settings that an operator has lowered on a primary. They take effect when the primary restarts in place, and on
    /// the standbys after that.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub lowered: Vec<String>,
    /// Whether the server presents a certificate from the cluster's CA; `None` while it does not respond, and from
    /// agents that do not report this.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub certified: Option<bool>,
    /// Where the WAL in the data directory ends. Reported only at a bootstrap with several data directories.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub wal_scan: Option<WalScan>,
    /// Whether the files of the running server were deleted.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub files_deleted: bool,
    /// Whether an agent has started the standby without its TCP port. Only the node itself uses this.
    #[serde(skip)]
    pub socket_only: bool,
    /// The marks of the timelines from the last checkpoint's on; `None` if they could not be read. Only the node
    /// itself uses them.
    #[serde(skip)]
    pub timeline_marks: Option<TimelineMarks>,
}

/// Whether an operator accepts a data directory whose WAL was discarded.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct WalReset {
    pub is_accepted: bool,
    /// The file that an operator creates to accept the directory.
    pub signal_file: String,
    /// The checkpoint with which the WAL begins anew, if a server has been started since.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub checkpoint: Option<Position>,
}

/// The observed state of a server.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(tag = "is", rename_all = "kebab-case")]
pub enum Server {
    /// The data directory does not exist or is empty.
    NoData,
    /// The data directory must not be touched: it is not PostgreSQL's, is of another version, or has the wrong owner.
    Unusable { why: String },
    /// There is a data directory, but no server process uses it.
    Down,
    /// The agent is running a job on the data directory: `initdb`, `base backup` or `rewind`.
    Busy { job: String },
    /// The postmaster is running, but is not known to serve as a primary or a standby. `phase` has the reason.
    Starting {
        #[serde(default, skip_serializing_if = "ServerPhase::is_unknown")]
        phase: ServerPhase,
    },
    /// In recovery.
    Standby(StandbyView),
    /// Out of recovery, and therefore writable.
    Primary(PrimaryView),
    /// The postmaster is running, but a connection got no response in time.
    Unresponsive { why: String },
}

/// The `job` of [`Server::Busy`] while the data directory is being created.
pub const INITDB_JOB: &str = "initdb";

impl Server {
    #[must_use]
    pub fn runs_initdb(&self) -> bool {
        matches!(self, Server::Busy { job } if job == INITDB_JOB)
    }

    /// Returns whether the server has answered the status query. A standby does so before its end of WAL is known.
    #[must_use]
    pub fn answers_queries(&self) -> bool {
        matches!(self, Server::Primary(_) | Server::Standby(_))
            || self.phase() == Some(ServerPhase::Replaying)
    }

    /// A server that does not accept connections yet.
    pub const STARTUP: Server = Server::Starting {
        phase: ServerPhase::Startup,
    };

    /// Returns the phase of a server in the state `Starting`.
    #[must_use]
    pub fn phase(&self) -> Option<ServerPhase> {
        match self {
            Server::Starting { phase } => Some(*phase),
            _ => None,
        }
    }
}

/// The state of a running standby.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct StandbyView {
    /// The end of the durable WAL, either received and flushed, or found on disk and replayed.
    pub position: Position,
    /// The replay position.
    pub replay: Lsn,
    /// Milliseconds since the last replayed transaction was committed; `None` if none was replayed yet.
    pub replay_age_ms: Option<u64>,
    /// The running server's `primary_conninfo`; `None` if it is empty.
    pub upstream: Option<Upstream>,
    /// The WAL receiver, if one is running.
    pub receiver: Option<Receiver>,
    /// Replay is paused.
    pub replay_paused: bool,
}

/// The server that a standby is configured to stream from.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Upstream {
    pub host: String,
    pub port: u16,
    /// The name with which the standby connects. It includes the epoch, as in `n2_e5`, so an old primary's synchronous
    /// set never matches a standby of a new epoch.
    pub application_name: String,
    /// The connection uses TLS, and the upstream's certificate must match this address.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub certified: bool,
    /// The upstream belongs to another cluster, whose connection string supplies the remaining parameters. It is
    /// followed while it accepts writes, and for the last WAL of a handover.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub outside: bool,
}

/// A running WAL receiver.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Receiver {
    /// Whether it is connected and streaming.
    pub streaming: bool,
    /// Whether it watches a connection to its upstream, even one that yields no usable WAL. Older agents omit it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub connected: bool,
    /// The upstream's last reported end of WAL.
    pub latest_end: Lsn,
}

/// The state of a running primary.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PrimaryView {
    /// The current timeline and the end of the flushed WAL.
    pub position: Position,
    /// The timeline history, which shows whether a rejoining server has diverged.
    pub history: TimelineHistory,
    /// `synchronous_standby_names` as a fresh connection sees it.
    pub synchronous_standby_names: String,
    /// The connected WAL senders.
    pub standbys: Vec<StandbyConnection>,
    /// Whether `default_transaction_read_only` is on.
    pub read_only: bool,
}

/// One row of `pg_stat_replication`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct StandbyConnection {
    pub application_name: String,
    /// Whether `state` is `streaming`.
    pub streaming: bool,
    /// `sync_state`: `async`, `potential`, `sync` or `quorum`.
    pub sync_state: String,
    pub flush: Lsn,
    pub replay: Lsn,
}

/// The status that a node reports to the coordinator and that is shared with all nodes.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct NodeReport {
    pub node: NodeId,
    /// The agent's start counter.
    pub incarnation: u64,
    /// `None` on a witness, and before the first probe.
    pub pg: Option<PgObservation>,
    /// The lease state of this node's voter.
    pub voter: VoterReport,
    /// The state of this node's lease; `None` if it is not a lease holder.
    pub holder: Option<HolderReport>,
    /// The node's durable pledge: it supports no epoch below this one.
    pub pledge: Epoch,
    /// The last Raft log index that this node has applied.
    pub applied: u64,
    /// The switchover for which the lease holder has completed its checkpoint.
    pub prepared_for: Option<crate::ids::RequestId>,
    /// The lease holder's progress in preparing the current switchover.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub preparation: Option<Preparation>,
    /// The restart request for which the server was restarted.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub restarted: Option<RestartReport>,
    /// The checks behind this node's current decision.
    pub explain: Vec<crate::reason::Reason>,
    pub agent_version: String,
    /// The time since the agent started, in seconds; `None` from agents that do not report it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub uptime_s: Option<u64>,
    /// The age of `pg` when this report was made; `None` without it, and from agents that do not report it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub observation_age_ms: Option<u64>,
    /// The watchdog, if one is configured.
    #[serde(default)]
    pub watchdog: Option<WatchdogReport>,
    /// The mechanisms that fence the server if the agent does not; `None` on a witness.
    #[serde(default)]
    pub fencing: Option<FencingReport>,
    /// The archiving status; `None` on a node without a repository.
    #[serde(default)]
    pub archive: Option<ArchiveReport>,
    /// The feature level that the agent supports: the highest protocol version that it understands.
    #[serde(default)]
    pub level: u64,
    /// Whether the agent accepts unauthenticated clients; `None` from agent versions without authentication.
    #[serde(default)]
    pub open_port: Option<bool>,
    /// The longest delay of a lease datagram from each node since the agent started, beyond the renewal interval.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub silences_ms: Vec<(NodeId, u64)>,
    /// How much of the Raft log has taken effect; `None` from agents that do not report it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub progress: Option<Progress>,
    /// Progress within the steps of the procedures (long operations) that this node is executing.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub work: Vec<crate::cluster::WorkProgress>,
    /// The nodes that report to this one because they have no link to a Raft leader, or this node itself if no leader
    /// reaches it.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub stranded: BTreeSet<NodeId>,
    /// The node's measurement of the primary; `None` if it makes none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub service: Option<crate::service::ServiceReport>,
    /// The results of the node's takeover checks; `None` from agents that do not report them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub readiness: Option<crate::readiness::Readiness>,
    /// What a successor of this node must provide; `None` on a witness, and until the server has responded.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub profile: Option<Shared<crate::readiness::ServerProfile>>,
    /// Digests of the shared keys of `node.toml`; `None` from agents that do not report them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub config: Option<Shared<crate::shared_config::ConfigDigests>>,
}

/// A primary's work before a switchover. While it reports this, the primary enforces the deadline itself.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Preparation {
    pub request: crate::ids::RequestId,
    /// The first checkpoint is running. It may take any time while it makes progress.
    pub checkpointing: bool,
    /// The condition that the switchover is waiting for.
    pub obstacle: String,
}

/// How much of the Raft log has taken effect, so that a command can wait until its result is visible.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Progress {
    /// The node has acted on the log up to this index, and this report describes the result.
    pub effective: u64,
    /// The lowest `effective` among the current reports that this node has received.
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

/// The outcome of a server restart that an operator requested.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RestartReport {
    /// The ID of the restart request.
    #[serde(rename = "order")]
    pub request: crate::ids::RequestId,
    /// Set if the server did not start with the new settings: names them and the reason. The server runs with its
    /// previous settings.
    pub held: Option<String>,
    /// The shutdown stalled, and the agent killed the server.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub killed: bool,
    /// Set if the server has not come back: the error of its start, or of the agent's login.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub failure: Option<String>,
}

/// A voter's lease state.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct VoterReport {
    /// The epoch of the last renewal that was acknowledged.
    pub epoch: Epoch,
    /// How much longer the voter is bound by its promise or its quarantine.
    pub bound_for: Duration,
    /// The remaining quarantine after an agent restart. The voter has forgotten its promises, so until then it agrees
    /// to no new primary, even with a `FenceReceipt`.
    #[serde(default)]
    pub quarantine: Duration,
    /// The time since the last renewal of the current epoch arrived; `None` if none has since the agent started.
    pub silent_for: Option<Duration>,
}

/// The lease holder's state.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct HolderReport {
    pub epoch: Epoch,
    /// The time until the lease expires; zero once it has.
    pub left: Duration,
    /// Whether the node accepts writes: the synchronous set has acknowledged a write in this epoch.
    #[serde(rename = "gate_open")]
    pub client_gate_open: bool,
    /// Whether the server has been promoted or restarted in place, and its first commit takes longer than usual.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub first_commit_is_late: bool,
    /// The fence receipt, once the server has been stopped in this epoch.
    pub fenced: Option<FenceReceipt>,
}

/// Proof that a node's server can no longer write in an epoch.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct FenceReceipt {
    /// The epoch that has ended on that node.
    pub epoch: Epoch,
    pub node: NodeId,
    /// The start counter of the agent that issued the receipt. The receipt does not cover later starts.
    pub incarnation: u64,
    /// After a clean shutdown, the end of WAL including the shutdown checkpoint.
    pub clean_end: Option<Position>,
    /// The data directory that `clean_end` refers to.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub data: Option<DataId>,
}

/// The observations that are available to the coordinator.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct ClusterView {
    /// The newest report of each node, and when it arrived.
    pub reports: BTreeMap<NodeId, (MonoTime, Shared<NodeReport>)>,
}

impl NodeReport {
    /// Returns the error with which this node failed to connect to the server of `node`, if it did.
    #[must_use]
    pub fn connection_error(&self, node: NodeId) -> Option<&str> {
        self.profile.as_ref()?.connection_error(node)
    }
}

impl ClusterView {
    /// Returns the reports that are no older than `age`.
    #[must_use]
    pub fn recent(&self, now: MonoTime, age: Duration) -> Vec<&NodeReport> {
        let recent = self.reports.values().filter(|(at, _)| now.since(*at) <= age);
        recent.map(|(_, report)| &**report).collect()
    }

    /// Returns the report of `node` if it is no older than `age`.
    #[must_use]
    pub fn fresh(&self, node: NodeId, now: MonoTime, age: Duration) -> Option<&Shared<NodeReport>> {
        self.reports
            .get(&node)
            .filter(|(at, _)| now.since(*at) <= age)
            .map(|(_, report)| report)
    }
}

impl PgObservation {
    /// Returns whether the server is a primary whose control file still has an earlier timeline.
    #[must_use]
    pub fn lacks_checkpoint_of_promotion(&self) -> bool {
        let Server::Primary(primary) = &self.server else {
            return false;
        };
        self.control
            .is_some_and(|control| control.timeline < primary.position.timeline)
    }

    /// Returns an observation in which only the server's state and version are known.
    #[must_use]
    pub fn new(server: Server, version_num: u32) -> PgObservation {
        PgObservation {
            server,
            version_num,
            control: None,
            postmaster_pid: None,
            last_error: None,
            pending_restart: Vec::new(),
            pending_restart_age_ms: None,
            ineffective_settings: Vec::new(),
            probes: ProbeResults::default(),
            data: None,
            diverged: None,
            unrecovered: false,
            has_outside_writes: false,
            external_standby: false,
            slot_names: None,
            disk_age_ms: None,
            wal_reset: None,
            overridden_settings: Vec::new(),
            not_streaming: None,
            missing_slots: MissingSlots::default(),
            external_slots: None,
            lowered: Vec::new(),
            certified: None,
            wal_scan: None,
            files_deleted: false,
            socket_only: false,
            timeline_marks: None,
            consumer_slots: BTreeMap::new(),
        }
    }

    /// Returns the system identifier, if there is a data directory.
    #[must_use]
    pub fn system_id(&self) -> Option<SystemId> {
        self.control.map(|control| control.system_id)
    }

    /// Returns the end of the server's durable WAL, unless it is unknown or the data directory has diverged.
    #[must_use]
    pub fn position(&self) -> Option<Position> {
        if self.diverged.is_some() {
            return None;
        }
        match &self.server {
            Server::Standby(standby) => Some(standby.position),
            Server::Primary(primary) => Some(primary.position),
            Server::NoData | Server::Unusable { .. } | Server::Down | Server::Busy { .. } => None,
            Server::Starting { .. } | Server::Unresponsive { .. } => None,
        }
    }
}
