//! The lease state of one node. The lease is the time-limited permission to be primary during a numbered epoch.
//!
//! The primary's agent (the `Holder`) keeps sending renewals. Each node (a `Voter`) that acknowledges one promises to
//! support no new primary for a fixed time, unless it has already pledged to a later epoch and so refuses. A majority
//! of acknowledgments moves the lease's deadline forward.
//!
//! The deadline is passed on to the guard, a separate process that kills (fences) the server when it is reached. The
//! agent can ask the guard to freeze the server instead. The lease is then suspended, and can still resume.
//!
//! A `ClockReading` holds two clocks, `boot_ns` and `raw_ns`. A lease ends when either reaches the deadline, hence
//! `any_reached` and `until_any`. See "The lease" in `docs/safety.md`.

use super::addresses::{Addresses, Stamp};
use super::guard_link::GuardLink;
use super::status::LeaseStatus;
use super::wire::{Datagram, Key, Kind};
use agent_core::cluster::LeaseVoters;
use agent_core::ids::{Epoch, NodeId};
use agent_core::lease::{Holder, RenewAnswer, Support, Voter};
use agent_core::time::ClockReading;
use agent_core::timing::Timing;
use agent_fencing::clock;
use std::net::SocketAddr;
use std::time::Duration;

/// The renewal interval until a majority has acknowledged the lease.
const INITIAL_RENEW_INTERVAL: Duration = Duration::from_millis(50);
/// How long after a suspension the server's health probes may still be late.
const RESUME_GRACE: Duration = Duration::from_secs(3);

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
    /// The previous epoch's holder state, kept while this node continues into the next epoch without interruption.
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
    /// How long a server may stay frozen after its lease has expired. Zero kills it at once.
    pub(super) suspension: Duration,
    /// Whether the cluster's feature level and settings allow suspension.
    pub(super) may_suspend: bool,
    /// Until when the voters and the guard are asked to wait for this agent's restart.
    pub(super) restart_by: Option<ClockReading>,
    /// When the server was last seen suspended.
    pub(super) last_suspended: Option<ClockReading>,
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
            suspended: deadline.is_none() && self.can_resume_after_deadline(now),
            just_resumed: self
                .last_suspended
                .is_some_and(|at| !now.any_reached(at.plus(RESUME_GRACE))),
            inherited: self.has_inherited_deadline(),
            kill_at: self.kill_at(now).filter(|_| self.freezes_at_deadline()),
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

    /// Whether the guard only freezes the server at the deadline, and the lease can still resume afterward.
    fn can_resume_after_deadline(&self, now: ClockReading) -> bool {
        self.freezes_at_deadline() && self.resumable_deadline(now).is_some()
    }

    /// Whether the guard has agreed to freeze the server at the deadline instead of killing it.
    fn freezes_at_deadline(&self) -> bool {
        self.guard_link
            .as_ref()
            .is_some_and(GuardLink::freezes_at_deadline)
    }

    /// The deadline that the guard has confirmed, unless the lease has ended for good.
    fn resumable_deadline(&self, now: ClockReading) -> Option<ClockReading> {
        let holder = self.holder.as_ref().filter(|holder_state| {
            holder_state.epoch() > self.fenced
                && (holder_state.is_valid(now) || holder_state.is_suspended(now))
        })?;
        self.guard_link.as_ref()?.limit(holder.deadline()?)
    }

    /// Returns until when the guard should defer the kill. Only a running agent asks for that, when renewals are
    /// failing or before a planned restart. If the agent dies or hangs, the other nodes fail over anyway, and clients
    /// should not wait.
    fn kill_at(&self, now: ClockReading) -> Option<ClockReading> {
        let deadline = self
            .resumable_deadline(now)
            .filter(|_| self.may_suspend && !self.suspension.is_zero())?;
        // Renewals count as failing once at most half of the lease is left.
        let is_at_risk = now.until_any(deadline) <= self.timing.lease() / 2;
        self.restart_by
            .or(is_at_risk.then(|| deadline.plus(self.suspension)))
    }

    /// Returns the current and the previous holder state, as far as they exist.
    pub(super) fn holders(&self) -> impl Iterator<Item = &Holder> {
        self.holder.iter().chain(&self.previous_holder)
    }

    fn holders_mut(&mut self) -> impl Iterator<Item = &mut Holder> {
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

    /// Sends the guard the current deadline. If the guard has already killed the server, ends the lease and returns
    /// that epoch.
    pub(super) fn synchronize_guard(&mut self, now: ClockReading) -> Option<Epoch> {
        let deadline = self.confirmed_by_voters(now);
        let epoch = self.holder.as_ref().map(Holder::epoch);
        let held_lease = epoch.filter(|epoch| *epoch > self.fenced).zip(deadline);
        let kill_at = self.kill_at(now);
        let fenced_epoch =
            self.guard_link
                .as_mut()?
                .synchronize(held_lease, kill_at, self.timing.renew(), now);
        self.update_suspension(now);
        let fenced_epoch = fenced_epoch?;
        self.end_up_to(fenced_epoch);
        Some(fenced_epoch)
    }

    /// Allows the lease to be suspended only if the guard will freeze the server, and maintains a suspended lease.
    fn update_suspension(&mut self, now: ClockReading) {
        let suspension = if self.freezes_at_deadline() {
            self.suspension
        } else {
            Duration::ZERO
        };
        let Some(holder) = &mut self.holder else { return };
        holder.allow_suspension(suspension);
        if !holder.is_suspended(now) {
            return;
        }
        // Renew rapidly, so that the lease resumes as soon as possible.
        self.last_suspended = Some(now);
        self.next_renewal = self.next_renewal.earlier(now.plus(INITIAL_RENEW_INTERVAL));
        // This node's own pledge to a later epoch counts as a refusal, which ends a suspended lease.
        if self.voter.pledge() > holder.epoch() {
            holder.on_refusal(now);
        }
    }

    /// Ends this node's leases of `epoch` and earlier epochs.
    pub(super) fn end_up_to(&mut self, epoch: Epoch) {
        for holder in self.holders_mut().filter(|holder| holder.epoch() <= epoch) {
            holder.end();
        }
    }

    /// Returns the epoch to fence if a lease was held and none is valid now. Also ends this node's leases if the
    /// guard's deadline has passed.
    ///
    /// Epochs that were already fenced are ignored, because the first renewal of a later epoch may still be in flight.
    pub(super) fn expired_epoch(&mut self, now: ClockReading) -> Option<Epoch> {
        let fenced = self.fenced;
        // Of the time that fencing may take (`fence_ms`), allow a third for the freeze. The rest remains for the kill
        // if the freeze fails.
        let freeze_within = Duration::from_millis(self.timing.fence_ms) / 3;
        let guard_deadline_passed = self
            .guard_link
            .as_ref()
            .is_some_and(|guard_link| guard_link.has_expired(now, freeze_within));
        // The guard freezes the server in time, and the lease may still resume, so there is nothing to fence.
        if !guard_deadline_passed && self.can_resume_after_deadline(now) {
            return None;
        }
        let mut holders: Vec<&mut Holder> = self
            .holders_mut()
            .filter(|holder| holder.epoch() > fenced)
            .collect();
        if guard_deadline_passed {
            holders.iter_mut().for_each(|holder| holder.end());
        }
        if holders.iter().any(|holder| holder.is_valid(now)) {
            return None;
        }
        // No lease is valid. Fence only if one has ended, as opposed to still awaiting its first majority.
        let is_expired = holders.iter_mut().any(|holder| holder.is_over(now));
        let newest = holders.iter().map(|holder| holder.epoch()).max()?;
        is_expired.then_some(newest)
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

    /// Starts a renewal round and returns the datagrams to send.
    pub(super) fn renewals(&mut self, now: ClockReading) -> Vec<(SocketAddr, Datagram)> {
        let Some(holder) = self.holder.as_mut().filter(|holder| holder.epoch() > self.fenced) else {
            return Vec::new();
        };
        let Some(renewal) = holder.renew(now) else {
            return Vec::new();
        };
        // Renew rapidly until the first majority, and then at the configured interval.
        let renew_interval = if holder.is_valid(now) {
            self.timing.renew()
        } else {
            INITIAL_RENEW_INTERVAL
        };
        self.next_renewal = now.plus(renew_interval);
        let stamp = Stamp {
            epoch: renewal.epoch,
            incarnation: self.incarnation,
            round: renewal.round,
        };
        self.peers.record_sent(stamp, now);
        // A probe is the renewal of a suspended lease that asks for no promise.
        let promise = if renewal.is_probe {
            Duration::ZERO
        } else {
            self.timing.promise()
        };
        // Before a planned restart of this agent, also tell the voters how long to wait for it.
        let restart_by = self
            .restart_by
            .filter(|_| self.freezes_at_deadline() && !renewal.is_probe);
        let restart_notice = restart_by.map(|by| Kind::Restarting {
            timeout: now.until_any(by),
        });
        self.distribute_renewal(stamp, promise, restart_notice)
    }

    /// Has this node's own voter answer a renewal directly. Returns the datagrams for the other voters, which get the
    /// renewal, and any restart notice, at each of their addresses.
    fn distribute_renewal(
        &mut self,
        stamp: Stamp,
        promise: Duration,
        restart_notice: Option<Kind>,
    ) -> Vec<(SocketAddr, Datagram)> {
        let Stamp {
            epoch,
            incarnation,
            round,
        } = stamp;
        let mut datagrams = Vec::new();
        for node in self.voters.all() {
            if node == self.me {
                if self.voter.renew(epoch, incarnation, promise, clock::read()) == RenewAnswer::Granted {
                    self.record_acknowledgment(epoch, round, node, clock::read());
                }
                continue;
            }
            for kind in std::iter::once(Kind::Renew { promise }).chain(restart_notice) {
                let datagram = Datagram {
                    from: self.me,
                    to: node,
                    epoch,
                    round,
                    incarnation,
                    kind,
                };
                datagrams.extend(self.peers.addresses_of(node).map(|address| (address, datagram)));
            }
        }
        datagrams
    }

    /// Records that voter `by` has acknowledged a renewal of `epoch`.
    fn record_acknowledgment(&mut self, epoch: Epoch, round: u64, by: NodeId, now: ClockReading) {
        let holders = [self.holder.as_mut(), self.previous_holder.as_mut()]
            .into_iter()
            .flatten();
        for holder in holders.filter(|holder| holder.epoch() == epoch) {
            if holder.on_ack(round, by, &self.voters, now)
                && let Some(deadline) = holder.deadline()
            {
                self.support.record_deadline(deadline, self.voters.version);
            }
        }
    }

    /// Returns whether a voter has missed two of this node's renewals since `last_heard`.
    pub(super) fn is_silent(&self, last_heard: Option<ClockReading>, now: ClockReading) -> bool {
        let is_renewing = self
            .holder
            .as_ref()
            .is_some_and(|holder| holder.epoch() > self.fenced);
        // Allow two renewal intervals. Without a deadline, the lease is still being acquired at the initial interval.
        let timeout = match self.holder.as_ref().and_then(Holder::deadline) {
            Some(_) => self.timing.renew() * 2,
            None => INITIAL_RENEW_INTERVAL * 2,
        };
        is_renewing && last_heard.is_none_or(|last_heard| now.any_reached(last_heard.plus(timeout)))
    }

    /// Handles a datagram, and returns the reply for its sender, if any.
    pub(super) fn receive(
        &mut self,
        datagram: Datagram,
        from: SocketAddr,
        now: ClockReading,
    ) -> Option<Datagram> {
        if datagram.to != self.me {
            return None;
        }
        let is_renewal = matches!(datagram.kind, Kind::Renew { .. });
        // Every other kind is treated as a reply here, including a restart notice.
        let is_reply_to_earlier_agent = !is_renewal && datagram.incarnation != self.incarnation;
        // `record_datagram` returns whether the datagram is the latest from its sender.
        let is_new = !is_reply_to_earlier_agent && self.peers.record_datagram(&datagram, from, now);
        // Ignore a repeated renewal, whatever its sender. It would bind this voter for longer than the lease holder
        // asked.
        if is_renewal && !is_new {
            return None;
        }
        match datagram.kind {
            Kind::Renew { .. } if self.withheld == Some(datagram.epoch) => None,
            Kind::Renew { promise } => Some(self.answer_renewal(datagram, promise, now)),
            Kind::Granted if datagram.incarnation == self.incarnation => {
                self.record_acknowledgment(datagram.epoch, datagram.round, datagram.from, now);
                None
            }
            Kind::Restarting { timeout } => {
                self.voter
                    .await_restart(datagram.epoch, datagram.incarnation, timeout);
                None
            }
            // The voter has pledged to a later epoch. That ends the lease only if it is suspended.
            Kind::Pledged { .. } if is_new => {
                let holder = self
                    .holder
                    .as_mut()
                    .filter(|holder| holder.epoch() == datagram.epoch)?;
                holder.on_refusal(now);
                None
            }
            // A refusal is no reason to stop: a majority of the others may still grant it.
            Kind::Granted | Kind::Pledged { .. } | Kind::TooLong => None,
        }
    }

    /// Passes another node's renewal to this node's voter, and returns the reply.
    fn answer_renewal(&mut self, renewal: Datagram, promise: Duration, now: ClockReading) -> Datagram {
        let kind = match self.voter.renew(renewal.epoch, renewal.incarnation, promise, now) {
            RenewAnswer::Granted => Kind::Granted,
            RenewAnswer::Pledged { to } => Kind::Pledged { to },
            RenewAnswer::TooLong => Kind::TooLong,
        };
        Datagram {
            from: self.me,
            to: renewal.from,
            kind,
            ..renewal
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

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
            suspension: Duration::ZERO,
            may_suspend: false,
            restart_by: None,
            last_suspended: None,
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
        assert_eq!(granted_again(5).expired_epoch(at(150)), None);
    }

    #[test]
    fn expiry_before_next_confirmation_fences_the_server() {
        let mut state = granted_again(4);
        assert_eq!(
            state.expired_epoch(at(99)),
            None,
            "the lease of epoch 5 still holds"
        );
        assert_eq!(state.expired_epoch(at(150)), Some(Epoch(6)));
    }
}
