//! Waits until the running servers use the new passwords.

use super::step::{Step, Wait};
use crate::cluster::{ProcedureRecord, StepError};
use crate::decide::Decision;
use crate::decide::cluster::CoordinatorView;
use crate::ids::NodeId;

/// An agent that is down applies the passwords when it starts, so only running agents are waited for.
pub(super) fn step(view: &CoordinatorView<'_>, record: &ProcedureRecord) -> Step {
    let applied = |node: NodeId| match view.fresh_report(node) {
        Some(report) => report
            .progress
            .is_some_and(|progress| progress.rotation == Some(record.id)),
        // A new coordinator has not received any report yet.
        None => {
            view.state.holder != Some(node)
                && (view.reports.reports.contains_key(&node) || view.is_lost(node))
        }
    };
    let Some((node, _)) = view.state.data_members().find(|(node, _)| !applied(*node)) else {
        let (rule, command) = super::end_command(record.key.clone(), None, view.wall);
        return Step::propose(rule, command);
    };
    let message = format!("node \"{}\" has not applied the new passwords", view.name(node));
    Step::Wait(Wait {
        error: Some(StepError::retry(message)),
        ..Wait::in_progress(Decision::idle("passwords-pending"))
    })
}
