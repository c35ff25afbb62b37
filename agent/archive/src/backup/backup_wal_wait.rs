//! Determines whether the WAL that a finished backup needs is archived, may still arrive, or never will.
//!
//! An `incarnation` is the part of a repository that belongs to one cluster name and system identifier. A node discards
//! WAL that it cannot archive before its queue limit is reached, and records that in the repository.

use crate::cluster_view::ArchiveView;
use crate::wal::timeline_check::{TimelineStatus, classify_segment};
use agent_core::time::WallTime;
use repository::{
    BackupMetadata, Error, IncarnationKey, Inventory, Repository, Segment, WalGap, inventory, inventory_for,
};

/// Nodes archive their oldest WAL first. So if later WAL was archived at least this long ago, no node has the missing
/// segments.
const MISSING_WAL_TIMEOUT_MS: i64 = 1_800_000;

/// The state of a backup's required WAL across all repositories.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum BackupWalStatus {
    /// The backup is complete.
    Archived,
    /// Some WAL is still missing. `stored` counts the segments up to the gap's end, and grows while a backlog is
    /// archived.
    Missing {
        repository: String,
        gap: WalGap,
        stored: usize,
    },
    /// The backup will never be complete, for this reason.
    Lost(String),
}

/// Checks whether every repository has the WAL that `backup` needs. Only a persistent gap triggers a listing
/// of all WAL, which searches for later segments.
pub(crate) async fn check_wal(
    repositories: &[Repository],
    incarnation: &IncarnationKey,
    backup: &BackupMetadata,
    view: &ArchiveView,
    now: WallTime,
) -> Result<BackupWalStatus, Error> {
    let mut status = BackupWalStatus::Archived;
    for repository in repositories {
        // `inventory_for` lists only the WAL that the backup needs, and `inventory` lists all of it.
        let mut wal = inventory_for(repository, incarnation, backup).await?;
        if is_overdue(backup.ended_ms, now) && !backup.missing_wal(&wal).is_empty() {
            wal = inventory(repository, incarnation).await?;
        }
        let Some(gap) = backup.missing_wal(&wal).into_iter().next() else {
            continue;
        };
        if let Some(why) = permanent_loss_reason(backup, &wal, view, now) {
            return Ok(BackupWalStatus::Lost(format!(
                "WAL segments {} to {} are permanently missing from repository \"{}\": {why}",
                gap.first,
                gap.last,
                repository.name()
            )));
        }
        status = BackupWalStatus::Missing {
            repository: repository.name().to_owned(),
            stored: count_stored_until(&gap, &wal),
            gap,
        };
    }
    Ok(status)
}

fn is_overdue(since_ms: i64, now: WallTime) -> bool {
    let now_ms = i64::try_from(now.0).unwrap_or(i64::MAX);
    now_ms.saturating_sub(since_ms) >= MISSING_WAL_TIMEOUT_MS
}

fn last_segment_number(gap: &WalGap, wal: &Inventory) -> Option<u64> {
    Some(Segment::parse(&gap.last)?.number(wal.segment_bytes.max(1)))
}

fn count_stored_until(gap: &WalGap, wal: &Inventory) -> usize {
    let Some(last) = last_segment_number(gap, wal) else {
        return 0;
    };
    let numbers = wal.segments.values().flat_map(repository::SegmentSet::iter);
    numbers.filter(|number| *number <= last).count()
}

/// Returns why the backup's missing WAL will never be archived, or `None` while it still may be.
fn permanent_loss_reason(
    backup: &BackupMetadata,
    wal: &Inventory,
    view: &ArchiveView,
    now: WallTime,
) -> Option<String> {
    let gaps = backup.missing_wal(wal);
    let history = |timeline| wal.histories.get(&timeline).cloned();
    if !gaps.is_empty()
        && classify_segment(backup.timeline, backup.stop, view, history) == TimelineStatus::Diverged
    {
        return Some(format!(
            "the cluster left timeline {} before {}, where the backup ends",
            backup.timeline, backup.stop
        ));
    }
    gaps.iter()
        .find_map(|gap| discard_reason(gap, wal).or_else(|| overdue_reason(gap, wal, now)))
}

/// Does not use the gap's own reason, which is only a guess if a record is damaged.
fn discard_reason(gap: &WalGap, wal: &Inventory) -> Option<String> {
    let discarded = wal.discarded.iter().find(|discarded| {
        let mut names = discarded.segments.iter().map(String::as_str);
        names.any(|name| (gap.first.as_str()..=gap.last.as_str()).contains(&name))
    })?;
    Some(format!("discarded by {}: {}", discarded.node, discarded.why))
}

fn overdue_reason(gap: &WalGap, wal: &Inventory, now: WallTime) -> Option<String> {
    let last = last_segment_number(gap, wal)?;
    let later = wal
        .written_ms
        .iter()
        .filter(|((timeline, number), _)| *timeline >= gap.timeline && *number > last);
    let later_wal_archived_ms = later.map(|(_, written)| *written).min()?;
    let minutes = MISSING_WAL_TIMEOUT_MS / 60_000;
    is_overdue(later_wal_archived_ms, now).then(|| {
        format!("later WAL was archived more than {minutes} minutes ago, so no node still has these segments")
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::backup::incremental::tests::{MIB, entry};
    use pg_formats::{Lsn, TimelineHistory, TimelineId, TimelineSwitch};
    use repository::DiscardedWal;
    use std::collections::BTreeMap;

    const MINUTE: i64 = 60_000;

    /// Returns an inventory of timeline 1 from pairs of a segment number and its archive time in milliseconds.
    fn archived(segments: &[(u64, i64)]) -> Inventory {
        let keyed = segments
            .iter()
            .map(|(number, at)| ((TimelineId(1), *number), *at));
        Inventory {
            segment_bytes: MIB,
            segments: BTreeMap::from([(
                TimelineId(1),
                segments.iter().map(|(number, _)| *number).collect(),
            )]),
            written_ms: keyed.collect(),
            ..Inventory::default()
        }
    }

    /// Adds a record that segment `number` was discarded.
    fn with_discarded(number: u64, mut wal: Inventory) -> Inventory {
        let name = wal.segment_name(TimelineId(1), number);
        wal.discarded.push(DiscardedWal {
            node: "n3".to_owned(),
            segments: vec![name],
            at_ms: 0,
            why: "too much waited".to_owned(),
        });
        wal
    }

    /// Adds timeline 2, which forks from timeline 1 at `lsn`.
    fn with_fork_at(lsn: u64, mut wal: Inventory) -> Inventory {
        let history = TimelineHistory {
            timeline: TimelineId(2),
            switches: vec![TimelineSwitch {
                timeline: TimelineId(1),
                end: Lsn(lsn),
            }],
        };
        wal.histories.insert(TimelineId(2), history);
        wal
    }

    #[test]
    fn backup_waits_only_while_wal_may_arrive() {
        // The backup needs bytes 40 to 400 of segment 7.
        let backup = entry("b", 1, 7);
        let end = 7 * MIB + 400;
        let damaged_record = Inventory {
            damaged_discard_records: vec!["a note".to_owned()],
            ..archived(&[(6, 0)])
        };
        let cases = [
            ("the segment is archived", archived(&[(7, 0)]), None),
            (
                "the segment is archived, although one node discarded it",
                with_discarded(7, archived(&[(7, 0)])),
                None,
            ),
            ("nothing is archived", archived(&[(6, 0)]), None),
            (
                "the segment was discarded",
                with_discarded(7, archived(&[(6, 0)])),
                Some("discarded by n3"),
            ),
            (
                "another segment was discarded",
                with_discarded(6, archived(&[(5, 0)])),
                None,
            ),
            ("a record of discarded WAL is damaged", damaged_record, None),
            (
                "the next segment was archived 29 minutes ago",
                archived(&[(8, 31 * MINUTE)]),
                None,
            ),
            (
                "the next segment was archived 30 minutes ago",
                archived(&[(8, 30 * MINUTE)]),
                Some("later WAL was archived"),
            ),
            (
                "the cluster left the timeline at the backup's end",
                with_fork_at(end, archived(&[(6, 0)])),
                None,
            ),
            (
                "the cluster left the timeline before the backup's end",
                with_fork_at(end - 1, archived(&[(6, 0)])),
                Some("left timeline 1"),
            ),
        ];
        let view = ArchiveView {
            grants: vec![(TimelineId(1), Lsn(0)), (TimelineId(2), Lsn(7 * MIB))],
            ..ArchiveView::default()
        };
        for (case, wal, expected) in cases {
            // The current time is minute 60.
            let found = permanent_loss_reason(&backup, &wal, &view, WallTime(3_600_000));
            match expected {
                None => assert_eq!(found, None, "{case}"),
                Some(fragment) => assert!(
                    found.as_ref().is_some_and(|why| why.contains(fragment)),
                    "{case}: {found:?}"
                ),
            }
        }
    }
}
