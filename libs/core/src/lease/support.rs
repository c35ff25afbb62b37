//! Tracks when the old voter set can be dropped after a membership change. The primary's lease is valid until a
//! deadline that a majority of the voters has given it. See "Voter changes" in `docs/safety.md`.

use crate::time::ClockReading;

/// Tracks which voter set supports every lease deadline that this node may still rely on.
///
/// One renewal by a new voter set is not enough to drop the old set. If the lease was shortened at the same time, the
/// old set's deadline is later than the new one and may still be in use. For example, the guard process, which kills
/// the server at the deadline, keeps the old one if the agent was stopped before notifying it. The old set is needed
/// until the new set has given a later deadline.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Support {
    /// The latest deadline that this node was ever given.
    latest_deadline: ClockReading,
    /// The voter set ([`crate::cluster::LeaseVoters::version`]) that gave that deadline; 0 if unknown.
    version: u64,
}

impl Support {
    /// Creates the state after an agent start. The deadlines from before the start are unknown, but none is later than
    /// `latest_deadline`.
    #[must_use]
    pub fn unknown(latest_deadline: ClockReading) -> Support {
        Support {
            latest_deadline,
            version: 0,
        }
    }

    /// Records that a majority of voter set `version` has given a lease until `deadline`.
    pub fn record_deadline(&mut self, deadline: ClockReading, version: u64) {
        if deadline.all_reached(self.latest_deadline) {
            *self = Support {
                latest_deadline: deadline,
                version,
            };
        }
    }

    /// Returns the version of the voter set that supports every deadline still in use.
    #[must_use]
    pub fn version(&self) -> u64 {
        self.version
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

    #[test]
    fn first_renewal_by_new_voters_takes_over() {
        // In these tests, 7 is the version of the old voter set and 8 that of the new one.
        let mut support = Support::unknown(at(0));
        support.record_deadline(at(2_000), 7);
        assert_eq!(support.version(), 7);
        support.record_deadline(at(2_500), 8);
        assert_eq!(support.version(), 8);
    }

    #[test]
    fn shortened_lease_must_outlast_the_old_deadline() {
        let mut support = Support::unknown(at(0));
        support.record_deadline(at(8_000), 7);
        // The new voters give a lease of 800 ms at 100 ms.
        support.record_deadline(at(900), 8);
        assert_eq!(support.version(), 7);
        support.record_deadline(at(7_999), 8);
        assert_eq!(support.version(), 7);
        support.record_deadline(at(8_000), 8);
        assert_eq!(support.version(), 8);
    }

    /// An incarnation is one run of the agent, from its start to its exit.
    #[test]
    fn waits_out_deadlines_of_earlier_incarnation() {
        let mut support = Support::unknown(at(9_000));
        support.record_deadline(at(2_000), 8);
        assert_eq!(support.version(), 0);
        support.record_deadline(at(9_001), 8);
        assert_eq!(support.version(), 8);
    }
}
