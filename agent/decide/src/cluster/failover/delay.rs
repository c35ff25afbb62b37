//! Postpones an automatic failover while the cluster is paused, or if the primary has changed too recently.
//!
//! An *epoch* is a numbered period with at most one primary. A *receipt* is the old primary's confirmation that its
//! server has stopped.

use super::EndedEpoch;
use crate::Decision;
use crate::cluster::{ClusterAction, CoordinatorView};
use agent_core::catalog::check;
use agent_core::cluster::Candidates;
use agent_core::ids::NodeId;
use std::time::Duration;

/// Returns a decision that postpones the failover, because automation is paused or the last failover was too recent.
pub(super) fn delay_failover(
    view: &CoordinatorView<'_>,
    ended: &EndedEpoch<'_>,
) -> Option<Decision<ClusterAction>> {
    let is_manual = view.state.manual_failover.is_some() || view.state.switchover.is_some();
    if let Some(pause) = view.state.promotion_pause()
        && !is_manual
    {
        let reason = check::AUTOMATION_IS_ON.blocked(
            format!("automatic failover is paused: {}", pause.reason),
            format!(
                "Run \"pgctl resume\".{}",
                manual_failover_hint(view, ended.holder)
            ),
        );
        return Some(Decision::wait("paused", reason));
    }
    // Do not delay if an operator asked for the change, if the primary is known to have stopped, or if it never
    // accepted writes (`promotion` is `None`).
    if is_manual || ended.receipt.is_some() || view.state.promotion.is_none() {
        return None;
    }
    let epoch_start = view.memory.epoch_since?;
    let pause = failover_delay(view.memory.short_epochs, view.state.settings.failover_pause_ms);
    if view.now.since(epoch_start) >= pause {
        return None;
    }
    let until = epoch_start.plus(pause);
    let reason = check::NO_FLAPPING.blocked(
        format!(
            "the last change of primary was {} s ago",
            view.now.since(epoch_start).as_secs()
        ),
        format!(
            "Automatic failover resumes {} s after that change.{}",
            pause.as_secs(),
            manual_failover_hint(view, ended.holder)
        ),
    );
    Some(Decision::wait("no-flapping", reason).recheck_at(until, "the pause between failovers ends"))
}

/// Returns how long an epoch must last before an automatic failover may end it. The delay is zero after a stable epoch,
/// and doubles with each consecutive short one, up to `longest_ms`. A single second failure is therefore handled
/// immediately, but an unstable network cannot keep moving the primary.
fn failover_delay(short_epochs: u32, longest_ms: u64) -> Duration {
    // The delay is 2 s after one short epoch. The limit on the shift prevents an overflow.
    let delay_ms = if short_epochs == 0 {
        0
    } else {
        1_000_u64 << short_epochs.min(16)
    };
    Duration::from_millis(delay_ms.min(longest_ms))
}

/// Returns the sentence with the command that replaces `holder` now, if a node can.
fn manual_failover_hint(view: &CoordinatorView<'_>, holder: NodeId) -> String {
    let others = view.state.members.keys().filter(|node| **node != holder);
    let reports = others.filter_map(|node| view.fresh_report(*node));
    let hint = |to| {
        format!(
            " To fail over now, run \"pgctl failover --to {}\".",
            view.name(to)
        )
    };
    Candidates::new(&view.state, reports)
        .successor()
        .map_or_else(|_| String::new(), hint)
}
