//! The checks before a promotion that concern an in-place restore: a point-in-time recovery of the running cluster.
//!
//! `change` is the proposed *grant*, the log entry that makes node `change.to` the primary. `change.released` holds the
//! final WAL positions of the nodes that have *pledged*, that is, durably stopped following the old primary. In the
//! released check ID, `line` means timeline history.

use super::super::{Cause, ClusterState, EpochChange, Release, RestorePhase};
use super::commits::accepted_loss;
use super::keeps_same_holder;
use crate::catalog::check;
use crate::reason::Reason;

/// During an in-place restore, only the restored node may be promoted: after the operator has committed the restore,
/// and at the position that was inspected.
pub(super) fn no_restore_in_progress(state: &ClusterState, change: &EpochChange) -> Reason {
    let Some(running) = &state.restores.running else {
        return match change.cause {
            Cause::Restore => check::NO_RESTORE_IN_THE_WAY.waiting(
                "no in-place restore is in progress",
                "No action is needed. The restore has ended.",
            ),
            _ => check::NO_RESTORE_IN_THE_WAY.passed("no in-place restore is in progress"),
        };
    };
    let name = state.name_of(running.node);
    let pledged_position = change
        .released
        .get(&change.to)
        .and_then(Release::effective_position);
    let inspected = running.reached.as_ref().map(|reached| reached.position);
    let is_restore_grant = change.cause == Cause::Restore
        && change.to == running.node
        && running.phase == RestorePhase::Committing
        && change.from == running.epoch;
    if is_restore_grant && inspected.is_some() && pledged_position == inspected {
        return check::NO_RESTORE_IN_THE_WAY.passed(format!(
            "node \"{name}\" is at the position where the restore was committed"
        ));
    }
    if is_restore_grant {
        let at = pledged_position.map_or_else(
            || "an unknown position".to_owned(),
            |pledged_position| pledged_position.to_string(),
        );
        return check::NO_RESTORE_IN_THE_WAY.waiting(
            format!("node \"{name}\" is at {at}, but the restore was committed at a different position"),
            format!(
                "Wait for node \"{name}\" to reach the recovery target again, or run \"pgctl restore \
                 --abort\"."
            ),
        );
    }
    check::NO_RESTORE_IN_THE_WAY.blocked(
        format!(
            "an in-place restore is in progress on node \"{name}\" ({})",
            running.phase.name()
        ),
        "Check \"pgctl restore --status\", then use --commit or --abort.",
    )
}

/// Checks that no compared WAL position is from before an in-place restore. Such positions are ahead of the restored
/// one, but must not count.
pub(super) fn data_is_on_restored_timeline(state: &ClusterState, change: &EpochChange) -> Reason {
    let Some(restored) = state.restores.restored else {
        return check::DATA_IS_ON_THE_RESTORED_LINE.passed("no in-place restore restricts the timeline");
    };
    if keeps_same_holder(state, change) || change.cause == Cause::Restore {
        return check::DATA_IS_ON_THE_RESTORED_LINE.passed(format!(
            "node \"{}\" continues with its own data",
            state.name_of(change.to)
        ));
    }
    if change.cause == Cause::ManualFailover && accepted_loss(state, change).is_some() {
        return check::DATA_IS_ON_THE_RESTORED_LINE
            .passed("the operator accepted the loss of the restored data");
    }
    let unrestored = change.released.iter().find(|(node, release)| {
        release
            .effective_position()
            .is_some_and(|position| !state.restores.position_counts(**node, position))
    });
    match unrestored {
        None => check::DATA_IS_ON_THE_RESTORED_LINE.passed(format!(
            "all relevant WAL positions are on timeline {} or later",
            restored.timeline
        )),
        Some((node, _)) => check::DATA_IS_ON_THE_RESTORED_LINE.blocked(
            format!(
                "node \"{}\" still has the data from before the restore",
                state.name_of(*node)
            ),
            format!(
                "Start node \"{}\", which has the restored data. If its data is unusable, repeat the restore.",
                state.name_of(restored.node)
            ),
        ),
    }
}
