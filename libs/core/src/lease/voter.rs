//! The state machine of a voter: an agent that renews the lease of the primary (the holder).
//!
//! The holder of an epoch (one term of a primary) renews its lease continually. A voter answers each renewal with a
//! promise to support no later epoch for a fixed time. While a promise runs, the voter is bound. Once it is no longer
//! bound, it may release the epoch: it durably pledges to the next one, and rejects the old holder from then on.
//!
//! Two things change how long a voter is bound. A fence receipt, the holder's confirmation that its server has stopped,
//! ends a promise early. And a voter that restarts has forgotten its promises, so it stays bound during a quarantine
//! that is as long as the longest one.
//!
//! An `incarnation` is the start counter of the holder's agent. `Rule::is_off` is true only in tests, which break a
//! rule to show that they detect the violation. See section 2 of `docs/safety.md`.

use crate::ids::Epoch;
use crate::sabotage::Rule;
use crate::time::ClockReading;
use crate::view::{FenceReceipt, VoterReport};
use std::time::Duration;

/// A voter's lease state.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Voter {
    /// The voter supports no epoch below this one. Must be durable before it is reported to any node.
    pledge: Epoch,
    /// The longest promise that this voter may give, and the length of its quarantine after a restart. Stored durably.
    promise_limit: Duration,
    promise: Option<Promise>,
    /// The end of the quarantine. Promises from before the last start are forgotten, and any of them may be binding
    /// until then.
    quarantine_until: ClockReading,
    /// The holder that issued the latest fence receipt. The receipt covers it and all earlier ones.
    fenced: HolderId,
}

/// One run of the holder's agent within an epoch. A later epoch, or a later start within one, compares greater.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct HolderId {
    epoch: Epoch,
    incarnation: u64,
}

/// The latest promise that the voter has given: at time `at`, binding until `until`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Promise {
    holder: HolderId,
    at: ClockReading,
    until: ClockReading,
    /// How long after `at` the voter waits for the holder's agent to restart. Safety does not depend on it.
    restart_wait: Duration,
}

/// A voter's reply to a renewal.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RenewAnswer {
    /// The voter is bound to the epoch for the duration of the promise.
    Granted,
    /// The voter has pledged to a later epoch.
    Pledged { to: Epoch },
    /// The requested promise is longer than the voter's quarantine would cover. The voter can give it once the latest
    /// settings are on its disk.
    TooLong,
}

impl Voter {
    /// Creates a voter at agent start. `pledge` and `promise_limit` come from disk, and `now` is the start time.
    #[must_use]
    pub fn on_start(pledge: Epoch, promise_limit: Duration, now: ClockReading) -> Voter {
        Voter {
            pledge,
            promise_limit,
            promise: None,
            quarantine_until: now.plus(promise_limit),
            fenced: HolderId::default(),
        }
    }

    /// Returns the epoch that this voter has pledged to.
    #[must_use]
    pub fn pledge(&self) -> Epoch {
        self.pledge
    }

    /// Returns the longest promise that this voter may give.
    #[must_use]
    pub fn promise_limit(&self) -> Duration {
        self.promise_limit
    }

    /// Allows longer promises. Call it only once `limit` is durable. Never lowers the limit.
    pub fn allow_promises(&mut self, limit: Duration) {
        self.promise_limit = self.promise_limit.max(limit);
    }

    /// Handles a renewal of `epoch` that requests a promise for `duration`. `incarnation` is that of the
    /// holder's agent. The caller must read `now` after the renewal arrived.
    pub fn renew(
        &mut self,
        epoch: Epoch,
        incarnation: u64,
        duration: Duration,
        now: ClockReading,
    ) -> RenewAnswer {
        let holder = HolderId { epoch, incarnation };
        if epoch < self.pledge {
            return RenewAnswer::Pledged { to: self.pledge };
        }
        // A fence receipt covers this renewal, so the holder has already stopped its server.
        if holder <= self.fenced {
            return RenewAnswer::Pledged {
                to: self.fenced.epoch.next(),
            };
        }
        if duration > self.promise_limit {
            return RenewAnswer::TooLong;
        }
        if let Some(current) = self.promise
            && current.holder.epoch > epoch
        {
            return RenewAnswer::Pledged {
                to: current.holder.epoch,
            };
        }
        // A request for a promise of zero only tests the connection. A holder with an expired lease sends it, and it
        // does not bind the voter.
        if duration.is_zero() {
            return RenewAnswer::Granted;
        }
        // A test can deliberately cut the promise short.
        let until = match Rule::Promise.is_off() {
            true => now.plus(duration / 4),
            false => now.plus(duration),
        };
        // A shorter promise never replaces a longer one: the holder may miss this reply and keep relying on the earlier
        // promise.
        self.promise = Some(Promise {
            holder,
            at: now,
            until: self.promise.map_or(until, |current| current.until.later(until)),
            restart_wait: Duration::ZERO,
        });
        RenewAnswer::Granted
    }

    /// Handles the announcement that the holder's agent is restarting and its server will be suspended. Delays a
    /// release until `restart_wait` after the last renewal. The next renewal or a fence receipt cancels the delay.
    pub fn await_restart(&mut self, epoch: Epoch, incarnation: u64, restart_wait: Duration) {
        if let Some(promise) = &mut self.promise
            && promise.holder == (HolderId { epoch, incarnation })
        {
            promise.restart_wait = restart_wait;
        }
    }

    /// Records the holder's proof that its server has stopped. Promises to that incarnation and epoch, or to earlier
    /// ones, are no longer binding.
    ///
    /// A promise to a later incarnation still is, because the receipt may arrive after the holder's agent has restarted
    /// and renewed again. For the same reason, a receipt does not end the quarantine.
    pub fn on_receipt(&mut self, receipt: &FenceReceipt) {
        let issuer = HolderId {
            epoch: receipt.epoch,
            incarnation: receipt.incarnation,
        };
        self.fenced = self.fenced.max(issuer);
    }

    /// Returns how much longer this voter is bound to epochs below `next`; zero if it may release them now.
    #[must_use]
    pub fn bound_for(&self, next: Epoch, now: ClockReading) -> Duration {
        if self.pledge >= next {
            return Duration::ZERO;
        }
        if Rule::Quarantine.is_off() && self.promise.is_none() {
            return Duration::ZERO;
        }
        // Unless a fence receipt covers it, a promise binds until it has expired on both clocks, and any wait for a
        // restart is over.
        let promised = match self.promise {
            Some(promise) if promise.holder > self.fenced => {
                now.until_all(promise.until.later(promise.at.plus(promise.restart_wait)))
            }
            _ => Duration::ZERO,
        };
        promised.max(now.until_all(self.quarantine_until))
    }

    /// Pledges to `next`, which rejects every earlier epoch from now on. Call it only when [`Voter::bound_for`] is
    /// zero, and make the pledge durable before reporting it.
    pub fn release(&mut self, next: Epoch) {
        self.pledge = self.pledge.max(next);
    }

    /// Returns to the `durable` pledge after a later one could not be written. That one was never reported, so no grant
    /// relies on it.
    pub fn withdraw_pledge(&mut self, durable: Epoch) {
        self.pledge = self.pledge.min(durable);
    }

    /// Returns this voter's status with regard to the epoch `next`. The Raft leader uses it to decide on a failover.
    #[must_use]
    pub fn report(&self, next: Epoch, now: ClockReading) -> VoterReport {
        VoterReport {
            epoch: self.promise.map_or(Epoch(0), |promise| promise.holder.epoch),
            bound_for: self.bound_for(next, now),
            quarantine: now.until_all(self.quarantine_until),
            silent_for: self.promise.map(|promise| now.since_longest(promise.at)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ids::NodeId;

    const PROMISE: Duration = Duration::from_millis(100);

    /// Returns the reading of both clocks at `ms` milliseconds.
    fn at(ms: u64) -> ClockReading {
        ClockReading {
            boot_ns: ms * 1_000_000,
            raw_ns: ms * 1_000_000,
        }
    }

    /// Returns a voter that started at 0 ms, so that its quarantine ends at 100 ms.
    fn new_voter() -> Voter {
        Voter::on_start(Epoch(1), PROMISE, at(0))
    }

    #[test]
    fn promise_binds_for_its_full_duration() {
        let mut voter = new_voter();
        // Here and below, the number after the epoch is the incarnation of the holder's agent.
        assert_eq!(voter.renew(Epoch(1), 1, PROMISE, at(200)), RenewAnswer::Granted);
        assert_eq!(voter.bound_for(Epoch(2), at(299)), Duration::from_millis(1));
        assert_eq!(voter.bound_for(Epoch(2), at(300)), Duration::ZERO);
    }

    #[test]
    fn shorter_promise_does_not_shorten_earlier_one() {
        let mut voter = new_voter();
        assert_eq!(voter.renew(Epoch(1), 1, PROMISE, at(200)), RenewAnswer::Granted);
        assert_eq!(
            voter.renew(Epoch(1), 1, PROMISE / 4, at(210)),
            RenewAnswer::Granted
        );
        assert_eq!(
            voter.bound_for(Epoch(2), at(240)),
            Duration::from_millis(60),
            "the reply to the shorter promise may be lost, so the holder may rely on the longer one"
        );
        assert_eq!(
            voter.renew(Epoch(1), 1, PROMISE / 4, at(290)),
            RenewAnswer::Granted
        );
        assert_eq!(voter.bound_for(Epoch(2), at(299)), Duration::from_millis(16));
    }

    #[test]
    fn probe_does_not_bind_voter() {
        let mut voter = new_voter();
        assert_eq!(
            voter.renew(Epoch(1), 1, Duration::ZERO, at(200)),
            RenewAnswer::Granted
        );
        assert_eq!(voter, new_voter());
    }

    #[test]
    fn announced_restart_delays_release_until_next_renewal() {
        let mut voter = new_voter();
        voter.renew(Epoch(1), 1, PROMISE, at(200));
        voter.await_restart(Epoch(1), 1, PROMISE * 5);
        assert_eq!(voter.bound_for(Epoch(2), at(400)), PROMISE * 3);
        voter.renew(Epoch(1), 2, PROMISE, at(400));
        voter.await_restart(Epoch(1), 1, PROMISE * 5);
        assert_eq!(
            voter.bound_for(Epoch(2), at(400)),
            PROMISE,
            "a late announcement changes nothing"
        );
    }

    #[test]
    fn restarted_voter_is_bound_during_quarantine() {
        let voter = new_voter();
        assert_eq!(voter.bound_for(Epoch(2), at(99)), Duration::from_millis(1));
        assert_eq!(voter.bound_for(Epoch(2), at(100)), Duration::ZERO);
    }

    #[test]
    fn rejects_old_epoch_after_release() {
        let mut voter = new_voter();
        voter.release(Epoch(2));
        assert_eq!(
            voter.renew(Epoch(1), 1, PROMISE, at(200)),
            RenewAnswer::Pledged { to: Epoch(2) }
        );
        assert_eq!(voter.renew(Epoch(2), 1, PROMISE, at(200)), RenewAnswer::Granted);
    }

    #[test]
    fn receipt_releases_only_its_own_epoch() {
        let mut voter = new_voter();
        assert_eq!(voter.renew(Epoch(1), 1, PROMISE, at(200)), RenewAnswer::Granted);
        voter.on_receipt(&FenceReceipt {
            epoch: Epoch(1),
            node: NodeId(1),
            incarnation: 1,
            clean_end: None,
            data: None,
        });
        assert_eq!(voter.bound_for(Epoch(2), at(201)), Duration::ZERO);
        assert_eq!(voter.renew(Epoch(2), 1, PROMISE, at(202)), RenewAnswer::Granted);
        assert_eq!(voter.bound_for(Epoch(3), at(203)), Duration::from_millis(99));
    }

    #[test]
    fn late_receipt_keeps_promise_to_restarted_agent() {
        let mut voter = new_voter();
        voter.renew(Epoch(1), 2, PROMISE, at(200));
        voter.on_receipt(&FenceReceipt {
            epoch: Epoch(1),
            node: NodeId(1),
            incarnation: 1,
            clean_end: None,
            data: None,
        });
        assert_eq!(voter.bound_for(Epoch(2), at(201)), Duration::from_millis(99));
    }

    #[test]
    fn a_receipt_does_not_end_the_quarantine() {
        let mut voter = new_voter();
        voter.on_receipt(&FenceReceipt {
            epoch: Epoch(1),
            node: NodeId(1),
            incarnation: 1,
            clean_end: None,
            data: None,
        });
        assert_eq!(
            voter.bound_for(Epoch(2), at(40)),
            Duration::from_millis(60),
            "the holder's agent may have restarted and received a promise that this voter has forgotten"
        );
    }

    #[test]
    fn promise_expires_only_on_both_clocks() {
        let mut voter = new_voter();
        voter.renew(Epoch(1), 1, PROMISE, at(200));
        // The host was suspended, which only the boot clock counts.
        let suspended = ClockReading {
            boot_ns: 900_000_000,
            raw_ns: 250_000_000,
        };
        assert_eq!(voter.bound_for(Epoch(2), suspended), Duration::from_millis(50));
    }

    #[test]
    fn rejects_promise_longer_than_quarantine() {
        let mut voter = new_voter();
        assert_eq!(
            voter.renew(Epoch(1), 1, PROMISE * 2, at(200)),
            RenewAnswer::TooLong
        );
        voter.allow_promises(PROMISE * 2);
        assert_eq!(
            voter.renew(Epoch(1), 1, PROMISE * 2, at(200)),
            RenewAnswer::Granted
        );
    }
}
