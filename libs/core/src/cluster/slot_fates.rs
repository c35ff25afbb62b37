//! Decides what a promotion does with each logical slot, from every grant since a primary last accepted writes. See
//! "Logical consumers" in `docs/safety.md`.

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
        let listing = previous.and_then(|pg| pg.slot_names.as_ref());
        let is_unrecorded = |name: &String| {
            self.level >= SLOT_RECORD_LEVEL
                && !is_internal_slot(name)
                && !self.logical_slots.contains_key(name)
        };
        let was_dropped = |name: &String, slot: &LocalSlot| match (listing, self.last_writable_grant()) {
            (_, None) => false,
            // The consumers have continued on another cluster meanwhile.
            (_, Some(grant)) if grant.epoch <= self.granted_before => {
                expected.contains(name) && self.granted_at.is_some_and(|at| at.timeline > grant.timeline)
            }
            // Either the listing or the record can be the newer one.
            (Some(names), _) => (!names.contains(name) || is_unrecorded(name)) && !slot.is_newer_than_listing,
            (None, _) => is_unrecorded(name),
        };
        let mut plan = SlotPlan {
            gap_start: self.granted_at.map(|it| it.lsn),
            ..SlotPlan::default()
        };
        let mut kept = BTreeSet::new();
        for (name, slot) in local {
            let is_exposed = self.is_exposed(slot.failover, previous);
            let gap_bytes = if is_exposed {
                self.required_gap(previous, segment_size)
            } else {
                Some(MIN_GAP_BYTES)
            };
            let is_dropped = match slot.kind {
                LocalSlotKind::UnusableCopy => true,
                // The consumer of the previous primary's slot would continue at another consumer's position.
                LocalSlotKind::Own => expected.contains(name),
                LocalSlotKind::Copy => gap_bytes.is_none() || was_dropped(name, slot),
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
        let is_missing = |name: &&String| match is_table_sync_slot(name) {
            // A major upgrade copies its tables again.
            true => self.upgrade.is_none(),
            false => !is_internal_slot(name) && own_names.is_some_and(|own| !own.contains(name)),
        };
        let others = listing.into_iter().flatten().filter(is_missing);
        plan.lost = expected
            .iter()
            .copied()
            .chain(others)
            .filter(|name| !kept.contains(name))
            .cloned()
            .collect();
        plan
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
        let recorded = grant.previous_end.or(EpochRecord::clean_end(&grant.why));
        recorded.or(observed.filter(|_| is_only_grant))
    }

    /// Returns a gap that covers the WAL which was discarded since the last writes, or `None` if no such gap is known.
    /// Each failed promotion may have left a gap of its own that no standby received, and served a consumer beyond it.
    /// So every node must arrive at the same gaps.
    fn required_gap(&self, previous: Option<&PgObservation>, segment_size: u64) -> Option<u64> {
        let loss = |grant: &EpochRecord| match (grant.may_have_lost_bytes, grant.cause) {
            (None, _) => 0,
            // `async` mode bounds the loss by a report from just before the failure. An operator may accept any loss.
            (Some(bytes), Cause::Failover | Cause::Switchover) => bytes,
            (Some(_), _) => UNKNOWN_LOSS,
        };
        let first = self.grants_since_writes().last()?;
        let own_end = first.position.filter(|_| {
            self.last_writable_grant()
                .is_some_and(|it| it.holder == first.holder)
        });
        let first_end = self.end_before(first, previous).or(own_end.map(|it| it.lsn))?;
        let (mut gap, mut reached) = (MIN_GAP_BYTES, first_end.0);
        for grant in Vec::from_iter(self.grants_since_writes()).into_iter().rev() {
            reached = reached.max(self.end_before(grant, None).map_or(0, |it| it.0));
            let known_end = |fork: u64| Some(fork.checked_add(loss(grant))?.max(reached));
            let Some(fork) = grant.position.map(|it| it.lsn.0) else {
                reached = known_end(reached)?;
                continue;
            };
            let end = known_end(fork)?.checked_add(MIN_GAP_BYTES)?;
            gap = end - fork;
            reached = end
                .checked_add(PROMOTION_BYTES)?
                .checked_next_multiple_of(segment_size)?;
        }
        (gap <= MAX_GAP_BYTES).then_some(gap)
    }

    /// Returns whether the consumer of a slot may have received WAL that the lease holder lacks.
    fn is_exposed(&self, failover: bool, observed: Option<&PgObservation>) -> bool {
        // Consumers wait only for the members of a rule, even if those are too few to confirm a commit.
        let mut earlier_rules = self.sync.iter().filter(|rule| rule.epoch < self.epoch);
        let was_held_back = failover
            && self.settings.sync_mode != SyncMode::Async
            && earlier_rules.all(|rule| rule.members.len() >= rule.k as usize);
        let grants = self.grants_since_writes();
        let predecessors = grants.clone().skip(1).chain(self.last_writable_grant());
        grants.zip(predecessors).any(|(grant, previous)| {
            let keeps_all_wal = match grant.cause {
                Cause::Creation | Cause::Adoption | Cause::Renewal | Cause::PledgeRepair => true,
                Cause::Failover | Cause::ManualFailover => previous.holder == grant.holder,
                Cause::Switchover => {
                    let position = grant.position.map(|it| it.lsn);
                    EpochRecord::continues_clean_shutdown(&grant.why, position)
                        && self.end_before(grant, observed) <= position
                }
                Cause::Restore | Cause::Recovery => return true,
            };
            grant.may_have_lost_bytes.is_some() || !(keeps_all_wal || was_held_back)
        })
    }

    /// Returns whether `pg` is an observation of the data directory that served clients last, from after its promotion.
    /// Only that one shows which slots they have dropped, and how far they have written.
    #[must_use]
    pub fn served_last(&self, pg: &PgObservation) -> bool {
        let in_control_file = pg.control.map(|it| it.newest_timeline());
        let timeline = in_control_file.max(pg.position().map(|it| it.timeline));
        self.last_writable_grant().is_some_and(|grant| {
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
