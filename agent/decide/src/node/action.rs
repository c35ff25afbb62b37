//! The actions that a node's decision can request. The agent executes them on its PostgreSQL server.
//!
//! | Term | Meaning |
//! |---|---|
//! | epoch | A numbered period in which only one node, its *lease holder*, may be primary. |
//! | lease | That node's time-limited permission to write. |
//! | grant | The Raft log entry that starts an epoch, and reserves a timeline for it. |
//! | mark | A comment in that timeline's history file, which distinguishes it from a manual promotion. |
//! | fence receipt | The confirmation to the other nodes that this node's server has stopped. |
//! | synchronous rule | The standbys that commits wait for, and how many of them. |

use super::conf::Conf;
use agent_core::cluster::{Command, RestoreTarget, SyncRule};
use agent_core::ids::{Epoch, RequestId};
use agent_core::timeline_mark::TimelineMark;
use agent_core::view::Upstream;
use pg_formats::TimelineId;

/// An action on this node's PostgreSQL server.
#[derive(Debug, Clone, PartialEq)]
pub enum NodeAction {
    /// Runs `initdb`.
    CreateDatabase,
    /// Takes a base backup of the primary or one of its standbys, into an empty data directory.
    Copy { from: Upstream, epoch: Epoch },
    /// Restores a backup from a repository into an empty data directory. The backup is in the timeline history of the
    /// epoch's lease holder.
    Restore { backup: String, epoch: Epoch },
    /// Runs `pg_rewind` against the primary.
    Rewind { from: Upstream, epoch: Epoch },
    /// If `source` responds, stops the server and renames the data directory, so that a new copy can be made. Nothing
    /// is deleted.
    SetDataAside { why: String, source: Upstream },
    /// Starts the server, as a standby.
    Start { conf: Conf },
    /// Starts or restarts the server as a standby that listens on its Unix socket only.
    StartSocketOnly { conf: Conf },
    /// Changes the running server's configuration. `lineage` records that the data is now known to be in that epoch's
    /// timeline history.
    Configure { conf: Conf, lineage: Option<Epoch> },
    /// Records that the data has diverged from the epoch's lease holder. If `source` responds, stops the server so that
    /// it can be rewound.
    StopDiverged { epoch: Epoch, source: Upstream },
    /// Stops a standby, and sets aside the files of the timelines after its end of WAL.
    ForgetLaterTimelines,
    /// Runs the remaining [steps](super::PromotionStep) of the promotion to the timeline reserved for the epoch.
    Promote { grant: Grant, conf: Conf },
    /// Commits the epoch's first write, waits until the synchronous set has it, and records that in the replicated
    /// state.
    OpenClientGate { epoch: Epoch },
    /// Kills every server process and issues the fence receipt.
    Fence { epoch: Epoch, why: String },
    /// Stops a server that must not run on this node, and kills any process that remains.
    Stop,
    /// Stops a standby for a requested restart. It is then started like any server that is down.
    Restart,
    /// Shuts the server down cleanly and issues the fence receipt.
    Shutdown { epoch: Epoch },
    /// Shuts the primary down and starts it again under the same lease, for `switchover`. With `conf`, it serves no
    /// client. Unless the shutdown is clean and the start succeeds, the epoch ends.
    RestartInPlace {
        epoch: Epoch,
        switchover: RequestId,
        conf: Conf,
    },
    /// Turns the shutdown in progress into a fast one, without waiting for it.
    HastenShutdown,
    /// Kills a server whose shutdown has stalled.
    AbortShutdown,
    /// Runs a checkpoint before a switchover, which shortens the shutdown.
    Checkpoint { request: RequestId },
    /// Writes a WAL marker after every WAL sender has been notified of the rule. `from_zero` is set if commits
    /// previously waited for no standby, which requires a checkpoint first.
    MarkSync { rule: SyncRule, from_zero: bool },
    /// Proposes a command to Raft.
    Propose(Command),
    /// Stops the server, sets the data directory aside unless that is already done, and restores a backup to be
    /// recovered to `target`. With `resumes`, the current restored data continues recovery instead.
    RestoreInPlace {
        id: RequestId,
        round: u32,
        target: RestoreTarget,
        resumes: bool,
    },
    /// Replaces the restored data with the data directory that was set aside.
    PutBack { id: RequestId },
    /// Removes the restore marker, so that the data directory is started like any other from now on.
    KeepRestored { id: RequestId },
    /// Marks the data directory as diverged, so that its position does not count until it is rewound.
    MarkDiverged { why: String },
}

impl NodeAction {
    /// Returns whether a server that is down after this action was stopped on purpose.
    #[must_use]
    pub fn stops_server(&self) -> bool {
        self.stops_standby()
            || matches!(
                self,
                NodeAction::Restart
                    | NodeAction::ForgetLaterTimelines
                    | NodeAction::Shutdown { .. }
                    | NodeAction::RestartInPlace { .. }
            )
    }

    /// Returns whether this action stops a standby on the agent's own initiative.
    #[must_use]
    pub fn stops_standby(&self) -> bool {
        matches!(
            self,
            NodeAction::Stop | NodeAction::StopDiverged { .. } | NodeAction::SetDataAside { .. }
        )
    }
}

/// The permission to promote this node's server, derived from the grant in the Raft log. It is constructed only after
/// the epoch's lease was found valid.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Grant {
    pub(super) epoch: Epoch,
    pub(super) timeline: TimelineId,
    pub(super) mark: Option<TimelineMark>,
    pub(super) parent: Option<TimelineId>,
}

impl Grant {
    /// Returns the epoch in which the server becomes writable.
    #[must_use]
    pub fn epoch(&self) -> Epoch {
        self.epoch
    }

    /// Returns the timeline reserved for that epoch.
    #[must_use]
    pub fn timeline(&self) -> TimelineId {
        self.timeline
    }

    /// Returns the timeline on which the server's WAL ends; `None` after an in-place restore, and on a primary.
    #[must_use]
    pub fn parent(&self) -> Option<TimelineId> {
        self.parent
    }

    /// Returns the mark that the timeline's history file must get.
    #[must_use]
    pub fn mark(&self) -> Option<TimelineMark> {
        self.mark
    }
}
