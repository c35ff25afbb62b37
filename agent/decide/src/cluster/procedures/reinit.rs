//! The coordinator's part of a reinitialization: waits until the standby has replaced its data directory and is
//! streaming.

use super::step::{Step, Wait};
use crate::Decision;
use crate::cluster::CoordinatorView;
use agent_core::cluster::{PRIMARY_CHANGED, Reinit, ReinitPhase};
use agent_core::ids::NodeId;
use std::time::Duration;

/// How long a node may take to start a reinitialization.
const START_WITHIN: Duration = Duration::from_secs(120);

/// Ends the reinitialization once `node` streams from a data directory with a new ID. It fails if the node streams from
/// its old directory after the primary has changed (a new epoch), or does not begin in time.
pub(super) fn step(view: &CoordinatorView<'_>, node: NodeId, reinit: &Reinit) -> Step {
    let Some(record) = view.state.procedures.find(&reinit.key()) else {
        return Step::Idle;
    };
    let data_id = view.data_id_of(node);
    let is_streaming_with_data = data_id.is_some() && view.is_streaming(node);
    let is_back = is_streaming_with_data || (data_id.is_some() && view.is_delayed_and_up(node));
    let wait =
        || Wait::on_node(view, node, None, Decision::idle("reinit-in-progress")).requiring_nodes([node]);
    match reinit.phase {
        ReinitPhase::Replacing { old } if is_back && data_id != old => {
            // `None` means that there is no error, so the reinitialization has succeeded.
            let (rule, command) = super::end_command(reinit.key(), None, view.wall);
            Step::propose(rule, command)
        }
        ReinitPhase::Replacing { .. } if is_streaming_with_data && reinit.epoch != view.state.epoch => {
            Step::Fail(PRIMARY_CHANGED.to_owned())
        }
        ReinitPhase::Requested if !record.paused => {
            let waited = Duration::from_millis(view.wall.0.saturating_sub(record.step_since.0));
            let failure = format!(
                "the reinitialization did not start within {} s; run \"pgctl explain --node {}\"",
                START_WITHIN.as_secs(),
                view.name(node)
            );
            Step::Wait(wait().until(view.now.plus(START_WITHIN.saturating_sub(waited)), failure))
        }
        ReinitPhase::Requested | ReinitPhase::Replacing { .. } => Step::Wait(wait()),
    }
}
