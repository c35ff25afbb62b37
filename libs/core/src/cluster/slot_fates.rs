//! Decides what a promotion does with each logical replication slot. See "Logical consumers" in `docs/safety.md`.
//!
//! A standby keeps *copies* of the primary's slots, the *originals*. At its promotion, each copy is kept or dropped. A
//! kept slot is *exposed* if its consumer may have received WAL that the new primary lacks. Such a consumer would skip
//! the commits written in place of that WAL, so the new primary first leaves a *gap*: WAL that contains no commit.
//!
//! The decision considers every *grant* (the log entry that names the next primary, the *lease holder*) since a primary
//! last accepted writes. The previous primary's slots are known from its last report (its *listing*), and from the
//! *record* in the replicated state.
//!
//! In the history of grants, `position` is where the new primary's timeline forks. A grant that led to no writes is a
//! *failed promotion*. The parameter `previous` is always the last observation of the primary that accepted writes
//! last.

use super::slot_record::SLOT_RECORD_LEVEL;
use super::{Cause, ClusterState, EpochRecord, SyncMode, UNKNOWN_LOSS};
use crate::view::{PgObservation, is_internal_slot, is_table_sync_slot};
use pg_formats::Lsn;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// The least distance between a timeline switch and the first commit, on a server that has a logical slot.
const MIN_GAP_BYTES: u64 = 8 << 20;
/// A larger gap could fill the disk, so the slots are dropped instead.
const MAX_GAP_BYTES: u64 = 256 << 20;

/// A promotion writes less WAL than this before its gap.
const PROMOTION_BYTES: u64 = 1 << 20;

/// A logical slot on the node that is being promoted.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct LocalSlot {
    pub kind: LocalSlotKind,
    /// PostgreSQL's `failover` property, with which the consumer waits for the synchronous standbys.
    pub failover: bool,
    /// Whether the node has seen the original since the previous primary last listed its slots.
    pub is_newer_than_listing: bool,
    /// Whether the node has not recently brought the copy up to the original's position.
    pub is_outdated: bool,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum LocalSlotKind {
    /// A copy with which the original's consumer can continue.
    #[default]
    Copy,
    /// A copy that is incomplete or invalidated, or differs from its original.
    UnusableCopy,
    /// A consumer has created it on this node.
    Own,
}

/// What a promotion does about the logical slots. The node stores it until that is done.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SlotPlan {
    /// The previous primary's slots with which no consumer can continue.
    pub lost: BTreeSet<String>,
    /// The local slots that consumers must not find.
    pub dropped: BTreeSet<String>,
    /// The slots whose consumers may have received WAL that this server lacks.
    pub exposed: BTreeSet<String>,
    /// The outdated copies, each with a position that its consumer has confirmed since.
    #[serde(default)]
    pub advanced: BTreeMap<String, Lsn>,
    /// How much WAL stays unused after the timeline switch, so that such a consumer skips no commit.
    pub gap_bytes: u64,
    /// The granted position, from which the gap counts however often the step is repeated.
    pub gap_start: Option<Lsn>,
    /// Whether `synchronized_standby_slots` applies to any slot.
    pub has_failover_slot: bool,
}

impl SlotPlan {
    /// Returns the end of the gap on a server that was promoted at `fork` or earlier.
    #[must_use]
    pub fn gap_end(&self, fork: Lsn) -> Lsn {
        Lsn(self.gap_start.unwrap_or(fork).0 + self.gap_bytes)
    }

    /// Returns whether clients must stay out until the plan has been carried out.
    #[must_use]
    pub fn excludes_clients(&self) -> bool {
        !self.dropped.is_empty() || !self.exposed.is_empty() || !self.advanced.is_empty()
    }
}

impl ClusterState {
    /// Plans the promotion of the lease holder, which has the logical slots `local`. `previous` is the last observation of
    /// the data directory that served clients last, and `own_names` lists all of this node's slots.
    #[must_use]
    pub fn plan_slots(
        &self,
        local: &BTreeMap<String, LocalSlot>,
        own_names: Option<&[String]>,
        previous: Option<&PgObservation>,
        segment_size: u64,
    ) -> SlotPlan {
        let expected = self.expected_slots(previous);
        let mut plan = SlotPlan {
            gap_start: self.granted_at.map(|position| position.lsn),
            ..SlotPlan::default()
        };
        let mut kept = BTreeSet::new();
        for (name, slot) in local {
            let is_exposed = self.is_exposed(slot.failover, previous);
            // `None` if no gap is known to protect the consumer, in which case a copy is dropped.
            let gap_bytes = if is_exposed {
                self.required_gap(previous, segment_size)
            } else {
                Some(MIN_GAP_BYTES)
            };
            let is_dropped = match slot.kind {
                LocalSlotKind::UnusableCopy => true,
                // The consumer of the previous primary's slot would continue at another consumer's position.
                LocalSlotKind::Own => expected.contains(name),
                LocalSlotKind::Copy => {
                    gap_bytes.is_none()
                        || self.original_is_gone(name, slot, previous, expected.contains(name))
                }
            };
            if is_dropped {
                plan.dropped.insert(name.clone());
                continue;
            }
            kept.insert(name);
            plan.has_failover_slot |= slot.failover;
            plan.gap_bytes = plan.gap_bytes.max(gap_bytes.unwrap_or(MIN_GAP_BYTES));
            if slot.kind == LocalSlotKind::Copy && !is_internal_slot(name) && is_exposed {
                plan.exposed.insert(name.clone());
            }
        }

        plan.lost = self.lost_slots(&expected, &kept, previous, own_names);
        plan
    }

    /// Returns the previous primary's slots that are not `kept`: the `expected` logical slots, and any other that
    /// counts.
    fn lost_slots(
        &self,
        expected: &BTreeSet<&String>,
        kept: &BTreeSet<&String>,
        previous: Option<&PgObservation>,
        own_names: Option<&[String]>,
    ) -> BTreeSet<String> {
        let listing = previous
            .and_then(|pg| pg.slot_names.as_deref())
            .unwrap_or_default();
        let others = listing
            .iter()
            .filter(|name| self.is_missed_after_promotion(name, own_names));
        let mut lost: BTreeSet<String> = others.cloned().collect();
        lost.extend(expected.iter().copied().cloned());
        for name in kept {
            lost.remove(name.as_str());
        }
        lost
    }

    /// Returns whether the original of the copy `slot` was dropped, or its consumer has moved on. `is_expected` is
    /// whether the next primary should have a slot of this name.
    fn original_is_gone(
        &self,
        name: &str,
        slot: &LocalSlot,
        previous: Option<&PgObservation>,
        is_expected: bool,
    ) -> bool {
        let Some(last_writable) = self.last_writable_grant() else {
            return false;
        };
        // `granted_before` is the last epoch before this cluster became a standby cluster.
        let was_standby_cluster = last_writable.epoch <= self.granted_before;
        if was_standby_cluster {
            // The consumers have continued on another cluster meanwhile.
            let other_cluster_has_written = self
                .granted_at
                .is_some_and(|at| at.timeline > last_writable.timeline);
            return is_expected && other_cluster_has_written;
        }
        let is_unrecorded = self.level >= SLOT_RECORD_LEVEL
            && !is_internal_slot(name)
            && !self.logical_slots.contains_key(name);
        match previous.and_then(|pg| pg.slot_names.as_ref()) {
            // Either the listing or the record can be the newer one.
            Some(listing) => {
                let is_listed = listing.iter().any(|listed| listed == name);
                (!is_listed || is_unrecorded) && !slot.is_newer_than_listing
            }
            None => is_unrecorded,
        }
    }

    /// Returns whether the previous primary's slot `name`, of any kind, counts as lost unless the plan keeps it.
    fn is_missed_after_promotion(&self, name: &str, own_names: Option<&[String]>) -> bool {
        if is_table_sync_slot(name) {
            // A major upgrade copies its tables again.
            return self.upgrade.is_none();
        }
        !is_internal_slot(name) && own_names.is_some_and(|own| !own.iter().any(|own_name| own_name == name))
    }

    /// Adds the outdated copies to `plan`, with the latest positions that `standbys` saw on the previous primary. Such a
    /// copy may belong to an earlier slot of its name.
    pub fn plan_advances(
        &self,
        plan: &mut SlotPlan,
        local: &BTreeMap<String, LocalSlot>,
        standbys: &[&PgObservation],
    ) {
        let timeline = self.last_writable_grant().map(|it| it.timeline);
        for (name, slot) in local {
            let seen = standbys
                .iter()
                .filter_map(|pg| pg.missing_slots.confirmed.get(name));
            let latest = seen.filter(|it| Some(it.timeline) == timeline).max();
            if slot.is_outdated && slot.kind == LocalSlotKind::Copy && !plan.dropped.contains(name) {
                plan.advanced.extend(latest.map(|it| (name.clone(), it.lsn)));
            }
        }
    }

    /// Returns the furthest known end of the WAL that preceded `grant`. Nodes differ in what they have observed, so an
    /// observation counts only until a second node is granted an epoch.
    fn end_before(&self, grant: &EpochRecord, previous: Option<&PgObservation>) -> Option<Lsn> {
        let observed = previous.and_then(PgObservation::position).map(|it| it.lsn);
        let is_only_grant = self.grants_since_writes().count() == 1;
        recorded_end_before(grant).or(observed.filter(|_| is_only_grant))
    }

    /// Returns a gap that covers the WAL which was discarded since the last writes, or `None` if no such gap is known.
    /// Each failed promotion may have left a gap of its own that no standby received, and served a consumer beyond it.
    /// So every node must arrive at the same gaps.
    fn required_gap(&self, previous: Option<&PgObservation>, segment_size: u64) -> Option<u64> {
        let oldest_first = Vec::from_iter(self.grants_since_writes()).into_iter().rev();
        // The furthest LSN that any primary, or failed attempt at one, may have sent to a consumer so far.
        let mut reached = self.end_of_last_writes(previous)?.0;
        let mut gap = MIN_GAP_BYTES;
        for grant in oldest_first {
            reached = reached.max(recorded_end_before(grant).map_or(0, |end| end.0));
            let Some(fork) = grant.position.map(|position| position.lsn.0) else {
                // Without a fork, only the accepted loss is known. `UNKNOWN_LOSS` overflows, here and below, and so
                // yields `None`.
                reached = reached.checked_add(bounded_loss(grant))?;
                continue;
            };
            // The gap of this promotion covers the discarded WAL, and `MIN_GAP_BYTES` more.
            let discarded_until = fork.checked_add(bounded_loss(grant))?.max(reached);
            let gap_end = discarded_until.checked_add(MIN_GAP_BYTES)?;
            gap = gap_end - fork;
            // If this promotion failed, its consumers may have got as far as the segment boundary after its gap.
            reached = gap_end
                .checked_add(PROMOTION_BYTES)?
                .checked_next_multiple_of(segment_size)?;
        }
        (gap <= MAX_GAP_BYTES).then_some(gap)
    }

    /// Returns the end of the WAL of the primary that last accepted writes, if that is known.
    fn end_of_last_writes(&self, previous: Option<&PgObservation>) -> Option<Lsn> {
        let next_grant = self.grants_since_writes().last()?;
        // If the same node was chosen again, its position at that grant is its own end.
        let is_same_node = self
            .last_writable_grant()
            .is_some_and(|grant| grant.holder == next_grant.holder);
        let own_end = next_grant
            .position
            .filter(|_| is_same_node)
            .map(|position| position.lsn);
        self.end_before(next_grant, previous).or(own_end)
    }

    /// Returns whether the consumer of a slot may have received WAL that the lease holder lacks. `failover` is the
    /// slot's property.
    fn is_exposed(&self, failover: bool, previous: Option<&PgObservation>) -> bool {
        // Such a consumer has received only WAL that synchronous standbys had flushed, which a failover preserves.
        let was_held_back = failover && self.standbys_held_consumers_back();

        // Pair each grant since the last writes with the one before it. Both sequences are newest first.
        let grants = self.grants_since_writes();
        let predecessors = grants.clone().skip(1).chain(self.last_writable_grant());
        grants.zip(predecessors).any(|(grant, predecessor)| {
            let may_discard_commits = grant.may_have_lost_bytes.is_some()
                || matches!(grant.cause, Cause::Restore | Cause::Recovery);
            may_discard_commits || (!was_held_back && !self.keeps_all_wal(grant, predecessor, previous))
        })
    }

    /// Returns whether consumers of `failover` slots had to wait for enough standbys in the earlier epochs. They wait
    /// only for the members of a synchronous rule, even if those are fewer than the `k` that must confirm a commit.
    fn standbys_held_consumers_back(&self) -> bool {
        let mut earlier_rules = self.sync.iter().filter(|rule| rule.epoch < self.epoch);
        self.settings.sync_mode != SyncMode::Async
            && earlier_rules.all(|rule| rule.members.len() >= rule.k as usize)
    }

    /// Returns whether the primary of `grant` has all WAL of the primary of `predecessor`, the grant before it.
    fn keeps_all_wal(
        &self,
        grant: &EpochRecord,
        predecessor: &EpochRecord,
        previous: Option<&PgObservation>,
    ) -> bool {
        match grant.cause {
            Cause::Creation | Cause::Adoption | Cause::Renewal | Cause::PledgeRepair => true,
            Cause::Failover | Cause::ManualFailover => predecessor.holder == grant.holder,
            Cause::Switchover => {
                let position = grant.position.map(|it| it.lsn);
                EpochRecord::continues_clean_shutdown(&grant.why, position)
                    && self.end_before(grant, previous) <= position
            }
            Cause::Restore | Cause::Recovery => false,
        }
    }

    /// Returns whether `pg` is an observation of the data directory that served clients last, from after its promotion.
    /// Only that one shows which slots they have dropped, and how far they have written.
    #[must_use]
    pub fn served_last(&self, pg: &PgObservation) -> bool {
        let in_control_file = pg.control.map(|it| it.newest_timeline());
        let timeline = in_control_file.max(pg.position().map(|it| it.timeline));
        self.last_writable_grant().is_some_and(|grant| {
            // The epoch's synchronous rule has the ID of its primary's data directory.
            let rule = self.sync.iter().find(|rule| rule.epoch == grant.epoch);
            let data = rule.and_then(|rule| rule.data.get(&grant.holder));
            data.is_some_and(|data| pg.data == Some(*data)) && timeline >= Some(grant.timeline)
        })
    }

    /// Returns the logical slots that this cluster had before it became a standby cluster, once `pg` shows that the source
    /// cluster has taken over. They would retain WAL, and their feedback would hold back vacuum there.
    pub fn stranded_slots(&self, pg: &PgObservation) -> impl Iterator<Item = &String> {
        let history = pg.timeline_marks.iter().flat_map(|marks| marks.keys().copied());
        let newest = history.chain(pg.control.map(|it| it.newest_timeline())).max();
        let is_superseded =
            self.is_standby_cluster() && newest > self.last_writable_grant().map(|it| it.timeline);
        self.logical_slots.keys().filter(move |_| is_superseded)
    }
}

/// Returns the most bytes of WAL whose loss `grant` has accepted, or `UNKNOWN_LOSS`.
fn bounded_loss(grant: &EpochRecord) -> u64 {
    match (grant.may_have_lost_bytes, grant.cause) {
        (None, _) => 0,
        // `async` mode bounds the loss by a report from just before the failure. An operator may accept any loss.
        (Some(bytes), Cause::Failover | Cause::Switchover) => bytes,
        (Some(_), _) => UNKNOWN_LOSS,
    }
}

/// Returns the end of the previous primary's WAL that `grant` records: in a field, or in the text of a clean shutdown.
fn recorded_end_before(grant: &EpochRecord) -> Option<Lsn> {
    grant.previous_end.or(EpochRecord::clean_end(&grant.why))
}
