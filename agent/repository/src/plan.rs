//! Plans a restore: chooses the backup, the timeline and the WAL to replay, or explains why the target is unreachable.
//! Planning performs no I/O.

use crate::abandoned::{Ambiguous, TimelineNote};
use crate::catalogue::{Catalogue, chain, complete};
use crate::inventory::{Hole, Inventory, Span};
use crate::timestamp::show_briefly;
use crate::whereabouts::Whereabouts;
use agent_core::pg::{Lsn, TimelineId};
use serde::Serialize;

/// The point at which recovery stops.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum Target {
    /// The end of the archive.
    Latest,
    /// The end of the backup.
    Immediate,
    /// Microseconds since 1970.
    #[serde(serialize_with = "crate::timestamp::serialize_as_ms")]
    Time(i64),
    Lsn(Lsn),
    Xid(u64),
    /// A restore point.
    Name(String),
}

impl Target {
    /// A time in milliseconds since 1970.
    #[must_use]
    pub fn time_ms(ms: i64) -> Target {
        Target::Time(ms.saturating_mul(1_000))
    }
}

/// A restore request. `backup` and `timeline` are set if the operator has chosen them.
#[derive(Debug, Clone, Copy)]
pub struct Wish<'a> {
    pub target: &'a Target,
    pub backup: Option<&'a str>,
    pub timeline: Option<TimelineId>,
}

/// The backup, timeline and WAL that a restore will use.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Plan {
    pub backup: String,
    /// The LSN at which replay begins.
    #[serde(skip)]
    pub start: Lsn,
    pub target: Target,
    /// The LSN of the target transaction or restore point, if it was searched for and found in the archive.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub target_at: Option<Lsn>,
    pub timeline: TimelineId,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub timeline_note: Option<TimelineNote>,
    /// The WAL to replay, oldest first. The last range is open and ends where the archive does.
    pub spans: Vec<Span>,
    /// The name of the last segment before any gap.
    pub reach: String,
    /// That segment's timeline and number. Recovery must not end before it, except at its target.
    pub reach_at: (TimelineId, u64),
    /// When that segment was archived, in Unix milliseconds.
    pub reach_ms: Option<i64>,
    /// The maximum number of segments to replay.
    pub segments: u64,
    /// The gaps in this timeline history after `reach`.
    pub holes: Vec<Hole>,
}

/// The reason why a restore cannot be planned.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Unplannable {
    #[error("repository has no completed backup")]
    NoBackup,
    #[error("backup \"{0}\" does not exist or is not finished; see \"pgctl backup list\"")]
    NoSuchBackup(String),
    #[error("incremental backup \"{0}\" depends on a backup that no longer exists; choose another backup")]
    BrokenChain(String),
    #[error("backup \"{id}\" is not complete: WAL {first} to {last} is not archived")]
    Incomplete { id: String, first: String, last: String },
    #[error("no complete backup ended before {target}; the oldest one ended at {oldest}")]
    TooEarly { target: String, oldest: String },
    #[error("timeline {to} does not descend from backup \"{backup}\" (timeline {from})")]
    NotOnTheLine {
        backup: String,
        from: TimelineId,
        to: TimelineId,
    },
    #[error(
        "WAL archive has a gap before the recovery target: segments {first} to {last} are missing, so \
         recovery cannot continue past {reach}. Restore from a backup after the gap, or to a target before \
         it."
    )]
    Hole {
        first: String,
        last: String,
        reach: String,
    },
    #[error("WAL archive does not reach {target}: its last segment is {reach}")]
    TooLate { target: String, reach: String },
    #[error(
        "WAL archive contains no commit after {target}, so recovery cannot determine where to stop. The \
         last segment, {reach}, was archived at {until}. Omit the target to recover all archived WAL, or \
         retry after the next segment is archived (run pg_switch_wal() on the primary)."
    )]
    NotYet {
        target: String,
        reach: String,
        until: String,
    },
    #[error(
        "no complete backup is in the history of timeline {newest}, the cluster's newest. The newest \
         backup, \"{backup}\", is on abandoned timeline {timeline}. To restore that timeline, specify \
         --timeline {timeline}."
    )]
    AllAreLeft {
        newest: TimelineId,
        backup: String,
        timeline: TimelineId,
    },
    #[error(
        "could not search archived WAL for the recovery target: {0}; specify the starting backup with \
         --backup"
    )]
    Unread(String),
    #[error("could not determine the timeline of the recovery target: {0}; specify it with --timeline")]
    TimelineUnread(String),
    #[error(transparent)]
    Ambiguous(#[from] Ambiguous),
}

/// Chooses a backup and the WAL to replay. `backup` and `timeline` override the automatic choice.
///
/// # Errors
/// Explains why the restore is impossible, and suggests an alternative.
pub fn plan(
    backups: &[Catalogue],
    inventory: &Inventory,
    target: &Target,
    backup: Option<&str>,
    timeline: Option<TimelineId>,
) -> Result<Plan, Unplannable> {
    let wish = Wish {
        target,
        backup,
        timeline,
    };
    plan_to(backups, inventory, &wish, None)
}

/// Like `plan()`, with the target's location from a search of the archived WAL.
pub(crate) fn plan_to(
    backups: &[Catalogue],
    inventory: &Inventory,
    wish: &Wish<'_>,
    found: Option<Whereabouts>,
) -> Result<Plan, Unplannable> {
    let chosen = choose(backups, inventory, wish, found)?;
    if chain(backups, &chosen.id).is_none() {
        return Err(Unplannable::BrokenChain(chosen.id.clone()));
    }
    if let Some(hole) = chosen.lacks(inventory).first() {
        return Err(Unplannable::Incomplete {
            id: chosen.id.clone(),
            first: hole.first.clone(),
            last: hole.last.clone(),
        });
    }
    let timeline = wish
        .timeline
        .unwrap_or_else(|| newest_descendant(inventory, chosen));
    let from = chosen.origin(inventory);
    let spans = Some(chosen)
        .filter(|chosen| chosen.reaches(inventory, timeline))
        .and_then(|chosen| inventory.line_of(from, chosen.start, timeline))
        .ok_or_else(|| Unplannable::NotOnTheLine {
            backup: chosen.id.clone(),
            from: chosen.timeline,
            to: timeline,
        })?;
    let reach_at = inventory.reach(&spans).ok_or_else(|| Unplannable::Incomplete {
        id: chosen.id.clone(),
        first: inventory.name_of(from, inventory.number_of(chosen.start)),
        last: inventory.name_of(from, inventory.number_of(chosen.start)),
    })?;
    let holes = beyond(inventory, &spans);
    let plan = Plan {
        backup: chosen.id.clone(),
        start: chosen.start,
        target: wish.target.clone(),
        target_at: found
            .and_then(|found| found.at)
            .filter(|_| matches!(wish.target, Target::Xid(_) | Target::Name(_))),
        timeline,
        timeline_note: None,
        reach: inventory.name_of(reach_at.0, reach_at.1),
        reach_at,
        reach_ms: inventory.written_ms.get(&reach_at).copied(),
        segments: reach_at.1 + 1 - inventory.number_of(chosen.start),
        spans,
        holes,
    };
    check_reach(&plan, inventory)?;
    Ok(match wish.timeline {
        Some(_) => plan,
        None => ending_where_it_ends(plan, inventory, chosen, found),
    })
}

/// Rejects a plan whose recovery would end before its target.
fn check_reach(plan: &Plan, inventory: &Inventory) -> Result<(), Unplannable> {
    let hole = plan.holes.first();
    let through_the_hole = match &plan.target {
        Target::Immediate => false,
        // "Latest" includes all archived WAL.
        Target::Latest => true,
        // A target that was not located may be anywhere, so assume that it is after the gap.
        Target::Xid(_) | Target::Name(_) => plan
            .target_at
            .is_none_or(|at| inventory.number_of(at) > plan.reach_at.1),
        Target::Lsn(lsn) => inventory.number_of(*lsn) > plan.reach_at.1,
        // A time after the last reachable segment was archived may be inside the gap.
        Target::Time(at) => plan.reach_ms.is_none_or(|reach| at / 1_000 > reach),
    };
    if let (Some(hole), true) = (hole, through_the_hole) {
        return Err(Unplannable::Hole {
            first: hole.first.clone(),
            last: hole.last.clone(),
            reach: plan.reach.clone(),
        });
    }
    // The server stops at the first commit after the target time, and fails if there is none.
    if let (Target::Time(at), Some(until)) = (&plan.target, plan.reach_ms)
        && at / 1_000 > until
    {
        return Err(Unplannable::NotYet {
            target: show_briefly(*at),
            reach: plan.reach.clone(),
            until: crate::timestamp::show(until),
        });
    }
    if let Target::Lsn(lsn) = &plan.target
        && inventory.number_of(*lsn) > plan.reach_at.1
    {
        return Err(Unplannable::TooLate {
            target: lsn.to_string(),
            reach: plan.reach.clone(),
        });
    }
    Ok(())
}

fn choose<'a>(
    backups: &'a [Catalogue],
    inventory: &Inventory,
    wish: &Wish<'_>,
    found: Option<Whereabouts>,
) -> Result<&'a Catalogue, Unplannable> {
    if let Some(id) = wish.backup {
        let named = backups.iter().find(|entry| entry.id == id);
        return named.ok_or_else(|| Unplannable::NoSuchBackup(id.to_owned()));
    }
    if backups.is_empty() {
        return Err(Unplannable::NoBackup);
    }
    // A newer backup may be on an abandoned timeline, which must never be restored by accident.
    let followed = wish.timeline.or(inventory.newest_timeline());
    let on_line = |entry: &&Catalogue| followed.is_none_or(|to| entry.reaches(inventory, to));
    let complete = complete(backups, inventory);
    let left = complete.last().copied();
    let complete: Vec<&Catalogue> = complete.into_iter().filter(on_line).collect();
    let Some(oldest) = complete.first() else {
        let newest = &backups[backups.len() - 1];
        let lacks = newest.lacks(inventory);
        return Err(match (lacks.first(), wish.timeline, left.zip(followed)) {
            (_, None, Some((left, newest))) => Unplannable::AllAreLeft {
                newest,
                backup: left.id.clone(),
                timeline: left.timeline,
            },
            (Some(hole), ..) => Unplannable::Incomplete {
                id: newest.id.clone(),
                first: hole.first.clone(),
                last: hole.last.clone(),
            },
            (None, Some(to), _) => Unplannable::NotOnTheLine {
                backup: newest.id.clone(),
                from: newest.timeline,
                to,
            },
            (None, None, None) => Unplannable::NoBackup,
        });
    };
    let newest_before = |fits: &dyn Fn(&Catalogue) -> bool, target: String| {
        let before = complete.iter().rev().find(|entry| fits(entry)).copied();
        before.ok_or_else(|| Unplannable::TooEarly {
            target,
            oldest: format!("{} ({})", oldest.stop, crate::timestamp::show(oldest.ended_ms)),
        })
    };
    match (wish.target, found.and_then(|found| found.at)) {
        (Target::Time(at), _) => newest_before(&|entry| entry.ended_ms <= at / 1_000, show_briefly(*at)),
        (Target::Lsn(lsn), _) => newest_before(&|entry| entry.stop <= *lsn, lsn.to_string()),
        (Target::Xid(_) | Target::Name(_), Some(at)) => {
            newest_before(&|entry| entry.stop <= at, format!("the recovery target at {at}"))
        }
        // A target that is not in the archive can only have been written later.
        _ => newest_before(&|_| true, String::new()),
    }
}

/// Returns the highest timeline that descends from the backup, which is the one that the cluster used last.
pub(crate) fn newest_descendant(inventory: &Inventory, backup: &Catalogue) -> TimelineId {
    let newest = inventory
        .histories
        .keys()
        .rev()
        .find(|to| backup.reaches(inventory, **to));
    newest.copied().unwrap_or(backup.timeline)
}

/// Switches the plan to the timeline that contains its target, if that is known and precedes the planned timeline. If
/// recovery ends before its target timeline begins, PostgreSQL writes a history in which that timeline ends before it
/// starts. A server that follows such a history would replay abandoned WAL.
fn ending_where_it_ends(
    plan: Plan,
    inventory: &Inventory,
    backup: &Catalogue,
    found: Option<Whereabouts>,
) -> Plan {
    let history = inventory.histories.get(&plan.timeline);
    let mut switches = history.into_iter().flat_map(|history| &history.switches);
    let ends_on = match (&plan.target, found) {
        (Target::Immediate, _) => Some((backup.timeline, Lsn(backup.stop.0.saturating_sub(1)))),
        (_, Some(found)) => found.at.map(|at| (found.timeline, at)),
        // Without a search, a segment that contains a fork is attributed to the later timeline.
        (Target::Lsn(lsn), None) => switches
            .find(|switch| inventory.number_of(*lsn) < inventory.number_of(switch.end))
            .map(|switch| (switch.timeline, *lsn)),
        _ => None,
    };
    let Some((timeline, at)) = ends_on.filter(|(it, _)| (backup.timeline..plan.timeline).contains(it)) else {
        return plan;
    };
    let last = inventory.number_of(at);
    let spans = inventory.line_of(backup.origin(inventory), backup.start, timeline);
    let reaching = spans.and_then(|spans| Some((inventory.reach(&spans)?, spans)));
    let gets_there =
        |reach: u64| reach >= last || (reach + 1 == last && inventory.copy_of(timeline, last).is_some());
    match reaching.filter(|(reach, _)| gets_there(reach.1)) {
        None => plan,
        Some((reach_at, spans)) => Plan {
            timeline,
            reach: inventory.name_of(reach_at.0, reach_at.1),
            reach_at,
            reach_ms: inventory.written_ms.get(&reach_at).copied(),
            segments: reach_at.1 + 1 - inventory.number_of(backup.start),
            spans,
            ..plan
        },
    }
}

impl Plan {
    /// Describes the plan's timeline for display.
    #[must_use]
    pub fn line(&self, inventory: &Inventory) -> String {
        match inventory
            .newest_timeline()
            .filter(|newest| *newest != self.timeline)
        {
            None => format!("{}, the cluster's newest", self.timeline),
            Some(newest) => format!("{}; the cluster's newest is {newest}", self.timeline),
        }
    }
}

/// Returns the gaps in `spans`, up to the newest segment of their last timeline.
fn beyond(inventory: &Inventory, spans: &[Span]) -> Vec<Hole> {
    let mut holes = Vec::new();
    for span in spans {
        let mut span = *span;
        if span.last == u64::MAX {
            let newest = inventory
                .segments
                .get(&span.timeline)
                .and_then(|there| there.last());
            // The newest timeline has no archived segments yet, which is not a gap.
            let Some(newest) = newest.filter(|newest| **newest >= span.first) else {
                continue;
            };
            span.last = *newest;
        }
        holes.extend(inventory.missing(span));
    }
    holes
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::catalogue::tests::entry;
    use crate::inventory::tests::{MIB, made_of};

    const FORK: &[(u32, u64)] = &[(1, 10 * MIB + 5)];

    fn two() -> Vec<Catalogue> {
        vec![
            entry("old", 1, 3 * MIB + 40, 4 * MIB, 1_000),
            entry("new", 1, 7 * MIB + 40, 8 * MIB, 2_000),
        ]
    }

    #[test]
    fn the_newest_backup_before_the_target_is_taken() {
        let inventory = made_of(&[(1, 3..=9), (2, 10..=12)], &[(2, FORK)]);
        // The plan follows the cluster's newest timeline, or the earlier one that contains the target.
        for (target, backup, timeline, reach) in [
            (Target::Latest, "new", 2, 12),
            (Target::Immediate, "new", 1, 9),
            (Target::time_ms(2_000), "new", 2, 12),
            (Target::time_ms(1_999), "old", 2, 12),
            (Target::Lsn(Lsn(8 * MIB)), "new", 1, 9),
            (Target::Lsn(Lsn(8 * MIB - 1)), "old", 1, 9),
            (Target::Lsn(Lsn(10 * MIB + 1)), "new", 2, 12),
            (Target::Lsn(Lsn(11 * MIB)), "new", 2, 12),
        ] {
            let planned = plan(&two(), &inventory, &target, None, None).expect("a plan");
            assert_eq!(planned.backup, backup, "{target:?}");
            assert_eq!(planned.timeline, TimelineId(timeline), "{target:?}");
            assert_eq!(
                planned.reach,
                inventory.name_of(TimelineId(timeline), reach),
                "{target:?}"
            );
            let asked = plan(&two(), &inventory, &target, None, Some(TimelineId(2))).expect("a plan");
            assert_eq!(asked.timeline, TimelineId(2), "{target:?}: the operator's choice");
        }
        for target in [Target::time_ms(999), Target::Lsn(Lsn(4 * MIB - 1))] {
            let error = plan(&two(), &inventory, &target, None, None);
            assert!(matches!(error, Err(Unplannable::TooEarly { .. })), "{error:?}");
        }
    }

    #[test]
    fn a_hole_is_never_recovered_into_silently() {
        let inventory = made_of(&[(1, 3..=6), (2, 10..=12)], &[(2, FORK)]);
        let backups = &two()[..1];
        let latest = plan(backups, &inventory, &Target::Latest, None, None);
        let hole = Unplannable::Hole {
            first: inventory.name_of(TimelineId(1), 7),
            last: inventory.name_of(TimelineId(1), 9),
            reach: inventory.name_of(TimelineId(1), 6),
        };
        assert_eq!(latest, Err(hole.clone()));
        let behind = plan(backups, &inventory, &Target::Lsn(Lsn(8 * MIB)), None, None);
        assert_eq!(behind, Err(hole));
        let before =
            plan(backups, &inventory, &Target::Lsn(Lsn(6 * MIB)), None, None).expect("the target precedes the gap");
        assert_eq!(before.holes.len(), 1, "the gap is still reported");
        assert!(plan(backups, &inventory, &Target::Immediate, None, None).is_ok());
    }

    #[test]
    fn a_backup_without_its_wal_is_not_taken() {
        let inventory = made_of(&[(1, 3..=6)], &[]);
        let plan_of = |id| plan(&two(), &inventory, &Target::Latest, id, None);
        assert_eq!(plan_of(None).expect("the older one").backup, "old");
        assert!(matches!(
            plan_of(Some("new")),
            Err(Unplannable::Incomplete { .. })
        ));
        assert!(matches!(plan_of(Some("none")), Err(Unplannable::NoSuchBackup(_))));
        assert_eq!(
            plan(&[], &inventory, &Target::Latest, None, None),
            Err(Unplannable::NoBackup)
        );
    }

    #[test]
    fn a_target_beyond_the_archive_is_refused() {
        let inventory = made_of(&[(1, 3..=9)], &[]);
        let error = plan(&two(), &inventory, &Target::Lsn(Lsn(10 * MIB)), None, None);
        assert!(matches!(error, Err(Unplannable::TooLate { .. })), "{error:?}");
    }

    #[test]
    fn the_operator_may_choose_a_line() {
        let inventory = made_of(&[(1, 3..=14), (2, 10..=12)], &[(2, FORK)]);
        let one = plan(&two(), &inventory, &Target::Latest, None, Some(TimelineId(1))).expect("a plan");
        assert_eq!(one.reach, inventory.name_of(TimelineId(1), 14));
        let strange = plan(&two(), &inventory, &Target::Latest, None, Some(TimelineId(7)));
        assert!(
            matches!(strange, Err(Unplannable::NotOnTheLine { .. })),
            "{strange:?}"
        );
    }

    #[test]
    fn a_backup_that_ended_after_the_fork_does_not_go_along_the_new_line() {
        let inventory = made_of(&[(1, 3..=14), (2, 10..=12)], &[(2, FORK)]);
        let mut backups = two();
        backups.push(entry("across", 1, 9 * MIB, 11 * MIB, 3_000));
        let second = Some(TimelineId(2));
        let chosen = plan(&backups, &inventory, &Target::Latest, None, second).expect("a plan");
        assert_eq!(chosen.backup, "new");
        let named = plan(&backups, &inventory, &Target::Latest, Some("across"), second);
        assert!(
            matches!(named, Err(Unplannable::NotOnTheLine { .. })),
            "{named:?}"
        );
        let own = plan(&backups, &inventory, &Target::Latest, Some("across"), None).expect("a plan");
        assert_eq!(own.timeline, TimelineId(1), "the operator's choice");
    }

    #[test]
    fn without_a_word_nothing_is_restored_that_the_cluster_has_left() {
        let inventory = made_of(&[(1, 3..=14), (2, 10..=12)], &[(2, FORK)]);
        let mut backups = two();
        backups.push(entry("left", 1, 11 * MIB, 12 * MIB, 3_000));
        let planned = |backups: &[Catalogue], timeline: Option<u32>| {
            let planned = plan(
                backups,
                &inventory,
                &Target::Latest,
                None,
                timeline.map(TimelineId),
            );
            planned.map(|plan| (plan.backup, plan.timeline.0))
        };
        assert_eq!(planned(&backups, None), Ok(("new".to_owned(), 2)));
        assert_eq!(planned(&backups, Some(1)), Ok(("left".to_owned(), 1)));
        let refused = planned(&backups[2..], None).expect_err("no backup is in the newest timeline's history");
        assert!(refused.to_string().contains("--timeline 1"), "{refused}");
        assert_eq!(planned(&backups[2..], Some(1)), Ok(("left".to_owned(), 1)));
    }

    #[test]
    fn a_target_before_a_failover_is_recovered_to_on_the_timeline_that_it_is_on() {
        // The old primary crashed in segment 10. Only the new primary archived that segment, with the WAL up to the
        // fork.
        let inventory = made_of(&[(1, 3..=9), (2, 10..=12)], &[(2, FORK)]);
        let gone = made_of(&[(1, 3..=8), (2, 10..=12)], &[(2, FORK)]);
        let at = |timeline, at| {
            Some(Whereabouts {
                timeline: TimelineId(timeline),
                at,
            })
        };
        let last = Some(Lsn(10 * MIB + 4));
        for (inventory, target, found, backup, timeline) in [
            (&inventory, Target::time_ms(5_000), at(1, last), "new", 1),
            (&inventory, Target::time_ms(5_000), at(2, None), "new", 2),
            (&inventory, Target::Xid(7), at(1, last), "new", 1),
            (&inventory, Target::Xid(7), at(1, Some(Lsn(7 * MIB))), "old", 1),
            (&inventory, Target::Xid(7), at(2, None), "new", 2),
            (&inventory, Target::Lsn(Lsn(9 * MIB + 9)), at(1, last), "new", 1),
            (&inventory, Target::Lsn(Lsn(9 * MIB + 9)), at(2, None), "new", 2),
            (&gone, Target::Xid(7), at(1, Some(Lsn(8 * MIB))), "new", 1),
        ] {
            let wish = Wish {
                target: &target,
                backup: None,
                timeline: None,
            };
            let planned = plan_to(&two(), inventory, &wish, found);
            let planned = planned.map(|plan| (plan.backup, plan.timeline.0));
            assert_eq!(planned, Ok((backup.to_owned(), timeline)), "{target:?} {found:?}");
        }
    }

    #[test]
    fn an_increment_without_what_it_is_an_increment_of_is_not_taken() {
        let inventory = made_of(&[(1, 3..=9)], &[]);
        let mut backups = two();
        backups[1].parent = Some("gone".to_owned());
        assert_eq!(
            plan(&backups, &inventory, &Target::Latest, None, None)
                .expect("the full one")
                .backup,
            "old"
        );
        let named = plan(&backups, &inventory, &Target::Latest, Some("new"), None);
        assert_eq!(named, Err(Unplannable::BrokenChain("new".to_owned())));
    }
}
