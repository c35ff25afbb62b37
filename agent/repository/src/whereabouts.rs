//! Locates a recovery target in the archived WAL.
//!
//! The server recognizes the target when it gets there, but two choices must be made before it starts: the newest
//! backup before a transaction or restore point, and the timeline of a target before a failover. If recovery ends
//! before its target timeline begins, PostgreSQL writes a history in which that timeline ends before it starts.

use crate::abandoned::{TimelineNote, check_timeline};
use crate::catalogue::{Catalogue, complete};
use crate::error::Error;
use crate::inventory::{Inventory, Span};
use crate::layout::Line;
use crate::plan::{Plan, Target, Unplannable, Wish, plan_to};
use crate::repository::Repository;
use crate::wal_name::{Segment, WalName};
use crate::wal_records::{Pages, data, kind, xid};
use agent_core::pg::{Lsn, TimelineId};
use futures::future::{BoxFuture, FutureExt};
use futures::stream::{self, StreamExt};

/// Limits on the segments that are read concurrently.
const AT_ONCE_BYTES: u64 = 64 << 20;
const AT_ONCE_MOST: u64 = 4;
/// `RM_XLOG_ID`, `XLOG_RESTORE_POINT`
const RESTORE_POINT: (u8, u8) = (0, 0x70);
/// The resource manager of transactions. Its record types share their byte with a flag, which `WITHOUT_FLAG` masks.
const TRANSACTIONS: u8 = 1;
const WITHOUT_FLAG: u8 = 0x70;
const COMMIT: u8 = 0;
const ABORT: u8 = 0x20;
const COMMIT_PREPARED: u8 = 0x30;
const ABORT_PREPARED: u8 = 0x40;
/// PostgreSQL's timestamp epoch, 2000-01-01, in Unix milliseconds.
const CLOCK_BEGINS_MS: i64 = 946_684_800_000;

/// The timeline and position at which a recovery ends.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Whereabouts {
    pub timeline: TimelineId,
    /// The latest record at which recovery stops. `None` if the target does not precede a timeline switch, or is not
    /// archived.
    pub at: Option<Lsn>,
}

/// Like [`crate::plan()`], but first searches the archived WAL for the target if necessary. For a transaction or
/// restore point, it may read all WAL since the oldest backup, newest first. Calls `tell` with the name of each segment
/// read.
///
/// # Errors
/// Explains why the restore cannot be planned.
pub async fn plan_by_wal(
    repository: &Repository,
    line: &Line,
    backups: &[Catalogue],
    inventory: &Inventory,
    wish: &Wish<'_>,
    tell: impl Fn(&str) + Send + Sync,
) -> Result<Plan, Unplannable> {
    let read = |segment: Segment| {
        async move {
            match repository.get_wal(line, WalName::Segment(segment)).await {
                Ok(fetched) => Ok(Some(fetched.content)),
                // Skip the segment, because the target may be in another one.
                Err(error) if error.is_missing() || matches!(error, Error::Damaged { .. }) => Ok(None),
                Err(error) => Err(error),
            }
        }
        .boxed()
    };
    plan_reading(&read, backups, inventory, wish, &tell).await
}

pub(crate) async fn plan_reading(
    read: &Read<'_>,
    backups: &[Catalogue],
    inventory: &Inventory,
    wish: &Wish<'_>,
    tell: &(dyn Fn(&str) + Sync),
) -> Result<Plan, Unplannable> {
    let timeline_note = check_timeline(read, backups, inventory, wish, tell).await?;
    let wish = &match timeline_note {
        Some(TimelineNote::Abandoned { timeline }) => Wish {
            timeline: Some(timeline),
            ..*wish
        },
        _ => *wish,
    };
    let found = match locate(read, backups, inventory, wish, tell).await {
        Ok(found) => found,
        // The restore can proceed, because the server finds a time or LSN without this search.
        Err(_) if matches!(wish.target, Target::Time(_) | Target::Lsn(_)) => None,
        Err(error) => return Err(Unplannable::Unread(error.to_string())),
    };
    Ok(Plan {
        timeline_note,
        ..plan_to(backups, inventory, wish, found)?
    })
}

/// Returns an error if a plan has a time target and no later commit is archived, because the server could then not
/// determine where to stop. Returns `None` if there is one, or if the WAL could not be read.
pub async fn nothing_later(
    repository: &Repository,
    line: &Line,
    inventory: &Inventory,
    plan: &Plan,
) -> Option<Unplannable> {
    let Target::Time(at) = plan.target else {
        return None;
    };
    let read = |segment: Segment| {
        async move {
            let fetched = repository.get_wal(line, WalName::Segment(segment)).await?;
            Ok(Some(fetched.content))
        }
        .boxed()
    };
    let search = Search {
        read: &read,
        tell: &|_| (),
        inventory,
        spans: plan.spans.clone(),
        target: &plan.target,
    };
    let later = search.last_before(Lsn(u64::MAX)).await;
    matches!(later, Ok(None)).then(|| Unplannable::NotYet {
        target: crate::timestamp::show_briefly(at),
        reach: plan.reach.clone(),
        until: plan.reach_ms.map(crate::timestamp::show).unwrap_or_default(),
    })
}

pub(crate) type Read<'a> = dyn Fn(Segment) -> BoxFuture<'a, Result<Option<Vec<u8>>, Error>> + Sync + 'a;

/// Searches for the target. Returns `None` if its location cannot affect the plan.
pub(crate) async fn locate(
    read: &Read<'_>,
    backups: &[Catalogue],
    inventory: &Inventory,
    wish: &Wish<'_>,
    tell: &(dyn Fn(&str) + Sync),
) -> Result<Option<Whereabouts>, Error> {
    let is_sought = match wish.target {
        Target::Latest | Target::Immediate => false,
        Target::Time(_) | Target::Lsn(_) => wish.timeline.is_none(),
        Target::Xid(_) | Target::Name(_) => wish.backup.is_none(),
    };
    let Some(to) = wish
        .timeline
        .or(inventory.newest_timeline())
        .filter(|_| is_sought)
    else {
        return Ok(None);
    };
    let on_line = complete(backups, inventory).into_iter();
    let on_line: Vec<&Catalogue> = on_line.filter(|entry| entry.reaches(inventory, to)).collect();
    let oldest = on_line.iter().min_by_key(|entry| entry.start);
    let spans = oldest.and_then(|oldest| inventory.line_of(oldest.origin(inventory), oldest.start, to));
    let Some(spans) = spans else {
        return Ok(None);
    };
    let search = Search {
        read,
        tell,
        inventory,
        spans,
        target: wish.target,
    };
    let switches = inventory
        .histories
        .get(&to)
        .map(|history| history.switches.as_slice());
    let switches = switches.unwrap_or_default();
    let owner = |at: Lsn| {
        switches
            .iter()
            .find(|switch| at < switch.end)
            .map_or(to, |switch| switch.timeline)
    };
    if let Target::Xid(_) | Target::Name(_) = wish.target {
        let at = search.newest(&on_line).await?;
        let timeline = at.map_or(to, owner);
        return Ok(Some(Whereabouts { timeline, at }));
    }
    for switch in switches.iter().filter(|switch| search.may_be_before(switch.end)) {
        if let Some(at) = search.last_before(switch.end).await? {
            let timeline = owner(at);
            return Ok(Some(Whereabouts {
                timeline,
                at: Some(at),
            }));
        }
    }
    Ok(Some(Whereabouts {
        timeline: to,
        at: None,
    }))
}

/// A backward search through the WAL of one timeline history.
struct Search<'a, 'r> {
    read: &'a Read<'r>,
    tell: &'a (dyn Fn(&str) + Sync),
    inventory: &'a Inventory,
    spans: Vec<Span>,
    target: &'a Target,
}

impl Search<'_, '_> {
    /// Returns the archived segments up to `number`, newest first.
    fn back_from(&self, number: u64) -> Vec<Segment> {
        let bytes = self.inventory.segment_bytes;
        let spans = self.spans.iter().rev();
        let of_span = |span: &Span| {
            let there = self.inventory.segments.get(&span.timeline);
            let (timeline, range) = (span.timeline, span.first..=span.last.min(number).max(span.first));
            let there = there
                .into_iter()
                .flat_map(move |there| there.range(range.clone()).rev());
            there.map(move |at| (timeline, *at)).collect::<Vec<_>>()
        };
        let all = spans.flat_map(of_span).filter(|(_, at)| *at <= number);
        all.map(|(timeline, at)| Segment::numbered(timeline, at, bytes))
            .collect()
    }

    /// Scans the WAL before `end` for the target, newest segment first, until `is_enough` returns true.
    async fn look_back(&self, end: Lsn, mut is_enough: impl FnMut(u64, Seen) -> bool) -> Result<(), Error> {
        let bytes = self.inventory.segment_bytes.max(1);
        let most = usize::try_from((AT_ONCE_BYTES / bytes).clamp(1, AT_ONCE_MOST)).unwrap_or(1);
        let segments = self.back_from(self.inventory.number_of(end));
        let reading = segments
            .into_iter()
            .map(|segment| (self.read)(segment).map(move |read| (segment, read)));
        let mut reading = stream::iter(reading).buffered(most);
        let mut rest = Vec::new();
        while let Some((segment, content)) = reading.next().await {
            (self.tell)(&segment.to_string());
            let content = content?.unwrap_or_default();
            let mut pages = Pages::of(&content);
            let rest_of_this = std::mem::replace(&mut rest, pages.rest_of_a_record());
            let mut seen = Seen::default();
            while let Some(mut record) = pages.record() {
                let at = Lsn(segment.start(bytes).0 + record.at as u64);
                if at >= end {
                    break;
                }
                if record.is_cut_off {
                    record.bytes.extend(&rest_of_this);
                }
                let is_there = is_reached(self.target, at, &record.bytes);
                seen.says |= is_there.is_some();
                seen.first = seen.first.or(is_there.filter(|is_there| *is_there).map(|_| at));
            }
            if is_enough(segment.number(bytes), seen) {
                break;
            }
        }
        Ok(())
    }

    /// Finds the target transaction or restore point. The server stops at the first match after its backup, so this
    /// returns the first match after the newest backup that precedes a match.
    async fn newest(&self, backups: &[&Catalogue]) -> Result<Option<Lsn>, Error> {
        let mut found = None;
        self.look_back(Lsn(u64::MAX), |number, seen| {
            found = seen.first.or(found);
            found.is_some_and(|at| {
                let before = backups.iter().filter(|entry| entry.stop <= at);
                let begins = before.max_by_key(|entry| entry.ended_ms).map(|entry| entry.start);
                begins.is_none_or(|begins| number <= self.inventory.number_of(begins))
            })
        })
        .await?;
        Ok(found)
    }

    /// Returns whether the target may precede the timeline switch at `end`. Commits before a switch are older than the
    /// archiving of the new timeline's first segment.
    fn may_be_before(&self, end: Lsn) -> bool {
        match self.target {
            Target::Lsn(lsn) => *lsn < end,
            Target::Time(at) => {
                let number = self.inventory.number_of(end);
                let next = self
                    .spans
                    .iter()
                    .find(|span| span.contains(span.timeline, number));
                let written = next.and_then(|span| self.inventory.written_ms.get(&(span.timeline, number)));
                written.is_none_or(|written| *written >= at / 1_000)
            }
            _ => false,
        }
    }

    /// Returns the latest record before `end` at which the server would stop, if any.
    async fn last_before(&self, end: Lsn) -> Result<Option<Lsn>, Error> {
        let mut found = None;
        self.look_back(end, |_, seen| {
            found = seen.first;
            seen.says
        })
        .await?;
        Ok(found)
    }
}

/// The result of scanning one segment for the target.
#[derive(Debug, Default)]
struct Seen {
    /// Whether any record is relevant to the target.
    says: bool,
    /// The first record at which the server stops.
    first: Option<Lsn>,
}

/// The time of a commit or abort record, in microseconds since 1970.
pub(crate) fn commit_time(record: &[u8]) -> Option<i64> {
    let (manager, info) = kind(record)?;
    let ends = [COMMIT, ABORT, COMMIT_PREPARED, ABORT_PREPARED];
    if manager != TRANSACTIONS || !ends.contains(&(info & WITHOUT_FLAG)) {
        return None;
    }
    Some(i64::from_le_bytes(*data(record)?.0.first_chunk()?).saturating_add(CLOCK_BEGINS_MS * 1_000))
}

/// Returns whether recovery stops at this record, or `None` if the record is irrelevant to the target.
pub(crate) fn is_reached(target: &Target, at: Lsn, record: &[u8]) -> Option<bool> {
    let (manager, info) = kind(record)?;
    let transaction = (manager == TRANSACTIONS).then_some(info & WITHOUT_FLAG);
    match target {
        Target::Latest | Target::Immediate => None,
        Target::Lsn(lsn) => Some(at >= *lsn),
        Target::Time(us) => Some(commit_time(record)? > *us),
        Target::Xid(wanted) => {
            transaction.filter(|it| [COMMIT, ABORT].contains(it))?;
            // The server also compares only the low 32 bits.
            (u64::from(xid(record)?) == wanted & u64::from(u32::MAX)).then_some(true)
        }
        Target::Name(name) => {
            let (data, _) = data(record).filter(|_| (manager, info) == RESTORE_POINT)?;
            let found = data.get(8..)?.split(|byte| *byte == 0).next()?;
            (found == name.as_bytes()).then_some(true)
        }
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use crate::catalogue::tests::entry;
    use crate::wal_records::tests::{SEGMENT, filler, record, wal};
    use agent_core::pg::{TimelineHistory, TimelineSwitch};
    use std::collections::BTreeMap;

    const BYTES: u64 = SEGMENT as u64;
    const MINUTE: i64 = 60_000;

    fn at(ms: i64) -> [u8; 8] {
        ((ms - CLOCK_BEGINS_MS) * 1000).to_le_bytes()
    }

    pub(crate) fn commit(xid: u32, ms: i64) -> Vec<u8> {
        let mut record = record(TRANSACTIONS, COMMIT | 0x80, &[&at(ms)[..], &[1; 40]].concat());
        record[4..8].copy_from_slice(&xid.to_le_bytes());
        record
    }

    pub(crate) fn restore_point(name: &str) -> Vec<u8> {
        let mut data = at(0).to_vec();
        data.extend(name.as_bytes());
        data.resize(72, 0);
        record(RESTORE_POINT.0, RESTORE_POINT.1, &data)
    }

    /// Timeline 1 has segments 1 to 6, and timeline 2 forks in the middle of segment 5. Each segment has commits whose
    /// time in minutes and XID derive from its number.
    struct Scene {
        inventory: Inventory,
        wal: BTreeMap<Segment, Vec<u8>>,
        backups: Vec<Catalogue>,
    }

    fn scene() -> Scene {
        let mut wal_of = BTreeMap::new();
        let mut inventory = Inventory {
            segment_bytes: BYTES,
            ..Inventory::default()
        };
        let fork = 5 * BYTES + BYTES / 2;
        for (timeline, numbers) in [(1, 1..=6), (2, 5..=8)] {
            for number in numbers {
                let own = u32::try_from(number).expect("small");
                let ms = i64::from(own) * MINUTE;
                let mut records = vec![commit(own, ms), restore_point(&format!("in {number}"))];
                if [3, 7].contains(&number) {
                    records.push(restore_point("nightly"));
                }
                // The second half of the segment is specific to its timeline.
                records.extend(filler(SEGMENT / 2));
                records.push(commit(own + 100 * timeline, ms + MINUTE / 2));
                let segment = Segment::numbered(TimelineId(timeline), number, BYTES);
                wal_of.insert(segment, wal(48 * 4, &records).0);
                let there = inventory.segments.entry(TimelineId(timeline)).or_default();
                there.insert(number);
                inventory
                    .written_ms
                    .insert((TimelineId(timeline), number), ms + MINUTE);
            }
        }
        let left = TimelineSwitch {
            timeline: TimelineId(1),
            end: Lsn(fork),
        };
        let second = TimelineHistory::new(TimelineId(2), vec![left]);
        inventory.histories.insert(TimelineId(2), second);
        let backup =
            |id, timeline, number: u64, ms| entry(id, timeline, number * BYTES, number * BYTES + 64, ms);
        Scene {
            inventory,
            wal: wal_of,
            backups: vec![
                backup("old", 1, 2, 2 * MINUTE),
                backup("new", 1, 4, 4 * MINUTE),
                backup("left", 1, 6, 6 * MINUTE),
                backup("last", 2, 7, 7 * MINUTE),
            ],
        }
    }

    impl Scene {
        async fn found(&self, target: &Target, timeline: Option<u32>) -> Option<(u32, Option<u64>)> {
            let wish = Wish {
                target,
                backup: None,
                timeline: timeline.map(TimelineId),
            };
            let read = |segment: Segment| {
                let content = self.wal.get(&segment).cloned();
                async move { Ok(content) }.boxed()
            };
            let found = locate(&read, &self.backups, &self.inventory, &wish, &|_| ()).await;
            let found = found.expect("nothing fails")?;
            Some((found.timeline.0, found.at.map(|at| at.0 / BYTES)))
        }
    }

    #[tokio::test]
    async fn a_transaction_or_a_restore_point_is_found_on_the_line_that_the_cluster_follows() {
        let scene = scene();
        let name = |name: &str| Target::Name(name.to_owned());
        for (target, timeline, found) in [
            (Target::Xid(3), None, (1, Some(3))),
            (Target::Xid(5 + (7 << 32)), None, (1, Some(5))),
            (Target::Xid(205), None, (2, Some(5))),
            (Target::Xid(105), None, (2, None)),
            (Target::Xid(105), Some(1), (1, Some(5))),
            (Target::Xid(106), Some(1), (1, Some(6))),
            (name("in 4"), None, (1, Some(4))),
            (name("in 8"), None, (2, Some(8))),
            (name("in"), None, (2, None)),
            // The backup in segment 7 precedes the restore point there, so the one in segment 3 is not reached.
            (name("nightly"), None, (2, Some(7))),
            (name("nightly"), Some(1), (1, Some(3))),
        ] {
            let there = scene.found(&target, timeline).await;
            assert_eq!(there, Some(found), "{target:?} {timeline:?}");
        }
    }

    #[tokio::test]
    async fn a_restore_point_whose_name_was_given_before_is_the_first_since_the_backup() {
        let mut scene = scene();
        scene.backups.retain(|entry| entry.id == "old");
        let there = scene.found(&Target::Name("nightly".to_owned()), None).await;
        assert_eq!(there, Some((1, Some(3))), "the server stops there");
    }

    #[tokio::test]
    async fn a_moment_after_the_last_commit_is_no_place_to_stop_at() {
        let scene = scene();
        let read = |segment: Segment| {
            let content = scene.wal.get(&segment).cloned();
            async move { Ok(content) }.boxed()
        };
        let newest = &scene.backups[3];
        let spans = scene
            .inventory
            .line_of(TimelineId(2), newest.start, TimelineId(2));
        let last = 8 * MINUTE + MINUTE / 2;
        for (ms, there) in [(last - 1, true), (last, false)] {
            let target = Target::time_ms(ms);
            let search = Search {
                read: &read,
                tell: &|_| (),
                inventory: &scene.inventory,
                spans: spans.clone().expect("a line"),
                target: &target,
            };
            let later = search.last_before(Lsn(u64::MAX)).await.expect("nothing fails");
            assert_eq!(later.is_some(), there, "{ms}");
        }
    }

    #[tokio::test]
    async fn a_moment_is_on_the_timeline_that_was_written_to_then() {
        let mut scene = scene();
        let half = MINUTE / 2;
        for (target, found) in [
            (Target::time_ms(4 * MINUTE), (1, Some(5))),
            (Target::time_ms(5 * MINUTE - 1), (1, Some(5))),
            // The next commit is on timeline 2.
            (Target::time_ms(5 * MINUTE), (2, None)),
            (Target::time_ms(7 * MINUTE), (2, None)),
            (Target::Lsn(Lsn(4 * BYTES)), (1, Some(5))),
            (Target::Lsn(Lsn(5 * BYTES + BYTES / 2)), (2, None)),
            (Target::Lsn(Lsn(5 * BYTES + BYTES / 2 - 1)), (2, None)),
        ] {
            assert_eq!(scene.found(&target, None).await, Some(found), "{target:?}");
            assert_eq!(scene.found(&target, Some(2)).await, None, "the operator's choice");
        }
        // Nothing of timeline 2 is archived yet.
        scene.inventory.segments.remove(&TimelineId(2));
        scene.backups.truncate(2);
        let before = scene.found(&Target::time_ms(4 * MINUTE), None).await;
        assert_eq!(
            before,
            Some((1, Some(4))),
            "a commit follows {half} ms later"
        );
        let unknown = scene.found(&Target::time_ms(4 * MINUTE + half), None).await;
        assert_eq!(unknown, Some((2, None)));
    }
}
