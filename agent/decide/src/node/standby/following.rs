//! Keeps a running standby streaming from the primary (`holder`).
//!
//! The standby gets its upstream only once its WAL is known to be in the primary's timeline history. If it then does
//! not stream, `not_streaming` diagnoses the cause before any action.
//!
//! An *epoch* is a numbered period with one primary. The IDs of decisions and checks are part of the public API. In
//! them, `line` means timeline history.

use super::repair::reinitialize;
use super::timeline::{TimelineRelation, relation_by_history, timeline_relation};
use super::{REMEDY_DELAY, holder_has_no_address, wait_for_history};
use crate::node::not_streaming::{self, Remedy};
use crate::node::{Decision, NodeAction, NodeView, later_timelines, slots};
use agent_core::catalog::check;
use agent_core::ids::NodeId;
use agent_core::view::StandbyView;
use std::time::Duration;

/// How long a standby waits before it is rewound for WAL that it received later. In strict mode, commits may wait too.
const DIVERGED_DELAY: Duration = Duration::from_secs(10);

/// Decides for a running standby: rewinds it if it has diverged, and otherwise connects it to its upstream as soon as
/// it is known to be compatible.
pub(super) fn follow(view: &NodeView<'_>, holder: NodeId, standby: &StandbyView) -> Decision<NodeAction> {
    let epoch = view.state.epoch;
    // An earlier agent left the server streaming from another standby, so its end of WAL cannot be compared yet.
    if standby.is_catching_up() {
        return Decision::execute("end-the-catch-up", disconnect(view));
    }
    let has_upstream = view.conf.as_ref().is_some_and(|conf| conf.upstream.is_some());
    match timeline_relation(view, standby.position) {
        TimelineRelation::Compatible => {
            later_timelines::decide(view, standby).unwrap_or_else(|| connect(view, holder, standby))
        }
        TimelineRelation::Diverged => match view.upstream(holder) {
            None => holder_has_no_address(view, holder),
            Some(source) => Decision::execute("stop-to-rewind", NodeAction::StopDiverged { epoch, source }),
        },
        // Stop receiving WAL from the upstream of an older epoch.
        TimelineRelation::Unknown if has_upstream => {
            Decision::execute("leave-the-old-primary", disconnect(view))
        }
        TimelineRelation::Unknown => wait_for_history(view, holder),
    }
}

fn disconnect(view: &NodeView<'_>) -> NodeAction {
    let conf = view.without_upstream();
    NodeAction::Configure { conf, lineage: None }
}

/// Gives a compatible standby its upstream. `lineage` records the epoch with whose primary it is compatible.
fn connect(view: &NodeView<'_>, holder: NodeId, standby: &StandbyView) -> Decision<NodeAction> {
    let Some(conf) = view.standby_conf(holder) else {
        return holder_has_no_address(view, holder);
    };
    if view.conf.as_ref() != Some(&conf) {
        let lineage = Some(view.state.epoch);
        return Decision::execute("follow", NodeAction::Configure { conf, lineage });
    }
    ensure_streaming(view, holder, standby)
}

/// Decides for a standby whose upstream is configured. If it does not stream, chooses the remedy.
fn ensure_streaming(view: &NodeView<'_>, holder: NodeId, standby: &StandbyView) -> Decision<NodeAction> {
    if let Some(remedy) = view
        .pg
        .not_streaming
        .as_ref()
        .and_then(not_streaming::insufficient_settings)
    {
        return Decision::execute("start-with-the-primarys-settings", NodeAction::Stop)
            .with_reason(remedy.reason());
    }
    if standby
        .receiver
        .as_ref()
        .is_some_and(|receiver| receiver.streaming)
    {
        return slots::restart_to_load_slots(view).unwrap_or_else(|| Decision::idle("streaming"));
    }
    let time_without_stream = view.without_stream_for();
    let name = view.state.name_of(holder);
    if let Some(decision) = rewind_if_diverged_since(view, holder, standby) {
        return decision;
    }
    let reason = check::STANDBY_STREAMS.waiting(
        format!(
            "not streaming from upstream \"{name}\" for {} s",
            time_without_stream.as_secs()
        ),
        "Wait for the standby to connect. The agent is diagnosing the cause.",
    );
    apply_remedy(view, holder, time_without_stream, "not-streaming")
        .unwrap_or_else(|| Decision::wait("not-streaming", reason))
        .polling(view.poll_for_stream())
}

/// The history was compared when the server began to follow, but it may have received WAL of another timeline since.
fn rewind_if_diverged_since(
    view: &NodeView<'_>,
    holder: NodeId,
    standby: &StandbyView,
) -> Option<Decision<NodeAction>> {
    if !matches!(
        relation_by_history(view, standby.position),
        TimelineRelation::Diverged
    ) {
        return None;
    }
    let source = view.upstream(holder)?;
    let name = view.state.name_of(holder);
    let reason = check::STANDBY_IS_ON_THE_LINE.waiting(
        format!(
            "this standby's WAL ends at {}, past the point where node \"{name}\" forked off that timeline",
            standby.position
        ),
        format!(
            "The standby is rewound if this persists for {} s.",
            DIVERGED_DELAY.as_secs()
        ),
    );
    if view.without_stream_for() <= DIVERGED_DELAY {
        return Some(Decision::wait("not-streaming", reason));
    }
    let epoch = view.state.epoch;
    let decision = Decision::execute("stop-to-rewind", NodeAction::StopDiverged { epoch, source });
    Some(decision.with_reason(reason))
}

/// Returns the decision for a diagnosed cause, if there is one. Only a persistent problem leads to a restart or a
/// reinitialization. Otherwise, the decision is to wait, and has the ID `wait_decision_id`.
pub(super) fn apply_remedy(
    view: &NodeView<'_>,
    holder: NodeId,
    time_without_stream: Duration,
    wait_decision_id: &str,
) -> Option<Decision<NodeAction>> {
    let remedy = not_streaming::remedy(view, holder)?;
    let has_persisted = time_without_stream > REMEDY_DELAY;
    Some(match remedy {
        Remedy::Restart(reason) if has_persisted => {
            Decision::execute("restart-to-stream", NodeAction::Stop).with_reason(reason)
        }
        Remedy::Reinitialize(reason) if has_persisted => {
            reinitialize(view, holder, &reason.found).with_reason(reason)
        }
        remedy => Decision::wait(wait_decision_id, remedy.reason()),
    })
}
