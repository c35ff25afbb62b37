//! Estimates the disk space that a restore drill (a test restore into a temporary directory) needs.

use super::error::DrillError;
use crate::disk_space::free_bytes;
use repository::{RecoverySetup, RecoveryTarget};
use units::Size;

/// The space that must remain free on the volume of the drill's temporary directory.
const RESERVED_BYTES: u64 = 1 << 30;

/// Checks that the volume has space for `bytes` of restored data plus 20%, the WAL of the recovery, and
/// `RESERVED_BYTES`.
pub(super) fn check_free_space(setup: &RecoverySetup<'_>, bytes: u64) -> Result<(), DrillError> {
    let copied_wal_bytes = copied_wal_bytes(setup);
    let free = free_bytes(setup.data)?;
    // Replayed WAL is recycled, so only a bounded amount is on disk at a time.
    let replayed_wal_bytes = setup.plan.segments.saturating_mul(setup.inventory.segment_bytes);
    let recycled_wal_bytes = replayed_wal_bytes.min(RESERVED_BYTES);
    let needed = bytes
        .saturating_add(bytes / 5)
        .saturating_add(recycled_wal_bytes)
        .saturating_add(copied_wal_bytes)
        .saturating_add(RESERVED_BYTES);
    if free < needed {
        return Err(DrillError::NoSpace {
            dir: setup.data.to_owned(),
            needed: Size(needed),
            free: Size(free),
        });
    }
    Ok(())
}

/// Returns the size of the archived segments that are copied for the server in advance, if any: those on the
/// recovery's path through the timelines, up to the target's segment.
fn copied_wal_bytes(setup: &RecoverySetup<'_>) -> u64 {
    if !setup.copies_wal() {
        return 0;
    }
    let (plan, archived) = (setup.plan, setup.inventory);
    let last_segment = match plan.target {
        RecoveryTarget::Lsn(lsn) => archived.segment_number(lsn),
        RecoveryTarget::Immediate => archived.segment_number(setup.backup.stop),
        // For any other target, the last segment is not known in advance, so count all of them.
        _ => u64::MAX,
    };
    let replayed = archived.sizes.iter().filter(|((timeline, number), _)| {
        *number <= last_segment && plan.spans.iter().any(|span| span.contains(*timeline, *number))
    });
    replayed.map(|(_, bytes)| bytes).sum()
}
