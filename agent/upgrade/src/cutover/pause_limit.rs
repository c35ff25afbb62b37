//! How long a cutover or rollback may pause clients before it is reverted.

use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

const FIRST: Duration = Duration::from_secs(5);
const MAX_DOUBLINGS: u32 = 3;

/// The limit doubles after each attempt that has reached it, so that a slow machine finishes too.
#[derive(Default)]
pub struct PauseLimit {
    doublings: AtomicU32,
}

impl PauseLimit {
    pub(crate) fn get(&self) -> Duration {
        FIRST * (1 << self.doublings.load(Ordering::Relaxed))
    }

    /// Returns the limit of the next attempt.
    pub(crate) fn raise(&self) -> Duration {
        let doublings = self.doublings.load(Ordering::Relaxed) + 1;
        self.doublings
            .store(doublings.min(MAX_DOUBLINGS), Ordering::Relaxed);
        self.get()
    }

    pub(crate) fn reset(&self) {
        self.doublings.store(0, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_limit_doubles_up_to_a_maximum_until_an_attempt_succeeds() {
        let limit = PauseLimit::default();
        assert_eq!([(); 4].map(|()| limit.raise().as_secs()), [10, 20, 40, 40]);
        limit.reset();
        assert_eq!(limit.get(), FIRST);
    }
}
