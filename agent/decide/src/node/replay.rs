//! Decides when WAL replay on a standby takes precedence over the queries that run there.
//!
//! Conflicting queries can normally delay replay. They must not do so when writes depend on this standby after a change
//! of primary, or when a switchover is waiting for it.
//!
//! An epoch is a numbered period with at most one primary, which is `state.holder`. The epoch's `opened_at`, or
//! `client_gate_open` in the primary's report, shows that this primary has begun to accept writes.

use agent_core::cluster::{ClusterState, SwitchoverPhase};
use agent_core::ids::{Epoch, NodeId};
use agent_core::view::{NodeReport, PgObservation, Server};

/// Why replay must not wait.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ReplayUrgency {
    /// A switchover needs this node. Queries are terminated, but an operator's replay pause is respected.
    SwitchoverWaits,
    /// No server accepts writes until this one has replayed its WAL.
    WritesWait,
}

/// Returns why replay on node `me` must not wait for queries; `None` if `max_standby_streaming_delay` applies as
/// configured.
///
/// `pledge` is the latest epoch that this node has committed to. It is ahead of `state.epoch` during a failover.
/// `primary_report` is the primary's current report.
#[must_use]
pub fn replay_urgency(
    state: &ClusterState,
    me: NodeId,
    pledge: Epoch,
    pg: &PgObservation,
    primary_report: Option<&NodeReport>,
) -> Option<ReplayUrgency> {
    match &pg.server {
        // A restarted standby can report its position only after it has replayed its own WAL.
        Server::Starting { .. } => failover_waits_for(state, me, pledge).then_some(ReplayUrgency::WritesWait),
        Server::Standby(standby) if first_commit_waits_for(state, me, primary_report) => {
            let is_behind = standby.replay < standby.position.lsn;
            (is_behind || standby.replay_paused).then_some(ReplayUrgency::WritesWait)
        }
        Server::Standby(_) => {
            switchover_waits_for(state, me, primary_report).then_some(ReplayUrgency::SwitchoverWaits)
        }
        _ => None,
    }
}

/// Returns whether a failover is waiting for this node, or has chosen it.
fn failover_waits_for(state: &ClusterState, me: NodeId, pledge: Epoch) -> bool {
    can_change_primary(state) && (pledge > state.epoch || state.holder == Some(me))
}

/// Returns whether a new or restarted primary does not accept writes yet, and this node is that primary or must confirm
/// its commits. A standby connects to it only after it has replayed the WAL that it has.
fn first_commit_waits_for(state: &ClusterState, me: NodeId, primary_report: Option<&NodeReport>) -> bool {
    let is_new = state
        .history
        .back()
        .is_some_and(|epoch| epoch.opened_at.is_none());
    let is_restarting = state
        .holder
        .is_some_and(|holder| state.restart_in_place(holder).is_some());
    let is_pending_in_log = is_new || is_restarting;
    let primary_status = primary_report.and_then(|report| report.holder);
    let reports_writes =
        primary_status.is_some_and(|status| status.epoch == state.epoch && status.client_gate_open);
    if !is_pending_in_log || reports_writes {
        return false;
    }
    state.holder == Some(me) || (can_change_primary(state) && is_synchronous(state, me))
}

/// Returns whether a switchover is past its first checkpoint, and this node is its target or will have to confirm the
/// target's commits.
fn switchover_waits_for(state: &ClusterState, me: NodeId, primary_report: Option<&NodeReport>) -> bool {
    let Some(switchover) = &state.switchover else {
        return false;
    };
    // Afterward, the old primary replaces only one synchronous standby. If commits wait for more, the other members
    // are needed too.
    let needs_several_standbys = state.sync_rule().is_some_and(|rule| rule.k > 1);
    let changes_primary = switchover.to != switchover.from;
    let must_confirm = changes_primary && needs_several_standbys && is_synchronous(state, me);
    if switchover.to != me && !must_confirm {
        return false;
    }
    // The first checkpoint can take minutes, so let queries run until it has finished.
    let preparation = primary_report.and_then(|report| report.preparation.as_ref());
    let has_checkpointed = preparation.is_some_and(|preparation| !preparation.checkpointing);
    switchover.phase == SwitchoverPhase::Stopping || has_checkpointed
}

fn can_change_primary(state: &ClusterState) -> bool {
    !state.is_standby_cluster() && state.restores.running.is_none()
}

/// Returns whether `node` is among the standbys of which `k` must confirm each commit.
fn is_synchronous(state: &ClusterState, node: NodeId) -> bool {
    state
        .sync_rule()
        .is_some_and(|rule| rule.k > 0 && rule.members.contains(&node))
}
