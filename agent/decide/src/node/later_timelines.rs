//! Keeps a standby from aiming at a timeline that it must not enter.
//!
//! A standby fetches a timeline's history file before it has the WAL up to the fork, and that timeline becomes its
//! recovery target. If the timeline is then abandoned, the standby cannot stream from any other. If it is promoted,
//! PostgreSQL names the target as the new timeline's parent. Only a restart without the file changes the target.
//!
//! An *epoch* is a numbered period with at most one primary, `state.holder`. Its timeline is `state.timeline`. A node
//! has *pledged* once it has abandoned that primary in a failover.

use super::standby::REMEDY_DELAY;
use super::{Decision, NodeAction, NodeView};
use agent_core::view::{Server, StandbyView};
use pg_formats::TimelineId;

/// Returns the decision that makes a standby forget the timelines after its end of WAL, unless it is to follow all of
/// them. A node that has pledged or is to be promoted follows none.
pub(super) fn decide(view: &NodeView<'_>, standby: &StandbyView) -> Option<Decision<NodeAction>> {
    // The recovery target of an in-place restore may precede the timeline that its backup follows.
    if view.memory.restored.is_some() {
        return None;
    }
    let with_history_file = view.pg.timeline_marks.as_ref()?.keys().copied();
    let later: Vec<TimelineId> = with_history_file
        .filter(|timeline| *timeline > standby.position.timeline)
        .collect();

    let has_pledged = view.pledge > view.state.epoch;
    let is_to_be_promoted = view.state.holder == Some(view.me);
    let must_forget = if has_pledged {
        !later.is_empty()
    } else if is_to_be_promoted {
        // A history of the epoch's own timeline comes from a promotion that has begun.
        later.last().is_some_and(|newest| *newest < view.state.timeline)
    } else {
        must_forget_to_follow_primary(view, standby, &later)
    };
    must_forget.then(|| Decision::execute("forget-later-timelines", NodeAction::ForgetLaterTimelines))
}

/// Returns whether the primary has abandoned one of the `later` timelines, and the standby may restart now.
fn must_forget_to_follow_primary(view: &NodeView<'_>, standby: &StandbyView, later: &[TimelineId]) -> bool {
    let observation = view.holder.as_ref().and_then(|report| report.pg.as_ref());
    let Some(Server::Primary(primary)) = observation.map(|pg| &pg.server) else {
        return false;
    };
    if primary.position.timeline != view.state.timeline || view.state.pause.is_some() {
        return false;
    }
    // The primary may send the abandoned history again, but together with its own, which then becomes the target.
    let has_just_restarted =
        view.memory.forgot_timelines_in == Some(view.state.epoch) && view.without_stream_for() < REMEDY_DELAY;
    if has_just_restarted {
        return false;
    }

    let is_streaming = standby
        .receiver
        .as_ref()
        .is_some_and(|receiver| receiver.streaming);
    later.iter().any(|&timeline| {
        let is_ancestor = primary.history.end_of(timeline).is_some();
        // A timeline after the primary's may be that of a promotion which this node has not seen yet.
        let may_be_current = timeline >= primary.position.timeline && is_streaming;
        !is_ancestor && !may_be_current
    })
}
