//! Detects a server that was writable without the cluster's permission, for example after a manual promotion.
//!
//! That permission is a *grant*: a log entry that makes a node the primary (`holder`) for a numbered period, the
//! *epoch*, and reserves a timeline for it. Before a node can be granted an epoch, it durably *pledges* to support no
//! earlier one.

use super::NodeView;
use agent_core::view::Server;
use pg_formats::TimelineId;

/// Returns whether this agent's copy of the state includes every epoch that this node may have been granted.
///
/// A node is granted only epochs that it has pledged to. So the copy is complete if it has reached the pledged epoch,
/// or if it includes the log entry that records this agent's start.
pub(super) fn has_seen_all_grants(view: &NodeView<'_>) -> bool {
    // `incarnation` is the number of this start of the agent.
    let applied_start_entry = view.state.agent_starts.get(&view.me) == Some(&view.memory.incarnation);
    view.pledge <= view.state.epoch || applied_start_entry
}

/// Returns a granted timeline whose history file on this node comes from another promotion, if the node has entered that
/// timeline or must do so to follow the primary.
pub(super) fn foreign_timeline(view: &NodeView<'_>) -> Option<TimelineId> {
    let marks = view.pg.timeline_marks.as_ref()?;
    let position = match &view.pg.server {
        Server::Standby(standby) => Some(standby.position),
        Server::Primary(primary) => Some(primary.position),
        Server::Busy { .. } => return None,
        _ => None,
    };
    let has_entered = |timeline: TimelineId| {
        position.is_some_and(|it| it.timeline == timeline)
            || view.pg.control.is_some_and(|it| it.newest_timeline() == timeline)
    };
    // Until the primary accepts writes, a failover may still need this node's WAL of an earlier timeline.
    let primary = view.holder.as_ref().filter(|_| view.state.promotion.is_some());
    let must_enter = |timeline: TimelineId| match primary.and_then(|it| it.pg.as_ref()).map(|pg| &pg.server) {
        Some(Server::Primary(primary)) => primary.history.end_of(timeline).is_some(),
        _ => false,
    };
    marks.keys().copied().find(|timeline| {
        view.state.is_foreign_timeline(*timeline, marks) && (has_entered(*timeline) || must_enter(*timeline))
    })
}

/// Describes the evidence that the data has WAL that was written without a grant, unless the data directory is already marked as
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
        _ => foreign_timeline(view).map(|timeline| {
            format!("timeline {timeline} of this data directory was not started by the cluster's grant")
        }),
    }
}
