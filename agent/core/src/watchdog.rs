//! Decides when to arm the machine's watchdog, send it keepalives and disarm it.
//!
//! An expired watchdog resets the machine, which stops any server that could still write. Keepalives are sent only
//! while the latest renewal that a majority acknowledged is recent, so the watchdog expires before that majority can
//! release the epoch ([`Timing::watchdog_patience`](crate::timing::Timing::watchdog_patience)). The device is disarmed
//! only once the server has stopped, or if the timing parameters no longer accommodate it.

use crate::ids::Epoch;
use crate::time::ClockReading;
use std::time::Duration;

/// The lease state from which the watchdog's next action is derived.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Sight {
    pub now: ClockReading,
    /// The epoch of the lease, and the clock reading taken before sending the latest renewal that a majority
    /// acknowledged.
    pub renewed: Option<(Epoch, ClockReading)>,
    /// The latest epoch whose server is known to have stopped.
    pub ended: Epoch,
    /// How long after a renewal keepalives may be sent (`P`); `None` if the timing parameters cannot accommodate a
    /// watchdog.
    pub patience: Option<Duration>,
}

/// The next operation on the watchdog device.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Order {
    Rest,
    /// Open the device. From then on, the machine is reset unless keepalives arrive.
    Arm(Epoch),
    Pet(Epoch),
    /// Close the device with the magic character, so that it does not reset the machine.
    Close,
}

/// Returns the next operation. `armed` is the epoch for which the device was armed or last sent a keepalive.
///
/// An armed device is also disarmed if the timing parameters no longer accommodate it: a settings change must not reset
/// the machine, and the watchdog could not guarantee a timely reset anyway.
#[must_use]
pub fn decide(armed: Option<Epoch>, sight: &Sight) -> Order {
    let fresh = sight
        .renewed
        .filter(|(epoch, _)| *epoch > sight.ended)
        .zip(sight.patience)
        .filter(|((_, sent), patience)| !sight.now.any_reached(sent.plus(*patience)))
        .map(|((epoch, _), _)| epoch);
    match (armed, fresh) {
        (None, Some(epoch)) => Order::Arm(epoch),
        (Some(_), Some(epoch)) => Order::Pet(epoch),
        (Some(armed), None) if armed <= sight.ended || sight.patience.is_none() => Order::Close,
        (Some(_) | None, None) => Order::Rest,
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

    /// The state at 1,000 ms, with a renewal of epoch 5 sent at 900 ms and a keepalive window of 500 ms.
    fn sight() -> Sight {
        Sight {
            now: at(1_000),
            renewed: Some((Epoch(5), at(900))),
            ended: Epoch(4),
            patience: Some(Duration::from_millis(500)),
        }
    }

    #[test]
    fn it_is_armed_with_the_first_confirmed_renewal_and_not_before() {
        assert_eq!(decide(None, &sight()), Order::Arm(Epoch(5)));
        let unconfirmed = Sight {
            renewed: None,
            ..sight()
        };
        assert_eq!(decide(None, &unconfirmed), Order::Rest);
    }

    #[test]
    fn it_is_petted_while_the_renewal_is_fresh_and_not_a_moment_longer() {
        let armed = Some(Epoch(5));
        assert_eq!(decide(armed, &sight()), Order::Pet(Epoch(5)));
        let last = Sight {
            now: at(1_399),
            ..sight()
        };
        assert_eq!(decide(armed, &last), Order::Pet(Epoch(5)));
        let late = Sight {
            now: at(1_400),
            ..sight()
        };
        assert_eq!(decide(armed, &late), Order::Rest, "no keepalive, but still armed");
    }

    #[test]
    fn the_clock_that_runs_ahead_counts() {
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
            let suspended = Sight { now, ..sight() };
            assert_eq!(decide(Some(Epoch(5)), &suspended), Order::Rest);
        }
    }

    #[test]
    fn it_is_closed_only_when_the_server_has_ended() {
        let over = Sight {
            renewed: None,
            ..sight()
        };
        assert_eq!(
            decide(Some(Epoch(5)), &over),
            Order::Rest,
            "the lease has ended, but the server may still be running"
        );
        let receipt = Sight {
            ended: Epoch(5),
            ..sight()
        };
        assert_eq!(decide(Some(Epoch(5)), &receipt), Order::Close);
        assert_eq!(
            decide(None, &receipt),
            Order::Rest,
            "an epoch that has ended arms nothing"
        );
    }

    #[test]
    fn an_epoch_that_goes_on_into_the_next_keeps_it_armed() {
        let next = Sight {
            renewed: Some((Epoch(6), at(900))),
            ..sight()
        };
        assert_eq!(decide(Some(Epoch(5)), &next), Order::Pet(Epoch(6)));
    }

    #[test]
    fn terms_that_leave_no_room_end_its_use() {
        let no_room = Sight {
            patience: None,
            ..sight()
        };
        assert_eq!(decide(None, &no_room), Order::Rest);
        assert_eq!(decide(Some(Epoch(5)), &no_room), Order::Close);
    }
}
