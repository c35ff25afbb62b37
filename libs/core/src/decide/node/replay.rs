//! Decides when WAL replay on a standby takes precedence over the queries that run there.
//!
//! An epoch is a numbered period with at most one primary, the `holder`. Its `opened_at` and `client_gate_open` show
//! that this primary has begun to accept writes.

use crate::cluster::{ClusterState, SwitchoverPhase};
use crate::ids::{Epoch, NodeId};
use crate::view::{NodeReport, PgObservation, Server};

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
/// `holder` is the primary's current report.
#[must_use]
pub fn replay_urgency(
    state: &ClusterState,
    me: NodeId,
    pledge: Epoch,
    pg: &PgObservation,
    holder: Option<&NodeReport>,
) -> Option<ReplayUrgency> {
    let can_change_primary = !state.is_standby_cluster() && state.restores.running.is_none();
    let standby = match &pg.server {
        Server::Standby(standby) => standby,
        // A restarted standby can report its position only after it has replayed its own WAL.
        Server::Starting if can_change_primary && (pledge > state.epoch || state.holder == Some(me)) => {
            return Some(ReplayUrgency::WritesWait);
        }
        _ => return None,
    };
    // A standby connects to the new primary only after it has replayed the WAL of the old one.
    let first_commit_pending = state
        .history
        .back()
        .is_some_and(|epoch| epoch.opened_at.is_none())
        && !holder
            .and_then(|report| report.holder)
            .is_some_and(|held| held.epoch == state.epoch && held.client_gate_open);
    // A synchronous standby is a member of a rule that makes commits wait for `k` standbys.
    let synchronous = state
        .sync_rule()
        .is_some_and(|rule| rule.k > 0 && rule.members.contains(&me));
    if first_commit_pending && (state.holder == Some(me) || (can_change_primary && synchronous)) {
        return (standby.replay < standby.position.lsn || standby.replay_paused)
            .then_some(ReplayUrgency::WritesWait);
    }
    // After a switchover, the old primary replaces only one synchronous standby. With `k > 1`, the other members are
    // needed too.
    let needed_for_commits = synchronous && state.sync_rule().is_some_and(|rule| rule.k > 1);
    let switchover = state
        .switchover
        .as_ref()
        .filter(|running| running.to == me || (needed_for_commits && running.to != running.from))?;
    // The first checkpoint can take minutes, so let queries run until it has finished.
    let checkpointed = holder
        .and_then(|report| report.preparation.as_ref())
        .is_some_and(|preparation| !preparation.checkpointing);
    (switchover.phase == SwitchoverPhase::Stopping || checkpointed).then_some(ReplayUrgency::SwitchoverWaits)
}
