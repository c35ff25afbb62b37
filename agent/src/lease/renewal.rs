//! The exchange of datagrams that renews the lease, the time-limited permission to be primary during a numbered epoch.
//!
//! The primary's agent (the *holder*) sends them in numbered rounds to every node (the *voters*):
//!
//! | Datagram     | Sender | Meaning                                                        |
//! |--------------|--------|----------------------------------------------------------------|
//! | `Renew`      | holder | *Promise* to support no other primary for this long.           |
//! | `Restarting` | holder | This agent is about to restart, so wait for it.                |
//! | `Granted`    | voter  | The voter promises. A majority of these moves the deadline.    |
//! | `Pledged`    | voter  | The voter refuses, because it has committed to a later epoch.  |
//! | `TooLong`    | voter  | The voter refuses, because it may not promise for that long.   |
//!
//! Each datagram carries the epoch, the round and the holder's *incarnation*, which counts the starts of its agent. A
//! lease is *suspended* while it has expired, but its server is only frozen and can still resume.

use super::addresses::Stamp;
use super::state::LeaseState;
use super::wire::{Datagram, Kind};
use agent_core::ids::{Epoch, NodeId};
use agent_core::lease::{Holder, RenewAnswer};
use agent_core::time::ClockReading;
use agent_fencing::clock;
use std::net::SocketAddr;
use std::time::Duration;

/// The renewal interval until a majority has acknowledged the lease, and while it is suspended.
pub(super) const RAPID_RENEW_INTERVAL: Duration = Duration::from_millis(50);

impl LeaseState {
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
            RAPID_RENEW_INTERVAL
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
            .suspension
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
        // Allow two renewal intervals. Without a deadline, the lease is still being acquired at the rapid interval.
        let timeout = match self.holder.as_ref().and_then(Holder::deadline) {
            Some(_) => self.timing.renew() * 2,
            None => RAPID_RENEW_INTERVAL * 2,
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
        match datagram.kind {
            Kind::Renew { promise } => return self.receive_renewal(datagram, promise, from, now),
            Kind::Restarting { timeout } => {
                self.voter
                    .await_restart(datagram.epoch, datagram.incarnation, timeout);
            }
            Kind::Granted | Kind::Pledged { .. } | Kind::TooLong => self.receive_reply(datagram, from, now),
        }
        None
    }

    /// As a voter, handles another node's renewal. Returns the reply, unless the renewal is ignored.
    fn receive_renewal(
        &mut self,
        renewal: Datagram,
        promise: Duration,
        from: SocketAddr,
        now: ClockReading,
    ) -> Option<Datagram> {
        let is_latest = self.peers.record_datagram(&renewal, from, now);
        // Ignore a repeated renewal, whatever its sender. It would bind this voter for longer than the lease holder
        // asked.
        if !is_latest {
            return None;
        }
        // This voter has concluded that the primary cannot serve, and lets its lease expire.
        if self.withheld == Some(renewal.epoch) {
            return None;
        }
        Some(self.answer_renewal(renewal, promise, now))
    }

    /// As the holder, handles a voter's reply to a renewal.
    fn receive_reply(&mut self, reply: Datagram, from: SocketAddr, now: ClockReading) {
        let is_for_earlier_agent = reply.incarnation != self.incarnation;
        if is_for_earlier_agent {
            return;
        }
        let is_latest = self.peers.record_datagram(&reply, from, now);
        match reply.kind {
            // An acknowledgment counts only for the round that it names, so its order of arrival does not matter.
            Kind::Granted => self.record_acknowledgment(reply.epoch, reply.round, reply.from, now),
            Kind::Pledged { .. } if is_latest => self.record_refusal(reply.epoch, now),
            // A refusal is no reason to stop: a majority of the others may still grant the renewal.
            _ => {}
        }
    }

    /// Records that a voter has pledged to an epoch after `epoch`. That ends the lease only if it is suspended.
    fn record_refusal(&mut self, epoch: Epoch, now: ClockReading) {
        if let Some(holder) = &mut self.holder
            && holder.epoch() == epoch
        {
            holder.on_refusal(now);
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
