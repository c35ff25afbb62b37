//! Selects the backups that a policy expires, and the WAL that no remaining backup needs.
//!
//! Each rule adds reasons to keep a backup, and a backup without any reason expires. `last`, `within` and `daily` are
//! settings of `RetentionPolicy`: how many of the newest full backups to keep, how far back every point in time must
//! stay restorable, and for how many days to keep one backup each. A pin is an operator's exemption from retention, and
//! a restore drill is a test restore.
//!
//! A *chain* is a full backup with its incremental backups. A backup is *restorable* if its chain and the WAL that
//! makes it consistent exist, and *reliable* if no verification or drill has found fault with its chain. The *current
//! history* is the timeline that the cluster used last, with its ancestors up to their forks.

use super::calendar::CalendarPeriod;
use super::policy::RetentionPolicy;
use crate::backup::backup_metadata::{BackupMetadata, complete_backups};
use crate::backup::chains::Chains;
use crate::retention::pins::{DrillProof, Pin};
use crate::wal::inventory::{Inventory, SegmentRange, ranges_from_numbers};
use pg_formats::TimelineId;
use serde::Serialize;
use std::collections::{BTreeMap, BTreeSet};

/// How long a backup is kept while waiting for its missing WAL.
const WAL_WAIT_MS: i64 = 2 * 86_400_000;

/// The repository state that a retention decision is based on.
#[derive(Debug, Clone, Copy)]
pub struct RetentionInput<'a> {
    /// The finished backups, oldest first.
    pub backups: &'a [BackupMetadata],
    /// The intact backups of the clusters that replaced this one by major upgrades. They count as newer backups.
    pub successors: &'a [BackupMetadata],
    pub inventory: &'a Inventory,
    pub pins: &'a [Pin],
    /// The successful restore drills.
    pub proofs: &'a [DrillProof],
    /// The IDs of backups that are in progress.
    pub running_backups: &'a [String],
    /// The current Unix time in milliseconds.
    pub now_ms: i64,
}

/// A reason to keep a backup. The variant names are part of the public JSON output.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum KeepReason {
    /// The backup belongs to one of the `last` newest chains. A chain is a full backup with its incremental backups.
    Last,
    /// The backup ended within the `within` period.
    Within,
    /// The start of the `within` period is restored from this backup.
    BeginsWindow,
    /// The backup represents its day under the `daily` rule. The next three variants are the same for their periods.
    Daily,
    Weekly,
    Monthly,
    Yearly,
    /// Pinned until this Unix time in milliseconds, or indefinitely.
    Pinned(Option<i64>),
    /// A legal hold.
    Held,
    /// No newer backup is restorable, or no newer one in the current history is restorable and reliable.
    Newest,
    /// No newer backup has passed a restore drill.
    NewestProven,
    /// The backup lacks WAL that may still be archived.
    WaitingForWal,
    /// The cluster reports the backup as in progress.
    UnderWay,
    /// The named incremental backup depends on this one.
    NeededBy(String),
}

impl KeepReason {
    fn opens_restore_window(&self) -> bool {
        matches!(
            self,
            KeepReason::Last | KeepReason::Within | KeepReason::BeginsWindow | KeepReason::Newest
        )
    }
}

/// A backup that the policy keeps.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct KeptBackup {
    pub backup: String,
    pub reasons: Vec<KeepReason>,
}

/// A backup that the policy expires.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct ExpiredBackup {
    pub backup: String,
    pub stored_bytes: u64,
}

/// A range of WAL that is no longer needed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct ExpiredWal {
    #[serde(flatten)]
    pub span: SegmentRange,
    pub stored_bytes: u64,
}

impl ExpiredWal {
    fn of(inventory: &Inventory, span: SegmentRange) -> ExpiredWal {
        let sizes = inventory
            .sizes
            .range((span.timeline, span.first)..=(span.timeline, span.last));
        ExpiredWal {
            span,
            stored_bytes: sizes.map(|(_, bytes)| bytes).sum(),
        }
    }
}

/// The backups and WAL to keep and to expire.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
pub struct RetentionDecision {
    /// Oldest first.
    pub kept: Vec<KeptBackup>,
    /// Oldest first, so each incremental backup follows its parent.
    pub expired: Vec<ExpiredBackup>,
    /// The WAL that no kept backup needs.
    pub wal: Vec<ExpiredWal>,
    /// The WAL that the kept backups need.
    #[serde(skip)]
    pub(crate) needed: Vec<SegmentRange>,
}

/// Applies `policy` to the backups and WAL of one incarnation (one cluster name and system identifier).
#[must_use]
pub fn decide(policy: &RetentionPolicy, input: &RetentionInput<'_>) -> RetentionDecision {
    let mut selector = Selector::apply(policy, input, BTreeMap::new());
    let mut wal = selector.select_wal();
    // Damage can be repaired, and a report of it can be wrong. So it makes the policy keep more, but never less.
    if !input.inventory.damaged.is_empty() {
        let mut inventory = input.inventory.clone();
        inventory.damaged.clear();
        let repaired = RetentionInput {
            inventory: &inventory,
            ..*input
        };
        let if_repaired = Selector::apply(policy, &repaired, selector.reasons);
        wal.also_keep(if_repaired.select_wal(), &inventory);
        selector.reasons = if_repaired.reasons;
    }
    let mut decision = RetentionDecision {
        wal: wal.expired,
        needed: wal.needed,
        ..RetentionDecision::default()
    };
    for entry in input.backups {
        match selector.reasons.remove(&entry.id) {
            Some(reasons) => decision.kept.push(KeptBackup {
                backup: entry.id.clone(),
                reasons: reasons.into_iter().collect(),
            }),
            None => decision.expired.push(ExpiredBackup {
                backup: entry.id.clone(),
                stored_bytes: entry.stored_bytes,
            }),
        }
    }
    decision
}

struct WalSelection {
    expired: Vec<ExpiredWal>,
    needed: Vec<SegmentRange>,
}

impl WalSelection {
    /// Expires only the WAL that `other` expires too, and needs the WAL that either needs.
    fn also_keep(&mut self, other: WalSelection, inventory: &Inventory) {
        let expired_by_other = Vec::from_iter(other.expired.iter().map(|it| it.span));
        let mut expired_by_both = Vec::new();
        for ExpiredWal { span, .. } in &self.expired {
            let kept_by_other = span.without(&expired_by_other);
            let common = span.without(&kept_by_other).into_iter();
            expired_by_both.extend(common.map(|span| ExpiredWal::of(inventory, span)));
        }
        self.expired = expired_by_both;
        self.needed.extend(other.needed);
    }
}

/// Collects the reasons to keep each backup.
struct Selector<'a> {
    input: &'a RetentionInput<'a>,
    chains: Chains<'a>,
    reasons: BTreeMap<String, BTreeSet<KeepReason>>,
    /// The cluster's most recently used timeline.
    current: Option<TimelineId>,
    /// The backups that can be restored, oldest first.
    restorable: Vec<&'a BackupMetadata>,
}

impl<'a> Selector<'a> {
    /// Adds the reasons of all rules to `reasons`.
    fn apply(
        policy: &RetentionPolicy,
        input: &'a RetentionInput<'a>,
        reasons: BTreeMap<String, BTreeSet<KeepReason>>,
    ) -> Selector<'a> {
        let mut selector = Selector {
            input,
            chains: Chains::new(input.backups),
            reasons,
            current: input.inventory.current_timeline(),
            restorable: complete_backups(input.backups, input.inventory),
        };
        // After a major upgrade, the newest backups are those of the successor cluster.
        if input.successors.is_empty() {
            selector.keep_newest();
        }
        selector.keep_last(policy);
        selector.keep_within(policy);
        for (period_kind, count, reason) in [
            (CalendarPeriod::Day, policy.daily, KeepReason::Daily),
            (CalendarPeriod::Week, policy.weekly, KeepReason::Weekly),
            (CalendarPeriod::Month, policy.monthly, KeepReason::Monthly),
            (CalendarPeriod::Year, policy.yearly, KeepReason::Yearly),
        ] {
            selector.keep_one_per_period(period_kind, count, &reason);
        }
        selector.keep_pinned();
        selector.keep_awaiting_wal();
        selector.keep_running();
        selector.keep_chains();
        selector
    }

    fn keep(&mut self, id: &str, reason: KeepReason) {
        self.reasons.entry(id.to_owned()).or_default().insert(reason);
    }

    fn is_in_current_history(&self, entry: &BackupMetadata) -> bool {
        self.current
            .is_some_and(|current| entry.can_reach(self.input.inventory, current))
    }

    fn is_reliable(&self, entry: &BackupMetadata) -> bool {
        self.chains.unreliable(&entry.id).is_none()
    }

    /// Keeps these backups regardless of the policy: the newest overall, the newest in the current timeline history,
    /// the newest reliable one in that history, and the newest that passed a restore drill.
    fn keep_newest(&mut self) {
        let newest = self.restorable.last().map(|entry| entry.id.clone());
        let newest_current = self.newest(|entry| self.is_in_current_history(entry));
        let proven = |entry: &BackupMetadata| self.input.proofs.iter().any(|proof| proof.backup == entry.id);
        let proven_current = self.newest(|entry| proven(entry) && self.is_in_current_history(entry));
        let newest_proven = proven_current.or_else(|| self.newest(proven));
        let newest_reliable =
            self.newest(|entry| self.is_reliable(entry) && self.is_in_current_history(entry));
        for id in newest.into_iter().chain(newest_current).chain(newest_reliable) {
            self.keep(&id, KeepReason::Newest);
        }
        if let Some(id) = newest_proven {
            self.keep(&id, KeepReason::NewestProven);
        }
    }

    /// Returns the ID of the newest restorable backup that satisfies `predicate`.
    fn newest(&self, predicate: impl Fn(&BackupMetadata) -> bool) -> Option<String> {
        let newest = self.restorable.iter().rev().find(|entry| predicate(entry));
        newest.map(|entry| entry.id.clone())
    }

    /// Applies `last`, counting each chain once. A backup on an abandoned timeline is kept until the current timeline
    /// history has `last` newer full backups.
    fn keep_last(&mut self, policy: &RetentionPolicy) {
        let Some(last) = policy.last else { return };
        let ends_ms = self.end_times_of_current_fulls();
        let count_newer_fulls =
            |full: &BackupMetadata| ends_ms.len() - ends_ms.partition_point(|ms| *ms <= full.ended_ms);
        // The full backups of upgraded clusters are newer, so they use up part of `last`.
        let successor_fulls = self
            .input
            .successors
            .iter()
            .filter(|entry| entry.parent.is_none())
            .count();
        let last = usize::try_from(last)
            .unwrap_or(usize::MAX)
            .saturating_sub(successor_fulls);
        let restorable = BTreeSet::from_iter(self.restorable.iter().map(|entry| &entry.id));
        let kept = self.restorable.iter().filter(|entry| {
            let full = self.chains.ancestry(&entry.id).last();
            full.is_some_and(|full| restorable.contains(&full.id) && count_newer_fulls(full) < last)
        });
        for entry in Vec::from_iter(kept.copied()) {
            self.keep(&entry.id, KeepReason::Last);
        }
    }

    /// Returns when each restorable full backup in the current history ended, in ascending order.
    fn end_times_of_current_fulls(&self) -> Vec<i64> {
        let fulls = self.restorable.iter().filter(|entry| entry.parent.is_none());
        let current_fulls = fulls.filter(|entry| self.is_in_current_history(entry));
        let mut ends_ms = Vec::from_iter(current_fulls.map(|entry| entry.ended_ms));
        ends_ms.sort_unstable();
        ends_ms
    }

    /// Applies `within`: keeps the backups that make every point in that period restorable.
    fn keep_within(&mut self, policy: &RetentionPolicy) {
        let Some(within) = policy.within else { return };
        let period_start_ms = self.input.now_ms.saturating_sub(within.ms);
        let inside = self
            .restorable
            .iter()
            .filter(|entry| entry.ended_ms > period_start_ms);
        let inside: Vec<String> = inside.map(|entry| entry.id.clone()).collect();
        for id in inside {
            self.keep(&id, KeepReason::Within);
        }
        // If a backup of the upgraded cluster precedes the period, this cluster is not needed for the period's start.
        if self
            .input
            .successors
            .iter()
            .any(|entry| entry.ended_ms <= period_start_ms)
        {
            return;
        }
        self.keep_period_start(period_start_ms);
    }

    /// Returns whether `timeline` is the current one, or has a segment that was archived at or after `since_ms`.
    fn was_active_since(&self, timeline: TimelineId, since_ms: i64) -> bool {
        let archive_times = &self.input.inventory.written_ms;
        let mut on_timeline = archive_times.range((timeline, 0)..=(timeline, u64::MAX));
        Some(timeline) == self.current || on_timeline.any(|(_, ms)| *ms >= since_ms)
    }

    /// Keeps the backups from which the start of the `within` period is restored: for each timeline that was active in
    /// the period, the last backup before it, and the last reliable one.
    fn keep_period_start(&mut self, period_start_ms: i64) {
        let inventory = self.input.inventory;
        for timeline in inventory.timelines() {
            if !self.was_active_since(timeline, period_start_ms) {
                continue;
            }
            let precedes = |entry: &BackupMetadata| {
                entry.ended_ms <= period_start_ms && entry.can_reach(inventory, timeline)
            };
            let reliable = self.newest(|entry| precedes(entry) && self.is_reliable(entry));
            for id in self.newest(precedes).into_iter().chain(reliable) {
                self.keep(&id, KeepReason::BeginsWindow);
            }
        }
    }

    /// Keeps one backup in each of the last `count` calendar periods that have any. Prefers the current timeline
    /// history, then reliable backups, then full ones, then the newest.
    fn keep_one_per_period(&mut self, period_kind: CalendarPeriod, count: u32, reason: &KeepReason) {
        let mut best: BTreeMap<i64, &BackupMetadata> = BTreeMap::new();
        let is_preferred = |one: &BackupMetadata, other: &BackupMetadata| {
            let rank = |entry: &BackupMetadata| {
                let full = entry.parent.is_none();
                (
                    self.is_in_current_history(entry),
                    self.is_reliable(entry),
                    full,
                    entry.ended_ms,
                )
            };
            (rank(one), &one.id) > (rank(other), &other.id)
        };
        for entry in self.restorable.iter().copied() {
            let best_so_far = best.entry(period_kind.index_of(entry.ended_ms)).or_insert(entry);
            if is_preferred(entry, best_so_far) {
                *best_so_far = entry;
            }
        }
        // A period in which an upgraded cluster has a backup is already represented, and uses up part of `count`.
        let successor_periods: BTreeSet<i64> = self
            .input
            .successors
            .iter()
            .map(|entry| period_kind.index_of(entry.ended_ms))
            .collect();
        best.retain(|period, _| !successor_periods.contains(period));
        let count = usize::try_from(count)
            .unwrap_or(usize::MAX)
            .saturating_sub(successor_periods.len());
        let newest = best.values().rev().take(count);
        let newest: Vec<String> = newest.map(|entry| entry.id.clone()).collect();
        for id in newest {
            self.keep(&id, reason.clone());
        }
    }

    fn keep_pinned(&mut self) {
        for pin in self.input.pins {
            if pin.hold {
                self.keep(&pin.backup, KeepReason::Held);
            } else if pin.until_ms.is_none_or(|until| until > self.input.now_ms) {
                self.keep(&pin.backup, KeepReason::Pinned(pin.until_ms));
            }
        }
    }

    /// Keeps incomplete backups whose missing WAL may still be archived.
    fn keep_awaiting_wal(&mut self) {
        let since = self.input.now_ms.saturating_sub(WAL_WAIT_MS);
        let newest = self.restorable.last().map(|entry| entry.ended_ms);
        let waiting = self.input.backups.iter().filter(|entry| {
            // The WAL is still expected if the backup is recent, or if no restorable backup is as new.
            let may_arrive = entry.ended_ms > since || newest.is_none_or(|newest| newest < entry.ended_ms);
            may_arrive
                && !entry.missing_wal(self.input.inventory).is_empty()
                && !self
                    .input
                    .inventory
                    .is_superseded_without_wal(entry, self.input.backups)
        });
        let waiting: Vec<String> = waiting.map(|entry| entry.id.clone()).collect();
        for id in waiting {
            self.keep(&id, KeepReason::WaitingForWal);
        }
    }

    fn keep_running(&mut self) {
        for id in self.input.running_backups {
            if self.input.backups.iter().any(|entry| entry.id == *id) {
                self.keep(id, KeepReason::UnderWay);
            }
        }
    }

    /// Keeps the ancestors of every kept backup, and then drops the reasons for backups that do not exist.
    fn keep_chains(&mut self) {
        let kept: Vec<String> = self.reasons.keys().cloned().collect();
        for id in kept {
            // If a chain is broken, keep the ancestors that remain.
            for ancestor in Vec::from_iter(self.chains.ancestry(&id).skip(1)) {
                self.keep(&ancestor.id, KeepReason::NeededBy(id.clone()));
            }
        }
        let existing: BTreeSet<&str> = self.input.backups.iter().map(|entry| entry.id.as_str()).collect();
        self.reasons.retain(|id, _| existing.contains(id.as_str()));
    }

    /// Returns the expired WAL and the needed ranges.
    ///
    /// Every kept backup needs the WAL that makes it consistent. A backup that is kept as `Last`, `Within`,
    /// `BeginsWindow` or `Newest` also *opens a restore window*: it needs all later WAL, on every timeline that it can
    /// reach.
    ///
    /// A segment expires if no kept backup needs it and it was archived before the horizon: the start time of the
    /// oldest backup that opens a restore window. Segments archived later may belong to a timeline whose history file
    /// has not arrived yet.
    fn select_wal(&self) -> WalSelection {
        let inventory = self.input.inventory;
        let mut needed = Vec::new();
        for entry in self.input.backups {
            if self.reasons.contains_key(&entry.id) {
                needed.extend(entry.required_wal(inventory));
            }
        }
        let mut openers = self.restorable.clone();
        openers.retain(|entry| self.opens_restore_window(entry));
        needed.extend(reachable_wal(&openers, inventory));
        let needed = SegmentRange::merge(needed);
        let expired = match openers.iter().map(|entry| entry.begun_ms).min() {
            Some(horizon_ms) => unneeded_wal_before(horizon_ms, &needed, inventory),
            // Without a horizon, no WAL is known to be unneeded.
            None if self.input.successors.is_empty() => Vec::new(),
            // All WAL of a cluster that an upgrade has replaced counts as old enough.
            None => unneeded_wal_before(i64::MAX, &needed, inventory),
        };
        WalSelection { expired, needed }
    }

    fn opens_restore_window(&self, entry: &BackupMetadata) -> bool {
        let reasons = self.reasons.get(&entry.id);
        reasons.is_some_and(|reasons| reasons.iter().any(KeepReason::opens_restore_window))
    }
}

/// Returns the segments outside `needed` that were archived before `horizon_ms`.
fn unneeded_wal_before(horizon_ms: i64, needed: &[SegmentRange], inventory: &Inventory) -> Vec<ExpiredWal> {
    let mut expired_wal = Vec::new();
    for (timeline, numbers) in &inventory.segments {
        let is_old_enough = |number: &u64| {
            let written = inventory.written_ms.get(&(*timeline, *number));
            written.is_some_and(|written| *written < horizon_ms)
        };
        let whole = SegmentRange {
            timeline: *timeline,
            first: 0,
            last: u64::MAX,
        };
        let unneeded = whole.without(needed).into_iter();
        let unneeded = unneeded
            .flat_map(|span| numbers.range(span.first..=span.last))
            .filter(is_old_enough);
        let spans = ranges_from_numbers(*timeline, unneeded).into_iter();
        expired_wal.extend(spans.map(|span| ExpiredWal::of(inventory, span)));
    }
    expired_wal
}

/// Backups, grouped by the timelines on which they start and end.
type BackupGroups<'a> = BTreeMap<(TimelineId, TimelineId), Vec<&'a BackupMetadata>>;

/// Returns the WAL that a recovery from any of `backups` can replay, on every timeline that it can reach.
fn reachable_wal(backups: &[&BackupMetadata], inventory: &Inventory) -> Vec<SegmentRange> {
    let groups = group_earliest_backups(backups, inventory);
    let mut targets = inventory.timelines();
    targets.extend(backups.iter().map(|it| it.timeline));
    let mut reachable = Vec::new();
    for target in targets {
        reachable.extend(wal_leading_to(target, &groups, inventory));
    }
    reachable
}

/// Groups `backups` by their timelines. To save work, omits a backup if its group has one that starts and stops no
/// later, because that one reaches all the same WAL.
fn group_earliest_backups<'a>(backups: &[&'a BackupMetadata], inventory: &Inventory) -> BackupGroups<'a> {
    let mut groups: BackupGroups<'a> = BTreeMap::new();
    for &backup in backups {
        let timelines = (backup.start_timeline(inventory), backup.timeline);
        let group = groups.entry(timelines).or_default();
        let is_redundant = group
            .iter()
            .any(|it| it.start <= backup.start && it.stop <= backup.stop);
        if !is_redundant {
            group.push(backup);
        }
    }
    groups
}

/// Returns the WAL that recoveries from the backups in `groups` replay on their way to the timeline `target`.
fn wal_leading_to(target: TimelineId, groups: &BackupGroups<'_>, inventory: &Inventory) -> Vec<SegmentRange> {
    let mut replayed = Vec::new();
    // For each timeline, the segment from which `replayed` already has the whole path to `target`.
    let mut covered_from: BTreeMap<TimelineId, u64> = BTreeMap::new();
    for ((start_timeline, _), group) in groups {
        for backup in group {
            let first_segment = inventory.segment_number(backup.start);
            let is_covered = covered_from
                .get(start_timeline)
                .is_some_and(|from| *from <= first_segment);
            if is_covered || !backup.can_reach(inventory, target) {
                continue;
            }
            let ranges = inventory.recovery_ranges(*start_timeline, backup.start, target);
            for range in ranges.unwrap_or_default() {
                covered_from.insert(range.timeline, range.first);
                replayed.push(range);
            }
        }
    }
    replayed
}
