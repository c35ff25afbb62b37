//! The methods of [`Lease`] for this node's role as a *voter*: one of the nodes whose majority renews the lease, the
//! time-limited permission to be primary during a numbered epoch. See "The lease" in `docs/safety.md`.
//!
//! A voter makes two kinds of commitments:
//!
//! * With each renewal, it *promises* to support no new primary for a fixed time, and is *bound* for that long. A
//!   `FenceReceipt`, which confirms that the old primary has stopped, ends the promise early.
//! * Before a new primary can start, it *pledges* never to support the old epoch again. A pledge is permanent, and is
//!   given only once the voter is no longer bound.
//!
//! The pledge file stores the pledge, and the longest promise that the voter may give. A restarted agent has forgotten
//! its promises, so it counts as bound for that long (its *quarantine*).

use super::pledge::{Pledge, PledgeError};
use super::shared::Lease;
use agent_core::ids::Epoch;
use agent_core::view::{FenceReceipt, VoterReport};
use agent_fencing::clock;
use std::sync::PoisonError;
use std::time::Duration;

/// A voter's reply to a release request.
#[derive(Debug)]
pub enum ReleaseAnswer {
    /// The pledge is on disk.
    Pledged,
    /// The voter is still bound for this long, and has not pledged.
    Bound(Duration),
}

impl Lease {
    /// Returns whether the local voter may give a promise of this duration; see [`Lease::allow_promises`].
    #[must_use]
    pub fn allows_promise(&self, promise: Duration) -> bool {
        self.shared.lock().voter.promise_limit() >= promise
    }

    /// Raises the voter's longest promise to `limit`, after storing it in the pledge file.
    ///
    /// # Errors
    ///
    /// Fails if the file cannot be written. The voter then still gives shorter promises.
    pub fn allow_promises(&self, limit: Duration) -> Result<(), PledgeError> {
        let _write_guard = self
            .shared
            .durable_pledge
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        let pledge = {
            let lease_state = self.shared.lock();
            if lease_state.voter.promise_limit() >= limit {
                return Ok(());
            }
            Pledge {
                epoch: lease_state.voter.pledge(),
                promise_limit: limit,
            }
        };
        self.shared.file.store(pledge)?;
        self.shared.lock().voter.allow_promises(limit);
        Ok(())
    }

    /// Makes the voter ignore the renewals of `epoch`, until the next call. Its promises stay in force.
    pub fn withhold(&self, epoch: Option<Epoch>) {
        self.shared.lock().withheld = epoch;
    }

    /// Returns the voter's report for the coordinator. `next` is the epoch that would follow the current one.
    #[must_use]
    pub fn voter_report(&self, next: Epoch) -> VoterReport {
        self.shared.lock().voter.report(next, clock::read())
    }

    /// Returns how much longer this node is bound to epochs below `next`. The voter first records `receipt`, which can
    /// end its promise early.
    #[must_use]
    pub fn bound_for(&self, next: Epoch, receipt: Option<&FenceReceipt>) -> Duration {
        let mut lease_state = self.shared.lock();
        if let Some(receipt) = receipt {
            lease_state.voter.on_receipt(receipt);
        }
        lease_state.bound_for(next, clock::read())
    }

    /// Gives up the epochs below `next` by pledging never to support them again, unless this node is still bound. The
    /// voter first records `receipt`, which can end its promise early. Blocks until the pledge is on disk.
    ///
    /// # Errors
    ///
    /// Fails if the pledge cannot be written. Unless it has reached the file, the voter then withdraws it, and keeps
    /// renewing the current lease.
    pub fn release(&self, next: Epoch, receipt: Option<&FenceReceipt>) -> Result<ReleaseAnswer, PledgeError> {
        let mut durable = self
            .shared
            .durable_pledge
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        let pledge = {
            let mut lease_state = self.shared.lock();
            if let Some(receipt) = receipt {
                lease_state.voter.on_receipt(receipt);
            }
            let bound = lease_state.bound_for(next, clock::read());
            if !bound.is_zero() {
                return Ok(ReleaseAnswer::Bound(bound));
            }
            lease_state.voter.release(next);
            self.shared.publish(&lease_state);
            Pledge {
                epoch: lease_state.voter.pledge(),
                promise_limit: lease_state.voter.promise_limit(),
            }
        };
        if pledge.epoch > *durable {
            let stored = self.shared.file.store(pledge);
            stored.inspect_err(|_| self.withdraw_unwritten_pledge(*durable))?;
            *durable = pledge.epoch;
        }
        Ok(ReleaseAnswer::Pledged)
    }

    /// After a failed write, returns the voter to the pledge that the file has. That is the new one if only the final
    /// fsync failed. It must then stay in force, because a restarted agent would repeat it without a quarantine.
    fn withdraw_unwritten_pledge(&self, durable: Epoch) {
        if let Ok(in_file) = self.shared.file.load() {
            let mut lease_state = self.shared.lock();
            lease_state.voter.withdraw_pledge(in_file.epoch.max(durable));
            self.shared.publish(&lease_state);
        }
    }
}
