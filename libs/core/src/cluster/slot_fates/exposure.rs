//! Determines whether the consumer of a logical slot is *exposed*: it may have received WAL that the new primary lacks.
//! It would then skip the commits written in place of that WAL, so the new primary first leaves a *gap*, which is WAL
//! without commits. See "Logical consumers" in `docs/safety.md`.
//!
//! A *grant* is the log entry that names the next primary (the *lease holder*), and its `position` is where that node's
//! timeline forks. A grant that led to no writes is a *failed promotion*. Every grant since the last writes counts:
//!
//! ```text
//! old primary ----+------ reached        the furthest WAL that a consumer may have received
//!                 | fork
//! new primary     +------------ gap_end  at least MIN_GAP_BYTES further, before the first commit
//! ```
//!
//! The parameter `previous` is always the last observation of the primary that accepted writes last.

use super::LocalSlot;
use crate::cluster::{Cause, ClusterState, EpochRecord, SyncMode, UNKNOWN_LOSS};
use crate::view::PgObservation;
use pg_formats::Lsn;

/// The least distance between a timeline switch and the first commit, on a server that has a logical slot.
pub(super) const MIN_GAP_BYTES: u64 = 8 << 20;

/// A larger gap could fill the disk, so the slots are dropped instead.
const MAX_GAP_BYTES: u64 = 256 << 20;

/// A promotion writes less WAL than this before its gap.
const PROMOTION_BYTES: u64 = 1 << 20;

impl ClusterState {
    /// Returns whether the consumer of `slot` may have received WAL that the lease holder lacks.
    pub(super) fn is_exposed(&self, slot: &LocalSlot, previous: Option<&PgObservation>) -> bool {
        // The consumer of a `failover` slot has received only WAL that synchronous standbys had flushed, which a
        // failover preserves.
        let was_held_back = slot.failover && self.standbys_held_consumers_back();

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
            // The same node continues, but its data directory may have been replaced during the stop.
            Cause::Start => self.end_before(grant, previous) <= grant.position.map(|it| it.lsn),
            Cause::Restore | Cause::Recovery => false,
        }
    }

    /// Returns a gap that covers the WAL which was discarded since the last writes, or `None` if no such gap is known.
    /// Each failed promotion may have left a gap of its own that no standby received, and served a consumer beyond it.
    /// So every node must arrive at the same gaps.
    pub(super) fn required_gap(&self, previous: Option<&PgObservation>, segment_size: u64) -> Option<u64> {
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

    /// Returns the furthest known end of the WAL that preceded `grant`. Nodes differ in what they have observed, so an
    /// observation counts only until a second node is granted an epoch.
    fn end_before(&self, grant: &EpochRecord, previous: Option<&PgObservation>) -> Option<Lsn> {
        let observed = previous.and_then(PgObservation::position).map(|it| it.lsn);
        let is_only_grant = self.grants_since_writes().count() == 1;
        recorded_end_before(grant).or(observed.filter(|_| is_only_grant))
    }
}

/// Returns the most bytes of WAL whose loss `grant` has accepted, or `UNKNOWN_LOSS`.
fn bounded_loss(grant: &EpochRecord) -> u64 {
    match (grant.may_have_lost_bytes, grant.cause) {
        (None, _) => 0,
        // `async` mode bounds the loss by a report from just before the failure. An operator may accept any loss.
        (Some(bytes), Cause::Failover | Cause::Switchover | Cause::Start) => bytes,
        (Some(_), _) => UNKNOWN_LOSS,
    }
}

/// Returns the end of the previous primary's WAL that `grant` records: in a field, or in the text of a clean shutdown.
fn recorded_end_before(grant: &EpochRecord) -> Option<Lsn> {
    grant.previous_end.or(EpochRecord::clean_end(&grant.why))
}
