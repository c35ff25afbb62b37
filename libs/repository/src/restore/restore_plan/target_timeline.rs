//! Switches a restore plan to the earlier timeline on which its recovery stops.
//!
//! If recovery ends before its target timeline begins, PostgreSQL writes a history in which that timeline ends before
//! it starts. A server that follows such a history would replay abandoned WAL.
//!
//! A plan's `reach` is the last segment before any gap. `location` is the result of a search of the WAL, if there was
//! one.

use super::{RecoveryTarget, RestorePlan, TargetLocation};
use crate::backup::backup_metadata::BackupMetadata;
use crate::wal::inventory::Inventory;
use pg_formats::{Lsn, TimelineId};

/// Switches the plan to the timeline that contains its target, if that is known and precedes the planned timeline.
pub(super) fn narrow_to_target_timeline(
    plan: RestorePlan,
    inventory: &Inventory,
    backup: &BackupMetadata,
    location: Option<TargetLocation>,
) -> RestorePlan {
    let Some((timeline, at)) = stop_position(&plan, inventory, backup, location) else {
        return plan;
    };
    let stops_on_earlier_timeline = (backup.timeline..plan.timeline).contains(&timeline);
    if !stops_on_earlier_timeline {
        return plan;
    }
    let Some(spans) = inventory.recovery_ranges(backup.start_timeline(inventory), backup.start, timeline)
    else {
        return plan;
    };
    let Some(reach_at @ (reach_timeline, reach)) = inventory.last_reachable_segment(&spans) else {
        return plan;
    };
    let target_segment = inventory.segment_number(at);
    // The target's segment may exist only as the copy with which the next timeline begins.
    let is_in_next_timelines_copy =
        reach + 1 == target_segment && inventory.fork_segment_copy(timeline, target_segment).is_some();
    if reach < target_segment && !is_in_next_timelines_copy {
        return plan;
    }
    RestorePlan {
        timeline,
        reach: inventory.segment_name(reach_timeline, reach),
        reach_at,
        reach_ms: inventory.written_ms.get(&reach_at).copied(),
        segments: reach + 1 - inventory.segment_number(backup.start),
        spans,
        ..plan
    }
}

/// Returns the timeline and the position at which recovery will stop, if they are known.
fn stop_position(
    plan: &RestorePlan,
    inventory: &Inventory,
    backup: &BackupMetadata,
    location: Option<TargetLocation>,
) -> Option<(TimelineId, Lsn)> {
    match (&plan.target, location) {
        (RecoveryTarget::Immediate, _) => Some((backup.timeline, Lsn(backup.stop.0.saturating_sub(1)))),
        (_, Some(location)) => Some((location.timeline, location.at?)),
        // Without a search, a segment that contains a fork is attributed to the later timeline.
        (RecoveryTarget::Lsn(lsn), None) => {
            let mut ancestors = inventory.histories.get(&plan.timeline)?.switches.iter();
            let ancestor =
                ancestors.find(|it| inventory.segment_number(*lsn) < inventory.segment_number(it.end))?;
            Some((ancestor.timeline, *lsn))
        }
        _ => None,
    }
}
