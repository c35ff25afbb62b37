//! Decides whether the last primary (`state.holder`) should be promoted again, instead of a standby.
//!
//! It should if another primary would lose commits or logical slots that only it has:
//!
//! * The whole cluster was stopped on purpose, during a pause or for a restore that was then aborted.
//! * Its server has run without its agent.
//! * It has crashed, and no standby has all of its slots (see `slot_keeper`).
//!
//! `view.memory.round` is the failover's collection of the nodes' WAL positions. Waits count from its start. A *grant*
//! is the log entry that names the primary of an *epoch*, a numbered period, and `state.history` lists the grants.

use crate::cluster::{CoordinatorView, slot_keeper};
use agent_core::ids::NodeId;
use agent_core::time::WallTime;

/// How long the former primary is waited for when it was stopped on purpose, in milliseconds.
const RETURN_TIMEOUT_MS: u64 = 15_000;

/// Returns the last primary while it should be promoted again, and is fit for that. A manual failover overrides this.
pub(in crate::cluster) fn returning_primary(view: &CoordinatorView<'_>) -> Option<NodeId> {
    if view.state.history.is_empty() || view.state.manual_failover.is_some() {
        return None;
    }
    let holder = view.state.holder?;
    let is_needed = was_stopped_on_purpose(view)
        || may_have_unique_commits(view, holder)
        || slot_keeper::only_crashed_primary_has_slots(view);
    (is_needed && is_fit(view, holder)).then_some(holder)
}

fn is_fit(view: &CoordinatorView<'_>, node: NodeId) -> bool {
    let fitness = view.assess(node);
    view.fresh_report(node).is_some() && fitness.is_eligible() && fitness.is_healthy()
}

/// After a deliberate stop of the whole cluster, the primary's logical slots are worth a short wait.
fn was_stopped_on_purpose(view: &CoordinatorView<'_>) -> bool {
    follows_aborted_restore(view) || (view.memory.was_stopped && may_still_wait(view))
}

/// Returns whether `primary` has run without its agent, so that it alone may have some acknowledged commits, and has
/// reported its WAL position or still has time to.
fn may_have_unique_commits(view: &CoordinatorView<'_>, primary: NodeId) -> bool {
    let pg = view.fresh_report(primary).and_then(|report| report.pg.as_ref());
    let has_run_without_agent = pg.is_some_and(|pg| pg.has_outside_writes);
    let round = view.memory.round.as_ref();
    let has_reported_position = round.is_some_and(|round| round.position_of(primary).is_some());
    has_run_without_agent && (has_reported_position || may_still_wait(view))
}

fn may_still_wait(view: &CoordinatorView<'_>) -> bool {
    let round = view.memory.round.as_ref();
    round.is_none_or(|round| view.now.0.saturating_sub(round.started.0) < RETURN_TIMEOUT_MS)
}

/// Returns whether a restore has just been aborted, and no epoch was granted since.
fn follows_aborted_restore(view: &CoordinatorView<'_>) -> bool {
    restore_aborted_at(view).is_some_and(|at| view.wall.0.abs_diff(at.0) < RETURN_TIMEOUT_MS)
}

/// Returns whether a grant to `to` brings back the primary that an aborted restore has stopped. An early abort leaves
/// the primary running, so a later grant counts only after a clean shutdown.
pub(super) fn ends_aborted_restore(view: &CoordinatorView<'_>, to: NodeId) -> bool {
    let was_shut_down = view.memory.receipt.is_some_and(|it| it.clean_end.is_some());
    view.state.holder == Some(to)
        && (follows_aborted_restore(view) || (was_shut_down && restore_aborted_at(view).is_some()))
}

/// Returns when a restore was aborted, if no epoch was granted since.
fn restore_aborted_at(view: &CoordinatorView<'_>) -> Option<WallTime> {
    let (grant, past) = view.state.history.back().zip(view.state.restores.past.last())?;
    (!past.committed && grant.granted_at < past.at).then_some(past.at)
}
