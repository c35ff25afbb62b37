//! Detects a server that was writable without the cluster's permission, for example after a manual promotion.
//!
//! That permission is a *grant*: a log entry that makes a node the primary (`holder`) for a numbered period, the
//! *epoch*, and reserves a timeline for it. Before a node can be granted an epoch, it durably *pledges* to support no
//! earlier one.

use super::NodeView;
use crate::pg::TimelineId;
use crate::view::Server;

/// Returns whether this agent's copy of the state includes every epoch that this node may have been granted.
///
/// A node is granted only epochs that it has pledged to. So the copy is complete if it has reached the pledged epoch,
/// or if it includes the log entry that records this agent's start.
pub(super) fn has_seen_all_grants(view: &NodeView<'_>) -> bool {
    // `incarnation` is the number of this start of the agent.
    let applied_start_entry = view.state.agent_starts.get(&view.me) == Some(&view.memory.incarnation);
    view.pledge <= view.state.epoch || applied_start_entry
}

/// Describes the evidence that the server was writable without a grant, unless the data directory is already marked as
/// diverged.
pub(super) fn ungranted_write(view: &NodeView<'_>) -> Option<String> {
    let state = &view.state;
    let pg = &view.pg;
    // A newly started agent may not have applied the first grant yet, but its pledge shows that there was one.
    let is_bootstrapped = state.holder.is_some() || view.pledge > state.epoch;
    let has_other_system_id = state.system_id.is_some() && state.system_id != pg.system_id();
    // `restored` is set if the data directory comes from an in-place restore.
    if pg.diverged.is_some() || view.memory.restored.is_some() || !is_bootstrapped || has_other_system_id {
        return None;
    }
    let was_granted = |timeline: TimelineId| {
        let mut grants = state.history.iter();
        grants.any(|record| record.holder == view.me && record.timeline == timeline)
    };
    match (&pg.server, &pg.control) {
        (Server::Primary(primary), _) if !was_granted(primary.position.timeline) => Some(format!(
            "the server was writable at {} without a grant",
            primary.position
        )),
        // A copy that is still `unrecovered` has its source's control file, which says nothing about this node.
        (Server::Down, Some(control)) if !pg.unrecovered && state.wrote_without_a_grant(view.me, control) => {
            Some(format!(
                "the server was writable on timeline {} or later without a grant",
                control.newest_timeline()
            ))
        }
        _ => None,
    }
}
