//! Decides when to arm the machine's watchdog, send it keepalives and disarm it.
//!
//! An expired watchdog resets the machine, which stops any server that could still write. Keepalives are sent only
//! shortly after a lease renewal that a majority of the voters acknowledged, so the watchdog expires before that
//! majority can agree to a new primary (`Timing::watchdog_keepalive_window`). The device is disarmed only once the
//! server has stopped, or if the timing parameters no longer accommodate it.
//!
//! An *epoch* is one term of a primary.

use crate::ids::Epoch;
use crate::time::ClockReading;
use std::time::Duration;

/// The lease state from which the watchdog's next action is derived.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LeaseObservation {
    pub now: ClockReading,
    /// The epoch of the lease, and the clock reading taken before sending the latest renewal that a majority
    /// acknowledged.
    pub renewed: Option<(Epoch, ClockReading)>,
    /// The latest epoch whose server is known to have stopped.
    pub fenced: Epoch,
    /// How long after a renewal keepalives may be sent (`P`); `None` if the timing parameters cannot accommodate a
    /// watchdog.
    pub keepalive_window: Option<Duration>,
}

/// The next operation on the watchdog device.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum WatchdogAction {
    Idle,
    /// Open the device. From then on, the machine is reset unless keepalives arrive.
    Arm(Epoch),
    Keepalive(Epoch),
    /// Close the device with the magic character, so that it does not reset the machine.
    Disarm,
}

/// Returns the next operation. `armed` is the epoch for which the device was armed or last sent a keepalive.
///
/// An armed device is also disarmed if the timing parameters no longer accommodate it: a settings change must not reset
/// the machine, and the watchdog could not guarantee a timely reset anyway.
#[must_use]
pub fn decide(armed: Option<Epoch>, lease: &LeaseObservation) -> WatchdogAction {
    match (armed, freshly_renewed_epoch(lease)) {
        (None, Some(epoch)) => WatchdogAction::Arm(epoch),
        (Some(_), Some(epoch)) => WatchdogAction::Keepalive(epoch),
        (Some(armed), None) if armed <= lease.fenced || lease.keepalive_window.is_none() => {
            WatchdogAction::Disarm
        }
        (Some(_) | None, None) => WatchdogAction::Idle,
    }
}

/// Returns the epoch of the latest renewal, if its server has not stopped and its keepalive window is still open.
fn freshly_renewed_epoch(lease: &LeaseObservation) -> Option<Epoch> {
    let (epoch, sent_at) = lease.renewed?;
    let window_end = sent_at.plus(lease.keepalive_window?);
    (epoch > lease.fenced && !lease.now.any_reached(window_end)).then_some(epoch)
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

    /// The state at 1,000 ms, with a renewal of epoch 5 sent at 900 ms and a keepalive window of 500 ms.
    fn observation() -> LeaseObservation {
        LeaseObservation {
            now: at(1_000),
            renewed: Some((Epoch(5), at(900))),
            fenced: Epoch(4),
            keepalive_window: Some(Duration::from_millis(500)),
        }
    }

    #[test]
    fn arms_at_first_confirmed_renewal() {
        assert_eq!(decide(None, &observation()), WatchdogAction::Arm(Epoch(5)));
        let unconfirmed = LeaseObservation {
            renewed: None,
            ..observation()
        };
        assert_eq!(decide(None, &unconfirmed), WatchdogAction::Idle);
    }

    #[test]
    fn sends_keepalives_only_within_the_window() {
        let armed = Some(Epoch(5));
        assert_eq!(decide(armed, &observation()), WatchdogAction::Keepalive(Epoch(5)));
        let last = LeaseObservation {
            now: at(1_399),
            ..observation()
        };
        assert_eq!(decide(armed, &last), WatchdogAction::Keepalive(Epoch(5)));
        let late = LeaseObservation {
            now: at(1_400),
            ..observation()
        };
        assert_eq!(
            decide(armed, &late),
            WatchdogAction::Idle,
            "no keepalive, but still armed"
        );
    }

    #[test]
    fn window_ends_when_either_clock_expires() {
        for now in [
            ClockReading {
                boot_ns: 1_400_000_000,
                ..at(1_000)
            },
            ClockReading {
                raw_ns: 1_400_000_000,
                ..at(1_000)
            },
        ] {
            let suspended = LeaseObservation { now, ..observation() };
            assert_eq!(decide(Some(Epoch(5)), &suspended), WatchdogAction::Idle);
        }
    }

    #[test]
    fn disarms_only_after_server_has_stopped() {
        let lease_ended = LeaseObservation {
            renewed: None,
            ..observation()
        };
        assert_eq!(
            decide(Some(Epoch(5)), &lease_ended),
            WatchdogAction::Idle,
            "the lease has ended, but the server may still be running"
        );
        let server_stopped = LeaseObservation {
            fenced: Epoch(5),
            ..observation()
        };
        assert_eq!(decide(Some(Epoch(5)), &server_stopped), WatchdogAction::Disarm);
        assert_eq!(
            decide(None, &server_stopped),
            WatchdogAction::Idle,
            "the watchdog is not armed for an epoch that has ended"
        );
    }

    #[test]
    fn stays_armed_across_consecutive_epochs() {
        let next = LeaseObservation {
            renewed: Some((Epoch(6), at(900))),
            ..observation()
        };
        assert_eq!(decide(Some(Epoch(5)), &next), WatchdogAction::Keepalive(Epoch(6)));
    }

    #[test]
    fn disarms_if_timing_leaves_no_window() {
        let no_window = LeaseObservation {
            keepalive_window: None,
            ..observation()
        };
        assert_eq!(decide(None, &no_window), WatchdogAction::Idle);
        assert_eq!(decide(Some(Epoch(5)), &no_window), WatchdogAction::Disarm);
    }
}
