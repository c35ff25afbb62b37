//! The lease thread's connection to the guard, a separate process that kills the server when its lease expires. The
//! lease is the time-limited permission to be primary during a numbered epoch.
//!
//! The agent and the guard exchange messages (`Frame`):
//!
//! * After each renewal, the agent sends the new deadline (`Arm`). The lease counts only up to the deadline that the
//!   guard has confirmed (`Armed`).
//! * The agent can request a deferral (`Defer`). If the guard agrees (`Deferred`), it freezes the server at the
//!   deadline, and kills it only later.
//! * With nothing else to send, the agent checks that the guard is alive (`Ping`). A guard without a deadline replies
//!   `Idle`. A guard that stops replying is replaced.
//!
//! A `ClockReading` holds the times of two clocks, and `any_reached` is true once either has reached the given time.
//! See "The guard" and "Suspension" in `docs/safety.md`.

use agent_core::ids::Epoch;
use agent_core::time::ClockReading;
use agent_fencing::guard::{self, Frame, Guard};
use socket2::Socket;
use std::sync::Arc;
use std::time::Duration;

/// How often an idle guard is checked for liveness.
const PING_INTERVAL: Duration = Duration::from_secs(1);

/// The connection to the guard.
///
/// A lease lasts only until the deadline that the guard has confirmed. If the guard is lost, its replacement must be
/// ready before that deadline.
pub(super) struct GuardLink {
    /// The handle that provides the socket of the current guard process, and replaces a lost one.
    guard: Guard,
    socket: Option<Arc<Socket>>,
    state: LinkState,
}

/// The protocol state of [`GuardLink`], without the socket.
#[derive(Debug, Default, PartialEq, Eq)]
struct LinkState {
    /// The last epoch and deadline that were sent to this guard.
    last_sent: Option<(Epoch, ClockReading)>,
    /// When the oldest unanswered frame was sent.
    unanswered_since: Option<ClockReading>,
    /// When the guard last replied.
    last_reply: Option<ClockReading>,
    /// The latest deadline that a guard has confirmed.
    confirmed: Option<ClockReading>,
    /// The last `Defer` frame that was sent to this guard, if any.
    requested_deferral: Option<DeferralRequest>,
    deferral: Deferral,
    /// The epoch for which an earlier agent has armed this guard.
    inherited: Option<Epoch>,
}

/// The meaning of a `Defer` frame.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum DeferralRequest {
    /// Freeze the server at the deadline, and kill it only at this time.
    Until(ClockReading),
    Cancel,
}

/// The guard's reply to a request to defer the kill.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
enum Deferral {
    /// The guard kills the server at the deadline.
    #[default]
    None,
    /// The guard has agreed to freeze the server at the deadline.
    Promised,
    /// The guard has frozen the server.
    Frozen,
}

impl GuardLink {
    pub fn new(guard: Guard) -> GuardLink {
        GuardLink {
            guard,
            socket: None,
            state: LinkState::default(),
        }
    }

    /// Returns the socket, for polling.
    pub fn socket(&self) -> Option<Arc<Socket>> {
        self.socket.clone()
    }

    /// Returns why there is no guard, or `None` if there is one.
    pub fn last_error(&self) -> Option<String> {
        self.guard.last_error()
    }

    /// Caps `deadline` at the deadline that the guard has confirmed. Returns `None` if it has confirmed none.
    pub fn limit(&self, deadline: ClockReading) -> Option<ClockReading> {
        self.state.confirmed.map(|confirmed| confirmed.earlier(deadline))
    }

    /// Whether a deadline that the guard has confirmed has passed, and the server must be killed. A guard that has
    /// promised to freeze it instead has `freeze_within` to confirm that.
    pub fn has_expired(&self, now: ClockReading, freeze_within: Duration) -> bool {
        self.state.has_expired(now, freeze_within)
    }

    /// Whether the guard freezes the server at the deadline.
    pub fn freezes_at_deadline(&self) -> bool {
        self.state.deferral != Deferral::None
    }

    /// Whether a guard is connected, and was armed for `epoch` by an earlier agent.
    pub fn has_inherited(&self, epoch: Epoch) -> bool {
        self.socket.is_some() && self.state.inherited == Some(epoch)
    }

    /// Reads the guard's replies, sends it the current deadline, and has it replaced if it has not replied within
    /// `timeout`. Returns the latest epoch whose server the guard reports having killed.
    ///
    /// `held_lease` is the epoch and deadline of this node's lease, if it has one. `kill_at` requests a deferral until
    /// that time.
    pub fn synchronize(
        &mut self,
        held_lease: Option<(Epoch, ClockReading)>,
        kill_at: Option<ClockReading>,
        timeout: Duration,
        now: ClockReading,
    ) -> Option<Epoch> {
        // A different socket means that the guard was lost or replaced.
        let current = self.guard.connection();
        if !same_socket(self.socket.as_ref(), current.as_ref()) {
            self.socket = current;
            self.state.reset_for_new_guard();
        }
        let socket = self.socket.clone()?;
        let mut fenced_epoch = None;
        let mut exchanged = self.receive_replies(&socket, timeout, now, &mut fenced_epoch);
        if exchanged.is_ok() {
            exchanged = self.send_next_frame(&socket, held_lease, kill_at, now);
        }
        if let Err(why) = exchanged {
            self.guard.report_lost(&socket, why);
            self.socket = None;
            self.state.deferral = Deferral::None;
        }
        fenced_epoch
    }

    /// Reads all waiting replies, and raises `fenced_epoch` to the latest epoch whose server the guard has killed.
    /// Fails with the reason if the guard must be considered lost.
    fn receive_replies(
        &mut self,
        socket: &Socket,
        timeout: Duration,
        now: ClockReading,
        fenced_epoch: &mut Option<Epoch>,
    ) -> Result<(), &'static str> {
        while let Some(frame) = guard::receive(socket).map_err(|_| "guard process exited")? {
            *fenced_epoch = self.state.on_frame(frame, now).max(*fenced_epoch);
        }
        if self.state.is_unresponsive(timeout, now) {
            return Err("guard process is not responding");
        }
        Ok(())
    }

    /// Sends at most one frame. Fails with the reason if the guard must be considered lost.
    fn send_next_frame(
        &mut self,
        socket: &Socket,
        held_lease: Option<(Epoch, ClockReading)>,
        kill_at: Option<ClockReading>,
        now: ClockReading,
    ) -> Result<(), &'static str> {
        let deferral = self.state.next_deferral_frame(held_lease, kill_at, now);
        match deferral.or_else(|| self.state.next_frame(held_lease, now)) {
            Some(frame) => guard::send(socket, frame).map_err(|_| "could not send to the guard process"),
            None => Ok(()),
        }
    }

    /// Disarms the guard after the server of `epoch` has stopped.
    pub fn disarm(&mut self, epoch: Epoch) {
        self.state.disarm();
        if let Some(socket) = &self.socket {
            // If this fails, the guard finds nothing to kill at its deadline.
            let _ = guard::send(socket, Frame::Disarm { epoch });
        }
    }
}

fn same_socket(a: Option<&Arc<Socket>>, b: Option<&Arc<Socket>>) -> bool {
    match (a, b) {
        (Some(a), Some(b)) => Arc::ptr_eq(a, b),
        (None, None) => true,
        _ => false,
    }
}

impl LinkState {
    /// Resets the state for a new guard. The previous guard's confirmed deadline still limits the lease.
    fn reset_for_new_guard(&mut self) {
        self.last_sent = None;
        self.unanswered_since = None;
        self.last_reply = None;
        self.inherited = None;
        self.requested_deferral = None;
        self.deferral = Deferral::None;
    }

    fn disarm(&mut self) {
        self.last_sent = None;
        self.confirmed = None;
        self.requested_deferral = None;
        self.deferral = Deferral::None;
    }

    fn has_expired(&self, now: ClockReading, freeze_within: Duration) -> bool {
        self.confirmed.is_some_and(|until| match self.deferral {
            Deferral::None => now.any_reached(until),
            Deferral::Promised => now.any_reached(until.plus(freeze_within)),
            Deferral::Frozen => false,
        })
    }

    /// Returns the `Defer` frame to send, if any. It requests a deferral until `kill_at`, or cancels the deferral if
    /// `kill_at` is `None`. `held_lease` is the epoch and deadline of this node's lease.
    fn next_deferral_frame(
        &mut self,
        held_lease: Option<(Epoch, ClockReading)>,
        kill_at: Option<ClockReading>,
        now: ClockReading,
    ) -> Option<Frame> {
        // Send nothing unless the guard already has the current deadline. A new deadline goes first.
        let (epoch, _) = self.last_sent?;
        if held_lease.is_some() && held_lease != self.last_sent {
            return None;
        }
        let is_past_deadline = self.confirmed.is_some_and(|until| now.any_reached(until));
        // Past the deadline, the request is repeated to learn whether the guard has frozen the server.
        let awaits_freeze =
            is_past_deadline && self.deferral == Deferral::Promised && self.unanswered_since.is_none();
        // Cancel a deferral only while the lease lasts; afterward, the agent kills the server itself. The cancellation
        // is sent even if this agent requested no deferral, because an earlier agent may have.
        let is_cancelable = self.confirmed.is_some() && !is_past_deadline && held_lease.is_some();
        let request = match kill_at {
            Some(kill_at) => DeferralRequest::Until(kill_at),
            None if is_cancelable => DeferralRequest::Cancel,
            None => return None,
        };
        // Record the request. Send the same one again only to check for the freeze.
        let is_repeated = self.requested_deferral.replace(request) == Some(request);
        if is_repeated && !awaits_freeze {
            return None;
        }
        if request == DeferralRequest::Cancel {
            self.deferral = Deferral::None;
        }
        self.unanswered_since.get_or_insert(now);
        // The frame expresses a cancellation as a `kill_at` of zero, the default.
        Some(Frame::Defer {
            epoch,
            kill_at: kill_at.unwrap_or_default(),
        })
    }

    /// Records a reply from the guard. Returns the epoch that was last sent to it, if it has killed that epoch's
    /// server.
    fn on_frame(&mut self, frame: Frame, now: ClockReading) -> Option<Epoch> {
        self.last_reply = Some(now);
        self.unanswered_since = None;
        // If the guard is armed although it has confirmed no deadline to this agent, an earlier agent has armed it.
        self.inherited = match frame {
            Frame::Armed { epoch, .. } | Frame::Deferred { epoch, .. } if self.confirmed.is_none() => {
                Some(epoch)
            }
            _ => None,
        };
        let wants_deferral = matches!(self.requested_deferral, Some(DeferralRequest::Until(_)));
        match frame {
            Frame::Armed { epoch, until }
                if self.last_sent.is_some_and(|(sent_epoch, _)| sent_epoch == epoch) =>
            {
                // Record the confirmed deadline. If it is a new one, the server is no longer frozen: the guard thaws it
                // when it accepts a deadline in the future.
                let is_new_deadline = self.confirmed != Some(until);
                self.confirmed = Some(until);
                if is_new_deadline && self.deferral == Deferral::Frozen {
                    self.deferral = Deferral::Promised;
                }
                None
            }
            Frame::Deferred { is_frozen, .. } if wants_deferral => {
                self.deferral = if is_frozen {
                    Deferral::Frozen
                } else {
                    Deferral::Promised
                };
                None
            }
            // The guard has killed the servers of all epochs up to `fenced`.
            Frame::Idle { fenced } => self
                .last_sent
                .map(|(sent_epoch, _)| sent_epoch)
                .filter(|sent_epoch| *sent_epoch <= fenced),
            // Ignore a confirmation for another epoch, a deferral that is not requested, and the frames
            // that only an agent sends.
            _ => None,
        }
    }

    fn is_unresponsive(&self, timeout: Duration, now: ClockReading) -> bool {
        self.unanswered_since
            .is_some_and(|since| now.any_reached(since.plus(timeout)))
    }

    /// Returns the next frame to send, if any: a new deadline or a liveness check.
    fn next_frame(&mut self, held_lease: Option<(Epoch, ClockReading)>, now: ClockReading) -> Option<Frame> {
        if let Some((epoch, until)) = held_lease.filter(|held_lease| self.last_sent != Some(*held_lease)) {
            self.last_sent = held_lease;
            self.unanswered_since.get_or_insert(now);
            return Some(Frame::Arm { epoch, until });
        }
        let ping_is_due = self
            .last_reply
            .is_none_or(|last_reply| now.any_reached(last_reply.plus(PING_INTERVAL)));
        if ping_is_due && self.unanswered_since.is_none() {
            self.unanswered_since = Some(now);
            return Some(Frame::Ping);
        }
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const EPOCH: Epoch = Epoch(3);

    /// Returns the reading of both clocks at `ms` milliseconds.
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
    fn deadline_is_sent_once_and_counts_when_confirmed() {
        let mut state = LinkState::default();
        assert_eq!(state.next_frame(Some((EPOCH, at(100))), at(0)), arm(100));
        assert_eq!(state.next_frame(Some((EPOCH, at(100))), at(1)), None);
        assert_eq!(state.confirmed, None);
        state.on_frame(armed(100), at(2));
        assert_eq!(state.confirmed, Some(at(100)));
        assert_eq!(state.next_frame(Some((EPOCH, at(125))), at(25)), arm(125));
        assert_eq!(
            state.confirmed,
            Some(at(100)),
            "the guard has not confirmed the new deadline yet"
        );
    }

    #[test]
    fn new_guard_is_armed_and_old_deadline_still_applies() {
        let mut state = LinkState::default();
        state.next_frame(Some((EPOCH, at(100))), at(0));
        state.on_frame(armed(100), at(1));
        state.reset_for_new_guard();
        assert_eq!(state.confirmed, Some(at(100)));
        assert_eq!(state.next_frame(Some((EPOCH, at(100))), at(2)), arm(100));
    }

    #[test]
    fn new_deadlines_do_not_hide_an_unresponsive_guard() {
        let mut state = LinkState::default();
        let timeout = Duration::from_millis(30);
        state.next_frame(Some((EPOCH, at(100))), at(0));
        state.next_frame(Some((EPOCH, at(120))), at(20));
        assert!(!state.is_unresponsive(timeout, at(29)));
        assert!(state.is_unresponsive(timeout, at(30)));
        state.on_frame(armed(100), at(31));
        assert!(!state.is_unresponsive(timeout, at(60)));
    }

    #[test]
    fn the_agent_kills_unless_the_guard_confirms_the_freeze_in_time() {
        let (mut state, freeze_within, kill_at) =
            (LinkState::default(), Duration::from_millis(10), Some(at(900)));
        let deferred = |is_frozen| Frame::Deferred {
            epoch: EPOCH,
            is_frozen,
        };
        state.next_frame(Some((EPOCH, at(100))), at(0));
        state.on_frame(armed(100), at(1));
        // Request a deferral. The guard replies with `Armed`, as an older guard would.
        assert!(state.next_deferral_frame(None, kill_at, at(50)).is_some());
        state.on_frame(armed(100), at(51));
        assert!(
            state.has_expired(at(100), freeze_within),
            "an older guard does not agree to freeze, so the deadline applies"
        );
        // The guard agrees. At the deadline, the agent asks again, and allows 10 ms for the freeze to be confirmed.
        state.on_frame(deferred(false), at(52));
        assert_eq!(state.next_deferral_frame(None, kill_at, at(99)), None);
        assert!(state.next_deferral_frame(None, kill_at, at(100)).is_some());
        assert!(!state.has_expired(at(109), freeze_within) && state.has_expired(at(110), freeze_within));
        // Once the server is frozen, the agent need not kill it, unless the guard is replaced.
        state.on_frame(deferred(true), at(105));
        assert!(!state.has_expired(at(800), freeze_within));
        state.reset_for_new_guard();
        assert!(state.has_expired(at(800), freeze_within));
    }

    #[test]
    fn an_earlier_agents_deadline_is_noticed_but_confirms_no_lease() {
        let mut state = LinkState::default();
        state.on_frame(armed(100), at(1));
        assert_eq!((state.inherited, state.confirmed), (Some(EPOCH), None));
        state.on_frame(Frame::Idle { fenced: EPOCH }, at(101));
        assert_eq!(state.inherited, None);
    }

    #[test]
    fn idle_guard_is_pinged_periodically() {
        let mut state = LinkState::default();
        assert_eq!(state.next_frame(None, at(0)), Some(Frame::Ping));
        state.on_frame(Frame::Idle { fenced: Epoch(0) }, at(1));
        assert_eq!(state.next_frame(None, at(900)), None);
        assert_eq!(state.next_frame(None, at(1_001)), Some(Frame::Ping));
    }

    #[test]
    fn reports_a_kill_only_for_the_armed_epoch() {
        let mut state = LinkState::default();
        assert_eq!(state.on_frame(Frame::Idle { fenced: EPOCH }, at(0)), None);
        state.next_frame(Some((Epoch(4), at(100))), at(1));
        assert_eq!(state.on_frame(Frame::Idle { fenced: EPOCH }, at(2)), None);
        assert_eq!(
            state.on_frame(Frame::Idle { fenced: Epoch(4) }, at(3)),
            Some(Epoch(4))
        );
    }
}
