//! The state machine of the guard: a separate process that stops the primary's server when its lease (the time-limited
//! permission to be primary) expires, even if the agent is hung.
//!
//! The agent *arms* the guard with a deadline for its epoch (one term of a primary), and moves that deadline with each
//! renewal. It can also *defer* the kill until a later time, `kill_at`.
//!
//! | Deadline | Kill | The server |
//! |---|---|---|
//! | in the future | | runs |
//! | passed | deferred | is frozen, and a renewal thaws it with its sessions intact |
//! | passed | not deferred, or `kill_at` has passed | is killed, and its epoch is never armed again |
//!
//! A `ClockReading` holds the values of two system clocks, and a deadline has passed when either reaches it
//! (`any_reached`). See "The guard" and "Suspension" in `docs/safety.md`.

use crate::ids::Epoch;
use crate::time::ClockReading;
use std::time::Duration;

/// The guard's state: one deadline, and the latest epoch whose server has stopped.
///
/// The primary's agent extends the deadline with each lease renewal, and relies on its lease only up to the deadline
/// that the guard has confirmed.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
pub struct GuardState {
    /// The epoch whose server is being guarded, and its deadline.
    armed: Option<(Epoch, ClockReading)>,
    /// The latest epoch whose server has stopped. The guard is never armed for it again.
    fenced: Epoch,
    /// Until this time, an expired lease freezes the server instead of killing it.
    kill_at: Option<ClockReading>,
    is_frozen: bool,
}

impl GuardState {
    /// Sets the deadline of `epoch`, and returns whether a frozen server may be thawed. The caller must read
    /// `now` after the request arrived. [`GuardState::armed`] shows whether the request was accepted.
    ///
    /// An expired deadline can be replaced only while the kill is deferred, and only a deadline in the future thaws the
    /// server.
    pub fn arm(&mut self, epoch: Epoch, deadline: ClockReading, now: ClockReading) -> bool {
        if self.is_obsolete(epoch) || self.kill_due(now).is_some() {
            return false;
        }
        // An earlier guard may have left the server frozen.
        let may_be_frozen = self.is_frozen || self.armed.is_none();
        self.armed = Some((epoch, deadline));
        if now.any_reached(deadline) {
            return false;
        }
        self.is_frozen = false;
        may_be_frozen
    }

    /// Returns whether the server of `epoch` has stopped, or a later epoch is being guarded.
    fn is_obsolete(&self, epoch: Epoch) -> bool {
        epoch <= self.fenced || self.armed.is_some_and(|(guarded, _)| epoch < guarded)
    }

    /// Defers the kill of the server of `epoch` until `kill_at`. A time in the past cancels the deferral.
    pub fn defer(&mut self, epoch: Epoch, kill_at: ClockReading, now: ClockReading) {
        if self.armed.is_some_and(|(armed, _)| armed == epoch) && self.kill_due(now).is_none() {
            self.kill_at = Some(kill_at);
        }
    }

    /// Returns whether the server would be frozen, instead of killed, if its lease expired now.
    #[must_use]
    pub fn is_deferred(&self, now: ClockReading) -> bool {
        self.kill_at.is_some_and(|kill_at| !now.any_reached(kill_at))
    }

    /// Returns whether the server must be frozen now: its lease has expired, the kill is deferred, and it is not frozen
    /// yet.
    #[must_use]
    pub fn must_freeze(&self, now: ClockReading) -> bool {
        let has_expired = self.armed.is_some_and(|(_, deadline)| now.any_reached(deadline));
        has_expired && self.is_deferred(now) && !self.is_frozen
    }

    /// Records the outcome of freezing. A server that could not be frozen is killed.
    pub fn record_freeze(&mut self, succeeded: bool) {
        self.is_frozen = succeeded;
        if !succeeded {
            // Without the deferral, the kill is due.
            self.kill_at = None;
        }
    }

    #[must_use]
    pub fn is_frozen(&self) -> bool {
        self.is_frozen
    }

    /// Records that every server process of `epoch` has exited, whether or not the guard killed it.
    pub fn record_stop(&mut self, epoch: Epoch) {
        self.fenced = self.fenced.max(epoch);
        let guards_later_epoch = self.armed.is_some_and(|(guarded, _)| guarded > epoch);
        if !guards_later_epoch {
            self.armed = None;
            self.kill_at = None;
            self.is_frozen = false;
        }
    }

    /// Returns the epoch that the guard is armed for, and its deadline.
    #[must_use]
    pub fn armed(&self) -> Option<(Epoch, ClockReading)> {
        self.armed
    }

    /// Returns the latest epoch whose server is known to have stopped, or 0.
    #[must_use]
    pub fn fenced(&self) -> Epoch {
        self.fenced
    }

    /// Returns the epoch whose server must be killed now, if any.
    #[must_use]
    pub fn kill_due(&self, now: ClockReading) -> Option<Epoch> {
        let (epoch, deadline) = self.armed?;
        (now.any_reached(deadline) && !self.is_deferred(now)).then_some(epoch)
    }

    /// Returns the time until the guard must freeze or kill the server; `None` while it is not armed.
    #[must_use]
    pub fn time_until_action(&self, now: ClockReading) -> Option<Duration> {
        let (_, deadline) = self.armed?;
        let next_action = match self.kill_at {
            Some(kill_at) if self.is_frozen => kill_at,
            _ => deadline,
        };
        Some(now.until_any(next_action))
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

    /// Returns a guard that froze the server at 100 ms and will kill it at 500 ms.
    fn frozen() -> GuardState {
        let mut guard = GuardState::default();
        guard.arm(Epoch(1), at(100), at(0));
        guard.defer(Epoch(1), at(500), at(50));
        assert!(!guard.must_freeze(at(99)) && guard.must_freeze(at(100)));
        guard.record_freeze(true);
        guard
    }

    #[test]
    fn only_a_valid_lease_thaws_the_server() {
        let mut guard = frozen();
        assert!(!guard.arm(Epoch(1), at(200), at(200)) && guard.is_frozen());
        assert_eq!(
            (guard.kill_due(at(499)), guard.time_until_action(at(400))),
            (None, Some(Duration::from_millis(100)))
        );
        assert!(guard.arm(Epoch(1), at(400), at(300)) && !guard.is_frozen());
        assert!(guard.must_freeze(at(400)));
    }

    #[test]
    fn due_kill_cannot_be_deferred_or_canceled() {
        let mut guard = frozen();
        guard.defer(Epoch(1), at(900), at(500));
        assert!(!guard.arm(Epoch(1), at(900), at(500)));
        assert_eq!(guard.kill_due(at(500)), Some(Epoch(1)));
        let mut guard = frozen();
        guard.record_freeze(false);
        assert_eq!(guard.kill_due(at(100)), Some(Epoch(1)));
    }

    #[test]
    fn each_renewal_moves_the_deadline() {
        let mut guard = GuardState::default();
        guard.arm(Epoch(3), at(100), at(0));
        assert_eq!(guard.time_until_action(at(40)), Some(Duration::from_millis(60)));
        guard.arm(Epoch(3), at(180), at(80));
        assert_eq!(guard.kill_due(at(179)), None);
        assert_eq!(guard.kill_due(at(180)), Some(Epoch(3)));
    }

    #[test]
    fn late_renewal_does_not_move_deadline() {
        let mut guard = GuardState::default();
        guard.arm(Epoch(3), at(100), at(0));
        guard.arm(Epoch(3), at(300), at(100));
        assert_eq!(guard.armed(), Some((Epoch(3), at(100))));
        assert_eq!(guard.kill_due(at(100)), Some(Epoch(3)));
    }

    #[test]
    fn never_rearms_for_a_fenced_epoch() {
        let mut guard = GuardState::default();
        guard.arm(Epoch(3), at(100), at(0));
        guard.record_stop(Epoch(3));
        guard.arm(Epoch(3), at(300), at(101));
        assert_eq!((guard.armed(), guard.fenced()), (None, Epoch(3)));
        guard.arm(Epoch(4), at(300), at(102));
        assert_eq!(guard.armed(), Some((Epoch(4), at(300))));
    }

    #[test]
    fn ignores_requests_for_earlier_epochs() {
        let mut guard = GuardState::default();
        guard.arm(Epoch(4), at(100), at(0));
        guard.arm(Epoch(3), at(900), at(1));
        guard.record_stop(Epoch(3));
        assert_eq!(guard.kill_due(at(100)), Some(Epoch(4)));
    }

    #[test]
    fn kill_is_due_when_either_clock_expires() {
        let mut guard = GuardState::default();
        guard.arm(Epoch(3), at(100), at(0));
        // The host was suspended, which only the boot clock counts.
        let resumed = ClockReading {
            boot_ns: 100_000_000,
            raw_ns: 0,
        };
        assert_eq!(guard.kill_due(resumed), Some(Epoch(3)));
    }

    #[test]
    fn stopped_server_disarms_the_guard() {
        let mut guard = GuardState::default();
        guard.arm(Epoch(3), at(100), at(0));
        guard.record_stop(Epoch(3));
        assert_eq!(
            (guard.kill_due(at(500)), guard.time_until_action(at(500))),
            (None, None)
        );
    }
}
