//! What happens to the server when the lease expires. The lease is the time-limited permission to be primary during a
//! numbered epoch.
//!
//! The agent passes each deadline on to the *guard*, a separate process. By default, the guard kills (*fences*) the
//! server at the deadline. The agent can ask it to defer the kill to a later *kill time*, and to freeze the server
//! meanwhile:
//!
//! | Time                    | Without a deferral | With a deferral that the guard has agreed to                   |
//! |-------------------------|--------------------|----------------------------------------------------------------|
//! | Before the deadline     | running            | running                                                        |
//! | From the deadline       | killed             | frozen: the lease is *suspended*, and a renewal can resume it  |
//! | From the kill time      | killed             | killed                                                         |
//!
//! A suspended lease also ends once a voter refuses it, having *pledged* (committed) to a later epoch.
//!
//! A `ClockReading` holds two clocks, and a time counts as reached once either has reached it (`any_reached`,
//! `until_any`). See "The guard" and "Suspension" in `docs/safety.md`.

use super::guard_link::GuardLink;
use super::renewal::RAPID_RENEW_INTERVAL;
use super::state::LeaseState;
use agent_core::ids::Epoch;
use agent_core::lease::Holder;
use agent_core::time::ClockReading;
use std::time::Duration;

/// How long after a suspension the server's health probes may still be late.
const RESUME_GRACE: Duration = Duration::from_secs(3);

/// Whether, and for how long, the agent asks the guard to freeze the server instead of killing it.
#[derive(Default)]
pub(super) struct Suspension {
    /// How long a server may stay frozen after its lease has expired. Zero kills it at once.
    pub(super) limit: Duration,
    /// Whether the cluster's feature level and settings allow suspension.
    pub(super) is_allowed_by_cluster: bool,
    /// Until when the voters and the guard are asked to wait for this agent's planned restart.
    pub(super) restart_by: Option<ClockReading>,
    /// When the server was last seen suspended.
    last_suspended: Option<ClockReading>,
}

impl Suspension {
    /// Whether the lease is suspended, or was until recently.
    pub(super) fn is_recent(&self, now: ClockReading) -> bool {
        self.last_suspended
            .is_some_and(|at| !now.any_reached(at.plus(RESUME_GRACE)))
    }

    /// Returns the kill time to request for a lease of `lease_duration` that expires at `deadline`.
    ///
    /// Only a running agent requests one, when renewals are failing or before a planned restart. If the agent dies or
    /// hangs, the other nodes fail over anyway, and clients should not wait.
    fn kill_time(
        &self,
        deadline: ClockReading,
        lease_duration: Duration,
        now: ClockReading,
    ) -> Option<ClockReading> {
        if !self.is_allowed_by_cluster || self.limit.is_zero() {
            return None;
        }
        if let Some(restart_by) = self.restart_by {
            return Some(restart_by);
        }
        let are_renewals_failing = now.until_any(deadline) <= lease_duration / 2;
        are_renewals_failing.then(|| deadline.plus(self.limit))
    }
}

impl LeaseState {
    /// Whether the guard has agreed to freeze the server at the deadline instead of killing it.
    pub(super) fn freezes_at_deadline(&self) -> bool {
        self.guard_link
            .as_ref()
            .is_some_and(GuardLink::freezes_at_deadline)
    }

    /// Whether the lease can outlast its deadline: the guard only freezes the server, and the lease has not ended.
    pub(super) fn is_resumable(&self, now: ClockReading) -> bool {
        self.freezes_at_deadline() && self.deadline_unless_ended(now).is_some()
    }

    /// Returns the kill time, if the guard has agreed to a deferral.
    pub(super) fn agreed_kill_time(&self, now: ClockReading) -> Option<ClockReading> {
        self.requested_kill_time(now)
            .filter(|_| self.freezes_at_deadline())
    }

    fn requested_kill_time(&self, now: ClockReading) -> Option<ClockReading> {
        let deadline = self.deadline_unless_ended(now)?;
        self.suspension.kill_time(deadline, self.timing.lease(), now)
    }

    /// Returns the deadline that the voters and the guard have confirmed. It is in the past if the lease is suspended.
    /// The previous epoch's lease does not count, because it is not renewed and so cannot resume.
    fn deadline_unless_ended(&self, now: ClockReading) -> Option<ClockReading> {
        let holder = self.holder.as_ref()?;
        if holder.epoch() <= self.fenced {
            return None;
        }
        if !holder.is_valid(now) && !holder.is_suspended(now) {
            return None;
        }
        self.guard_link.as_ref()?.limit(holder.deadline()?)
    }

    /// Sends the guard the current deadline and kill time. If the guard has already killed the server, ends the lease
    /// and returns that epoch.
    pub(super) fn synchronize_guard(&mut self, now: ClockReading) -> Option<Epoch> {
        let deadline = self.confirmed_by_voters(now);
        let epoch = self.holder.as_ref().map(Holder::epoch);
        let held_lease = epoch.filter(|epoch| *epoch > self.fenced).zip(deadline);
        let kill_time = self.requested_kill_time(now);
        let guard_link = self.guard_link.as_mut()?;
        let killed_epoch = guard_link.synchronize(held_lease, kill_time, self.timing.renew(), now);
        self.update_suspension(now);
        if let Some(epoch) = killed_epoch {
            self.end_up_to(epoch);
        }
        killed_epoch
    }

    /// Allows the lease to be suspended only if the guard will freeze the server, and maintains a suspended lease.
    fn update_suspension(&mut self, now: ClockReading) {
        let limit = if self.freezes_at_deadline() {
            self.suspension.limit
        } else {
            Duration::ZERO
        };
        let Some(holder) = &mut self.holder else { return };
        holder.allow_suspension(limit);
        if !holder.is_suspended(now) {
            return;
        }
        self.suspension.last_suspended = Some(now);
        // Renew rapidly, so that the lease resumes as soon as possible.
        self.next_renewal = self.next_renewal.earlier(now.plus(RAPID_RENEW_INTERVAL));
        // This node's own pledge to a later epoch counts as a refusal, which ends a suspended lease.
        if self.voter.pledge() > holder.epoch() {
            holder.on_refusal(now);
        }
    }

    /// Ends the lease if it has expired and cannot resume. Returns the epoch whose server must then be fenced.
    pub(super) fn end_expired_lease(&mut self, now: ClockReading) -> Option<Epoch> {
        if self.has_guard_deadline_passed(now) {
            self.unfenced_holders().for_each(|holder| holder.end());
        } else if self.is_resumable(now) {
            // The guard freezes the server in time, so there is nothing to fence.
            return None;
        }
        if self.unfenced_holders().any(|holder| holder.is_valid(now)) {
            return None;
        }
        // No lease is valid. Fence only if one has ended, as opposed to still awaiting its first majority.
        if !self.unfenced_holders().any(|holder| holder.is_over(now)) {
            return None;
        }
        self.unfenced_holders().map(|holder| holder.epoch()).max()
    }

    /// Whether the deadline that the guard has confirmed has passed, and the guard has not frozen the server in time.
    fn has_guard_deadline_passed(&self, now: ClockReading) -> bool {
        // Of the time that fencing may take (`fence_ms`), allow a third for the freeze. The rest remains for the kill
        // if the freeze fails.
        let freeze_within = Duration::from_millis(self.timing.fence_ms) / 3;
        self.guard_link
            .as_ref()
            .is_some_and(|guard_link| guard_link.has_expired(now, freeze_within))
    }

    /// Returns the current and the previous epoch's lease, unless its server was fenced. A fenced epoch must not end
    /// the next one, whose first renewal may still be in flight.
    fn unfenced_holders(&mut self) -> impl Iterator<Item = &mut Holder> {
        let fenced = self.fenced;
        self.holders_mut().filter(move |holder| holder.epoch() > fenced)
    }
}
