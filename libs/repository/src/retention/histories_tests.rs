//! Property tests with random cluster histories and policies. Everything that a policy guarantees must remain
//! restorable, and so must every reported restore window.
//!
//! WAL segments have 1 MiB, so `number * MIB` is the LSN at which segment `number` starts. Within a segment, a backup
//! starts at byte 40 and stops at byte 400, and a timeline forks at byte 500. An `entry` is a backup's metadata.

use super::*;
use crate::backup::backup_metadata::tests::entry;
use crate::backup::backup_metadata::{BackupMetadata, complete_backups};
use crate::restore::restore_plan::{RecoveryTarget, plan};
use crate::retention::pins::{DrillProof, Pin};
use crate::wal::inventory::tests::MIB;
use crate::wal::inventory::{Inventory, SegmentRange};
use pg_formats::{Lsn, TimelineHistory, TimelineId, TimelineSwitch};
use std::collections::{BTreeMap, BTreeSet};
use test_support::Rng;

const HOUR: i64 = 3_600_000;

/// A model of a cluster that writes WAL, takes backups, fails over and is restored at random.
struct SimulatedCluster {
    rng: Rng,
    now_ms: i64,
    timeline: TimelineId,
    /// The number of the segment being written.
    number: u64,
    newest_timeline: u32,
    inventory: Inventory,
    /// When each segment was completed. It is archived later, or never.
    completed_ms: BTreeMap<(TimelineId, u64), i64>,
    backups: Vec<BackupMetadata>,
    pins: Vec<Pin>,
    /// The successful restore drills (test restores). A backup with one is called proven.
    proofs: Vec<DrillProof>,
}

impl SimulatedCluster {
    fn new(seed: u64) -> SimulatedCluster {
        SimulatedCluster {
            rng: Rng::new(seed),
            now_ms: 1_000 * HOUR,
            timeline: TimelineId(1),
            number: 1,
            newest_timeline: 1,
            inventory: Inventory {
                segment_bytes: MIB,
                ..Inventory::default()
            },
            completed_ms: BTreeMap::new(),
            backups: Vec::new(),
            pins: Vec::new(),
            proofs: Vec::new(),
        }
    }

    /// Runs 40 to 159 random events, each up to 9 hours after the previous one.
    fn run_random_history(&mut self) {
        for _ in 0..40 + self.rng.below(120) {
            self.now_ms += i64::try_from(self.rng.below(10)).expect("the number should fit") * HOUR;
            match self.rng.below(20) {
                0..=3 => self.back_up(),
                4 => self.fail_over(),
                5 if self.rng.one_in(3) => self.recover_to_a_point(),
                6 if self.rng.one_in(2) => self.pin_or_prove(),
                // Most events only write WAL.
                _ => self.fill_a_segment(),
            }
        }
        // Backup listings are sorted by end time.
        self.backups
            .sort_by(|a, b| (a.ended_ms, &a.id).cmp(&(b.ended_ms, &b.id)));
    }

    /// Completes the current segment. It is occasionally archived late, or never.
    fn fill_a_segment(&mut self) {
        let at = (self.timeline, self.number);
        self.completed_ms.insert(at, self.now_ms);
        if !self.rng.one_in(40) {
            let delay_hours = if self.rng.one_in(20) {
                self.rng.below(30)
            } else {
                0
            };
            let stored = self.now_ms + i64::try_from(delay_hours).expect("the number should fit") * HOUR;
            self.inventory.segments.entry(at.0).or_default().insert(at.1);
            self.inventory.written_ms.insert(at, stored);
        }
        self.number += 1;
        self.now_ms += HOUR / 2;
    }

    /// Takes a backup that spans up to three segments. It is usually incremental if an earlier one can be its parent.
    fn back_up(&mut self) {
        let begun_ms = self.now_ms;
        let start = self.number * MIB + 40;
        for _ in 0..self.rng.below(3) {
            self.fill_a_segment();
        }
        self.now_ms += HOUR / 4;
        let stop = self.number * MIB + 400;
        let id = format!("b{:03}", self.backups.len());
        let mut backup = entry(&id, self.timeline.0, start, stop, self.now_ms);
        backup.begun_ms = begun_ms;
        let inventory = &self.inventory;
        let possible_parents: Vec<&BackupMetadata> = self
            .backups
            .iter()
            .filter(|entry| entry.can_reach(inventory, self.timeline) && entry.stop < backup.start)
            .collect();
        if !possible_parents.is_empty() && !self.rng.one_in(3) {
            let newest = possible_parents[possible_parents.len() - 1].id.clone();
            backup.parent = Some(newest);
        }
        self.backups.push(backup);
    }

    fn fail_over(&mut self) {
        self.begin_timeline(self.timeline, self.number);
    }

    /// Simulates a point-in-time recovery to a random completed segment, which begins a new timeline.
    fn recover_to_a_point(&mut self) {
        let completed: Vec<(TimelineId, u64)> = self.completed_ms.keys().copied().collect();
        if !completed.is_empty() {
            let (timeline, number) = completed[self.rng.below(completed.len() as u64) as usize];
            // The recovery may have targeted a descendant timeline that forks only after the recovery's end. The new
            // timeline's parent is then that descendant. Choose among those and the segment's own timeline.
            let later = self.inventory.histories.values();
            let later = later.filter(|later| {
                later
                    .end_of(timeline)
                    .is_some_and(|end| number * MIB + 500 < end.0)
            });
            // The candidates are those descendants and the segment's own timeline.
            let recovery_timeline: Vec<TimelineId> =
                later.map(|later| later.timeline).chain([timeline]).collect();
            let recovery_timeline =
                recovery_timeline[self.rng.below(recovery_timeline.len() as u64) as usize];
            self.begin_timeline(recovery_timeline, number);
        }
    }

    /// Forks a new timeline from `parent`, 500 bytes into segment `number`.
    fn begin_timeline(&mut self, parent: TimelineId, number: u64) {
        self.newest_timeline += 1;
        let timeline = TimelineId(self.newest_timeline);
        let mut switches = self
            .inventory
            .histories
            .get(&parent)
            .map(|history| history.switches.clone())
            .unwrap_or_default();
        switches.push(TimelineSwitch {
            timeline: parent,
            end: Lsn(number * MIB + 500),
        });
        let history = TimelineHistory::new(timeline, switches);
        self.inventory.histories.insert(timeline, history);
        (self.timeline, self.number) = (timeline, number);
    }

    /// Pins a random backup, or records a successful restore drill for it.
    fn pin_or_prove(&mut self) {
        if self.backups.is_empty() {
            return;
        }
        let backup = self.backups[self.rng.below(self.backups.len() as u64) as usize]
            .id
            .clone();
        if self.rng.one_in(2) {
            let at_ms = self.now_ms;
            self.proofs.push(DrillProof {
                backup,
                at_ms,
                node: String::new(),
            });
        } else {
            self.pins.push(Pin {
                backup,
                until_ms: self.rng.one_in(2).then_some(self.now_ms + 50 * HOUR),
                hold: self.rng.one_in(4),
                reason: String::new(),
                at_ms: self.now_ms,
            });
        }
    }

    /// Returns a random policy. Each of its rules is off at least half of the time.
    fn policy(&mut self) -> RetentionPolicy {
        let mut count_or_zero = |most: u64| {
            let count = u32::try_from(self.rng.below(most)).expect("the number should fit");
            if self.rng.one_in(2) { count } else { 0 }
        };
        let (daily, weekly, monthly, yearly) = (
            count_or_zero(5),
            count_or_zero(4),
            count_or_zero(3),
            count_or_zero(2),
        );
        RetentionPolicy {
            last: self
                .rng
                .one_in(2)
                .then(|| 1 + u32::try_from(self.rng.below(4)).expect("the number should fit")),
            within: self.rng.one_in(2).then(|| RetentionPeriod {
                ms: i64::try_from(self.rng.below(400)).expect("the number should fit") * HOUR,
            }),
            daily,
            weekly,
            monthly,
            yearly,
            ..RetentionPolicy::default()
        }
    }

    fn decide(&self, policy: &RetentionPolicy) -> RetentionDecision {
        decide(
            policy,
            &RetentionInput {
                successors: &[],
                backups: &self.backups,
                inventory: &self.inventory,
                pins: &self.pins,
                proofs: &self.proofs,
                running_backups: &[],
                now_ms: self.now_ms,
            },
        )
    }

    /// Returns the backups and WAL that remain after the decision is executed.
    fn after_expiry(&self, decision: &RetentionDecision) -> (Vec<BackupMetadata>, Inventory) {
        let expired_ids: BTreeSet<&str> = decision.expired.iter().map(|it| it.backup.as_str()).collect();
        let kept = self
            .backups
            .iter()
            .filter(|entry| !expired_ids.contains(entry.id.as_str()));
        let mut inventory = self.inventory.clone();
        for range in &decision.wal {
            for number in range.span.first..=range.span.last {
                inventory.remove_segment(range.span.timeline, number);
            }
            inventory.expired.push(range.span);
        }
        (kept.cloned().collect(), inventory)
    }
}

/// Returns the segments that can be replayed from `entry` along `timeline`. This is a naive reference implementation.
fn replayable_segments(
    entry: &BackupMetadata,
    inventory: &Inventory,
    timeline: TimelineId,
) -> BTreeSet<(TimelineId, u64)> {
    let mut found = BTreeSet::new();
    if !entry.can_reach(inventory, timeline) {
        return found;
    }
    let history = inventory.histories.get(&timeline);
    // A segment that contains a fork is read from the new timeline.
    let timeline_of = |number: u64| {
        let switches = history
            .map(|history| history.switches.as_slice())
            .unwrap_or_default();
        let on = switches.iter().find(|switch| number < switch.end.0 / MIB);
        on.map_or(timeline, |switch| switch.timeline)
    };
    let mut number = entry.start.0 / MIB;
    while inventory.has(timeline_of(number), number) {
        found.insert((timeline_of(number), number));
        number += 1;
    }
    found
}

/// Each complete backup, with the segments that can be replayed from it.
type RecoveryPaths<'a> = Vec<(&'a BackupMetadata, BTreeSet<(TimelineId, u64)>)>;

fn recovery_paths<'a>(
    backups: &'a [BackupMetadata],
    inventory: &Inventory,
    timeline: TimelineId,
) -> RecoveryPaths<'a> {
    complete_backups(backups, inventory)
        .into_iter()
        .map(|entry| (entry, replayable_segments(entry, inventory, timeline)))
        .collect()
}

/// Returns the backups from which recovery can reach the end of segment `at`.
fn backups_reaching<'a>(paths: &RecoveryPaths<'a>, at: (TimelineId, u64)) -> Vec<&'a BackupMetadata> {
    paths
        .iter()
        .filter(|(entry, _)| entry.stop.0 <= (at.1 + 1) * MIB)
        .filter(|(_, segments)| segments.contains(&at))
        .map(|(entry, _)| *entry)
        .collect()
}

/// Applies a random policy to a random history, and checks the guarantees on what remains.
fn check_seed(seed: u64) {
    let mut cluster = SimulatedCluster::new(seed);
    cluster.run_random_history();
    let policy = cluster.policy();
    let decision = cluster.decide(&policy);
    let (kept, remaining_wal) = cluster.after_expiry(&decision);
    let message = |problem: String| format!("seed {seed}: {problem}; {policy:?}");

    // A kept backup that was restorable is still restorable.
    let complete_before = complete_backups(&cluster.backups, &cluster.inventory);
    let complete_ids_after: BTreeSet<&str> = complete_backups(&kept, &remaining_wal)
        .iter()
        .map(|it| it.id.as_str())
        .collect();
    for entry in &complete_before {
        let is_kept = kept.iter().any(|it| it.id == entry.id);
        assert!(
            !is_kept || complete_ids_after.contains(entry.id.as_str()),
            "{}",
            message(format!("{} is kept and broken", entry.id))
        );
    }
    assert_eq!(
        complete_before.is_empty(),
        complete_ids_after.is_empty(),
        "{}",
        message("no complete backup is left".to_owned())
    );
    // Every backup with an active pin is kept, and so is a proven backup if there was one.
    for pin in &cluster.pins {
        let is_active = pin.hold || pin.until_ms.is_none_or(|until| until > cluster.now_ms);
        let kept = kept.iter().any(|entry| entry.id == pin.backup);
        assert!(!is_active || kept, "{}", message(format!("{pin:?}")));
    }
    let proven = |id: &str| cluster.proofs.iter().any(|proof| proof.backup == id);
    assert_eq!(
        complete_before.iter().any(|entry| proven(&entry.id)),
        complete_ids_after.iter().any(|id| proven(id)),
        "{}",
        message("no proven backup is left".to_owned())
    );

    // Every point that was restorable still is, if it lies in the policy's `within` period, or after the oldest of the
    // newest `last` full backups in the current timeline history.
    let period_start_ms = policy.within.map(|within| cluster.now_ms - within.ms);

    let current = cluster.inventory.current_timeline();
    let current_fulls: Vec<&&BackupMetadata> = complete_before
        .iter()
        .filter(|entry| {
            entry.parent.is_none() && current.is_some_and(|it| entry.can_reach(&cluster.inventory, it))
        })
        .collect();
    let last = policy.last.map_or(1, |last| last as usize);
    let oldest_kept_full = current_fulls.iter().rev().nth(last - 1).or(current_fulls.first());
    for timeline in cluster.inventory.timelines() {
        let paths_before = recovery_paths(&cluster.backups, &cluster.inventory, timeline);
        let paths_after = recovery_paths(&kept, &remaining_wal, timeline);
        for (segment, completed_ms) in &cluster.completed_ms {
            let backups_before = backups_reaching(&paths_before, *segment);
            let is_within_period = !backups_before.is_empty()
                && period_start_ms.is_some_and(|period_start_ms| *completed_ms > period_start_ms);
            let is_kept_by_last = policy.last.is_some()
                && oldest_kept_full.is_some_and(|oldest_kept_full| {
                    backups_before.iter().any(|entry| entry.id == oldest_kept_full.id)
                });
            if is_within_period || is_kept_by_last {
                assert!(
                    !backups_reaching(&paths_after, *segment).is_empty(),
                    "{}",
                    message(format!(
                        "segment {segment:?} is no longer restorable along timeline {timeline}"
                    ))
                );
            }
        }
    }

    // `windows` reports the restorable ranges, each from its first backup to the segment named `to`. A restore can be
    // planned to every segment in each range.
    for window in windows(&kept, &remaining_wal) {
        let from = kept
            .iter()
            .find(|entry| entry.id == window.backups[0])
            .expect("the window's first backup should be kept");
        let to = crate::wal::wal_name::Segment::parse(&window.to)
            .expect("the segment name should parse")
            .number(MIB);
        for number in from.stop.0 / MIB..=to {
            let target = RecoveryTarget::Lsn(Lsn((number * MIB).max(from.stop.0)));
            let planned = plan(
                &kept,
                &remaining_wal,
                &target,
                Some(&from.id),
                Some(window.timeline),
            );
            assert!(
                planned.is_ok(),
                "{}",
                message(format!("{window:?} at {number}: {planned:?}"))
            );
        }
    }

    // A second run expires nothing more, and retention creates no gaps.
    let second_decision = decide(
        &policy,
        &RetentionInput {
            successors: &[],
            backups: &kept,
            inventory: &remaining_wal,
            pins: &cluster.pins,
            proofs: &cluster.proofs,
            running_backups: &[],
            now_ms: cluster.now_ms,
        },
    );
    assert!(
        second_decision.expired.is_empty(),
        "{}",
        message(format!("{:?}", second_decision.expired))
    );
    let missing_segments =
        |inventory: &Inventory| -> u64 { inventory.wal_gaps().iter().map(|gap| gap.segments).sum() };
    assert!(
        missing_segments(&remaining_wal) <= missing_segments(&cluster.inventory),
        "{}",
        message(format!("{:?}", remaining_wal.wal_gaps()))
    );
    let expired_ranges: Vec<SegmentRange> = decision.wal.iter().map(|range| range.span).collect();
    assert!(
        expired_ranges.iter().all(|span| span.last != u64::MAX),
        "{}",
        message("an open-ended WAL range was expired".to_owned())
    );
}

#[test]
fn policy_guarantees_hold_for_random_histories() {
    let rounds = std::env::var("PGCTL_RETENTION_SEEDS")
        .ok()
        .and_then(|it| it.parse().ok());
    for seed in 0..rounds.unwrap_or(300) {
        check_seed(seed);
    }
}
