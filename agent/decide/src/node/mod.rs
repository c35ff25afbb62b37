//! Decides the next action for this node's PostgreSQL server.
//!
//! There is one way to become primary: a server starts as a standby, and is promoted under a grant
//! ([`primary`]). A server that is found writable without a grant is killed. Every other server follows the lease
//! holder ([`standby`]), or waits. Before anything else, the lease holder must justify keeping its lease ([`tenure`]).
//!
//! Terms (see `docs/safety.md`):
//!
//! * A *grant* is the log entry that starts an *epoch* and names its *lease holder*, the only node that may be primary.
//! * A *pledge* is this node's durable commitment never to support an earlier epoch again.
//! * A *fence receipt* confirms to the other nodes that this node's server has stopped.
//! * The *guard* is a separate process that kills the server when the lease expires.

mod admission;
mod bootstrap;
mod busy;
mod config_alerts;
mod copy_source;
mod failed_start;
mod fenced;
mod former_primary;
mod later_timelines;
mod memory;
mod not_streaming;
mod outside_writes;
mod paused;
mod primary;
mod promotion;
mod reinit;
mod removed;
mod replay;
mod restarts;
mod restoring;
mod retry;
mod site;
mod slots;
mod stall;
mod standby;
mod standby_liveness;
mod stopping;
mod streaming;
mod successor;
mod sync;
mod tenure;
mod unhealthy;
mod upgrading;
mod upkeep;

pub use busy::{decide_while_busy, fence_if_unhealthy};
pub use config_alerts::Effect;
pub use copy_source::{CopySource, CopySources, FIND_BACKUP_RULE, copy_sources};
pub use memory::{DataState, Memory, NodeMemory, Observation, Outcome};
pub use promotion::{PromotionProgress, PromotionStep, Recovery};
pub use reinit::REINIT_REQUESTED;
pub use replay::{ReplayUrgency, replay_urgency};
pub use stall::StallDetector;
pub use standby_liveness::StandbyLiveness;
pub use tenure::REPLACED_DATA;
pub use upkeep::Upkeep;

mod grants;

use super::{Decision, Poll};
use agent_core::catalog::check;
use agent_core::cluster::{
    ClusterState, Command, OtherCluster, RestoreTarget, ServerSettings, SitePhase, SyncMode, SyncRule,
};
use agent_core::ids::{Epoch, NodeId, RequestId};
use agent_core::restorable_backup::RestorableBackup;
use agent_core::shared::Shared;
use agent_core::time::MonoTime;
use agent_core::timeline_mark::TimelineMark;
use agent_core::view::{NodeReport, PgObservation, Server, Upstream, WatchdogReport};
use grants::{foreign_timeline, has_seen_all_grants, ungranted_write};
use pg_formats::{SystemId, TimelineId};
use serde::{Deserialize, Serialize};
use std::time::Duration;

/// All inputs of a node's decision.
#[derive(Debug, Clone, PartialEq)]
pub struct NodeView<'a> {
    pub me: NodeId,
    pub state: std::borrow::Cow<'a, ClusterState>,
    pub now: MonoTime,
    /// The epoch that this node has pledged to.
    pub pledge: Epoch,
    /// The state of this node's lease, the time-limited permission to be primary.
    pub lease: LeaseView,
    /// The latest observation of this node's server and data directory.
    pub pg: PgObservation,
    /// The content of the server's include file; `None` until this agent has written it.
    pub conf: Option<Conf>,
    /// The lease holder's latest report, unless it is stale.
    pub holder: Option<Shared<NodeReport>>,
    /// The other nodes' latest reports, excluding stale ones.
    pub peers: Vec<Shared<NodeReport>>,
    pub memory: NodeMemory,
    /// The watchdog, if one is configured.
    pub watchdog: Option<WatchdogReport>,
    /// The latest complete backup in the repositories: `None` until they were searched, and `Some(None)` if there is
    /// none.
    pub backup: Option<Option<RestorableBackup>>,
}

/// The state of the lease thread.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct LeaseView {
    /// The epoch for which this node renews, or last renewed.
    pub epoch: Epoch,
    /// Whether this node holds a valid lease for that epoch.
    pub valid: bool,
    /// The latest epoch whose server this agent has stopped. The node never holds that epoch again.
    pub fenced: Epoch,
    /// The reason why this node has no guard, and therefore no lease; `None` if it has one or needs none.
    pub unguarded: Option<String>,
    /// The lease has expired and the server is frozen, but the lease can resume.
    pub suspended: bool,
    /// The server was frozen until a moment ago, so its health probes are still overdue.
    pub just_resumed: bool,
    /// The guard still enforces a deadline of this epoch that an earlier agent gave it.
    pub inherited: bool,
    /// The node has a kernel lease, whose filter can also close the port of a standby.
    pub has_packet_filter: bool,
}

/// The progress of an in-place restore on this node's data directory. The agent stores it on disk.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RestoredData {
    /// The ID of the restore.
    pub id: RequestId,
    /// The number of the recovery target that the data was restored to (`InPlaceRestore::round`).
    pub round: u32,
    /// Whether the backup has been restored completely. Until then the data directory is empty, or still the old one.
    pub ready: bool,
    /// The backup that was restored.
    pub backup: String,
    /// Where the recovery must stop, if the target was resolved to a WAL record.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub stop: Option<agent_core::cluster::StopPoint>,
}

/// The settings in the agent's include file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Conf {
    pub upstream: Option<Upstream>,
    pub slot: Option<String>,
    pub synchronous_standby_names: String,
    /// The physical slots of the synchronous standbys, so that logical replication consumers receive no change that a
    /// failover would lose.
    pub synchronous_slots: Vec<String>,
    pub slot_budget_bytes: u64,
    /// Whether to reject new clients and terminate existing sessions.
    pub refuse_clients: bool,
    /// Set while a major upgrade keeps clients on another cluster. A server that can become writable then rejects
    /// superusers too.
    pub login_block: Option<OtherCluster>,
    /// Whether this is a standby cluster, which promotes no node without an operator's request.
    pub standby_cluster: bool,
    /// `recovery_min_apply_delay`.
    pub apply_delay_ms: u64,
    /// The cluster-wide PostgreSQL settings.
    pub settings: ServerSettings,
}

impl Conf {
    /// Returns the configuration of `node` with no upstream and an unsatisfiable synchronous rule, so that the server
    /// acknowledges no commit even if someone promotes it manually.
    #[must_use]
    pub fn without_upstream(state: &ClusterState, node: NodeId) -> Conf {
        Conf {
            upstream: None,
            slot: None,
            synchronous_standby_names: SyncRule::unsatisfiable(),
            synchronous_slots: Vec::new(),
            slot_budget_bytes: state.settings.slot_budget_bytes,
            refuse_clients: state.clients.refused.is_some(),
            login_block: state.clients_elsewhere(),
            // `following` is set in a standby cluster, which replicates from a cluster at another site.
            standby_cluster: state
                .following
                .as_ref()
                .is_some_and(|site| site.phase == SitePhase::Following),
            apply_delay_ms: apply_delay_ms(state, node),
            settings: state.settings.postgres.clone(),
        }
    }
}

/// The `apply_delay_ms` that suspends any delay. Zero would keep a delay that the operator has configured.
const SUSPENDED_DELAY_MS: u64 = 1;

/// Returns the replay delay of `node`. A node that is being promoted or restored must not delay its replay.
fn apply_delay_ms(state: &ClusterState, node: NodeId) -> u64 {
    match state.holder {
        _ if state.restores.running.as_ref().is_some_and(|it| it.node == node) => SUSPENDED_DELAY_MS,
        Some(holder) if holder == node => 0,
        _ if state.recovers_from(node) => SUSPENDED_DELAY_MS,
        _ => state.delay_ms(node),
    }
}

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
    /// Runs the remaining [steps](PromotionStep) of the promotion to the timeline reserved for the epoch.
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
    epoch: Epoch,
    timeline: TimelineId,
    mark: Option<TimelineMark>,
    parent: Option<TimelineId>,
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

/// Returns the next actions for this node's server.
#[must_use]
pub fn decide(view: &NodeView<'_>) -> Decision<NodeAction> {
    if let Some(decision) = removed::decide(view) {
        return decision;
    }
    let tenure = tenure::assess(view, None);
    let release = tenure.as_ref().and_then(|tenure| tenure.decision(view));
    let mut decision = outside_writes::protect(view, decide_with_divergence(view, release));
    decision.reasons.extend(tenure.map(|tenure| tenure.reason()));
    decision.reasons.extend(unhealthy::reasons(view));
    decision.reasons.extend(config_alerts::reasons(view));
    // A silent standby's WAL sender exits only at its timeout.
    if !view.memory.standby_liveness.silent.is_empty() {
        decision.poll = Poll::Idle;
    }
    decision
}

/// Returns `release`, the decision that ends this node's epoch, or else the decision for its role. Also marks a data
/// directory that was written to without a grant.
fn decide_with_divergence(
    view: &NodeView<'_>,
    release: Option<Decision<NodeAction>>,
) -> Decision<NodeAction> {
    let Some(why) = ungranted_write(view) else {
        return release.unwrap_or_else(|| decide_by_role(view));
    };
    if release.is_none() {
        let is_down = view.pg.server == Server::Down;
        let is_standby = matches!(view.pg.server, Server::Standby(_));
        // The data is on a manual promotion's timeline, whose number suggests that it is compatible. So no other
        // decision may come first.
        if (is_down || is_standby) && foreign_timeline(view).is_some() {
            return Decision::execute("written-without-a-grant", NodeAction::MarkDiverged { why });
        }
        if is_down {
            return mark_stopped_server(view, why);
        }
    }
    // Stop the server first. Then mark the data, unless a grant may still be missing from this agent's state.
    let decision = release.unwrap_or_else(|| decide_by_role(view));
    match has_seen_all_grants(view) {
        true => decision.then(NodeAction::MarkDiverged { why }),
        false => decision,
    }
}

/// Marks the data of a stopped server as diverged, once no unseen grant can explain why it was writable. The server is
/// not started meanwhile, because a start as a standby would erase the evidence, which `why` describes.
fn mark_stopped_server(view: &NodeView<'_>, why: String) -> Decision<NodeAction> {
    if has_seen_all_grants(view) {
        return Decision::execute("written-without-a-grant", NodeAction::MarkDiverged { why });
    }
    let reason = check::NEWEST_EPOCH_KNOWN.blocked(
        format!(
            "{why} known to this agent (pledged epoch: {}, latest known epoch: {})",
            view.pledge, view.state.epoch
        ),
        "Start the other agents, so that this agent receives the current cluster state or the \
         pledged epoch is granted.",
    );
    let decision = Decision::wait("wait-for-the-newest-epoch", reason);
    // Once this agent has applied its own `RecordAgentStart`, it has seen all earlier grants. That command needs
    // feature level (protocol version) 2 on all agents.
    match view.state.level {
        0 | 1 => decision,
        _ => decision.then(NodeAction::Propose(Command::RecordAgentStart {
            node: view.me,
            start: view.memory.incarnation,
        })),
    }
}

/// Dispatches to the first module that applies: special states such as a manual fence or a restore come first, and then
/// the node's role as bootstrap participant, primary or standby.
fn decide_by_role(view: &NodeView<'_>) -> Decision<NodeAction> {
    match &view.pg.server {
        Server::Unusable { .. } if view.can_reinitialize() && view.state.restores.running.is_none() => {}
        Server::Unusable { why } => {
            return Decision::wait(
                "data-directory-unusable",
                check::DATA_DIRECTORY_USABLE
                    .blocked(why.clone(), "Fix the reported problem with the data directory."),
            );
        }
        Server::Busy { job } => {
            return Decision::wait(
                "job-at-work",
                check::SERVER_FREE.waiting(
                    format!("an operation is in progress: {job}"),
                    "Wait for the operation to finish.",
                ),
            );
        }
        Server::NoData | Server::Down | Server::Starting { .. } | Server::Standby(_) => {}
        Server::Primary(_) | Server::Unresponsive { .. } => {}
    }
    if let Some(decision) = stopping::decide(view) {
        return restarts::prepare_switchover(view, decision);
    }
    if let Some(decision) = fenced::decide(view) {
        return decision;
    }
    if let Some((ours, found)) = view.state.system_id.zip(view.foreign_system_id()) {
        return foreign_data(ours, found);
    }
    if let Some(decision) = restoring::decide(view).or_else(|| admission::reopen_port(view)) {
        return decision;
    }
    // `site` decides in a standby cluster. `paused::restrict` limits a decision during a cluster-wide pause. In a
    // standby cluster, that applies only while the cluster is following its source.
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
    if let Some(decision) = failed_start::decide_after_reset(view) {
        return paused::restrict(view, decision);
    }
    let decision = match view.state.holder {
        None => bootstrap::decide(view),
        Some(holder) if holder == view.me => restarts::prepare_switchover(view, primary::decide(view)),
        Some(holder) => standby::decide(view, holder),
    };
    let decision = paused::restrict(view, admission::restrict(view, decision));
    admission::enforce(view, former_primary::postpone_start(view, decision))
}

/// Refuses to use a data directory that belongs to another database cluster.
fn foreign_data(cluster_system_id: SystemId, found: SystemId) -> Decision<NodeAction> {
    let reason = check::DATA_IS_OF_THIS_CLUSTER.blocked(
        format!("the data directory has system identifier {found}, but the cluster has {cluster_system_id}"),
        "Nothing was changed. Set \"data_dir\" to an empty directory, or move the existing data away.",
    );
    Decision::wait("foreign-data", reason)
}

impl NodeView<'_> {
    /// Returns whether this node holds a valid lease for the current epoch.
    fn has_lease(&self) -> bool {
        self.lease.valid && self.lease.epoch == self.state.epoch
    }

    /// Returns the data directory's system identifier if it is not the cluster's.
    fn foreign_system_id(&self) -> Option<SystemId> {
        let ours = self.state.system_id?;
        self.pg.system_id().filter(|found| *found != ours)
    }

    /// Returns the configuration of a standby that follows no server.
    fn without_upstream(&self) -> Conf {
        self.admitted_conf()
            .refusing_clients_if(self.may_have_discarded_commits())
    }

    /// Returns the basis of the configuration of a server whose WAL is in the granted history.
    fn admitted_conf(&self) -> Conf {
        let conf = Conf::without_upstream(&self.state, self.me);
        // The login block would cut off the standby of an outdated agent.
        let all_agents_support_it = || !self.peers.iter().any(|peer| peer.predates_login_block());
        Conf {
            login_block: conf.login_block.filter(|_| all_agents_support_it()),
            ..conf
        }
    }

    /// Returns the configuration for a standby of `holder`.
    fn standby_conf(&self, holder: NodeId) -> Option<Conf> {
        Some(Conf {
            upstream: Some(self.upstream(self.replication_source(holder))?),
            slot: Some(self.state.slot_name(self.me)),
            ..self.admitted_conf()
        })
    }

    /// Returns the node to stream from: the standby named by `replicatefrom` while that standby is streaming, and
    /// otherwise `holder`.
    fn replication_source(&self, holder: NodeId) -> NodeId {
        let source = self
            .state
            .streams_from(self.me)
            .filter(|_| !self.must_confirm_commits());
        let source = source.and_then(|source| self.peers.iter().find(|report| report.node == source));
        source
            .filter(|report| copy_source::streaming_position(self, report).is_some())
            .map_or(holder, |report| report.node)
    }

    /// Returns whether strict mode blocks commits unless cascading standbys, such as this one, connect to the primary.
    fn must_confirm_commits(&self) -> bool {
        let state = &self.state;
        let is_strict = state.settings.sync_mode == SyncMode::Strict && state.may_be_synchronous(self.me);
        state
            .sync_rule()
            .filter(|_| is_strict && !state.is_standby_cluster())
            .is_some_and(|rule| {
                // Count the synchronous standbys that stream directly from the primary.
                let direct_standbys = self.peers.iter().filter(|peer| {
                    rule.members.contains(&peer.node)
                        && state
                            .streams_from(peer.node)
                            .is_none_or(|source| source == rule.primary)
                        && copy_source::streaming_position(self, peer).is_some()
                });
                direct_standbys.count() < state.required_standbys() as usize
            })
    }

    /// Returns the parameters for connecting to the server of a node, which is the lease holder or a standby to cascade
    /// from. They include this node's `application_name` in the current epoch.
    fn upstream(&self, holder: NodeId) -> Option<Upstream> {
        let (host, port) = self.state.replication_address(holder)?;
        let mut reports = self.peers.iter().chain(&self.holder);
        let reported_certified = reports.find_map(|report| {
            let pg = report.pg.as_ref().filter(|_| report.node == holder)?;
            pg.certified
        });
        // `certified` means that the upstream has a certificate from the cluster's CA, so the connection verifies it.
        // Without a report from the upstream, keep the current setting.
        let current_setting = || {
            let current = self.conf.as_ref().and_then(|conf| conf.upstream.as_ref());
            current.is_some_and(|current| {
                current.certified && (current.host.as_str(), current.port) == (host, port)
            })
        };
        Some(Upstream {
            certified: reported_certified.unwrap_or_else(current_setting),
            host: host.to_owned(),
            port,
            // The upstream is a member of this cluster, not a server of a source cluster.
            outside: false,
            application_name: self
                .state
                .application_name(self.me, self.state.epoch, self.pg.data),
        })
    }

    /// Returns how often to poll a standby that is not streaming. Catching up from the archive may take hours.
    fn poll_for_stream(&self) -> Poll {
        match self.memory.streaming.connecting_for(self.now) {
            Some(elapsed) if elapsed < Duration::from_secs(10) => Poll::Fast,
            _ => Poll::Idle,
        }
    }

    /// Returns how long this standby has not been streaming although it has an upstream.
    fn without_stream_for(&self) -> Duration {
        let since = self.memory.not_streaming_since;
        since.map_or(Duration::ZERO, |since| self.now.since(since))
    }
}
