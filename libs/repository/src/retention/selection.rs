//! Selects the backups that a retention policy expires. The submodule `wal` then selects the WAL that they leave
//! unneeded.
//!
//! Each rule adds reasons to keep a backup, and a backup without any reason expires.
//!
//! | Rule | Keeps |
//! |---|---|
//! | Always | The newest backup, the newest reliable one, and the newest that passed a restore drill (a test restore) |
//! | Setting `last` | That many of the newest chains |
//! | Setting `within` | The backups that make every point in time within that period restorable |
//! | Settings `daily` to `yearly` | One backup in each of that many calendar periods |
//! | Pins | The backups that an operator has exempted |
//! | Unfinished work | The backups that are running, or whose WAL may still be archived |
//! | Chains | The ancestors of every kept backup |
//!
//! Terms:
//! * A *chain* is a full backup with its incremental backups.
//! * A backup is *restorable* if its chain and the WAL that makes it consistent exist.
//! * A backup is *reliable* if no backup in its chain was taken from damaged source pages, from defective WAL summaries
//!   or on a node that later differed from the primary, and no verification or drill has found fault with the chain.
//! * The *current history* is the timeline that the cluster used last, with its ancestors up to their forks.
//! * A *successor* is a cluster that has replaced this one in a major upgrade.

mod wal;

use super::calendar::CalendarPeriod;
use super::policy::RetentionPolicy;
use crate::backup::backup_metadata::{BackupMetadata, complete_backups};
use crate::backup::chains::Chains;
use crate::retention::pins::{DrillProof, Pin};
use crate::wal::inventory::{Inventory, SegmentRange};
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

/// Ranks the backups of one calendar period. The fields are compared in this order, and the greatest value wins.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Preference {
    is_in_current_history: bool,
    is_reliable: bool,
    is_full: bool,
    ended_ms: i64,
    id: String,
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

    /// Keeps the best backup in each of the last `count` calendar periods that have any.
    fn keep_one_per_period(&mut self, period_kind: CalendarPeriod, count: u32, reason: &KeepReason) {
        let mut best = self.best_by_period(period_kind);
        // A period in which a successor has a backup is already represented, and uses up part of `count`.
        let successors = self.input.successors.iter();
        let successor_periods =
            BTreeSet::from_iter(successors.map(|entry| period_kind.index_of(entry.ended_ms)));
        best.retain(|period, _| !successor_periods.contains(period));
        let count = usize::try_from(count)
            .unwrap_or(usize::MAX)
            .saturating_sub(successor_periods.len());
        for entry in best.values().rev().take(count) {
            self.keep(&entry.id, reason.clone());
        }
    }

    /// Returns the restorable backup with the highest `Preference` in each period, by the period's index.
    fn best_by_period(&self, period_kind: CalendarPeriod) -> BTreeMap<i64, &'a BackupMetadata> {
        let mut best: BTreeMap<i64, &'a BackupMetadata> = BTreeMap::new();
        for entry in self.restorable.iter().copied() {
            let best_so_far = best.entry(period_kind.index_of(entry.ended_ms)).or_insert(entry);
            if self.preference(entry) > self.preference(best_so_far) {
                *best_so_far = entry;
            }
        }
        best
    }

    fn preference(&self, entry: &BackupMetadata) -> Preference {
        Preference {
            is_in_current_history: self.is_in_current_history(entry),
            is_reliable: self.is_reliable(entry),
            is_full: entry.parent.is_none(),
            ended_ms: entry.ended_ms,
            id: entry.id.clone(),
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

    fn keep_awaiting_wal(&mut self) {
        for entry in self.input.backups {
            if self.awaits_wal(entry) {
                self.keep(&entry.id, KeepReason::WaitingForWal);
            }
        }
    }

    /// Returns whether the backup lacks WAL that may still be archived.
    fn awaits_wal(&self, entry: &BackupMetadata) -> bool {
        let is_recent = entry.ended_ms > self.input.now_ms.saturating_sub(WAL_WAIT_MS);
        let newest_restorable = self.restorable.last();
        let is_newest = newest_restorable.is_none_or(|newest| newest.ended_ms < entry.ended_ms);
        if !is_recent && !is_newest {
            return false;
        }
        let inventory = self.input.inventory;
        !entry.missing_wal(inventory).is_empty()
            && !inventory.is_superseded_without_wal(entry, self.input.backups)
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
}
