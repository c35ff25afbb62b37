//! The guard's state machine.

use crate::ids::Epoch;
use crate::time::ClockReading;
use std::time::Duration;

/// The guard's state: one deadline, and the latest epoch whose server has stopped.
///
/// The guard is a separate process from the agent. The lease holder extends the deadline with each renewal, and relies
/// on its lease only up to the deadline that the guard has confirmed. At the deadline the guard kills the server,
/// regardless of the agent's state.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
pub struct Watch {
    armed: Option<(Epoch, ClockReading)>,
    fenced: Epoch,
    /// Until this time, an expired lease freezes the server instead of killing it.
    kill_at: Option<ClockReading>,
    is_frozen: bool,
}

impl Watch {
    /// Sets the deadline of `epoch` to `until`, and returns whether a frozen server may be thawed. The caller must read
    /// `now` after the request arrived. [`Watch::armed`] shows whether the request was accepted.
    ///
    /// An expired deadline can be replaced only while the kill is deferred, and only a deadline in the future thaws the
    /// server.
    pub fn arm(&mut self, epoch: Epoch, until: ClockReading, now: ClockReading) -> bool {
        let newer = epoch > self.fenced && self.armed.is_none_or(|(armed, _)| epoch >= armed);
        if !newer || self.due(now).is_some() {
            return false;
        }
        // An earlier guard may have left the server frozen.
        let may_be_frozen = self.is_frozen || self.armed.is_none();
        self.armed = Some((epoch, until));
        let thaws = may_be_frozen && !now.any_reached(until);
        self.is_frozen &= !thaws;
        thaws
    }

    /// Defers the kill of the server of `epoch` until `kill_at`. A time in the past cancels the deferral.
    pub fn defer(&mut self, epoch: Epoch, kill_at: ClockReading, now: ClockReading) {
        if self.armed.is_some_and(|(armed, _)| armed == epoch) && self.due(now).is_none() {
            self.kill_at = Some(kill_at);
        }
    }

    /// Returns whether the server would be frozen, instead of killed, if its lease expired now.
    #[must_use]
    pub fn is_deferred(&self, now: ClockReading) -> bool {
        self.kill_at.is_some_and(|kill_at| !now.any_reached(kill_at))
    }

    #[must_use]
    pub fn must_freeze(&self, now: ClockReading) -> bool {
        let has_expired = self.armed.is_some_and(|(_, until)| now.any_reached(until));
        has_expired && self.is_deferred(now) && !self.is_frozen
    }

    /// Records the outcome of freezing. A server that could not be frozen is killed.
    pub fn froze(&mut self, succeeded: bool) {
        self.is_frozen = succeeded;
        self.kill_at = self.kill_at.filter(|_| succeeded);
    }

    #[must_use]
    pub fn is_frozen(&self) -> bool {
        self.is_frozen
    }

    /// Records that every server process of `epoch` has exited, whether or not the guard killed it.
    pub fn ended(&mut self, epoch: Epoch) {
        self.fenced = self.fenced.max(epoch);
        self.armed = self.armed.filter(|(armed, _)| *armed > epoch);
        if self.armed.is_none() {
            self.froze(false);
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
    pub fn due(&self, now: ClockReading) -> Option<Epoch> {
        let (epoch, until) = self.armed?;
        (now.any_reached(until) && !self.is_deferred(now)).then_some(epoch)
    }

    /// Returns the time until the guard must freeze or kill the server; `None` while it is not armed.
    #[must_use]
    pub fn wait(&self, now: ClockReading) -> Option<Duration> {
        let next = self.kill_at.filter(|_| self.is_frozen);
        self.armed.map(|(_, until)| now.until_any(next.unwrap_or(until)))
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

    /// Returns a guard that froze the server at 100 ms and will kill it at 500 ms.
    fn frozen() -> Watch {
        let mut watch = Watch::default();
        watch.arm(Epoch(1), at(100), at(0));
        watch.defer(Epoch(1), at(500), at(50));
        assert!(!watch.must_freeze(at(99)) && watch.must_freeze(at(100)));
        watch.froze(true);
        watch
    }

    #[test]
    fn only_a_valid_lease_thaws_the_server() {
        let mut watch = frozen();
        assert!(!watch.arm(Epoch(1), at(200), at(200)) && watch.is_frozen());
        assert_eq!(
            (watch.due(at(499)), watch.wait(at(400))),
            (None, Some(Duration::from_millis(100)))
        );
        assert!(watch.arm(Epoch(1), at(400), at(300)) && !watch.is_frozen());
        assert!(watch.must_freeze(at(400)));
    }

    #[test]
    fn a_kill_that_is_due_is_never_deferred_or_undone() {
        let mut watch = frozen();
        watch.defer(Epoch(1), at(900), at(500));
        assert!(!watch.arm(Epoch(1), at(900), at(500)));
        assert_eq!(watch.due(at(500)), Some(Epoch(1)));
        let mut watch = frozen();
        watch.froze(false);
        assert_eq!(watch.due(at(100)), Some(Epoch(1)));
    }

    #[test]
    fn each_renewal_moves_the_deadline() {
        let mut watch = Watch::default();
        watch.arm(Epoch(3), at(100), at(0));
        assert_eq!(watch.wait(at(40)), Some(Duration::from_millis(60)));
        watch.arm(Epoch(3), at(180), at(80));
        assert_eq!(watch.due(at(179)), None);
        assert_eq!(watch.due(at(180)), Some(Epoch(3)));
    }

    #[test]
    fn a_renewal_that_comes_too_late_moves_nothing() {
        let mut watch = Watch::default();
        watch.arm(Epoch(3), at(100), at(0));
        watch.arm(Epoch(3), at(300), at(100));
        assert_eq!(watch.armed(), Some((Epoch(3), at(100))));
        assert_eq!(watch.due(at(100)), Some(Epoch(3)));
    }

    #[test]
    fn an_epoch_that_was_ended_is_not_armed_again() {
        let mut watch = Watch::default();
        watch.arm(Epoch(3), at(100), at(0));
        watch.ended(Epoch(3));
        watch.arm(Epoch(3), at(300), at(101));
        assert_eq!((watch.armed(), watch.fenced()), (None, Epoch(3)));
        watch.arm(Epoch(4), at(300), at(102));
        assert_eq!(watch.armed(), Some((Epoch(4), at(300))));
    }

    #[test]
    fn what_concerns_an_epoch_before_changes_nothing() {
        let mut watch = Watch::default();
        watch.arm(Epoch(4), at(100), at(0));
        watch.arm(Epoch(3), at(900), at(1));
        watch.ended(Epoch(3));
        assert_eq!(watch.due(at(100)), Some(Epoch(4)));
    }

    #[test]
    fn one_clock_is_enough() {
        let mut watch = Watch::default();
        watch.arm(Epoch(3), at(100), at(0));
        let resumed = ClockReading {
            boot_ns: 100_000_000,
            raw_ns: 0,
        };
        assert_eq!(watch.due(resumed), Some(Epoch(3)));
    }

    #[test]
    fn a_server_that_has_ended_needs_no_end() {
        let mut watch = Watch::default();
        watch.arm(Epoch(3), at(100), at(0));
        watch.ended(Epoch(3));
        assert_eq!((watch.due(at(500)), watch.wait(at(500))), (None, None));
    }
}
