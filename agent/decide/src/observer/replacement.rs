//! Decides whether a primary (`state.holder`) that cannot serve its clients may be replaced.
//!
//! The cause may follow the primary role to the next node. So each successor is on *probation*: it must serve for a
//! while before it can be replaced for the same reason. An observer *doubts* the primary after a slow response, and its
//! *control*, a query to a standby, shows whether its own network works.

use agent_core::cluster::{Candidates, Cause, ClusterState, EpochRecord, NoSuccessor};
use agent_core::service::{majority_finds, measurements};
use agent_core::view::NodeReport;

/// How long the successor of a primary that could not serve must serve before it can be replaced for that reason.
const PROBATION_MS: u64 = 600_000;

const MAX_PROBATION_DOUBLINGS: usize = 8;

/// Why a primary is not replaced.
#[derive(Debug, thiserror::Error)]
pub(super) enum Obstacle {
    #[error("\"service_failover\" is not \"on\"")]
    Disabled,
    #[error("the cluster is paused, or the node is in maintenance")]
    Paused,
    #[error("the previous primary was replaced for the same reason, so the cause may follow the role")]
    Probation,
    #[error(transparent)]
    NoSuccessor(NoSuccessor),
}

/// Returns whether a majority doubts the primary, and would replace it if the doubts were confirmed.
pub(crate) fn may_be_replaced_soon(state: &ClusterState, reports: &[&NodeReport]) -> bool {
    majority_finds(state, reports, |service| {
        service.has_doubts && service.control_works
    }) && may_replace(state, reports).is_ok()
}

/// Returns whether the operator allows the voters to replace the primary.
pub(crate) fn is_replacement_allowed(state: &ClusterState) -> bool {
    check_allowed(state).is_ok()
}

fn check_allowed(state: &ClusterState) -> Result<(), Obstacle> {
    if !state.settings.service_failover.is_on() {
        return Err(Obstacle::Disabled);
    }
    if state.pause.is_some()
        || state
            .holder
            .is_some_and(|holder| state.maintenance.contains(&holder))
    {
        return Err(Obstacle::Paused);
    }
    Ok(())
}

pub(super) fn may_replace(state: &ClusterState, reports: &[&NodeReport]) -> Result<(), Obstacle> {
    check_allowed(state)?;
    let probation_ms = probation_ms(state);
    if measurements(state, reports).all(|(_, service)| service.served_ms < probation_ms) {
        return Err(Obstacle::Probation);
    }
    let candidates = Candidates::new(state, reports.iter().copied());
    candidates.successor().map(drop).map_err(Obstacle::NoSuccessor)
}

/// Returns how long the primary must have served before it can be replaced. That time doubles with each consecutive
/// replacement of a primary that could not serve. A grant that led to no writes does not end the series.
fn probation_ms(state: &ClusterState) -> u64 {
    let mut replacements = 0_usize;
    // Each entry of the history is a grant, which names a primary. Start with the newest.
    for (grant, previous) in state.history.iter().rev().zip(state.history.iter().rev().skip(1)) {
        // A `PledgeRepair` keeps the same primary running, and `opened_at` is set once a primary has accepted writes.
        let replaced_working_primary = grant.cause != Cause::PledgeRepair && previous.opened_at.is_some();
        if grant.why.contains(EpochRecord::UNABLE_TO_SERVE_MARKER) {
            replacements += 1;
        } else if replaced_working_primary {
            break;
        }
    }
    match replacements {
        0 => 0,
        _ => PROBATION_MS << (replacements - 1).min(MAX_PROBATION_DOUBLINGS),
    }
}
