//! The lease thread's connection to the guard: sends it deadlines and tracks which ones it has confirmed.

use agent_core::ids::Epoch;
use agent_core::time::ClockReading;
use agent_fencing::guard::{self, Frame, Guard};
use socket2::Socket;
use std::sync::Arc;
use std::time::Duration;

/// How often an idle guard is checked for liveness.
const ASK_EVERY: Duration = Duration::from_secs(1);

/// The connection to the guard.
///
/// A lease lasts only until the deadline that the guard has confirmed. If the guard is lost, its replacement must be
/// ready before that deadline.
pub(super) struct Guarded {
    guard: Guard,
    line: Option<Arc<Socket>>,
    book: Book,
}

/// The protocol state of [`Guarded`], without the socket.
#[derive(Debug, Default, PartialEq, Eq)]
struct Book {
    /// The last epoch and deadline that were sent to this guard.
    told: Option<(Epoch, ClockReading)>,
    /// When the oldest unanswered frame was sent.
    unanswered: Option<ClockReading>,
    /// When the guard last replied.
    heard: Option<ClockReading>,
    confirmed: Option<ClockReading>,
    /// The last deferral request to this guard: the time of the deferred kill, or `None` to cancel the deferral.
    asked_to_defer: Option<Option<ClockReading>>,
    deferral: Deferral,
    /// The epoch for which an earlier agent has armed this guard.
    inherited: Option<Epoch>,
}

/// The guard's reply to a request to defer the kill.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
enum Deferral {
    #[default]
    None,
    Promised,
    Frozen,
}

impl Guarded {
    pub fn new(guard: Guard) -> Guarded {
        Guarded {
            guard,
            line: None,
            book: Book::default(),
        }
    }

    /// Returns the socket, for polling.
    pub fn line(&self) -> Option<Arc<Socket>> {
        self.line.clone()
    }

    /// Returns why there is no guard, or `None` if there is one.
    pub fn trouble(&self) -> Option<String> {
        self.guard.trouble()
    }

    /// Caps `deadline` at the deadline that the guard has confirmed. Returns `None` if it has confirmed none.
    pub fn limit(&self, deadline: ClockReading) -> Option<ClockReading> {
        self.book.confirmed.map(|confirmed| confirmed.earlier(deadline))
    }

    /// Whether a deadline that the guard has confirmed has passed, and the server must be killed. A guard that has
    /// promised to freeze it instead has `freeze_within` to confirm that.
    pub fn ran_out(&self, now: ClockReading, freeze_within: Duration) -> bool {
        self.book.ran_out(now, freeze_within)
    }

    /// Whether the guard freezes the server at the deadline.
    pub fn defers(&self) -> bool {
        self.book.deferral != Deferral::None
    }

    /// Whether the guard is there, and was armed for `epoch` by an earlier agent.
    pub fn has_inherited(&self, epoch: Epoch) -> bool {
        self.line.is_some() && self.book.inherited == Some(epoch)
    }

    /// Reads the guard's replies, sends it the current deadline, and has it replaced if it has not replied within
    /// `patience`. Returns the latest epoch whose server the guard reports having killed.
    pub fn tend(
        &mut self,
        held: Option<(Epoch, ClockReading)>,
        kill_at: Option<ClockReading>,
        patience: Duration,
        now: ClockReading,
    ) -> Option<Epoch> {
        let current = self.guard.line();
        if !same(self.line.as_ref(), current.as_ref()) {
            self.line = current;
            self.book.new_guard();
        }
        let line = self.line.clone()?;
        let mut ended = None;
        let lost = loop {
            match guard::receive(&line) {
                Ok(Some(frame)) => ended = self.book.hear(frame, now).max(ended),
                Ok(None) => {
                    break self
                        .book
                        .silent(patience, now)
                        .then_some("guard process is not responding");
                }
                Err(_) => break Some("guard process exited"),
            }
        };
        let lost = lost.or_else(|| {
            let frame = self
                .book
                .defer(held, kill_at, now)
                .or_else(|| self.book.tell(held, now))?;
            guard::send(&line, frame)
                .err()
                .map(|_| "could not send to the guard process")
        });
        if let Some(why) = lost {
            self.guard.lost(&line, why);
            self.line = None;
            self.book.deferral = Deferral::None;
        }
        ended
    }

    /// Disarms the guard after the server of `epoch` has stopped.
    pub fn disarm(&mut self, epoch: Epoch) {
        self.book.disarm();
        if let Some(line) = &self.line {
            // If this fails, the guard finds nothing to kill at its deadline.
            let _ = guard::send(line, Frame::Disarm { epoch });
        }
    }
}

fn same(a: Option<&Arc<Socket>>, b: Option<&Arc<Socket>>) -> bool {
    match (a, b) {
        (Some(a), Some(b)) => Arc::ptr_eq(a, b),
        (None, None) => true,
        _ => false,
    }
}

impl Book {
    /// Resets the state for a new guard. The previous guard's confirmed deadline still limits the lease.
    fn new_guard(&mut self) {
        self.told = None;
        self.unanswered = None;
        self.heard = None;
        self.inherited = None;
        self.asked_to_defer = None;
        self.deferral = Deferral::None;
    }

    fn disarm(&mut self) {
        self.told = None;
        self.confirmed = None;
        self.asked_to_defer = None;
        self.deferral = Deferral::None;
    }

    fn ran_out(&self, now: ClockReading, freeze_within: Duration) -> bool {
        self.confirmed.is_some_and(|until| match self.deferral {
            Deferral::None => now.any_reached(until),
            Deferral::Promised => now.any_reached(until.plus(freeze_within)),
            Deferral::Frozen => false,
        })
    }

    /// The frame that requests, checks or cancels a deferral. A new deadline is sent first.
    fn defer(
        &mut self,
        held: Option<(Epoch, ClockReading)>,
        kill_at: Option<ClockReading>,
        now: ClockReading,
    ) -> Option<Frame> {
        let (epoch, _) = self.told.filter(|told| held.is_none_or(|held| held == *told))?;
        let has_expired = self.confirmed.is_some_and(|until| now.any_reached(until));
        let awaits_freeze = has_expired && self.deferral == Deferral::Promised && self.unanswered.is_none();
        // After the end of the lease, the agent kills the server itself. An earlier agent may have left a deferral.
        let is_cancelable = self.confirmed.is_some() && !has_expired && held.is_some();
        if kill_at.is_none() && !is_cancelable {
            return None;
        }
        if self.asked_to_defer.replace(kill_at) == Some(kill_at) && !awaits_freeze {
            return None;
        }
        if kill_at.is_none() {
            self.deferral = Deferral::None;
        }
        self.unanswered.get_or_insert(now);
        Some(Frame::Defer {
            epoch,
            kill_at: kill_at.unwrap_or_default(),
        })
    }

    fn hear(&mut self, frame: Frame, now: ClockReading) -> Option<Epoch> {
        self.heard = Some(now);
        self.unanswered = None;
        self.inherited = match frame {
            Frame::Armed { epoch, .. } | Frame::Deferred { epoch, .. } if self.confirmed.is_none() => {
                Some(epoch)
            }
            _ => None,
        };
        match frame {
            Frame::Armed { epoch, until } if self.told.is_some_and(|(told, _)| told == epoch) => {
                // The guard thaws the server when it accepts a deadline in the future.
                if self.confirmed.replace(until) != Some(until) && self.deferral == Deferral::Frozen {
                    self.deferral = Deferral::Promised;
                }
                None
            }
            Frame::Deferred { is_frozen, .. } if self.asked_to_defer.flatten().is_some() => {
                self.deferral = if is_frozen {
                    Deferral::Frozen
                } else {
                    Deferral::Promised
                };
                None
            }
            Frame::Idle { fenced } => self.told.map(|(told, _)| told).filter(|told| *told <= fenced),
            _ => None,
        }
    }

    fn silent(&self, patience: Duration, now: ClockReading) -> bool {
        self.unanswered
            .is_some_and(|since| now.any_reached(since.plus(patience)))
    }

    /// Returns the next frame to send, if any: a new deadline or a liveness check.
    fn tell(&mut self, held: Option<(Epoch, ClockReading)>, now: ClockReading) -> Option<Frame> {
        if let Some((epoch, until)) = held.filter(|held| self.told != Some(*held)) {
            self.told = held;
            self.unanswered.get_or_insert(now);
            return Some(Frame::Arm { epoch, until });
        }
        let quiet = self
            .heard
            .is_none_or(|heard| now.any_reached(heard.plus(ASK_EVERY)));
        if quiet && self.unanswered.is_none() {
            self.unanswered = Some(now);
            return Some(Frame::Ask);
        }
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const EPOCH: Epoch = Epoch(3);

    fn at(ms: u64) -> ClockReading {
        ClockReading {
            boot_ns: ms * 1_000_000,
            raw_ns: ms * 1_000_000,
        }
    }

    fn armed(until: u64) -> Frame {
        Frame::Armed {
            epoch: EPOCH,
            until: at(until),
        }
    }

    fn arm(until: u64) -> Option<Frame> {
        Some(Frame::Arm {
            epoch: EPOCH,
            until: at(until),
        })
    }

    #[test]
    fn each_new_deadline_is_told_once_and_counts_when_it_is_confirmed() {
        let mut book = Book::default();
        assert_eq!(book.tell(Some((EPOCH, at(100))), at(0)), arm(100));
        assert_eq!(book.tell(Some((EPOCH, at(100))), at(1)), None);
        assert_eq!(book.confirmed, None);
        book.hear(armed(100), at(2));
        assert_eq!(book.confirmed, Some(at(100)));
        assert_eq!(book.tell(Some((EPOCH, at(125))), at(25)), arm(125));
        assert_eq!(book.confirmed, Some(at(100)), "the guard has not confirmed it yet");
    }

    #[test]
    fn another_guard_is_told_at_once_and_the_old_confirmation_still_limits() {
        let mut book = Book::default();
        book.tell(Some((EPOCH, at(100))), at(0));
        book.hear(armed(100), at(1));
        book.new_guard();
        assert_eq!(book.confirmed, Some(at(100)));
        assert_eq!(book.tell(Some((EPOCH, at(100))), at(2)), arm(100));
    }

    #[test]
    fn a_guard_that_does_not_answer_is_noticed_although_it_is_told_more_and_more() {
        let mut book = Book::default();
        let patience = Duration::from_millis(30);
        book.tell(Some((EPOCH, at(100))), at(0));
        book.tell(Some((EPOCH, at(120))), at(20));
        assert!(!book.silent(patience, at(29)));
        assert!(book.silent(patience, at(30)));
        book.hear(armed(100), at(31));
        assert!(!book.silent(patience, at(60)));
    }

    #[test]
    fn the_agent_kills_unless_the_guard_confirms_the_freeze_in_time() {
        let (mut book, within, kill_at) = (Book::default(), Duration::from_millis(10), Some(at(900)));
        let deferred = |is_frozen| Frame::Deferred {
            epoch: EPOCH,
            is_frozen,
        };
        book.tell(Some((EPOCH, at(100))), at(0));
        book.hear(armed(100), at(1));
        assert!(book.defer(None, kill_at, at(50)).is_some());
        book.hear(armed(100), at(51));
        assert!(book.ran_out(at(100), within), "an older guard promises nothing");
        book.hear(deferred(false), at(52));
        assert_eq!(book.defer(None, kill_at, at(99)), None);
        assert!(book.defer(None, kill_at, at(100)).is_some());
        assert!(!book.ran_out(at(109), within) && book.ran_out(at(110), within));
        book.hear(deferred(true), at(105));
        assert!(!book.ran_out(at(800), within));
        book.new_guard();
        assert!(book.ran_out(at(800), within));
    }

    #[test]
    fn an_earlier_agents_deadline_is_noticed_but_confirms_no_lease() {
        let mut book = Book::default();
        book.hear(armed(100), at(1));
        assert_eq!((book.inherited, book.confirmed), (Some(EPOCH), None));
        book.hear(Frame::Idle { fenced: EPOCH }, at(101));
        assert_eq!(book.inherited, None);
    }

    #[test]
    fn a_guard_with_nothing_to_do_is_asked_now_and_then() {
        let mut book = Book::default();
        assert_eq!(book.tell(None, at(0)), Some(Frame::Ask));
        book.hear(Frame::Idle { fenced: Epoch(0) }, at(1));
        assert_eq!(book.tell(None, at(900)), None);
        assert_eq!(book.tell(None, at(1_001)), Some(Frame::Ask));
    }

    #[test]
    fn the_guard_says_that_it_has_ended_the_server_and_only_of_what_it_was_armed_for() {
        let mut book = Book::default();
        assert_eq!(book.hear(Frame::Idle { fenced: EPOCH }, at(0)), None);
        book.tell(Some((Epoch(4), at(100))), at(1));
        assert_eq!(book.hear(Frame::Idle { fenced: EPOCH }, at(2)), None);
        assert_eq!(book.hear(Frame::Idle { fenced: Epoch(4) }, at(3)), Some(Epoch(4)));
    }
}
