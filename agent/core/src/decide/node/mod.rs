//! What this node's PostgreSQL should do next.
//!
//! There is one way to become primary: a server is always started as a standby and is promoted under a grant
//! ([`primary`]). A server that is found writable without one is ended. Everything else follows the holder
//! ([`standby`]), or waits.

mod ailing;
mod at_work;
mod copying;
mod creation;
mod effects;
mod fenced;
mod paused;
mod presence;
mod primary;
mod recovery;
mod reinit;
mod removed;
mod replay;
mod restarts;
mod restoring;
mod site;
mod slots;
mod stalled;
mod standby;
mod successor;
mod sync;
mod upgrading;

pub use ailing::{AILMENTS, give_way};
pub use at_work::decide_at_work;
pub use copying::{LOOK_FOR_A_BACKUP, Rung};
pub use effects::Effect;
pub use presence::Presence;
pub use recovery::Recovery;
pub use reinit::REINIT_REQUESTED;
pub use replay::{ReplayUrgency, replay_urgency};

use super::Decision;
use crate::cluster::{ClusterState, Command, RestoreTarget, ServerSettings, SitePhase, SyncMode, SyncRule};
use crate::ids::{Epoch, NodeId, RequestId};
use crate::pg::{Lsn, SystemId, TimelineId};
use crate::reason::Reason;
use crate::shared::Shared;
use crate::time::MonoTime;
use crate::view::{NodeReport, PgObservation, Server, Upstream, WatchdogReport};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// All that a node's decision may look at.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct NodeView<'a> {
    pub me: NodeId,
    #[serde(borrow)]
    pub state: std::borrow::Cow<'a, ClusterState>,
    pub now: MonoTime,
    /// The epoch that this node has pledged to.
    pub pledge: Epoch,
    pub lease: LeaseView,
    pub pg: PgObservation,
    /// What the server's include file says; `None` before this agent has written it.
    pub conf: Option<Conf>,
    /// The newest report of the holder, if it is fresh.
    pub holder: Option<Shared<NodeReport>>,
    /// The newest reports of the other nodes, those that are fresh.
    pub peers: Vec<Shared<NodeReport>>,
    pub memory: NodeMemory,
    /// The watchdog, where one is configured.
    pub watchdog: Option<WatchdogReport>,
    /// The newest complete backup of the repositories, if there is one; `None` while nobody has looked.
    pub backup: Option<Option<BackupSight>>,
}

/// A backup that could be restored here.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupSight {
    pub id: String,
    pub timeline: TimelineId,
    /// The WAL from here to `stop` makes it consistent.
    pub start: Lsn,
    pub stop: Lsn,
    /// Of its files.
    pub bytes: u64,
}

/// What the lease thread says.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LeaseView {
    /// The epoch for which this node renews, or last renewed.
    pub epoch: Epoch,
    /// It holds a valid lease for that epoch.
    pub valid: bool,
    /// The newest epoch whose server this agent has ended: it never holds that epoch again.
    pub fenced: Epoch,
    /// Why this node has no guard, and so no lease; `None` while it has one, or needs none.
    pub unguarded: Option<String>,
    /// The lease has expired and the server is frozen, but the lease can resume.
    #[serde(default)]
    pub suspended: bool,
    /// The server was frozen until a moment ago, so its probes are still late.
    #[serde(default)]
    pub just_resumed: bool,
    /// The guard still enforces a deadline of this epoch that an earlier agent gave it.
    #[serde(default)]
    pub inherited: bool,
}

/// What the driver remembers between two looks. Losing it costs time, never safety.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct NodeMemory {
    /// The gate was opened under this epoch, by this agent.
    pub gate: Option<Epoch>,
    /// The data is known to lie on the line of this epoch's holder. Kept on disk.
    pub lineage: Option<Epoch>,
    /// A rewind was begun and has not ended well: the data directory is not to be started. Kept on disk.
    pub broken: bool,
    /// The data were rewound or restored, and have not been consistent since: they need WAL from an upstream. Kept on disk.
    #[serde(default)]
    pub rewound: bool,
    /// The data was found to leave the line of this epoch's holder.
    pub diverged: Option<Epoch>,
    /// A rewind to this epoch's holder failed again and again for a cause that repeating does not mend: the next rung of the
    /// ladder is a new copy.
    pub rewind_failed: Option<Epoch>,
    /// A point in the WAL written after every walsender was told of this rule.
    pub sync_mark: Option<(SyncRule, Lsn)>,
    /// When each missing member of the synchronous set last confirmed WAL.
    pub absent_since: BTreeMap<NodeId, MonoTime>,
    #[serde(default)]
    pub presence: Presence,
    /// Since when this standby has not been streaming although it should.
    pub not_streaming_since: Option<MonoTime>,
    #[serde(default)]
    pub recovery: Recovery,
    /// The checkpoint before this switchover was made.
    pub checkpoint_for: Option<RequestId>,
    /// Since when a writable server without a valid lease is being adopted.
    pub adopting_since: Option<MonoTime>,
    /// The last attempt of a long job failed at this time; it is not repeated at once.
    pub job_failed_at: Option<MonoTime>,
    /// How many long jobs have failed since one succeeded.
    #[serde(default)]
    pub jobs_failed: u32,
    /// Ways to a copy that did not come off in this epoch.
    #[serde(default)]
    pub failed_rungs: BTreeSet<Rung>,
    /// The number of the agent's start.
    #[serde(default)]
    pub start: u64,
    /// The order of restarts in whose turn this node's server was started last.
    #[serde(default)]
    pub restarted_for: Option<RequestId>,
    /// A server that runs when the cluster begins is to go on running.
    #[serde(default)]
    pub keeps_running: bool,
    /// An operator wants the data copied anew.
    #[serde(default)]
    pub copy_ordered: bool,
    /// The data directory is that of a restore of the whole cluster, or is to become it. Kept on disk.
    #[serde(default)]
    pub restored: Option<RestoredData>,
    /// The agent stopped the server and has not started it since.
    #[serde(default)]
    pub stopped_by_agent: bool,
    /// Another agent has reported that this node was removed from the cluster.
    #[serde(default)]
    pub removed: bool,
    /// The last error of each effect that is failing.
    #[serde(default)]
    pub failing_effects: BTreeMap<Effect, String>,
}

/// What a restore of the whole cluster has done to a data directory.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RestoredData {
    /// Of the restore.
    pub id: RequestId,
    /// Of the target that it was restored to.
    pub round: u32,
    /// The backup is there as a whole. Until then the data directory is empty, or the old one.
    pub ready: bool,
    /// The backup that it began with.
    pub backup: String,
}

/// What the agent's include file tells the server.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Conf {
    pub upstream: Option<Upstream>,
    pub slot: Option<String>,
    pub synchronous_standby_names: String,
    /// The physical slots of those standbys: whoever reads changes of rows gets none that a failover would lose.
    #[serde(default)]
    pub synchronous_slots: Vec<String>,
    pub slot_budget_bytes: u64,
    /// Clients are kept out, and those that are in are ended.
    #[serde(default)]
    pub refuse_clients: bool,
    /// The cluster follows another one and promotes no node without an operator's request.
    #[serde(default)]
    pub standby_cluster: bool,
    /// `recovery_min_apply_delay`.
    #[serde(default)]
    pub apply_delay_ms: u64,
    /// What the cluster's settings say of PostgreSQL's own.
    #[serde(default)]
    pub settings: ServerSettings,
}

impl Conf {
    /// Of the server of `node` while nobody may write to it and it follows nobody.
    #[must_use]
    pub fn alone(state: &ClusterState, node: NodeId) -> Conf {
        Conf {
            upstream: None,
            slot: None,
            synchronous_standby_names: SyncRule::unsatisfiable(),
            synchronous_slots: Vec::new(),
            slot_budget_bytes: state.settings.slot_budget_bytes,
            refuse_clients: state.clients.refused.is_some(),
            standby_cluster: state
                .following
                .as_ref()
                .is_some_and(|site| site.phase == SitePhase::Following),
            // Whoever is to be promoted is late no longer.
            apply_delay_ms: match state.holder {
                Some(holder) if holder == node => 0,
                _ => state.delay_ms(node),
            },
            settings: state.settings.postgres.clone(),
        }
    }
}

/// One thing to do to this node's PostgreSQL.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(tag = "do", rename_all = "kebab-case")]
pub enum NodeAction {
    /// `initdb`.
    CreateDatabase,
    /// A base backup of the holder or of one of its standbys, into an empty data directory.
    Copy { from: Upstream, epoch: Epoch },
    /// A backup out of a repository, into an empty data directory. It lies on the line of the epoch's holder.
    Restore { backup: String, epoch: Epoch },
    /// `pg_rewind` against the holder.
    Rewind { from: Upstream, epoch: Epoch },
    /// Stops the server if it runs, and renames the data directory, so that a new copy can be made of `source`, if that answers.
    /// Nothing is deleted.
    SetDataAside { why: String, source: Upstream },
    /// Starts the server, as a standby.
    Start { conf: Conf },
    /// Changes the running server's configuration. `lineage`: the data is now known to be on that epoch's line.
    Configure { conf: Conf, lineage: Option<Epoch> },
    /// Remembers that the data left the line of the epoch's holder, and stops the server so that it can be rewound to
    /// `source`, if that answers.
    StopDiverged { epoch: Epoch, source: Upstream },
    /// Promotes the server to the timeline reserved for the epoch, and gives it its configuration meanwhile. Carries its grant.
    Promote { grant: Grant, conf: Conf },
    /// Writes the epoch's first row, waits until the synchronous set has it, and then tells the cluster.
    OpenGate { epoch: Epoch },
    /// Ends every server process and gives the receipt.
    Fence { epoch: Epoch, why: String },
    /// Stops a server that may not run on this node, and ends what does not stop.
    Stop,
    /// Stops a standby by an operator's order; it is started again like any that is down.
    Restart,
    /// Shuts the server down cleanly and gives the receipt.
    Shutdown { epoch: Epoch },
    /// A checkpoint ahead of a switchover, which makes the shutdown short.
    Checkpoint { request: RequestId },
    /// Writes a mark into the WAL after every walsender was told of the rule.
    MarkSync { rule: SyncRule, from_zero: bool },
    /// Has a command committed.
    Propose(Command),
    /// Stops the server, sets the data directory aside, unless that is done, and restores a backup in its place, to be
    /// recovered to `target`. `goes_on`: what is there is only recovered further.
    RestoreInPlace {
        id: RequestId,
        round: u32,
        target: RestoreTarget,
        goes_on: bool,
    },
    /// Puts the data back that were set aside for a restore, in place of the restored ones.
    PutBack { id: RequestId },
    /// The restored data are the cluster's: they are started like any other from now on.
    KeepRestored { id: RequestId },
    /// Notes in the data directory that nothing in it counts until it was rewound.
    MarkStrayed { why: String },
}

impl NodeAction {
    /// Whether it stops a standby on the agent's own initiative.
    #[must_use]
    pub fn stops_standby(&self) -> bool {
        matches!(
            self,
            NodeAction::Stop | NodeAction::StopDiverged { .. } | NodeAction::SetDataAside { .. }
        )
    }
}

/// The right to promote this node's server: made only where the lease of the epoch was found valid.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Grant {
    epoch: Epoch,
    timeline: TimelineId,
}

impl Grant {
    /// The epoch under which the server becomes writable.
    #[must_use]
    pub fn epoch(&self) -> Epoch {
        self.epoch
    }

    /// The timeline that is reserved for it.
    #[must_use]
    pub fn timeline(&self) -> TimelineId {
        self.timeline
    }
}

/// How long to wait before a long job that failed is tried again.
const RETRY_JOB: Duration = Duration::from_secs(2);
/// The longest pause between two copies: each has its source make a checkpoint and begin a new segment.
const RETRY_COPY_MAX: Duration = Duration::from_secs(30);

/// Decides. See the module's text for the order.
#[must_use]
pub fn decide(view: &NodeView<'_>) -> Decision<NodeAction> {
    if let Some(decision) = removed::decide(view) {
        return decision;
    }
    let stray = strays(view);
    let mut decision = match (&view.pg.server, stray) {
        // What is not known here may have granted it. Once it is started as a standby nothing tells of it any more.
        (Server::Down, Some(why)) if !knows_its_grants(view) => {
            let reason = Reason::shut(
                "newest-epoch-known",
                format!(
                    "{why} known to this agent (pledged epoch: {}, latest known epoch: {})",
                    view.pledge, view.state.epoch
                ),
                "Start the other agents, so that this agent receives the current cluster state or the \
                 pledged epoch is granted.",
            );
            let decision = Decision::wait("wait-for-the-newest-epoch", reason);
            match view.state.level {
                0 | 1 => decision,
                _ => decision.then(NodeAction::Propose(Command::Present {
                    node: view.me,
                    start: view.memory.start,
                })),
            }
        }
        (Server::Down, Some(why)) => {
            Decision::act("written-without-a-grant", NodeAction::MarkStrayed { why })
        }
        // It is ended first.
        (_, Some(why)) if knows_its_grants(view) => {
            decide_for_a_well_server(view).then(NodeAction::MarkStrayed { why })
        }
        (_, Some(_)) => decide_for_a_well_server(view),
        (_, None) => give_way(view).unwrap_or_else(|| decide_for_a_well_server(view)),
    };
    decision.reasons.extend(ailing::reasons(view));
    decision.reasons.extend(effects::reasons(view));
    decision.reasons.extend(slots::not_ready(view));
    decision
}

/// Whether every epoch that this node may have been granted is known here. Nobody is granted an epoch that he has not pledged
/// to; and an agent that has just started may have an old state, unless it has applied an entry of this start.
fn knows_its_grants(view: &NodeView<'_>) -> bool {
    let shown = view.state.present.get(&view.me) == Some(&view.memory.start);
    view.pledge <= view.state.epoch || shown
}

/// Whether somebody made the server writable who was not granted to, and it is not marked yet.
fn strays(view: &NodeView<'_>) -> Option<String> {
    let state = &view.state;
    let pg = &view.pg;
    // An agent that has just started may not have come to the cluster's first epoch yet. Its pledge says that there was one.
    let begun = state.holder.is_some() || view.pledge > state.epoch;
    let others = state.system_id.is_some() && state.system_id != pg.system_id();
    if pg.strayed.is_some() || view.memory.restored.is_some() || !begun || others {
        return None;
    }
    let granted = |timeline: TimelineId| {
        let mut grants = state.history.iter();
        grants.any(|record| record.holder == view.me && record.timeline == timeline)
    };
    match (&pg.server, &pg.control) {
        (Server::Primary(primary), _) if !granted(primary.position.timeline) => Some(format!(
            "the server was writable at {} without a grant",
            primary.position
        )),
        (Server::Down, Some(control)) if !pg.unrecovered && state.wrote_without_a_grant(view.me, control) => {
            Some(format!(
                "the server was writable on timeline {} or later without a grant",
                control.newest_timeline()
            ))
        }
        _ => None,
    }
}

fn decide_for_a_well_server(view: &NodeView<'_>) -> Decision<NodeAction> {
    match &view.pg.server {
        Server::Unusable { why } => {
            return Decision::wait(
                "data-directory-unusable",
                Reason::shut(
                    "data-directory-usable",
                    why.clone(),
                    "Fix the reported problem with the data directory.",
                ),
            );
        }
        Server::Busy { job } => {
            return Decision::wait(
                "job-at-work",
                Reason::shut(
                    "server-free",
                    format!("an operation is in progress: {job}"),
                    "Wait for the operation to finish.",
                ),
            );
        }
        Server::NoData | Server::Down | Server::Starting | Server::Standby(_) => {}
        Server::Primary(_) | Server::Unresponsive { .. } => {}
    }
    if let Some(fence) = view.state.fenced.get(&view.me) {
        return fenced::decide(view, fence);
    }
    if let (Some(ours), Some(found)) = (view.state.system_id, view.pg.system_id())
        && ours != found
    {
        return foreign_data(ours, found);
    }
    if let Some(decision) = restoring::decide(view) {
        return decision;
    }
    if let Some(decision) = site::decide(view) {
        let phase = view.state.following.as_ref().map(|it| it.phase);
        return match phase {
            Some(SitePhase::Following) => paused::restrict(view, decision),
            _ => decision,
        };
    }
    if let Some(decision) = upgrading::decide(view) {
        return decision;
    }
    let decision = match view.state.holder {
        None => creation::decide(view),
        Some(holder) if holder == view.me => primary::decide(view),
        Some(holder) => standby::decide(view, holder),
    };
    paused::restrict(view, decision)
}

fn foreign_data(ours: SystemId, found: SystemId) -> Decision<NodeAction> {
    let reason = Reason::shut(
        "data-is-of-this-cluster",
        format!("the data directory has system identifier {found}, but the cluster has {ours}"),
        "Nothing was changed. Set \"data_dir\" to an empty directory, or move the existing data away.",
    );
    Decision::wait("foreign-data", reason)
}

impl NodeView<'_> {
    fn alone(&self) -> Conf {
        Conf::alone(&self.state, self.me)
    }

    /// The include file of a standby of `holder`.
    fn following(&self, holder: NodeId) -> Option<Conf> {
        Some(Conf {
            upstream: Some(self.upstream(self.source(holder))?),
            slot: Some(self.state.slot_name(self.me)),
            ..self.alone()
        })
    }

    /// Whom this node streams from: the standby that an operator has named, as long as that one streams itself.
    fn source(&self, holder: NodeId) -> NodeId {
        let named = self
            .state
            .streams_from(self.me)
            .filter(|_| !self.must_confirm_commits());
        let named = named.and_then(|named| self.peers.iter().find(|report| report.node == named));
        named
            .filter(|report| copying::streams(self, report).is_some())
            .map_or(holder, |report| report.node)
    }

    /// Whether strict mode blocks commits unless cascading standbys, such as this one, connect to the primary.
    fn must_confirm_commits(&self) -> bool {
        let state = &self.state;
        let is_strict = state.settings.sync_mode == SyncMode::Strict && state.may_be_waited_for(self.me);
        state
            .sync_rule()
            .filter(|_| is_strict && !state.follows_another_site())
            .is_some_and(|rule| {
                let direct = self.peers.iter().filter(|it| {
                    rule.members.contains(&it.node)
                        && state
                            .streams_from(it.node)
                            .is_none_or(|source| source == rule.primary)
                        && copying::streams(self, it).is_some()
                });
                direct.count() < state.standbys_wanted() as usize
            })
    }

    /// How to reach `holder`'s server, under the name that this node has in the newest epoch.
    fn upstream(&self, holder: NodeId) -> Option<Upstream> {
        let (host, port) = self.state.replication_address(holder)?;
        let mut reports = self.peers.iter().chain(&self.holder);
        let told = reports.find_map(|report| {
            let pg = report.pg.as_ref().filter(|_| report.node == holder)?;
            pg.certified
        });
        // Who is silent has not changed.
        let was = || {
            let now = self.conf.as_ref().and_then(|conf| conf.upstream.as_ref());
            now.is_some_and(|now| now.certified && (now.host.as_str(), now.port) == (host, port))
        };
        Some(Upstream {
            certified: told.unwrap_or_else(was),
            host: host.to_owned(),
            port,
            outside: false,
            application_name: self
                .state
                .application_name(self.me, self.state.epoch, self.pg.data),
        })
    }

    /// For how long this standby has not been streaming although it should.
    fn without_stream_for(&self) -> Duration {
        let since = self.memory.not_streaming_since;
        since.map_or(Duration::ZERO, |since| self.now.since(since))
    }

    /// The same for copies, whose pauses grow.
    fn may_copy(&self) -> Result<(), MonoTime> {
        let doubled = self.memory.jobs_failed.saturating_sub(1).min(8);
        let pause = RETRY_JOB.saturating_mul(1 << doubled).min(RETRY_COPY_MAX);
        match self.memory.job_failed_at {
            Some(at) if self.now < at.plus(pause) => Err(at.plus(pause)),
            _ => self.may_retry(),
        }
    }

    /// Whether a failed job, or a server that dies again and again, may be tried again; if not, when.
    fn may_retry(&self) -> Result<(), MonoTime> {
        match self.memory.job_failed_at {
            Some(at) if self.now < at.plus(RETRY_JOB) => Err(at.plus(RETRY_JOB)),
            _ => match ailing::pause_between_starts(&self.pg.vitals) {
                Some(left) => Err(self.now.plus(left)),
                None => Ok(()),
            },
        }
    }
}

/// The physical slots that the server of `me` should have: one for each other data node, so that none of them loses
/// its WAL whoever is the primary. On a standby they are moved along with what their owner has.
#[must_use]
pub fn wanted_slots(
    me: NodeId,
    state: &ClusterState,
    positions: &BTreeMap<NodeId, Lsn>,
) -> BTreeMap<String, Option<Lsn>> {
    let others = state.data_members().filter(|(id, _)| *id != me);
    others
        .map(|(id, _)| (state.slot_name(id), positions.get(&id).copied()))
        .collect()
}
