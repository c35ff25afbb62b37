//! The state machine of the lease holder: the node that may be primary in an epoch (one primary's numbered tenure).
//!
//! The holder keeps sending renewals to the voters. A voter that acknowledges one promises to support no other primary
//! for a fixed time. Once a majority has acknowledged the same renewal, the holder may write until a deadline that
//! counts from when the renewal was sent.
//!
//! | State | Lasts until | The server |
//! |---|---|---|
//! | acquiring | the first majority, or at most `acquire_deadline` | may not write |
//! | valid | `deadline`, which each renewal moves | may write |
//! | suspended | a majority renews the lease, or at most `suspension_limit` after `deadline` | is frozen |
//! | ended | (final) | is killed (*fenced*) |
//!
//! Unless suspension is allowed, an expired lease ends immediately. See section 2 of `docs/safety.md`.
//!
//! A `ClockReading` holds the readings of two clocks. A deadline has passed as soon as either reaches it
//! (`any_reached`).

use crate::cluster::LeaseVoters;
use crate::ids::{Epoch, NodeId};
use crate::sabotage::Rule;
use crate::time::ClockReading;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// The lease holder's state for one epoch.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Holder {
    epoch: Epoch,
    /// How long each renewal is valid.
    lease: Duration,
    next_round: u64,
    /// Pending renewals by round number.
    rounds: BTreeMap<u64, Round>,
    /// When the lease expires; `None` until a majority has acknowledged a renewal.
    deadline: Option<ClockReading>,
    /// The clock reading taken before sending the latest renewal that a majority acknowledged.
    renewed_at: Option<ClockReading>,
    /// When the holder stops trying if no majority has ever acknowledged a renewal.
    acquire_deadline: Option<ClockReading>,
    has_ended: bool,
    /// How long after its deadline the lease can be resumed.
    suspension_limit: Duration,
    /// Whether a majority has answered a probe since the last renewal.
    probe_answered: bool,
}

/// One renewal that is waiting for a majority of acknowledgments.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Round {
    sent_at: ClockReading,
    /// The lease duration at the time of sending. The voters were asked for a promise that covers only this duration.
    /// It is zero for a probe.
    lease: Duration,
    acks: BTreeSet<NodeId>,
}

impl Round {
    fn is_probe(&self) -> bool {
        self.lease.is_zero()
    }
}

/// The request that the holder sends to every voter.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Renewal {
    pub epoch: Epoch,
    /// Distinguishes the renewals of one epoch.
    pub round: u64,
    /// A probe requests no promise and gives no lease. It only tests whether the voters' replies arrive.
    pub is_probe: bool,
}

/// A holder that gets no majority within this many lease durations abandons the epoch. If its renewals arrive but the
/// replies are lost, it would otherwise block a failover forever.
const ACQUIRE_TIMEOUT_LEASES: u32 = 2;

/// The maximum number of renewals that await acknowledgments.
const MAX_PENDING_ROUNDS: usize = 16;

impl Holder {
    /// Creates a holder that has been granted `epoch` but has no lease yet. Each renewal is valid for `lease`.
    #[must_use]
    pub fn new(epoch: Epoch, lease: Duration) -> Holder {
        Holder {
            epoch,
            lease,
            next_round: 1,
            rounds: BTreeMap::new(),
            deadline: None,
            renewed_at: None,
            acquire_deadline: None,
            has_ended: false,
            suspension_limit: Duration::ZERO,
            probe_answered: false,
        }
    }

    #[must_use]
    pub fn epoch(&self) -> Epoch {
        self.epoch
    }

    /// Changes the lease duration for future renewals.
    pub fn set_lease(&mut self, lease: Duration) {
        self.lease = lease;
    }

    /// Allows the lease to be resumed for `limit` after its deadline. The server must be frozen meanwhile.
    pub fn allow_suspension(&mut self, limit: Duration) {
        self.suspension_limit = limit;
    }

    /// Returns whether the deadline has passed but a majority can still resume the lease.
    #[must_use]
    pub fn is_suspended(&self, now: ClockReading) -> bool {
        let has_passed = |end: Option<ClockReading>| end.is_some_and(|end| now.any_reached(end));
        !self.has_ended && has_passed(self.deadline) && !has_passed(self.ends_at())
    }

    /// Handles a voter's reply that it has committed to a later epoch. A suspended lease then ends, so that the server
    /// is killed and the failover gets a confirmation of that.
    pub fn on_refusal(&mut self, now: ClockReading) {
        if self.is_suspended(now) {
            self.has_ended = true;
        }
    }

    /// Starts a renewal. The caller must read `now` before sending it to any voter.
    ///
    /// Returns `None` once the lease has ended, because a fenced holder must not extend the voters' promises. The same
    /// applies once the attempt to acquire the lease has timed out.
    pub fn renew(&mut self, now: ClockReading) -> Option<Renewal> {
        self.end_if_expired(now);
        if self.has_ended {
            return None;
        }
        self.acquire_deadline
            .get_or_insert(now.plus(self.lease * ACQUIRE_TIMEOUT_LEASES));
        // While suspended, send probes until a majority answers one. If only the replies are lost, real renewals would
        // delay the failover without ever resuming the lease. An answered probe allows exactly one real renewal.
        let is_probe = self.is_suspended(now) && !self.probe_answered;
        self.probe_answered = false;
        let round = self.next_round;
        self.next_round += 1;
        self.rounds.insert(
            round,
            Round {
                sent_at: now,
                lease: if is_probe { Duration::ZERO } else { self.lease },
                acks: BTreeSet::new(),
            },
        );
        while self.rounds.len() > MAX_PENDING_ROUNDS {
            self.rounds.pop_first();
        }
        Some(Renewal {
            epoch: self.epoch,
            round,
            is_probe,
        })
    }

    /// Records a voter's acknowledgment. Returns whether it completed a majority that set a new deadline.
    pub fn on_ack(&mut self, round: u64, voter: NodeId, voters: &LeaseVoters, now: ClockReading) -> bool {
        self.end_if_expired(now);
        if self.has_ended {
            return false;
        }
        let Some(pending) = self.rounds.get_mut(&round) else {
            return false;
        };
        pending.acks.insert(voter);
        if !voters.is_majority(&pending.acks) {
            return false;
        }
        // A probe gives no lease, but lets the next round be a real renewal.
        if pending.is_probe() {
            self.probe_answered = true;
            return false;
        }
        // Only tests turn this safety rule off, to show that they detect the violation.
        let sent_at = match Rule::DeadlineFromSendTime.is_off() {
            true => now,
            false => pending.sent_at,
        };
        let deadline = sent_at.plus(pending.lease);
        // Older renewals can only give earlier deadlines.
        self.rounds = self.rounds.split_off(&(round + 1));
        if now.any_reached(deadline) {
            return false;
        }
        self.deadline = Some(deadline);
        self.renewed_at = Some(sent_at);
        true
    }

    /// Ends the lease early, because the server was fenced or the holder releases the lease voluntarily.
    pub fn end(&mut self) {
        self.has_ended = true;
    }

    /// Returns whether the node may write at `now`.
    #[must_use]
    pub fn is_valid(&self, now: ClockReading) -> bool {
        !self.has_ended && self.deadline.is_some_and(|deadline| !now.any_reached(deadline))
    }

    /// Ends the lease if its time has run out, and returns whether it has ended or could not be acquired. This state is
    /// final: the caller must stop the server and confirm that to the other nodes (the fence receipt).
    pub fn is_over(&mut self, now: ClockReading) -> bool {
        self.end_if_expired(now);
        self.has_ended
    }

    /// Returns when the lease expires; `None` until a majority has acknowledged a renewal.
    #[must_use]
    pub fn deadline(&self) -> Option<ClockReading> {
        self.deadline
    }

    /// Returns the clock reading taken before sending the latest renewal that a majority acknowledged, if any.
    #[must_use]
    pub fn renewed_at(&self) -> Option<ClockReading> {
        self.renewed_at
    }

    /// Returns when the lease, or the attempt to acquire it, ends unless a majority replies; `None` before the first
    /// renewal.
    #[must_use]
    pub fn ends_at(&self) -> Option<ClockReading> {
        match self.deadline {
            Some(deadline) => Some(deadline.plus(self.suspension_limit)),
            None => self.acquire_deadline,
        }
    }

    fn end_if_expired(&mut self, now: ClockReading) {
        if self.ends_at().is_some_and(|end| now.any_reached(end)) {
            self.has_ended = true;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the reading of both clocks at `ms` milliseconds.
    fn at(ms: u64) -> ClockReading {
        ClockReading {
            boot_ns: ms * 1_000_000,
            raw_ns: ms * 1_000_000,
        }
    }

    fn three_voters() -> LeaseVoters {
        let mut voters = LeaseVoters::default();
        // Install membership version 1. `true` would keep earlier voter sets, but there are none.
        voters.install(1, &[[1, 2, 3].map(NodeId).into()], true);
        voters
    }

    #[test]
    fn deadline_counts_from_send_time() {
        let mut holder = Holder::new(Epoch(1), Duration::from_millis(100));
        let renewal = holder.renew(at(0)).expect("a fresh holder renews");
        assert!(!holder.on_ack(renewal.round, NodeId(1), &three_voters(), at(1)));
        assert!(!holder.is_valid(at(1)), "one of three is no majority");
        assert!(holder.on_ack(renewal.round, NodeId(2), &three_voters(), at(60)));
        assert!(holder.is_valid(at(99)));
        assert!(!holder.is_valid(at(100)));
    }

    #[test]
    fn expired_lease_is_never_extended() {
        let mut holder = Holder::new(Epoch(1), Duration::from_millis(100));
        let first = holder.renew(at(0)).expect("a fresh holder renews");
        for node in [1, 2] {
            holder.on_ack(first.round, NodeId(node), &three_voters(), at(1));
        }
        let second = holder.renew(at(50)).expect("the lease is valid");
        for node in [1, 2] {
            assert!(!holder.on_ack(second.round, NodeId(node), &three_voters(), at(101)));
        }
        assert!(!holder.is_valid(at(101)));
        assert_eq!(holder.renew(at(102)), None);
    }

    /// Returns a holder whose lease expired at 100 ms and can be resumed until 600 ms.
    fn suspended() -> Holder {
        let mut holder = Holder::new(Epoch(1), Duration::from_millis(100));
        holder.allow_suspension(Duration::from_millis(500));
        assert!(!renew_with_a_majority(&mut holder, 0).is_probe);
        assert!(holder.is_suspended(at(100)) && !holder.is_valid(at(100)) && !holder.is_over(at(100)));
        holder
    }

    fn renew_with_a_majority(holder: &mut Holder, ms: u64) -> Renewal {
        let renewal = holder.renew(at(ms)).expect("the lease is not over");
        for node in [1, 2] {
            holder.on_ack(renewal.round, NodeId(node), &three_voters(), at(ms + 1));
        }
        renewal
    }

    #[test]
    fn suspended_lease_resumes_after_probe_and_renewal() {
        let mut holder = suspended();
        assert!(holder.renew(at(200)).is_some_and(|it| it.is_probe));
        assert!(renew_with_a_majority(&mut holder, 300).is_probe);
        assert!(!holder.is_valid(at(301)));
        assert!(holder.renew(at(310)).is_some_and(|it| !it.is_probe));
        assert!(
            renew_with_a_majority(&mut holder, 320).is_probe,
            "an unacknowledged renewal is followed by another probe"
        );
        assert!(!renew_with_a_majority(&mut holder, 330).is_probe);
        assert!(holder.is_valid(at(429)) && !holder.is_valid(at(430)));
    }

    /// A pledge is a voter's durable commitment to a later epoch. The voter then refuses renewals.
    #[test]
    fn a_suspension_ends_at_its_limit_or_with_a_pledge() {
        assert!(suspended().is_over(at(600)));
        let mut holder = suspended();
        holder.on_refusal(at(50));
        assert!(holder.is_valid(at(50)), "one pledge does not end a valid lease");
        holder.on_refusal(at(150));
        assert!(holder.is_over(at(150)));
    }

    #[test]
    fn ignores_acks_that_arrive_after_their_deadline() {
        let mut holder = Holder::new(Epoch(1), Duration::from_millis(100));
        let renewal = holder.renew(at(0)).expect("a fresh holder renews");
        for node in [1, 2] {
            assert!(!holder.on_ack(renewal.round, NodeId(node), &three_voters(), at(150)));
        }
        assert!(!holder.is_valid(at(150)));
        assert!(
            holder.renew(at(151)).is_some(),
            "a holder that never had the lease may still acquire it"
        );
    }

    #[test]
    fn holder_without_majority_abandons_epoch() {
        let mut holder = Holder::new(Epoch(1), Duration::from_millis(100));
        assert!(holder.renew(at(0)).is_some());
        assert!(holder.renew(at(199)).is_some());
        assert_eq!(holder.ends_at(), Some(at(200)));
        assert!(!holder.is_over(at(199)));
        assert!(holder.is_over(at(200)));
        assert_eq!(holder.renew(at(201)), None);
    }

    #[test]
    fn acks_of_different_rounds_do_not_add_up() {
        let mut holder = Holder::new(Epoch(1), Duration::from_millis(100));
        let first = holder.renew(at(0)).expect("a fresh holder renews");
        let second = holder.renew(at(10)).expect("renews");
        holder.on_ack(first.round, NodeId(1), &three_voters(), at(11));
        assert!(!holder.on_ack(second.round, NodeId(2), &three_voters(), at(12)));
        assert!(!holder.is_valid(at(12)));
    }

    #[test]
    fn longer_lease_applies_only_to_later_renewals() {
        let mut holder = Holder::new(Epoch(1), Duration::from_millis(100));
        let renewal = holder.renew(at(0)).expect("a fresh holder renews");
        holder.set_lease(Duration::from_millis(1_000));
        for node in [1, 2] {
            holder.on_ack(renewal.round, NodeId(node), &three_voters(), at(1));
        }
        assert!(holder.is_valid(at(99)));
        assert!(
            !holder.is_valid(at(100)),
            "the voters promised only the shorter duration"
        );
    }

    #[test]
    fn lease_expires_when_either_clock_does() {
        let mut holder = Holder::new(Epoch(1), Duration::from_millis(100));
        let renewal = holder.renew(at(0)).expect("a fresh holder renews");
        for node in [1, 2] {
            holder.on_ack(renewal.round, NodeId(node), &three_voters(), at(1));
        }
        assert!(
            !holder.is_valid(ClockReading {
                boot_ns: 100_000_000,
                raw_ns: 0
            }),
            "the lease must expire while the host is suspended"
        );
    }
}
