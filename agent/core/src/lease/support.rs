//! Tracks when the old voter set can be dropped after a membership change.

use crate::time::ClockReading;

/// Tracks which voter set supports every deadline that this node may still rely on.
///
/// One renewal by a new voter set is not enough to drop the old set. If the lease was shortened at the same time, the
/// old set's deadline is later than the new one and may still be in use, for example by a guard whose agent was stopped
/// before notifying it. The old set is needed until the new set has given a later deadline.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Support {
    /// The latest deadline that this node was ever given.
    furthest: ClockReading,
    /// The voter set ([`crate::cluster::LeaseVoters::version`]) that gave that deadline; 0 if unknown.
    version: u64,
}

impl Support {
    /// Creates the state after an agent start. The deadlines of earlier incarnations are unknown, but none is later
    /// than `furthest`.
    #[must_use]
    pub fn unknown(furthest: ClockReading) -> Support {
        Support { furthest, version: 0 }
    }

    /// Records that a majority of voter set `version` has given a lease until `deadline`.
    pub fn earned(&mut self, deadline: ClockReading, version: u64) {
        if deadline.all_reached(self.furthest) {
            *self = Support {
                furthest: deadline,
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

    fn at(ms: u64) -> ClockReading {
        ClockReading {
            boot_ns: ms * 1_000_000,
            raw_ns: ms * 1_000_000,
        }
    }

    #[test]
    fn the_first_renewal_by_new_voters_settles_them() {
        let mut support = Support::unknown(at(0));
        support.earned(at(2_000), 7);
        assert_eq!(support.version(), 7);
        support.earned(at(2_500), 8);
        assert_eq!(support.version(), 8);
    }

    #[test]
    fn a_lease_that_was_shortened_meanwhile_settles_only_when_it_outlasts_the_longer_one() {
        let mut support = Support::unknown(at(0));
        support.earned(at(8_000), 7);
        // The new voters give a lease of 800 ms at 100 ms.
        support.earned(at(900), 8);
        assert_eq!(support.version(), 7);
        support.earned(at(7_999), 8);
        assert_eq!(support.version(), 7);
        support.earned(at(8_000), 8);
        assert_eq!(support.version(), 8);
    }

    #[test]
    fn what_an_earlier_life_may_go_by_is_waited_for() {
        let mut support = Support::unknown(at(9_000));
        support.earned(at(2_000), 8);
        assert_eq!(support.version(), 0);
        support.earned(at(9_001), 8);
        assert_eq!(support.version(), 8);
    }
}
