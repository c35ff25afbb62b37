//! Ends the procedures whose work the nodes do on their own: reinitializations and password rotations.

use super::restarts::{is_lost, streams};
use super::{ClusterAction, CoordinatorView};
use crate::cluster::{Command, PRIMARY_CHANGED, ProcedureAct, ProcedureKey, Reinit, ReinitPhase};
use crate::decide::Decision;
use crate::ids::NodeId;

/// How long a node may take to start a reinitialization, in milliseconds.
const START_WITHIN_MS: u64 = 120_000;

pub(super) fn decide(view: &CoordinatorView<'_>) -> Option<Decision<ClusterAction>> {
    let mut reinits = view.state.procedures.reinits.iter();
    reinits
        .find_map(|(node, reinit)| end_reinit(view, *node, reinit))
        .or_else(|| end_rotation(view))
}

fn end_reinit(view: &CoordinatorView<'_>, node: NodeId, reinit: &Reinit) -> Option<Decision<ClusterAction>> {
    let record = view.state.procedures.find(&reinit.key())?;
    let data = view.data_of(node);
    let waited = view.wall.0.saturating_sub(record.step_since.0);
    let failure = match reinit.phase {
        ReinitPhase::Replacing { old } if data.is_some() && data != old && streams(view, node) => None,
        ReinitPhase::Replacing { .. }
            if reinit.epoch != view.state.epoch && data.is_some() && streams(view, node) =>
        {
            Some(PRIMARY_CHANGED.to_owned())
        }
        _ if is_lost(view, node) => Some("the node stopped reporting".to_owned()),
        ReinitPhase::Requested if !record.paused && waited > START_WITHIN_MS => Some(format!(
            "the reinitialization did not start within {} s; run \"pgctl explain --node {}\"",
            START_WITHIN_MS / 1_000,
            view.name(node)
        )),
        ReinitPhase::Requested | ReinitPhase::Replacing { .. } => return None,
    };
    Some(end(view, reinit.key(), failure))
}

/// An agent that is down applies the passwords when it starts, so only running agents are waited for.
fn end_rotation(view: &CoordinatorView<'_>) -> Option<Decision<ClusterAction>> {
    let record = view.state.procedures.rotation_record()?;
    let applied = |node: NodeId| match view.fresh(node) {
        Some(report) => report
            .progress
            .is_some_and(|progress| progress.rotation == Some(record.id)),
        // A new coordinator has not received any report yet.
        None => {
            view.state.holder != Some(node)
                && (view.reports.reports.contains_key(&node) || is_lost(view, node))
        }
    };
    let mut nodes = view.state.data_members();
    nodes
        .all(|(node, _)| applied(node))
        .then(|| end(view, record.key.clone(), None))
}

fn end(view: &CoordinatorView<'_>, key: ProcedureKey, failure: Option<String>) -> Decision<ClusterAction> {
    let command = Command::Procedure {
        request: None,
        act: Box::new(ProcedureAct::End { key, failure }),
        at: view.wall,
    };
    Decision::act("end-procedure", ClusterAction::Propose(command))
}
