//! Chooses the repository, backup and recovery target of a restore drill (a test restore into a temporary directory).

use super::error::DrillError;
use pg_formats::Lsn;
use repository::{
    BackupMetadata, IncarnationKey, Inventory, PlanError, RecoveryTarget, Repository, RestorePlan,
    RestoreRequest, complete_backups, plan, plan_restore,
};
use std::ops::RangeInclusive;

/// Selects the backup and the recovery target of a drill.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum DrillTarget {
    /// The newest backup, recovered to the present if it can be compared, and else to the end of the archive.
    Newest,
    /// An older backup, if there is one, recovered to a random point for which a restore would choose it.
    Older,
}

impl DrillTarget {
    pub(crate) fn name(self) -> &'static str {
        match self {
            DrillTarget::Newest => "newest",
            DrillTarget::Older => "older",
        }
    }
}

/// Rotates the repository names so that the one after `last` comes first.
pub(crate) fn rotate_after(mut names: Vec<String>, last: Option<&str>) -> Vec<String> {
    let last_index = names.iter().position(|name| Some(name.as_str()) == last);
    names.rotate_left(last_index.map_or(0, |at| at + 1));
    names
}

/// Returns the restore plan and the LSN that recovery must reach. `random` picks a number from a range.
pub(crate) fn choose(
    entries: &[BackupMetadata],
    archived: &Inventory,
    which: DrillTarget,
    random: impl Fn(RangeInclusive<u64>) -> u64,
) -> Result<(RestorePlan, Lsn), DrillError> {
    match which {
        DrillTarget::Newest => choose_newest(entries, archived),
        DrillTarget::Older => choose_older(entries, archived, random),
    }
}

fn choose_newest(entries: &[BackupMetadata], archived: &Inventory) -> Result<(RestorePlan, Lsn), DrillError> {
    // A restore would avoid an unreliable backup, but a drill must test it again.
    let id = plan(entries, archived, &RecoveryTarget::Immediate, None, None)?.backup;
    let newest = plan(entries, archived, &RecoveryTarget::Latest, Some(&id), None)?;
    let (_, last_segment) = newest.reach_at;
    Ok((newest, segment_start(last_segment, archived)))
}

fn choose_older(
    entries: &[BackupMetadata],
    archived: &Inventory,
    random: impl Fn(RangeInclusive<u64>) -> u64,
) -> Result<(RestorePlan, Lsn), DrillError> {
    // Pick any complete backup except the newest, unless that is the only one.
    let complete = complete_backups(entries, archived);
    let last_older_index = complete.len().saturating_sub(2) as u64;
    let index = usize::try_from(random(0..=last_older_index)).unwrap_or(0);
    let chosen = complete.get(index).ok_or(DrillError::NoCompleteBackup)?;
    // Plan to the backup's end first, because a later gap would reject a plan to the end of the archive.
    let plan_to = |target: RecoveryTarget| {
        plan(entries, archived, &target, Some(&chosen.id), None).map_err(DrillError::Plan)
    };
    let immediate = plan_to(RecoveryTarget::Immediate)?;
    let next = complete
        .get(index + 1)
        .map(|next| archived.segment_number(next.stop));
    // The target is the start of a random segment after this backup, and no later than the end of the next backup.
    let first = archived.segment_number(chosen.stop) + 1;
    let (_, last_reachable) = immediate.reach_at;
    let last = next.map_or(last_reachable, |next| next.min(last_reachable));
    if first > last {
        return Ok((immediate, chosen.stop));
    }
    let target = segment_start(random(first..=last), archived);
    Ok((plan_to(RecoveryTarget::Lsn(target))?, target))
}

fn segment_start(number: u64, archived: &Inventory) -> Lsn {
    Lsn(number.saturating_mul(archived.segment_bytes.max(1)))
}

/// Resolves the LSN that [`choose`] has picked to a WAL record, as a restore would. Moves it before a `DROP DATABASE`
/// that it would interrupt.
pub(super) async fn resolve(
    repository: &Repository,
    incarnation: &IncarnationKey,
    entries: &[BackupMetadata],
    archived: &Inventory,
    chosen: RestorePlan,
) -> Result<RestorePlan, PlanError> {
    let RecoveryTarget::Lsn(mut lsn) = chosen.target else {
        return Ok(chosen);
    };
    loop {
        let request = RestoreRequest {
            target: &RecoveryTarget::Lsn(lsn),
            exclusive: false,
            backup: Some(&chosen.backup),
            timeline: Some(chosen.timeline),
        };
        match plan_restore(repository, incarnation, entries, archived, &request, |_| ()).await {
            Err(PlanError::WithinDropDatabase { before }) if before < lsn => lsn = before,
            planned => return planned,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::backup::incremental::tests::{MIB, entry};
    use pg_formats::TimelineId;
    use std::collections::BTreeMap;

    #[test]
    fn repositories_take_turns() {
        let order = |last| rotate_after(["a", "b", "c"].map(str::to_owned).to_vec(), last).concat();
        assert_eq!(order(None), "abc");
        assert_eq!(order(Some("a")), "bca");
        assert_eq!(order(Some("c")), "abc");
        assert_eq!(order(Some("one that was taken out")), "abc");
    }

    /// Returns an inventory with these ranges of segment numbers on timeline 1.
    fn inventory_with(segments: impl Iterator<Item = u64>) -> Inventory {
        Inventory {
            segment_bytes: MIB,
            segments: BTreeMap::from([(TimelineId(1), segments.collect())]),
            ..Inventory::default()
        }
    }

    #[test]
    fn older_backup_is_recovered_up_to_the_next_backup() {
        let entries = [entry("first", 1, 2), entry("second", 1, 6), entry("newest", 1, 9)];
        let lowest = |range: RangeInclusive<u64>| *range.start();
        let highest = |range: RangeInclusive<u64>| *range.end();
        let chosen =
            |entries: &[BackupMetadata], archived: &Inventory, random: fn(RangeInclusive<u64>) -> u64| {
                let (plan, expected) = choose(entries, archived, DrillTarget::Older, random)
                    .expect("a restore plan should exist");
                (plan.backup, expected)
            };
        let no_gap = inventory_with(2..=12);
        let at = |name: &str, segment: u64| (name.to_owned(), Lsn(segment * MIB));
        assert_eq!(chosen(&entries, &no_gap, lowest), at("first", 3));
        assert_eq!(
            chosen(&entries, &no_gap, highest),
            at("second", 9),
            "the target must not be later than the next backup"
        );
        let only_newest = &entries[2..];
        assert_eq!(
            chosen(only_newest, &no_gap, highest),
            at("newest", 12),
            "the newest backup must be used if it is the only one"
        );
        let with_gap = inventory_with((2..=4).chain(6..=12));
        let first = &entries[..2];
        assert_eq!(
            chosen(first, &with_gap, highest),
            at("first", 4),
            "the target must be before the WAL gap"
        );
        let end = ("newest".to_owned(), entries[2].stop);
        assert_eq!(
            chosen(only_newest, &inventory_with(9..=9), lowest),
            end,
            "without later WAL, the target must be the end of the backup"
        );
        let (plan, expected) =
            choose(&entries, &no_gap, DrillTarget::Newest, lowest).expect("a restore plan should exist");
        assert_eq!((plan.backup, expected), at("newest", 12));
        assert!(matches!(
            choose(&[], &no_gap, DrillTarget::Older, lowest),
            Err(DrillError::NoCompleteBackup)
        ));
    }
}
