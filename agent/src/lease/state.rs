//! The lease state of one node, and the status that the rest of the agent reads from it.
//!
//! The lease is the time-limited permission to be primary during a numbered *epoch*. A node has up to two roles:
//!
//! * As the `Holder`, the primary's agent keeps sending renewals. A majority of acknowledgments moves the lease's
//!   deadline forward.
//! * As a `Voter`, each node acknowledges renewals, and thereby *promises* to support no new primary for a fixed time.
//!   It refuses once it has *pledged*, that is, permanently committed to a later epoch.
//!
//! `renewal` implements that exchange. `expiry` implements what happens at the deadline: the *guard*, a separate
//! process, kills (*fences*) the server or freezes (*suspends*) it.
//!
//! A `ClockReading` holds two clocks, `boot_ns` and `raw_ns`. A lease ends when either reaches the deadline, hence
//! `any_reached` and `until_any`. See "The lease" in `docs/safety.md`.

use super::addresses::Addresses;
use super::expiry::Suspension;
use super::guard_link::GuardLink;
use super::status::LeaseStatus;
use super::wire::Key;
use agent_core::cluster::LeaseVoters;
use agent_core::ids::{Epoch, NodeId};
use agent_core::lease::{Holder, Support, Voter};
use agent_core::time::ClockReading;
use agent_core::timing::Timing;
use agent_fencing::clock;
use std::time::Duration;

/// The state that the lease thread and the rest of the agent share under one lock. No method blocks.
pub(super) struct LeaseState {
    pub(super) me: NodeId,
    /// The number of this start of the agent.
    pub(super) incarnation: u64,
    /// The key that authenticates datagrams. `None` until the cluster state is known.
    pub(super) key: Option<Key>,
    /// The previous key, and until when it is accepted. Nodes learn of a new key at different times.
    pub(super) former_key: Option<(Key, ClockReading)>,
    /// This node's own role as a voter: the promise and the pledge that it has given.
    pub(super) voter: Voter,
    /// The lease that this node holds or is acquiring.
    pub(super) holder: Option<Holder>,
    /// The previous epoch's lease, if this node was granted the next epoch too. It is no longer renewed, but covers the
    /// time until a majority has acknowledged the new one.
    pub(super) previous_holder: Option<Holder>,
    /// The latest epoch whose server this agent has fenced.
    pub(super) fenced: Epoch,
    /// The nodes of which a majority must acknowledge a renewal. Each change of the set has a version number.
    pub(super) voters: LeaseVoters,
    /// The members' addresses, and when each member was last heard.
    pub(super) peers: Addresses,
    /// Tracks which version of the voter set gave the deadlines that may still be in use. After a membership change,
    /// the old set is needed until the new one has given a later deadline.
    pub(super) support: Support,
    pub(super) timing: Timing,
    pub(super) next_renewal: ClockReading,
    /// The connection to the guard. `None` on a witness.
    pub(super) guard_link: Option<GuardLink>,
    pub(super) suspension: Suspension,
    /// The epoch whose renewals this voter ignores, because its primary cannot serve.
    pub(super) withheld: Option<Epoch>,
}

impl LeaseState {
    /// Returns the keys that are accepted for datagrams, the current one first.
    pub(super) fn keys(&self, now: ClockReading) -> impl Iterator<Item = &Key> {
        let former = self.former_key.as_ref();
        let former = former.filter(|(_, until)| !now.any_reached(*until));
        self.key.iter().chain(former.map(|(key, _)| key))
    }

    /// Returns the lease as the rest of the agent sees it. The epoch is 0 if this node has no `holder`.
    pub(super) fn status(&self) -> LeaseStatus {
        let now = clock::read();
        let current_holder = self.holder.as_ref();
        let deadline = self.valid_deadline(now);
        LeaseStatus {
            epoch: current_holder.map_or(Epoch(0), Holder::epoch),
            deadline,
            fenced: self.fenced,
            pledge: self.voter.pledge(),
            renewed: deadline.and_then(|_| self.last_acknowledged_renewal(now)),
            timing: self.timing,
            voters: self.support.version(),
            suspended: deadline.is_none() && self.is_resumable(now),
            just_resumed: self.suspension.is_recent(now),
            inherited: self.has_inherited_deadline(),
            kill_at: self.agreed_kill_time(now),
        }
    }

    /// Returns the lease's deadline, unless it has passed. It counts only as far as both the voters and the guard have
    /// confirmed it.
    fn valid_deadline(&self, now: ClockReading) -> Option<ClockReading> {
        let mut deadline = self.confirmed_by_voters(now)?;
        if let Some(guard_link) = &self.guard_link {
            deadline = guard_link.limit(deadline)?;
        }
        (!now.any_reached(deadline)).then_some(deadline)
    }

    /// Returns when the latest acknowledged renewal was sent. Readings are ordered by the smaller of their clocks.
    fn last_acknowledged_renewal(&self, now: ClockReading) -> Option<ClockReading> {
        self.valid_holders(now)
            .filter_map(Holder::renewed_at)
            .max_by_key(|sent| sent.boot_ns.min(sent.raw_ns))
    }

    /// Whether the guard still enforces a deadline of this epoch from before this agent's start.
    fn has_inherited_deadline(&self) -> bool {
        match (&self.holder, &self.guard_link) {
            (Some(holder), Some(guard_link)) => guard_link.has_inherited(holder.epoch()),
            _ => false,
        }
    }

    /// Returns the current and the previous holder state, as far as they exist.
    pub(super) fn holders(&self) -> impl Iterator<Item = &Holder> {
        self.holder.iter().chain(&self.previous_holder)
    }

    pub(super) fn holders_mut(&mut self) -> impl Iterator<Item = &mut Holder> {
        self.holder.iter_mut().chain(&mut self.previous_holder)
    }

    /// Returns the holder states with a valid lease. There are two during an uninterrupted change of epoch, and the
    /// later deadline then applies.
    fn valid_holders(&self, now: ClockReading) -> impl Iterator<Item = &Holder> {
        self.holders().filter(move |holder| holder.is_valid(now))
    }

    /// Returns the latest deadline that a majority of the voters has acknowledged.
    pub(super) fn confirmed_by_voters(&self, now: ClockReading) -> Option<ClockReading> {
        self.valid_holders(now)
            .filter_map(Holder::deadline)
            .max_by_key(|deadline| deadline.boot_ns.min(deadline.raw_ns))
    }

    /// Ends this node's leases of `epoch` and earlier epochs.
    pub(super) fn end_up_to(&mut self, epoch: Epoch) {
        for holder in self.holders_mut().filter(|holder| holder.epoch() <= epoch) {
            holder.end();
        }
    }

    /// Returns how long this node is bound to epochs below `next`, as a voter or by its own valid lease.
    pub(super) fn bound_for(&self, next: Epoch, now: ClockReading) -> Duration {
        let own_deadlines = self
            .holders()
            .filter(|holder| holder.epoch() < next && holder.is_valid(now))
            .filter_map(Holder::deadline);
        let own_lease_left = own_deadlines
            .map(|deadline| now.until_any(deadline))
            .max()
            .unwrap_or_default();
        self.voter.bound_for(next, now).max(own_lease_left)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::lease::wire::{Datagram, Kind};

    fn at(ms: u64) -> ClockReading {
        ClockReading {
            boot_ns: ms * 1_000_000,
            raw_ns: ms * 1_000_000,
        }
    }

    /// Returns a node whose lease of epoch 5 expires at 100 ms, and which has just been granted epoch 6. `fenced` is
    /// the latest epoch whose server it has fenced.
    fn granted_again(fenced: u64) -> LeaseState {
        let lease = Duration::from_millis(100);
        let mut voters = LeaseVoters::default();
        voters.install(1, &[[NodeId(1)].into()], true);
        let mut before = Holder::new(Epoch(5), lease);
        let renewal = before.renew(at(0)).expect("a fresh holder renews");
        assert!(before.on_ack(renewal.round, NodeId(1), &voters, at(1)));
        LeaseState {
            me: NodeId(1),
            incarnation: 1,
            key: None,
            former_key: None,
            voter: Voter::on_start(Epoch(6), lease, at(0)),
            holder: Some(Holder::new(Epoch(6), lease)),
            previous_holder: Some(before),
            fenced: Epoch(fenced),
            voters,
            peers: Addresses::default(),
            support: Support::unknown(at(0)),
            timing: Timing::default(),
            next_renewal: at(150),
            guard_link: None,
            suspension: Suspension::default(),
            withheld: None,
        }
    }

    #[test]
    fn repeated_renewal_does_not_extend_the_promise() {
        let mut state = granted_again(5);
        let holder = NodeId(2);
        state.peers.set_members([(holder, "n2:7".to_owned())].into());
        // Delivers renewal `round` at `ms`. Returns whether it was answered, and how long the voter is still bound.
        let mut renew = |round, ms| {
            let renewal = Datagram {
                from: holder,
                to: NodeId(1),
                epoch: Epoch(7),
                round,
                incarnation: 1,
                kind: Kind::Renew {
                    promise: Duration::from_millis(100),
                },
            };
            let from = "10.0.0.2:7".parse().expect("an address");
            let answered = state.receive(renewal, from, at(ms)).is_some();
            (answered, state.voter.bound_for(Epoch(8), at(ms)))
        };
        assert_eq!(renew(4, 1_000), (true, Duration::from_millis(100)));
        for (round, ms, left) in [(4, 1_060, 40), (3, 1_090, 10), (4, 1_200, 0)] {
            assert_eq!(renew(round, ms), (false, Duration::from_millis(left)));
        }
        assert_eq!(renew(5, 1_300), (true, Duration::from_millis(100)));
    }

    #[test]
    fn fenced_epoch_does_not_end_the_next_one() {
        assert_eq!(granted_again(5).end_expired_lease(at(150)), None);
    }

    #[test]
    fn expiry_before_next_confirmation_fences_the_server() {
        let mut state = granted_again(4);
        assert_eq!(
            state.end_expired_lease(at(99)),
            None,
            "the lease of epoch 5 still holds"
        );
        assert_eq!(state.end_expired_lease(at(150)), Some(Epoch(6)));
    }
}
