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
//!
//! This file has the inputs ([`NodeView`]) and the order of precedence. The result is a list of [`NodeAction`]s.

mod action;
mod admission;
mod bootstrap;
mod busy;
mod conf;
mod config_alerts;
mod copy_source;
mod divergence;
mod failed_start;
mod fenced;
mod former_primary;
mod grants;
mod later_timelines;
mod live_history;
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
pub use live_history::live_history;
pub use memory::{DataState, Memory, NodeMemory, Observation, Outcome, PROPOSAL_LIFETIME};
pub use promotion::{PromotionProgress, PromotionStep, Recovery};
pub use reinit::REINIT_REQUESTED;
pub use replay::{ReplayUrgency, replay_urgency};
pub use stall::StallDetector;
pub use standby_liveness::StandbyLiveness;
pub use tenure::REPLACED_DATA;
pub use upkeep::Upkeep;

pub use action::{Grant, NodeAction};
pub use conf::Conf;

use super::{Decision, Poll};
use agent_core::catalog::check;
use agent_core::cluster::{ClusterState, SitePhase};
use agent_core::ids::{Epoch, NodeId, RequestId};
use agent_core::restorable_backup::RestorableBackup;
use agent_core::shared::Shared;
use agent_core::time::MonoTime;
use agent_core::view::{NodeReport, PgObservation, Server, WatchdogReport};
use conf::SUSPENDED_DELAY_MS;
use divergence::decide_with_divergence;
use grants::foreign_timeline;
use pg_formats::SystemId;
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

/// Dispatches to the first module that applies: special states such as a manual fence or a restore come first, and then
/// the node's role as bootstrap participant, primary or standby.
fn decide_by_role(view: &NodeView<'_>) -> Decision<NodeAction> {
    if let Some(decision) = wait_for_data_directory(view).or_else(|| decide_in_special_state(view)) {
        return decision;
    }
    let decision = match view.state.holder {
        None => bootstrap::decide(view),
        Some(holder) if holder == view.me => restarts::prepare_switchover(view, primary::decide(view)),
        Some(holder) => standby::decide(view, holder),
    };
    // Each of these may change or suppress the actions.
    let decision = admission::restrict(view, decision);
    let decision = paused::restrict(view, decision);
    let decision = former_primary::postpone_start(view, decision);
    admission::enforce(view, decision)
}

/// Waits while a job uses the data directory, or while it is unusable and no reinitialization can replace it.
fn wait_for_data_directory(view: &NodeView<'_>) -> Option<Decision<NodeAction>> {
    match &view.pg.server {
        Server::Unusable { .. } if view.can_reinitialize() && view.state.restores.running.is_none() => None,
        Server::Unusable { why } => {
            let hint = "Fix the reported problem with the data directory.";
            let reason = check::DATA_DIRECTORY_USABLE.blocked(why.clone(), hint);
            Some(Decision::wait("data-directory-unusable", reason))
        }
        Server::Busy { job } => {
            let detail = format!("an operation is in progress: {job}");
            let reason = check::SERVER_FREE.waiting(detail, "Wait for the operation to finish.");
            Some(Decision::wait("job-at-work", reason))
        }
        Server::NoData | Server::Down | Server::Starting { .. } | Server::Standby(_) => None,
        Server::Primary(_) | Server::Unresponsive { .. } => None,
    }
}

/// Returns the decision of the first state that overrides the node's role, if any.
fn decide_in_special_state(view: &NodeView<'_>) -> Option<Decision<NodeAction>> {
    if let Some(decision) = stopping::decide(view) {
        return Some(restarts::prepare_switchover(view, decision));
    }
    if let Some(decision) = fenced::decide(view) {
        return Some(decision);
    }
    if let Some((ours, found)) = view.state.system_id.zip(view.foreign_system_id()) {
        return Some(foreign_data(ours, found));
    }
    if let Some(decision) = restoring::decide(view).or_else(|| admission::reopen_port(view)) {
        return Some(decision);
    }
    if let Some(decision) = decide_in_standby_cluster(view).or_else(|| upgrading::decide(view)) {
        return Some(decision);
    }
    let decision = failed_start::decide_after_reset(view)?;
    Some(paused::restrict(view, decision))
}

/// In a standby cluster, a cluster-wide pause limits the decision only while the cluster is following its source.
fn decide_in_standby_cluster(view: &NodeView<'_>) -> Option<Decision<NodeAction>> {
    let decision = site::decide(view)?;
    let phase = view.state.following.as_ref().map(|following| following.phase);
    Some(match phase {
        Some(SitePhase::Following) => paused::restrict(view, decision),
        _ => decision,
    })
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
