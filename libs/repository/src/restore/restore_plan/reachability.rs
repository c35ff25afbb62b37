//! Checks that the archived WAL leads to a recovery target without a gap.
//!
//! In a plan, `reach` is the last segment before any gap, and `holes` lists the gaps after it.

use super::{RecoveryTarget, RestorePlan};
use crate::restore::plan_error::PlanError;
use crate::wal::inventory::{Inventory, SegmentRange, WalGap};
use pg_formats::Lsn;

/// Rejects a plan whose recovery would end before its target, which is at `found_at` if a search has found it.
pub(super) fn check_target_reachable(
    plan: &RestorePlan,
    inventory: &Inventory,
    found_at: Option<Lsn>,
) -> Result<(), PlanError> {
    let position = match (&plan.target, found_at) {
        (RecoveryTarget::Immediate, _) => return Ok(()),
        (_, Some(at)) => Some(at),
        (RecoveryTarget::Lsn(lsn), None) => Some(*lsn),
        (_, None) => None,
    };
    let end = reachable_end(plan, inventory);
    match (position, plan.holes.first()) {
        (Some(at), _) if at < end => Ok(()),
        // A target without a position may be anywhere, so assume that it is after the gap.
        (_, Some(gap)) => Err(PlanError::Gap {
            first: gap.first.clone(),
            last: gap.last.clone(),
            reach: plan.reach.clone(),
        }),
        (Some(at), None) => Err(PlanError::TooLate {
            target: at.to_string(),
            reach: plan.reach.clone(),
        }),
        (None, None) => Ok(()),
    }
}

/// Returns the LSN at which the WAL that `plan` can replay ends.
fn reachable_end(plan: &RestorePlan, inventory: &Inventory) -> Lsn {
    let (_, reach_number) = plan.reach_at;
    let next_segment = reach_number + 1;
    // The end of a timeline whose primary has failed can exist only in the first segment of its successor.
    match inventory.fork_segment_copy(plan.timeline, next_segment) {
        Some((_, fork)) if plan.holes.is_empty() => fork,
        _ => Lsn(next_segment.saturating_mul(inventory.segment_bytes)),
    }
}

/// Returns the gaps in `spans`, up to the newest segment of their last timeline.
pub(super) fn gaps_in_ranges(inventory: &Inventory, spans: &[SegmentRange]) -> Vec<WalGap> {
    let mut gaps = Vec::new();
    for span in spans {
        let mut span = *span;
        // The last range is open-ended, so end it at the newest archived segment.
        if span.last == u64::MAX {
            let newest = inventory
                .segments
                .get(&span.timeline)
                .and_then(crate::SegmentSet::last);
            // The newest timeline has no archived segments yet, which is not a gap.
            let Some(newest) = newest.filter(|newest| *newest >= span.first) else {
                continue;
            };
            span.last = newest;
        }
        gaps.extend(inventory.gaps_in(span));
    }
    gaps
}
