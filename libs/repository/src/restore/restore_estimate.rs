//! Estimates how long a restore will take and which data it will exclude, for the restore preview.
//!
//! The duration is scaled from the measurements of the last restore drill. The extent follows from the WAL segments
//! between the backup's start and the recovery target. A plan's `reach_at` is the timeline and number of the last
//! archived segment that recovery can reach, and `reach_ms` is when that segment was archived.

use crate::backup::backup_metadata::BackupMetadata;
use crate::error::Error;
use crate::format::layout::IncarnationKey;
use crate::repository::Repository;
use crate::restore::restore_plan::{RecoveryTarget, RestorePlan};
use crate::timestamp;
use crate::wal::inventory::Inventory;
use serde::{Deserialize, Serialize};
use units::Size;

/// The measurements in the result of a restore drill (a test restore). A drill runs with little memory at the lowest
/// priority, so a real restore is rarely slower.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub struct DrillSpeed {
    id: String,
    node: String,
    succeeded: bool,
    began_unix_ms: i64,
    /// The time taken to restore `bytes`.
    restore_ms: u64,
    bytes: u64,
    /// The time taken to replay `wal_segments`.
    recovery_ms: u64,
    wal_segments: u64,
}

/// Returns the measurements of the newest successful drill, if any.
///
/// # Errors
/// Fails if the listing fails or a drill result is damaged.
pub async fn latest_drill_speed(
    repository: &Repository,
    incarnation: &IncarnationKey,
) -> Result<Option<DrillSpeed>, Error> {
    let drills: Vec<(String, DrillSpeed)> = repository.read_all(&incarnation.drills()).await?;
    let measured = drills
        .into_iter()
        .map(|(_, speed)| speed)
        .filter(|speed| speed.succeeded && speed.bytes > 0);
    Ok(measured.max_by_key(|speed| speed.began_unix_ms))
}

/// The expected duration and extent of a restore.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct RestoreEstimate {
    pub bytes: u64,
    /// The maximum number of segments to replay.
    pub segments: u64,
    /// `None` if no drill has succeeded.
    pub times: Option<EstimatedTimes>,
    /// Commits after this time, in Unix milliseconds, are excluded. `None` if only recovery can determine it.
    pub until_ms: Option<i64>,
    /// The maximum number of archived segments after the target.
    pub segments_left_out: u64,
    /// When the last of those segments was archived, in Unix milliseconds.
    pub archived_until_ms: Option<i64>,
    #[serde(skip)]
    target: RecoveryTarget,
}

/// The estimated durations of a restore's phases.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct EstimatedTimes {
    pub restore_ms: u64,
    pub recovery_ms: u64,
    /// The ID of the drill that the estimate is based on. `node` is where it ran.
    pub drill: String,
    pub node: String,
}

impl RestoreEstimate {
    /// Estimates a plan that restores `bytes` from `backup`.
    #[must_use]
    pub fn new(
        plan: &RestorePlan,
        backup: &BackupMetadata,
        bytes: u64,
        inventory: &Inventory,
        speed: Option<&DrillSpeed>,
    ) -> RestoreEstimate {
        let first_segment = inventory.segment_number(backup.start);
        let (_, last_reachable) = plan.reach_at;
        let end = RecoveryEnd::estimate(plan, backup, inventory);
        let last = end
            .segment
            .clamp(first_segment, last_reachable.max(first_segment));
        let segments = last - first_segment + 1;
        // The last segment that is certain to be replayed. The segments after it may be left out.
        let last_certain_segment = match (&plan.target, plan.target_at) {
            // The target may be anywhere after the backup's end.
            (RecoveryTarget::Xid(_) | RecoveryTarget::Name(_), None) => inventory.segment_number(backup.stop),
            // Every other target has a known segment.
            _ => last,
        };
        RestoreEstimate {
            bytes,
            segments,
            times: speed.map(|speed| EstimatedTimes {
                restore_ms: scale_ms(speed.restore_ms, bytes, speed.bytes),
                recovery_ms: scale_ms(speed.recovery_ms, segments, speed.wal_segments),
                drill: speed.id.clone(),
                node: speed.node.clone(),
            }),
            until_ms: end.until_ms,
            segments_left_out: last_reachable.saturating_sub(last_certain_segment),
            archived_until_ms: plan.reach_ms,
            target: plan.target.clone(),
        }
    }

    /// Formats the estimate as lines of the preview.
    #[must_use]
    pub fn lines(&self) -> Vec<String> {
        vec![self.duration_line(), self.exclusions_line()]
    }

    fn duration_line(&self) -> String {
        let Some(times) = &self.times else {
            return "duration  unknown: no drill has succeeded yet (run \"pgctl backup drill\")".to_owned();
        };
        format!(
            "duration  about {}: {} to restore {}, {} to replay {} segments, based on drill {} on {}",
            format_duration(times.restore_ms + times.recovery_ms),
            format_duration(times.restore_ms),
            Size(self.bytes),
            format_duration(times.recovery_ms),
            self.segments,
            times.drill,
            times.node
        )
    }

    fn exclusions_line(&self) -> String {
        if self.target == RecoveryTarget::Latest {
            return "excludes  WAL that was not archived".to_owned();
        }
        let until = match (&self.target, self.until_ms) {
            (RecoveryTarget::Time(us), _) => timestamp::show_briefly(*us),
            (_, Some(ms)) => timestamp::format_millis(ms),
            (_, None) => "the target".to_owned(),
        };
        let mut line = format!("excludes  transactions committed after {until}");
        // Add the time from the target to the end of the archive, if both are known and the target comes first.
        let interval = self.archived_until_ms.zip(self.until_ms);
        if let Some(ms) = interval.and_then(|(last, first)| u64::try_from(last - first).ok()) {
            line.push_str(&format!(": {}", format_duration(ms)));
        }
        line.push_str(&format!(
            ", up to {} archived segments, and all unarchived WAL",
            self.segments_left_out
        ));
        line
    }
}

/// Where a recovery is expected to end.
struct RecoveryEnd {
    /// The number of the last segment that it replays.
    segment: u64,
    /// The time up to which commits are included, in Unix milliseconds, if known.
    until_ms: Option<i64>,
}

impl RecoveryEnd {
    fn estimate(plan: &RestorePlan, backup: &BackupMetadata, inventory: &Inventory) -> RecoveryEnd {
        let (_, last_reachable) = plan.reach_at;
        match &plan.target {
            RecoveryTarget::Latest => RecoveryEnd {
                segment: last_reachable,
                until_ms: plan.reach_ms,
            },
            RecoveryTarget::Immediate => RecoveryEnd {
                segment: inventory.segment_number(backup.stop),
                until_ms: Some(backup.ended_ms),
            },
            RecoveryTarget::Lsn(lsn) => {
                let segment = inventory.segment_number(*lsn);
                // Everything archived before the target's segment is certain to be included.
                let previous = segment.checked_sub(1);
                let until_ms = previous.and_then(|previous| archived_at_ms(plan, inventory, previous));
                RecoveryEnd { segment, until_ms }
            }
            RecoveryTarget::Time(us) => {
                // Recovery ends in the first segment that was archived at or after the target time.
                let target_ms = us.div_euclid(1_000);
                let covers_target =
                    |number: &u64| archived_at_ms(plan, inventory, *number).is_some_and(|ms| ms >= target_ms);
                let mut reachable = inventory.segment_number(backup.start)..=last_reachable;
                RecoveryEnd {
                    segment: reachable.find(covers_target).unwrap_or(last_reachable),
                    until_ms: Some(target_ms),
                }
            }
            // `target_at` is the LSN of the transaction or restore point, if a search of the archive found it.
            RecoveryTarget::Xid(_) | RecoveryTarget::Name(_) => RecoveryEnd {
                segment: plan
                    .target_at
                    .map_or(last_reachable, |at| inventory.segment_number(at)),
                until_ms: None,
            },
        }
    }
}

/// Returns when segment `number` in the plan's timeline history was archived.
fn archived_at_ms(plan: &RestorePlan, inventory: &Inventory, number: u64) -> Option<i64> {
    // A segment with a timeline switch exists on both timelines, and recovery replays the later one.
    let spans = plan.spans.iter().rev();
    let mut timelines = spans
        .filter(|span| span.contains(span.timeline, number))
        .map(|span| span.timeline);
    inventory.written_ms.get(&(timelines.next()?, number)).copied()
}

/// Scales `total_ms` by `part / total`.
fn scale_ms(total_ms: u64, part: u64, total: u64) -> u64 {
    let scaled = u128::from(total_ms) * u128::from(part) / u128::from(total.max(1));
    u64::try_from(scaled).unwrap_or(u64::MAX)
}

/// Formats a duration such as `3 h 20 min`, `12 min` or `40 s`.
fn format_duration(ms: u64) -> String {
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
    use crate::backup::backup_metadata::tests::entry;
    use crate::wal::inventory::SegmentRange;
    use pg_formats::{Lsn, TimelineId};

    const SEGMENT_BYTES: u64 = 16 << 20;

    /// Returns a plan over segments 1 to 10, archived one per minute. The backup is in segment 2 and ended in minute 2.
    fn fixture(target: RecoveryTarget) -> (RestorePlan, BackupMetadata, Inventory) {
        let timeline = TimelineId(1);
        let inventory = Inventory {
            segment_bytes: SEGMENT_BYTES,
            segments: [(timeline, (1..=10).collect())].into(),
            written_ms: (1..=10)
                .map(|number| ((timeline, number), minutes(number)))
                .collect(),
            ..Inventory::default()
        };
        let plan = RestorePlan {
            backup: "b".to_owned(),
            start: pg_formats::Lsn(0),
            target,
            target_at: None,
            exclusive: false,
            stop: None,
            timeline_note: None,
            timeline,
            spans: vec![SegmentRange {
                timeline,
                first: 2,
                last: u64::MAX,
            }],
            reach: "00000001000000000000000A".to_owned(),
            reach_at: (timeline, 10),
            reach_ms: Some(minutes(10)),
            last_commit_us: None,
            later_use: None,
            segments: 9,
            holes: Vec::new(),
        };
        let entry = BackupMetadata {
            start: Lsn(2 * SEGMENT_BYTES + 40),
            stop: Lsn(2 * SEGMENT_BYTES + 80),
            ended_ms: minutes(2),
            ..entry("b", 1, 2, 3, 0)
        };
        (plan, entry, inventory)
    }

    fn minutes(number: u64) -> i64 {
        60_000 * i64::try_from(number).expect("the number should fit into an i64")
    }

    fn drill_speed(restore_ms: u64, bytes: u64, recovery_ms: u64, wal_segments: u64) -> DrillSpeed {
        DrillSpeed {
            id: "d1".to_owned(),
            node: "n2".to_owned(),
            succeeded: true,
            restore_ms,
            bytes,
            recovery_ms,
            wal_segments,
            ..DrillSpeed::default()
        }
    }

    #[test]
    fn counts_segments_before_and_after_target() {
        // Each case has the target, the segments to replay, the segments left out, and the cutoff time for commits.
        let cases = [
            (RecoveryTarget::Latest, 9, 0, Some(minutes(10))),
            (RecoveryTarget::Immediate, 1, 8, Some(minutes(2))),
            (
                RecoveryTarget::Lsn(Lsn(5 * SEGMENT_BYTES + 1)),
                4,
                5,
                Some(minutes(4)),
            ),
            (
                RecoveryTarget::time_ms(minutes(7) - 1),
                6,
                3,
                Some(minutes(7) - 1),
            ),
            (RecoveryTarget::time_ms(minutes(90)), 9, 0, Some(minutes(90))),
            (RecoveryTarget::Xid(7), 9, 8, None),
            (RecoveryTarget::Name("x".to_owned()), 9, 8, None),
        ];
        for (target, segments, left_out, until_ms) in cases {
            let (plan, entry, inventory) = fixture(target);
            let estimate = RestoreEstimate::new(&plan, &entry, 1, &inventory, None);
            assert_eq!(
                (estimate.segments, estimate.segments_left_out, estimate.until_ms),
                (segments, left_out, until_ms),
                "{:?}",
                plan.target
            );
            assert!(estimate.lines()[0].contains("no drill"), "{:?}", estimate.lines());
        }
    }

    #[test]
    fn scales_durations_from_drill() {
        let (plan, entry, inventory) = fixture(RecoveryTarget::Immediate);
        // The drill restored 100 MiB in 10 s, and replayed 50 segments in 5 s.
        let speed = drill_speed(10_000, 100 << 20, 5_000, 50);
        let estimate = RestoreEstimate::new(&plan, &entry, 600 << 20, &inventory, Some(&speed));
        let times = estimate
            .times
            .as_ref()
            .expect("the estimate should have durations");
        assert_eq!((times.restore_ms, times.recovery_ms), (60_000, 100));
        let lines = estimate.lines();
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
        let speed = drill_speed(10, 1, 0, 0);
        let estimate = RestoreEstimate::new(&plan, &entry, u64::MAX, &inventory, Some(&speed));
        assert_eq!(
            estimate
                .times
                .expect("the estimate should have durations")
                .restore_ms,
            u64::MAX
        );
    }
}
