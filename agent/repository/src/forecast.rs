//! Estimates how long a restore will take and which data it will exclude, for the restore preview.

use crate::catalogue::Catalogue;
use crate::error::Error;
use crate::inventory::Inventory;
use crate::layout::Line;
use crate::plan::{Plan, Target};
use crate::repository::Repository;
use crate::timestamp;
use agent_core::units::Size;
use serde::{Deserialize, Serialize};

/// The measurements in a drill result. A drill runs with little memory at the lowest priority, so a real restore is
/// rarely slower.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
pub struct Pace {
    #[serde(default)]
    id: String,
    #[serde(default)]
    node: String,
    #[serde(default)]
    succeeded: bool,
    #[serde(default)]
    began_unix_ms: i64,
    /// The time taken to restore `bytes`.
    #[serde(default)]
    restore_ms: u64,
    #[serde(default)]
    bytes: u64,
    /// The time taken to replay `wal_segments`.
    #[serde(default)]
    recovery_ms: u64,
    #[serde(default)]
    wal_segments: u64,
}

/// Returns the measurements of the newest successful drill, if any.
///
/// # Errors
/// Fails if the listing fails or a drill result is damaged.
pub async fn pace(repository: &Repository, line: &Line) -> Result<Option<Pace>, Error> {
    let drills: Vec<(String, Pace)> = repository.read_all(&line.drills()).await?;
    let measured = drills
        .into_iter()
        .map(|(_, pace)| pace)
        .filter(|pace| pace.succeeded && pace.bytes > 0);
    Ok(measured.max_by_key(|pace| pace.began_unix_ms))
}

/// The expected duration and extent of a restore.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Forecast {
    pub bytes: u64,
    /// The maximum number of segments to replay.
    pub segments: u64,
    /// `None` if no drill has succeeded.
    pub times: Option<Times>,
    /// Commits after this time, in Unix milliseconds, are excluded. `None` if only recovery can determine it.
    pub until_ms: Option<i64>,
    /// The maximum number of archived segments after the target.
    pub segments_left_out: u64,
    /// When the last of those segments was archived, in Unix milliseconds.
    pub archived_until_ms: Option<i64>,
    #[serde(skip)]
    target: Target,
}

/// The estimated durations of a restore's phases.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Times {
    pub restore_ms: u64,
    pub recovery_ms: u64,
    /// The ID of the drill that the estimate is based on. `node` is where it ran.
    pub drill: String,
    pub node: String,
}

impl Forecast {
    /// Estimates a plan that restores `bytes` from the backup `entry`.
    #[must_use]
    pub fn of(
        plan: &Plan,
        entry: &Catalogue,
        bytes: u64,
        inventory: &Inventory,
        pace: Option<&Pace>,
    ) -> Forecast {
        let (begins, reach) = (inventory.number_of(entry.start), plan.reach_at.1);
        let (last, until_ms) = match &plan.target {
            Target::Latest => (reach, plan.reach_ms),
            Target::Immediate => (inventory.number_of(entry.stop), Some(entry.ended_ms)),
            Target::Lsn(lsn) => {
                let last = inventory.number_of(*lsn);
                // Everything archived before the target's segment is certain to be included.
                let before = last
                    .checked_sub(1)
                    .and_then(|before| written(plan, inventory, before));
                (last, before)
            }
            Target::Time(us) => {
                let at = &us.div_euclid(1_000);
                let holds = |number: &u64| written(plan, inventory, *number).is_some_and(|ms| ms >= *at);
                ((begins..=reach).find(holds).unwrap_or(reach), Some(*at))
            }
            Target::Xid(_) | Target::Name(_) => {
                (plan.target_at.map_or(reach, |at| inventory.number_of(at)), None)
            }
        };
        let last = last.clamp(begins, reach.max(begins));
        let segments = last - begins + 1;
        let after = match (&plan.target, plan.target_at) {
            // The target may be anywhere after the backup's end.
            (Target::Xid(_) | Target::Name(_), None) => inventory.number_of(entry.stop),
            _ => last,
        };
        Forecast {
            bytes,
            segments,
            times: pace.map(|pace| Times {
                restore_ms: share(pace.restore_ms, bytes, pace.bytes),
                recovery_ms: share(pace.recovery_ms, segments, pace.wal_segments),
                drill: pace.id.clone(),
                node: pace.node.clone(),
            }),
            until_ms,
            segments_left_out: reach.saturating_sub(after),
            archived_until_ms: plan.reach_ms,
            target: plan.target.clone(),
        }
    }

    /// Formats the estimate as lines of the preview.
    #[must_use]
    pub fn lines(&self) -> Vec<String> {
        vec![self.takes(), self.without()]
    }

    fn takes(&self) -> String {
        let Some(times) = &self.times else {
            return "duration  unknown: no drill has succeeded yet (run \"pgctl backup drill\")".to_owned();
        };
        format!(
            "duration  about {}: {} to restore {}, {} to replay {} segments, based on drill {} on {}",
            duration(times.restore_ms + times.recovery_ms),
            duration(times.restore_ms),
            Size(self.bytes),
            duration(times.recovery_ms),
            self.segments,
            times.drill,
            times.node
        )
    }

    fn without(&self) -> String {
        if self.target == Target::Latest {
            return "excludes  WAL that was not archived".to_owned();
        }
        let until = match (&self.target, self.until_ms) {
            (Target::Time(us), _) => timestamp::show_briefly(*us),
            (_, Some(ms)) => timestamp::show(ms),
            (_, None) => "the target".to_owned(),
        };
        let mut line = format!("excludes  transactions committed after {until}");
        let so_long = self.archived_until_ms.zip(self.until_ms);
        if let Some(ms) = so_long.and_then(|(last, first)| u64::try_from(last - first).ok()) {
            line.push_str(&format!(": {}", duration(ms)));
        }
        line.push_str(&format!(
            ", up to {} archived segments, and all unarchived WAL",
            self.segments_left_out
        ));
        line
    }
}

/// Returns when segment `number` in the plan's timeline history was archived.
fn written(plan: &Plan, inventory: &Inventory, number: u64) -> Option<i64> {
    // A segment with a timeline switch exists on both timelines, and recovery replays the later one.
    let spans = plan.spans.iter().rev();
    let mut timelines = spans
        .filter(|span| span.contains(span.timeline, number))
        .map(|span| span.timeline);
    inventory.written_ms.get(&(timelines.next()?, number)).copied()
}

/// Scales `of_all_ms` by `part / all`.
fn share(of_all_ms: u64, part: u64, all: u64) -> u64 {
    let share = u128::from(of_all_ms) * u128::from(part) / u128::from(all.max(1));
    u64::try_from(share).unwrap_or(u64::MAX)
}

/// Formats a duration such as `3 h 20 min`, `12 min` or `40 s`.
fn duration(ms: u64) -> String {
    let seconds = ms.div_ceil(1000);
    match (seconds / 3600, seconds / 60 % 60) {
        (0, 0) => format!("{seconds} s"),
        (0, minutes) => format!("{minutes} min"),
        (hours, minutes) if hours < 48 => format!("{hours} h {minutes} min"),
        (hours, _) => format!("{} days", hours / 24),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::catalogue::tests::entry;
    use crate::inventory::Span;
    use agent_core::pg::{Lsn, TimelineId};
    use std::collections::BTreeSet;

    const SEGMENT: u64 = 16 << 20;

    /// Returns a plan over segments 1 to 10, archived one per minute. The backup is in segment 2 and ended in minute 2.
    fn scene(target: Target) -> (Plan, Catalogue, Inventory) {
        let timeline = TimelineId(1);
        let inventory = Inventory {
            segment_bytes: SEGMENT,
            segments: [(timeline, (1..=10).collect::<BTreeSet<u64>>())].into(),
            written_ms: (1..=10)
                .map(|number| ((timeline, number), minutes(number)))
                .collect(),
            ..Inventory::default()
        };
        let plan = Plan {
            backup: "b".to_owned(),
            start: agent_core::pg::Lsn(0),
            target,
            target_at: None,
            timeline_note: None,
            timeline,
            spans: vec![Span {
                timeline,
                first: 2,
                last: u64::MAX,
            }],
            reach: "00000001000000000000000A".to_owned(),
            reach_at: (timeline, 10),
            reach_ms: Some(minutes(10)),
            segments: 9,
            holes: Vec::new(),
        };
        let entry = Catalogue {
            start: Lsn(2 * SEGMENT + 40),
            stop: Lsn(2 * SEGMENT + 80),
            ended_ms: minutes(2),
            ..entry("b", 1, 2, 3, 0)
        };
        (plan, entry, inventory)
    }

    fn minutes(number: u64) -> i64 {
        60_000 * i64::try_from(number).expect("small")
    }

    fn pace_of(restore_ms: u64, bytes: u64, recovery_ms: u64, wal_segments: u64) -> Pace {
        Pace {
            id: "d1".to_owned(),
            node: "n2".to_owned(),
            succeeded: true,
            restore_ms,
            bytes,
            recovery_ms,
            wal_segments,
            ..Pace::default()
        }
    }

    #[test]
    fn what_comes_after_the_target_is_left_out() {
        let cases = [
            (Target::Latest, 9, 0, Some(minutes(10))),
            (Target::Immediate, 1, 8, Some(minutes(2))),
            (Target::Lsn(Lsn(5 * SEGMENT + 1)), 4, 5, Some(minutes(4))),
            (Target::time_ms(minutes(7) - 1), 6, 3, Some(minutes(7) - 1)),
            (Target::time_ms(minutes(90)), 9, 0, Some(minutes(90))),
            (Target::Xid(7), 9, 8, None),
            (Target::Name("x".to_owned()), 9, 8, None),
        ];
        for (target, segments, left_out, until_ms) in cases {
            let (plan, entry, inventory) = scene(target);
            let forecast = Forecast::of(&plan, &entry, 1, &inventory, None);
            assert_eq!(
                (forecast.segments, forecast.segments_left_out, forecast.until_ms),
                (segments, left_out, until_ms),
                "{:?}",
                plan.target
            );
            assert!(forecast.lines()[0].contains("no drill"), "{:?}", forecast.lines());
        }
    }

    #[test]
    fn it_takes_as_long_as_the_drill_took_for_as_much() {
        let (plan, entry, inventory) = scene(Target::Immediate);
        let pace = pace_of(10_000, 100 << 20, 5_000, 50);
        let forecast = Forecast::of(&plan, &entry, 600 << 20, &inventory, Some(&pace));
        let times = forecast.times.as_ref().expect("measured");
        assert_eq!((times.restore_ms, times.recovery_ms), (60_000, 100));
        let lines = forecast.lines();
        assert_eq!(
            lines[0],
            format!(
                "duration  about 1 min: 1 min to restore {}, 1 s to replay 1 segments, based on drill d1 on n2",
                Size(600 << 20)
            )
        );
        assert_eq!(
            lines[1],
            "excludes  transactions committed after 1970-01-01 00:02:00.000+00: 8 min, up to 8 archived \
             segments, and all unarchived WAL"
        );
        // A drill that replayed no WAL must not cause a division by zero.
        let pace = pace_of(10, 1, 0, 0);
        let forecast = Forecast::of(&plan, &entry, u64::MAX, &inventory, Some(&pace));
        assert_eq!(forecast.times.expect("measured").restore_ms, u64::MAX);
    }
}
