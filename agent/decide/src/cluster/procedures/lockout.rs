//! Recognizes a primary that has no free WAL sender. A standby that disconnects from it may not get back in.

use crate::cluster::CoordinatorView;
use agent_core::cluster::TargetError;
use agent_core::ids::NodeId;
use agent_core::streaming_diagnosis::UpstreamAnswer;

/// Returns a standby for which the primary `holder` has no free connection.
pub(super) fn locked_out(view: &CoordinatorView<'_>, holder: NodeId) -> Option<NodeId> {
    let answer = |node| {
        view.fresh_report(node)?
            .pg
            .as_ref()?
            .not_streaming
            .as_ref()?
            .answer
            .as_ref()
    };
    view.state.data_members().map(|(node, _)| node).find(|node| {
        view.state.streams_from(*node).is_none_or(|source| source == holder)
            // Class 53 is "insufficient resources".
            && matches!(answer(*node), Some(UpstreamAnswer::Refused { sqlstate, .. }) if sqlstate.starts_with("53"))
    })
}

/// Checks that `node` is not the last streaming standby of such a primary.
pub(super) fn check_may_disconnect(
    view: &CoordinatorView<'_>,
    holder: NodeId,
    node: NodeId,
) -> Result<(), TargetError> {
    let is_last = !view
        .state
        .data_members()
        .any(|(other, _)| other != node && view.is_streaming(other));
    match locked_out(view, holder).filter(|_| is_last) {
        None => Ok(()),
        Some(other) => Err(TargetError {
            id: TargetError::NOT_READY,
            detail: format!(
                "node \"{}\" is the last streaming standby, and the primary has no free connection for node \"{}\"",
                view.name(node),
                view.name(other)
            ),
            hint: "Terminate unneeded WAL senders on the primary, or include the primary in the restart."
                .to_owned(),
        }),
    }
}
