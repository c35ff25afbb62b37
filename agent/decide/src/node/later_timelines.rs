//! Keeps a standby from aiming at a timeline that it must not enter.
//!
//! A standby fetches a timeline's history file before it has the WAL up to the fork, and that timeline becomes its
//! recovery target. If the timeline is then abandoned, the standby cannot stream from any other. If it is promoted,
//! PostgreSQL names the target as the new timeline's parent. Only a restart without the file changes the target.

use super::standby::REMEDY_DELAY;
use super::{Decision, NodeAction, NodeView};
use agent_core::view::{Server, StandbyView};

/// Returns the decision that makes a standby forget the timelines after its end of WAL, unless it is to follow all of
/// them. A node that has pledged or is to be promoted follows none.
pub(super) fn decide(view: &NodeView<'_>, standby: &StandbyView) -> Option<Decision<NodeAction>> {
    // The recovery target of an in-place restore may precede the timeline that its backup follows.
    let marks = view
        .pg
        .timeline_marks
        .as_ref()
        .filter(|_| view.memory.restored.is_none())?;
    let mut later = marks
        .keys()
        .filter(|timeline| **timeline > standby.position.timeline);
    let must_forget = if view.pledge > view.state.epoch {
        later.next().is_some()
    } else if view.state.holder == Some(view.me) {
        // A history of the epoch's own timeline comes from a promotion that has begun.
        later
            .next_back()
            .is_some_and(|newest| *newest < view.state.timeline)
    } else {
        let Server::Primary(primary) = &view.holder.as_ref()?.pg.as_ref()?.server else {
            return None;
        };
        // A timeline after the primary's may be that of a grant which this node has not seen yet.
        let is_streaming = standby.receiver.as_ref().is_some_and(|it| it.streaming);
        let has_abandoned = later.any(|timeline| {
            primary.history.end_of(*timeline).is_none()
                && (*timeline < primary.position.timeline || !is_streaming)
        });
        // The primary may send the abandoned history again, but together with its own, which then becomes the target.
        let has_restarted = view.memory.forgot_timelines_in == Some(view.state.epoch)
            && view.without_stream_for() < REMEDY_DELAY;
        has_abandoned
            && !has_restarted
            && primary.position.timeline == view.state.timeline
            && view.state.pause.is_none()
    };
    must_forget.then(|| Decision::execute("forget-later-timelines", NodeAction::ForgetLaterTimelines))
}
