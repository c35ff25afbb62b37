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
    let can_change_primary = !state.is_standby_cluster() && state.restores.running.is_none();
    let standby = match &pg.server {
        Server::Standby(standby) => standby,
        // A failover is waiting for this node, or has chosen it. A restarted standby can report its position only after
        // it has replayed its own WAL.
        Server::Starting { .. }
            if can_change_primary && (pledge > state.epoch || state.holder == Some(me)) =>
        {
            return Some(ReplayUrgency::WritesWait);
        }
        _ => return None,
    };
    // Whether neither the log nor the new primary's report shows that it accepts writes yet.
    let first_commit_pending = state
        .history
        .back()
        .is_some_and(|epoch| epoch.opened_at.is_none())
        && !primary_report
            .and_then(|report| report.holder)
            .is_some_and(|holder_status| {
                holder_status.epoch == state.epoch && holder_status.client_gate_open
            });
    // A synchronous standby is a member of a rule that makes commits wait for `k` standbys.
    let synchronous = state
        .sync_rule()
        .is_some_and(|rule| rule.k > 0 && rule.members.contains(&me));
    // Writes then wait for this node if it is the new primary, or must confirm that primary's commits: a standby
    // connects to the new primary only after it has replayed the WAL of the old one. That matters only while replay is
    // behind or paused.
    if first_commit_pending && (state.holder == Some(me) || (can_change_primary && synchronous)) {
        return (standby.replay < standby.position.lsn || standby.replay_paused)
            .then_some(ReplayUrgency::WritesWait);
    }
    // After a switchover, the old primary replaces only one synchronous standby. With `k > 1`, the other members are
    // needed too.
    let needed_for_commits = synchronous && state.sync_rule().is_some_and(|rule| rule.k > 1);
    // A switchover needs this node if it is the target, or if the new primary's commits will need it.
    let switchover = state
        .switchover
        .as_ref()
        .filter(|running| running.to == me || (needed_for_commits && running.to != running.from))?;
    // The first checkpoint can take minutes, so let queries run until it has finished.
    let checkpointed = primary_report
        .and_then(|report| report.preparation.as_ref())
        .is_some_and(|preparation| !preparation.checkpointing);
    (switchover.phase == SwitchoverPhase::Stopping || checkpointed).then_some(ReplayUrgency::SwitchoverWaits)
}
