//! Determines whether the WAL that a finished backup needs is archived, may still arrive, or never will.

use super::placement::{Placement, placement};
use super::sight::Sight;
use agent_core::time::WallTime;
use repository::{Catalogue, Error, Hole, Inventory, Line, Repository, Segment, inventory, inventory_for};

/// Nodes archive their oldest WAL first. So if later WAL has been archived for this long, no node has the missing
/// segments.
const PASSED_BY_MS: i64 = 1_800_000;

/// The state of a backup's required WAL across all repositories.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Awaited {
    /// The backup is complete.
    There,
    /// Some WAL is still missing. `stored` counts the segments up to the gap's end, and grows while a backlog is
    /// archived.
    Missing {
        repository: String,
        hole: Hole,
        stored: usize,
    },
    /// The backup will never be complete, for this reason.
    Never(String),
}

/// Checks every repository. All WAL is listed, to search for later segments, only if a gap persists.
pub(super) async fn look(
    repositories: &[Repository],
    line: &Line,
    entry: &Catalogue,
    sight: &Sight,
    now: WallTime,
) -> Result<Awaited, Error> {
    let mut found = Awaited::There;
    for repository in repositories {
        let mut there = inventory_for(repository, line, entry).await?;
        let waited_ms = i64::try_from(now.0)
            .unwrap_or(i64::MAX)
            .saturating_sub(entry.ended_ms);
        if waited_ms >= PASSED_BY_MS && !entry.lacks(&there).is_empty() {
            there = inventory(repository, line).await?;
        }
        let Some(hole) = entry.lacks(&there).into_iter().next() else {
            continue;
        };
        if let Some(why) = never_comes(entry, &there, sight, now) {
            return Ok(Awaited::Never(format!(
                "WAL segments {} to {} are permanently missing from repository \"{}\": {why}",
                hole.first,
                hole.last,
                repository.name()
            )));
        }
        let repository = repository.name().to_owned();
        let last = Segment::parse(&hole.last).map(|last| last.number(there.segment_bytes.max(1)));
        let stored = there
            .segments
            .values()
            .flatten()
            .filter(|number| Some(**number) <= last)
            .count();
        found = Awaited::Missing {
            repository,
            hole,
            stored,
        };
    }
    Ok(found)
}

/// Returns why the backup's missing WAL will never be archived, or `None` while it still may be.
fn never_comes(entry: &Catalogue, there: &Inventory, sight: &Sight, now: WallTime) -> Option<String> {
    let holes = entry.lacks(there);
    let history = |timeline| there.histories.get(&timeline).cloned();
    if !holes.is_empty() && placement(entry.timeline, entry.stop, sight, history) == Placement::Diverged {
        return Some(format!(
            "the cluster left timeline {} before {}, where the backup ends",
            entry.timeline, entry.stop
        ));
    }
    holes.iter().find_map(|hole| {
        // Do not use the gap's own reason, which is only a guess if a record is damaged.
        let noted = there.given_up.iter().find(|one| {
            let mut names = one.segments.iter().map(String::as_str);
            names.any(|name| (hole.first.as_str()..=hole.last.as_str()).contains(&name))
        });
        if let Some(one) = noted {
            return Some(format!("discarded by {}: {}", one.node, one.why));
        }
        let last = Segment::parse(&hole.last)?.number(there.segment_bytes.max(1));
        let later = there
            .written_ms
            .iter()
            .filter(|((timeline, number), _)| *timeline >= hole.timeline && *number > last);
        let since = later.map(|(_, written)| *written).min()?;
        let now = i64::try_from(now.0).unwrap_or(i64::MAX);
        (now.saturating_sub(since) >= PASSED_BY_MS).then(|| {
            let minutes = PASSED_BY_MS / 60_000;
            format!(
                "later WAL was archived more than {minutes} minutes ago, so no node still has these segments"
            )
        })
    })
}

#[cfg(test)]
mod tests {
    use super::super::increments::tests::{MIB, entry};
    use super::*;
    use agent_core::pg::{Lsn, TimelineHistory, TimelineId, TimelineSwitch};
    use repository::GivenUp;
    use std::collections::BTreeMap;

    const MINUTE: i64 = 60_000;

    /// Returns an inventory with these segments of timeline 1 and their archive times.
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

    fn given_up(number: u64, mut there: Inventory) -> Inventory {
        let name = there.name_of(TimelineId(1), number);
        there.given_up.push(GivenUp {
            node: "n3".to_owned(),
            segments: vec![name],
            at_ms: 0,
            why: "too much waited".to_owned(),
        });
        there
    }

    fn left_at(lsn: u64, mut there: Inventory) -> Inventory {
        let history = TimelineHistory {
            timeline: TimelineId(2),
            switches: vec![TimelineSwitch {
                timeline: TimelineId(1),
                end: Lsn(lsn),
            }],
        };
        there.histories.insert(TimelineId(2), history);
        there
    }

    #[test]
    fn a_backup_waits_for_wal_only_while_that_may_come() {
        // The backup needs bytes 40 to 400 of segment 7.
        let backup = entry("b", 1, 7);
        let end = 7 * MIB + 400;
        let damaged_note = Inventory {
            damaged_notes: vec!["a note".to_owned()],
            ..archived(&[(6, 0)])
        };
        let cases = [
            ("it is there", archived(&[(7, 0)]), None),
            (
                "it is there, and was given up by one node",
                given_up(7, archived(&[(7, 0)])),
                None,
            ),
            ("nothing is archived", archived(&[(6, 0)]), None),
            (
                "it was given up",
                given_up(7, archived(&[(6, 0)])),
                Some("discarded by n3"),
            ),
            ("another one was given up", given_up(6, archived(&[(5, 0)])), None),
            ("what was given up cannot be read", damaged_note, None),
            ("the next one has just come", archived(&[(8, 31 * MINUTE)]), None),
            (
                "the next one came long ago",
                archived(&[(8, 30 * MINUTE)]),
                Some("later WAL was archived"),
            ),
            (
                "its timeline was left after its end",
                left_at(end, archived(&[(6, 0)])),
                None,
            ),
            (
                "its timeline was left before its end",
                left_at(end - 1, archived(&[(6, 0)])),
                Some("left timeline 1"),
            ),
        ];
        let sight = Sight {
            grants: vec![(TimelineId(1), Lsn(0)), (TimelineId(2), Lsn(7 * MIB))],
            ..Sight::default()
        };
        for (what, there, expected) in cases {
            let found = never_comes(&backup, &there, &sight, WallTime(3_600_000));
            match expected {
                None => assert_eq!(found, None, "{what}"),
                Some(words) => assert!(
                    found.as_ref().is_some_and(|why| why.contains(words)),
                    "{what}: {found:?}"
                ),
            }
        }
    }
}
