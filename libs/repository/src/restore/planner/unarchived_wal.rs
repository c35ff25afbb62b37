//! Plans a restore to a recent target, whose WAL is still only in a server's `pg_wal`.
//!
//! The planner runs on an extended `Inventory` (list of archived WAL), which also has the local segments that directly
//! follow the archive. A plan's `reach` is the last segment that recovery can reach without a gap.

use super::{plan_reading, read_archived};
use crate::backup::backup_metadata::{BackupMetadata, complete_backups};
use crate::format::layout::IncarnationKey;
use crate::repository::Repository;
use crate::restore::restore_plan::{RestorePlan, RestoreRequest};
use crate::wal::inventory::Inventory;
use crate::wal::page_header::check_segment;
use crate::wal::wal_check::check_records;
use crate::wal::wal_name::Segment;
use futures::FutureExt;
use pg_formats::SystemId;
use std::path::Path;

/// Plans a restore to a target in the segments of `wal_dir` that continue the archive. The plan's `reach` is still the
/// archive's, so the caller must supply those segments to the server. Returns `None` if they do not have the target.
pub async fn plan_with_unarchived_wal(
    repository: &Repository,
    incarnation: &IncarnationKey,
    backups: &[BackupMetadata],
    inventory: &Inventory,
    request: &RestoreRequest<'_>,
    wal_dir: &Path,
) -> Option<RestorePlan> {
    let (timeline, system_id) = (inventory.newest_timeline()?, backups.first()?.system_id);
    let last = inventory.segments.get(&timeline)?.last()?;
    let segment_bytes = inventory.segment_bytes;
    let mut extended = inventory.clone();
    for number in last + 1..u64::MAX {
        let segment = Segment::numbered(timeline, number, segment_bytes);
        if read_unarchived(wal_dir, segment, system_id, segment_bytes)
            .await
            .is_none()
        {
            break;
        }
        extended.segments.entry(timeline).or_default().insert(number);
    }
    if !extended.has(timeline, last + 1) {
        return None;
    }
    let read = |segment: Segment| {
        async move {
            match inventory.has(segment.timeline, segment.number(segment_bytes)) {
                true => read_archived(repository, incarnation, segment).await,
                false => Ok(read_unarchived(wal_dir, segment, system_id, segment_bytes).await),
            }
        }
        .boxed()
    };
    let complete: Vec<BackupMetadata> = complete_backups(backups, inventory)
        .into_iter()
        .cloned()
        .collect();
    let plan = plan_reading(&read, &complete, &extended, request, &|_| ())
        .await
        .ok()?;
    let needs_unarchived_wal = plan.reach_at > (timeline, last);
    needs_unarchived_wal.then(|| RestorePlan {
        reach: inventory.segment_name(timeline, last),
        reach_at: (timeline, last),
        reach_ms: inventory.written_ms.get(&(timeline, last)).copied(),
        last_commit_us: None,
        ..plan
    })
}

/// Reads a segment from `wal_dir`, with zeros after its last valid record. Returns `None` if it is not there.
async fn read_unarchived(
    wal_dir: &Path,
    segment: Segment,
    system_id: SystemId,
    segment_bytes: u64,
) -> Option<Vec<u8>> {
    let path = wal_dir.join(segment.to_string());
    let reading = tokio::task::spawn_blocking(move || os_account::read_large(path).ok());
    let mut content: Vec<u8> = reading.await.ok()??;
    // This rejects a recycled file, whose page header has another address.
    check_segment(segment, system_id, &content).ok()?;
    // The current segment ends with the records of the file's previous use.
    let start = segment.start(segment_bytes);
    if let Err(end) = check_records(start, &content, None) {
        let valid_bytes = usize::try_from(end.at.0.checked_sub(start.0)?).ok()?;
        content.get_mut(valid_bytes..)?.fill(0);
    }
    Some(content)
}
