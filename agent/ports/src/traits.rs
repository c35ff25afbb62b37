//! The interfaces between the agent's crates. One crate implements a trait and another calls it, so that none of these
//! crates depends on another.
//!
//! The traits appear in this order:
//!
//! * The cluster: `NameResolver` looks up hosts, and `Consensus` reads and changes the state that Raft replicates.
//! * An operator's requests: `FenceDevices` powers off machines, `LocalServerControl` acts on the local server, and
//!   `Overview` reports the status of the nodes.
//! * Backups: `BackupSource` reads from the local server, and `Restores` writes a backup to this node.
//! * Schema changes, which run in resumable steps and are called rollouts: `SchemaServer` and `ScratchServer`.

use crate::PortError;
use agent_core::cluster::recovery::RepositorySurvey;
use agent_core::cluster::{
    Applied, ClusterState, Command, Member, Membership, Rejected, RestoreTarget, ServerSettings, SourceSite,
};
use agent_core::ids::{NodeId, RequestId};
use agent_core::log_latency::LogWriteLatency;
use agent_core::reason::Reason;
use agent_core::restorable_backup::RestorableBackup;
use agent_core::site_handover::RemoteServer;
use agent_core::view::ClusterView;
use futures::future::BoxFuture;
use pg_client::{RowError, Rows};
use pg_formats::page::PageCheck;
use pg_formats::{Lsn, SystemId, TimelineHistory, TimelineId, WalEnd};
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use units::HumanDuration;

/// Resolves `host:port` to socket addresses.
pub trait NameResolver: Send + Sync + 'static {
    /// Resolves `name`. Runs on a dedicated thread and may block indefinitely.
    ///
    /// # Errors
    ///
    /// Fails if the name does not exist or no name server responds.
    fn resolve(&self, name: &str) -> std::io::Result<Vec<std::net::SocketAddr>>;
}

/// The reason why a proposal failed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ProposeError {
    /// The state machine rejected the command.
    #[error(transparent)]
    Rejected(#[from] Rejected),
    /// No Raft leader was reachable within the deadline. No node accepted the command.
    #[error(
        "could not reach a Raft leader within {} ({detail}); run \"pgctl status\" on each node \
         to check that a majority of the agents are running and connected",
        HumanDuration(*waited)
    )]
    NoLeader { waited: Duration, detail: String },
    /// The Raft leader accepted the command, but no reply arrived. The command may or may not have been applied.
    #[error("outcome is unknown ({detail}); check \"pgctl events\", or retry with the same request ID")]
    Unknown { detail: String },
    /// Raft has stopped on this node.
    #[error("Raft has stopped on this node ({detail}); check the agent's log and restart the agent")]
    Stopped { detail: String },
}

/// Reads and changes the replicated state, from any node.
pub trait Consensus: Send + Sync + 'static {
    /// Returns the latest state that this node has applied.
    fn state(&self) -> Arc<ClusterState>;
    /// Returns a receiver that is notified of each newly applied state.
    fn watch(&self) -> tokio::sync::watch::Receiver<Arc<ClusterState>>;
    /// Returns this node's ID.
    fn node_id(&self) -> NodeId;
    /// Whether this node is still a member.
    fn membership(&self) -> Membership {
        Membership::Member
    }
    /// Returns the Raft leader known to this node.
    fn raft_leader(&self) -> Option<NodeId>;
    /// Returns whether this node leads, or has recently received a message from the Raft leader.
    fn is_in_contact(&self) -> bool {
        self.raft_leader().is_some()
    }
    /// Returns the latency of this node's Raft log writes, or `None` before the first write.
    fn log_writes(&self) -> Option<LogWriteLatency> {
        None
    }
    /// Returns the error of a write to the Raft log that keeps failing. This node applies no entry until it succeeds.
    fn write_error(&self) -> Option<String> {
        None
    }
    /// Returns whether this node is the Raft leader, has had recent contact with a majority, and has applied all
    /// entries committed before its election.
    fn leads(&self) -> bool;
    /// Asks the voter `to` to take over as the Raft leader, and waits briefly for that.
    fn transfer_leadership_to(&self, _to: NodeId) -> BoxFuture<'_, ()> {
        Box::pin(std::future::ready(()))
    }
    /// Returns the index of the last log entry that this node has applied.
    fn applied_index(&self) -> u64;
    /// Waits until Raft has stopped permanently on this node, and returns the reason.
    fn failed(&self) -> BoxFuture<'_, String>;
    /// Commits and applies `command`, forwarding it to the Raft leader if necessary.
    fn propose(&self, command: Command, deadline: Duration) -> BoxFuture<'_, Result<Applied, ProposeError>>;
    /// Assigns a new member its ID and adds it to the Raft group. Returns as soon as the ID is assigned. The member
    /// starts as a learner, and the Raft leader makes it a voter once its agent is running and has caught up.
    fn add_member(&self, request: RequestId, member: Member) -> BoxFuture<'_, Result<NodeId, ProposeError>>;
    /// Revokes a member's vote and deletes the member. In between, waits until the primary no longer needs that member
    /// to renew its lease (its time-limited permission to accept writes).
    fn remove_member(&self, request: RequestId, node: NodeId) -> BoxFuture<'_, Result<(), ProposeError>>;
}

/// The result of one agent's attempt to query or power off a machine through its fence devices.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DeviceTest {
    /// The node whose agent made the attempt.
    pub by: NodeId,
    /// `on`, `off`, or empty if the device did not respond.
    pub power: String,
    /// The program or URL, without secrets.
    pub device: String,
    /// The tail of the device's output.
    pub output: String,
    /// Why the device did not respond. Empty on success.
    pub error: String,
    pub elapsed: Duration,
}

/// The fence devices of all agents.
pub trait FenceDevices: Send + Sync + 'static {
    /// Asks every agent except `target`'s own to query that machine's power state. Changes nothing.
    fn test(&self, target: NodeId) -> BoxFuture<'_, Vec<DeviceTest>>;
    /// Asks the agent on `by` to power off the machine of `target`. If `target` was the last node that was allowed to
    /// be primary, the proof of the power-off is recorded.
    fn turn_off(&self, target: NodeId, by: NodeId) -> BoxFuture<'_, DeviceTest>;
}

/// The value that a server has for a parameter. The gRPC message of the same name describes the fields.
#[derive(Debug, Default)]
pub struct EffectiveSetting {
    pub value: String,
    pub source: String,
    pub pending_restart: bool,
    pub overridden_for: String,
}

/// The directories that a reinitialization sets aside or deletes.
#[derive(Debug, Default)]
pub struct OldDirectories {
    /// `None` if the node has no data.
    pub data_dir: Option<std::path::PathBuf>,
    /// The version directories in the tablespace locations.
    pub tablespace_dirs: Vec<std::path::PathBuf>,
    /// The separate WAL directory, if the agent has created it.
    pub wal_dir: Option<std::path::PathBuf>,
}

/// What a reinitialization would do.
#[derive(Debug, Default)]
pub struct ReinitPlan {
    pub old: OldDirectories,
    /// A description of the source of the copy.
    pub source: String,
}

/// Operations that an operator can request on this agent's PostgreSQL server.
pub trait LocalServerControl: Send + Sync + 'static {
    /// Reloads the server's configuration files.
    ///
    /// # Errors
    ///
    /// Returns the settings errors that the server reports.
    fn reload(&self) -> BoxFuture<'_, Result<(), PortError>>;
    /// Checks that this standby can be reinitialized now. Changes nothing, and measures every file.
    ///
    /// # Errors
    ///
    /// Returns the reason why it cannot.
    fn check_reinit(&self, delete_old_data: bool) -> BoxFuture<'_, Result<ReinitPlan, PortError>>;
    /// Like `check_reinit`, but passes if the check takes long. The node repeats it before it changes anything.
    ///
    /// # Errors
    ///
    /// Returns the reason why this standby cannot be reinitialized.
    fn check_reinit_briefly(&self, delete_old_data: bool) -> BoxFuture<'_, Result<(), PortError>> {
        Box::pin(async move { self.check_reinit(delete_old_data).await.map(drop) })
    }
    /// Starts to reinitialize this standby without recording the operation in the replicated state. Used while some
    /// agents are too old for such records.
    fn reinit_unrecorded(&self, epoch: agent_core::ids::Epoch, delete_old_data: bool);
    /// Returns one message for each setting that a server of the cluster would reject or ignore. An agent without a
    /// server forwards the request to one that has a server.
    ///
    /// # Errors
    ///
    /// Fails if no server could check the settings.
    fn rejected_settings(&self, settings: ServerSettings) -> BoxFuture<'_, Result<Vec<String>, PortError>>;
    /// Returns the value and the source of the PostgreSQL parameter `name`, in lowercase.
    ///
    /// # Errors
    ///
    /// Fails unless this node's server answers.
    fn effective_setting(&self, name: String) -> BoxFuture<'_, Result<EffectiveSetting, PortError>>;
    /// Probes the servers of another site (a cluster that this one can replicate from) from every data node that is
    /// running. The result is empty if no node could do so.
    fn probe_site(&self, site: SourceSite) -> BoxFuture<'_, Vec<RemoteServer>>;
    /// Returns how long this node suspends a primary whose lease has expired (`fencing.suspend_s`).
    fn suspension_time(&self) -> Duration {
        Duration::ZERO
    }
}

/// The status of the cluster as this agent's control loop last saw it, for use by the API.
pub trait Overview: Send + Sync + 'static {
    /// Returns the latest report of each node known to this node. The Raft leader has all of them, and forwards them to
    /// another node whenever that node reports.
    fn view(&self) -> ClusterView;
    /// Returns the current age of the node's report in [`Overview::view`].
    fn report_age(&self, node: NodeId) -> Option<Duration>;
    /// Fetches from the Raft leader the checks behind its last cluster-wide decision.
    fn explain(&self) -> BoxFuture<'_, Result<Vec<Reason>, ProposeError>>;
    /// Returns the reasons of this node's last decision: the rule that fired, and what blocks other rules.
    fn explain_node(&self) -> Vec<Reason>;
}

/// The commands that the server runs to archive and fetch WAL.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct WalCommands {
    /// `archive_command`.
    pub push: String,
    /// The `restore_command` of a standby that follows a primary. It returns immediately, and never with a status that
    /// stops the server.
    pub follow: String,
    /// The `restore_command` of a rewind, which fails if the requested file is missing.
    pub exact: String,
    /// The `restore_command` of a restored server. It waits for the required file, and never stops the server.
    pub recover: String,
}

/// The operations on the local server that backups and WAL archiving need.
pub trait BackupSource: Send + Sync + 'static {
    /// Returns the properties of the server that a backup records.
    fn facts(&self) -> BoxFuture<'_, Result<SourceFacts, PortError>>;
    /// Returns whether the running server passes each finished WAL segment to the agent.
    fn is_archiving(&self) -> BoxFuture<'_, Result<bool, PortError>> {
        Box::pin(async { Ok(true) })
    }
    /// On a standby whose last restartpoint precedes the server's start, returns the name of the WAL segment in which a
    /// backup would begin. The server may not have been archiving when it received that segment.
    fn segment_before_start(&self) -> BoxFuture<'_, Result<Option<String>, PortError>> {
        Box::pin(async { Ok(None) })
    }
    /// Runs a checkpoint and starts a base backup, during which the data directory may be copied.
    fn start_backup(&self) -> BoxFuture<'_, Result<Box<dyn BackupSession>, PortError>>;
    /// Returns the databases whose creation is known to have committed.
    fn database_oids(&self) -> BoxFuture<'_, Result<Vec<u32>, PortError>> {
        Box::pin(async { Ok(Vec::new()) })
    }
    fn required_files(&self) -> BoxFuture<'_, Result<RequiredFiles, PortError>> {
        Box::pin(async { Ok(RequiredFiles::default()) })
    }
    /// Closes the current WAL segment. Works only on a primary.
    fn switch_wal(&self) -> BoxFuture<'_, Result<Lsn, PortError>>;
    /// Waits until all WAL is archived, after an empty transaction if `commit` is set. Works only on a primary.
    fn archive_current_wal(&self, _commit: bool) -> BoxFuture<'_, Result<(), PortError>> {
        Box::pin(async {
            Err(PortError::retry(std::io::Error::from(
                std::io::ErrorKind::Unsupported,
            )))
        })
    }
    /// Runs a checkpoint, or a restartpoint on a standby.
    fn checkpoint(&self) -> BoxFuture<'_, Result<(), PortError>>;
    /// Returns a timeline's history, if its file is in the data directory.
    fn history_of(&self, timeline: TimelineId) -> Option<TimelineHistory>;
    /// Returns the system identifier, and whether the server is shutting down. Reads only the control file.
    fn identity(&self) -> Option<(SystemId, bool)>;
    /// Returns a command that runs a PostgreSQL binary as the server's user, at low priority.
    fn low_priority_command(&self, program: &str) -> std::process::Command;
    /// The superuser that the agent connects as.
    fn superuser(&self) -> &str {
        "postgres"
    }
    /// The relation and database of a file such as `base/5/16384.1`, for messages.
    fn relation_of<'a>(&'a self, _file: &'a str) -> BoxFuture<'a, Option<String>> {
        Box::pin(async { None })
    }
    /// Returns the WAL segment size in bytes, from the control file.
    fn segment_bytes(&self) -> Option<u64>;
}

/// Given a tablespace's original location, creates the empty directory for its copy, or returns why that is impossible.
pub type TablespaceDirFactory = Box<dyn Fn(&Path) -> Result<PathBuf, PortError> + Send + Sync>;

/// The destination of a restore.
pub struct RestoreDestination {
    pub target_dir: PathBuf,
    pub create_tablespace_dir: TablespaceDirFactory,
    /// The node's previous data directory, which was renamed to make room, and the suffix that was added to its name.
    /// Blocks that it shares with the backup need not be fetched.
    pub previous: Option<(PathBuf, String)>,
}

/// Receives the number of bytes restored so far, and the estimated total.
pub type RestoreProgress = Box<dyn Fn(u64, u64) + Send + Sync>;

/// Restores backups from the repositories to this node.
pub trait Restores: Send + Sync + 'static {
    /// Describes each repository relative to `own`, the end of this node's WAL, or gives its error for display.
    fn survey(
        &self,
        state: Arc<ClusterState>,
        own: Option<WalEnd>,
    ) -> BoxFuture<'_, BTreeMap<String, Result<RepositorySurvey, String>>>;

    /// Copies the archived WAL that continues `own` to `pg_wal`. The server must be stopped.
    fn fetch_newer_wal(
        &self,
        repository: String,
        state: Arc<ClusterState>,
        own: WalEnd,
    ) -> BoxFuture<'_, Result<(), PortError>>;

    /// Returns the latest complete backup with this system identifier and major version, if any.
    fn newest(
        &self,
        system_id: SystemId,
        major: u32,
    ) -> BoxFuture<'_, Result<Option<RestorableBackup>, PortError>>;
    /// Returns the OIDs of the tablespaces that the backup `id` contains, and whose creation precedes its WAL.
    fn established_tablespaces(
        &self,
        system_id: SystemId,
        id: String,
    ) -> BoxFuture<'_, Result<Vec<u32>, PortError>>;
    /// Writes the files of a backup, or resumes an interrupted restore to the same destination.
    fn restore(
        &self,
        system_id: SystemId,
        id: String,
        destination: RestoreDestination,
        progress: RestoreProgress,
    ) -> BoxFuture<'_, Result<(), PortError>>;
    /// Plans a recovery to `target`, which may be in the unarchived WAL of the old data directory. That is at `aside` once
    /// it has been renamed. Fails with the reason if the target is unreachable.
    fn plan(
        &self,
        system_id: SystemId,
        major: u32,
        target: RestoreTarget,
        aside: Option<std::path::PathBuf>,
    ) -> BoxFuture<'_, Result<PlannedRestore, PortError>>;
    /// Serves WAL to the local server according to this plan, and suspends its archiving. `None` restores normal
    /// operation.
    ///
    /// # Errors
    ///
    /// Fails if the plan cannot be decoded.
    fn set_recovery_plan(&self, recovery_plan: Option<ActiveRecoveryPlan>) -> Result<(), PortError>;
}

/// The recovery plan in effect, which determines the WAL that a restored server may fetch.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ActiveRecoveryPlan {
    /// Same as [`PlannedRestore::recovery_plan`].
    pub recovery_plan: String,
    /// The `pg_wal` of the node's previous data directory. It contains the WAL that was not archived yet.
    pub aside_wal: Option<PathBuf>,
    /// The round of the restore, incremented with each new target.
    pub round: u32,
}

/// A plan for a point-in-time recovery.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PlannedRestore {
    /// The ID of the backup from which the recovery starts.
    pub backup: String,
    /// The total size of the backup's files.
    pub bytes: u64,
    /// The WAL that the recovery may fetch and must find, in the repository crate's JSON format.
    pub recovery_plan: String,
    /// The server's `recovery_target...` settings.
    pub settings: Vec<(String, String)>,
    /// Where the recovery must stop, if the target was resolved to a WAL record.
    pub stop: Option<agent_core::cluster::StopPoint>,
    /// A description of the plan for the user.
    pub description: Vec<String>,
}

/// The failure of a rollout's SQL statement.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub struct SqlError {
    /// The SQLSTATE, or `None` if the connection broke or could not be established.
    pub code: Option<String>,
    /// The server's error message, with its detail and hint.
    pub message: String,
}

impl From<RowError> for SqlError {
    /// The SQLSTATE is `data_exception`, because the connection still works and a retry would get the same result.
    fn from(error: RowError) -> SqlError {
        SqlError {
            code: Some("22000".to_owned()),
            message: error.to_string(),
        }
    }
}

/// A session for schema changes. Dropping it closes the connection, but a running statement may continue briefly.
pub trait SqlSession: Send + Sync {
    /// Runs the statements in `sql` without a timeout, and returns the rows of all of them.
    fn rows<'a>(&'a self, sql: &'a str) -> BoxFuture<'a, Result<Rows, SqlError>>;
    /// Takes the notices received so far: warnings, and lower severities if the session enables them.
    fn take_notices(&mut self) -> Vec<String>;
}

/// The role as which a session connects.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SqlRole {
    /// The agent's own role, which can see everything.
    Agent,
    /// The role that executes schema changes. A step that starts terminates all earlier sessions of this kind.
    Rollout,
    /// The same role, in a session that only reads and that steps leave alone.
    RolloutReader,
}

/// The operations on the local server that schema changes need.
pub trait SchemaServer: Send + Sync + 'static {
    /// Opens a session on `database`. Each of `settings` has the form `name=value`.
    fn open<'a>(
        &'a self,
        database: &'a str,
        role: SqlRole,
        settings: &'a [&'a str],
    ) -> BoxFuture<'a, Result<Box<dyn SqlSession>, SqlError>>;
    /// Returns the schema of a database, as written by `pg_dump --schema-only`.
    fn dump<'a>(&'a self, database: &'a str) -> BoxFuture<'a, Result<String, PortError>>;
    /// Starts a private server of the same version with the schema of a database, which runs until it is dropped.
    fn scratch<'a>(&'a self, database: &'a str) -> BoxFuture<'a, Result<Box<dyn ScratchServer>, PortError>>;
    /// Returns `server_version_num`, such as 150018.
    fn server_version(&self) -> u32;
    /// Returns the role that executes schema changes, or `None` if none is configured.
    fn rollout_role(&self) -> Option<&str>;
    /// Returns the number of WAL files waiting to be archived.
    fn archive_queue(&self) -> u64;
    /// Returns the free and total bytes of the data or WAL volume, whichever has less free space. Returns `None` if
    /// that is unknown.
    fn disk_space(&self) -> Option<(u64, u64)>;
}

/// A temporary server for trial runs. Dropping it stops the server and removes its files.
pub trait ScratchServer: Send + Sync {
    /// Opens a session as the rollout role.
    fn open<'a>(
        &'a self,
        database: &'a str,
        settings: &'a [&'a str],
    ) -> BoxFuture<'a, Result<Box<dyn SqlSession>, SqlError>>;
}

/// The properties of a server that is being backed up.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SourceFacts {
    /// Whether tablespaces exist outside the data directory, and one may have been created since the last checkpoint.
    pub new_tablespaces: bool,
    pub system_id: SystemId,
    pub segment_bytes: u64,
    /// `server_version_num`, such as 150018.
    pub server_version: u32,
    /// Whether the server is a standby.
    pub standby: bool,
    /// Whether pages have checksums.
    pub checksums: bool,
    /// A standby's backup ends at or after this position.
    pub min_recovery: Lsn,
    /// The end of the WAL that the server has flushed or, as a standby, replayed.
    pub position: Lsn,
    /// Whether `recovery_min_apply_delay` is set.
    pub is_delayed: bool,
}

/// The files that the system catalogs require.
#[derive(Debug, Default)]
pub struct RequiredFiles {
    /// The least size of each file, by its path in the data directory.
    pub min_bytes: BTreeMap<String, u64>,
    /// The errors of the databases whose catalogs are damaged, and of the others that could not be read.
    pub damaged: Vec<String>,
    pub unchecked: Vec<String>,
}

/// A base backup in progress on the server. Dropping the session aborts the backup.
pub trait BackupSession: Send + Sync {
    fn started(&self) -> &BackupStarted;
    /// Completes once the backup cannot succeed any more, because the server has stopped or was promoted.
    fn failure(&self) -> BoxFuture<'_, PortError>;
    /// Ends the backup, without waiting for its WAL to be archived. Success proves that the same server has run in the
    /// same role since the start.
    fn stop(&self) -> BoxFuture<'_, Result<BackupStopped, PortError>>;
}

/// What the server reports at the start of a backup.
#[derive(Debug, Clone)]
pub struct BackupStarted {
    pub lsn: Lsn,
    /// The name of the server's directory in each tablespace.
    pub tablespace_dir: String,
    pub page_check: PageCheck,
}

/// What the server reports at the end of a backup.
#[derive(Debug, Clone)]
pub struct BackupStopped {
    /// The content of `backup_label`.
    pub label: String,
    /// The WAL that a restore needs, oldest timeline first.
    pub wal: Vec<(TimelineId, std::ops::Range<Lsn>)>,
    /// Checksums can be turned off during a backup.
    pub page_check: PageCheck,
}
