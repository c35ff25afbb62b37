//! Cleans up after a change of primary that did not take place, while the old primary (`holder`) keeps serving.
//!
//! An *epoch* is a numbered period with at most one primary, and a *grant* is the log entry that starts one after the
//! safety checks of the *promotion gate*. A voter that has *pledged* to an epoch renews no lease of an earlier one.

use super::holder_is_healthy;
use crate::Decision;
use crate::cluster::{ClusterAction, CoordinatorView, procedures};
use agent_core::cluster::{Cause, Command, EpochChange, SyncRule, promotion_gate};
use agent_core::ids::NodeId;
use std::collections::BTreeMap;

/// Ends the record of a requested change that has left `holder` serving, so that a pause applies again.
pub(in crate::cluster) fn end_abandoned_change(
    view: &CoordinatorView<'_>,
    holder: NodeId,
) -> Option<Decision<ClusterAction>> {
    let request = view.state.abandoned_change()?.clone();
    let serves = holder_is_healthy(view, holder) && view.fresh_report(holder)?.holder?.client_gate_open;
    serves.then(|| {
        Decision::execute(
            "end-the-change",
            ClusterAction::Propose(Command::EndChange { request }),
        )
    })
}

/// Handles a voter that has pledged to the next epoch although the lease holder is healthy. That voter can no longer
/// renew the current epoch's lease. So the next epoch is granted to the same lease holder, which continues without
/// interruption. This precedes the procedures of a serving primary, whose next commit may need the pledged standby.
pub(in crate::cluster) fn repair_orphaned_pledge(
    view: &CoordinatorView<'_>,
    holder: NodeId,
) -> Option<Decision<ClusterAction>> {
    let epoch = view.state.epoch;
    // A report's `pledge` is the highest epoch to which the node has pledged.
    let has_orphaned_pledge = view
        .reports
        .reports
        .values()
        .any(|(_, report)| report.pledge > epoch);
    let continues = holder_is_healthy(view, holder) && !procedures::is_stopping_primary(view, holder);
    let since = view.memory.orphaned_pledge_since?;
    // Act only once this state has lasted for one lease renewal interval.
    if !has_orphaned_pledge || !continues || view.now.since(since) < view.state.settings.timing.renew() {
        return None;
    }
    let why = format!(
        "a voter pledged to epoch {} although primary \"{}\" is healthy",
        epoch.next(),
        view.name(holder)
    );
    regrant_to_holder(view, holder, "mend-stray-pledge", why, Clone::clone)
}

/// Grants the next epoch to the current lease holder without interrupting it. `rule` is the label of the decision. The
/// closure derives the new synchronous rule (which standbys commits wait for) from the current one.
pub(in crate::cluster) fn regrant_to_holder(
    view: &CoordinatorView<'_>,
    holder: NodeId,
    rule: &str,
    why: String,
    change: impl FnOnce(&SyncRule) -> SyncRule,
) -> Option<Decision<ClusterAction>> {
    let next = view.state.epoch.next();
    let sync = SyncRule {
        epoch: next,
        ..change(view.state.sync_rule()?)
    };
    let change = EpochChange {
        from: view.state.epoch,
        to: holder,
        cause: Cause::PledgeRepair,
        why,
        released: BTreeMap::new(),
        receipt: None,
        sync,
        may_lose_bytes: None,
        at: view.wall,
        decided: None,
    };
    let checks = promotion_gate::check(&view.state, &change);
    Some(Decision {
        reasons: checks.clone(),
        ..Decision::execute(rule, view.propose_grant(change, &checks))
    })
}
