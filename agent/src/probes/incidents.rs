//! Counts incidents, such as server crashes, within a sliding time window for the health probes.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

const MAX_INCIDENTS: usize = 100;

/// The times of recent incidents of one kind.
#[derive(Default)]
pub(super) struct Incidents {
    window: Duration,
    at: VecDeque<Instant>,
    /// The running total that `count_up_to` has reached.
    counted: u64,
}

impl Incidents {
    pub(super) fn with_window(window: Duration) -> Incidents {
        Incidents {
            window,
            ..Incidents::default()
        }
    }

    pub(super) fn record(&mut self, now: Instant) {
        if self.at.len() >= MAX_INCIDENTS {
            self.at.pop_front();
        }
        self.at.push_back(now);
    }

    /// Records as many incidents as are needed to reach the running total `total`.
    pub(super) fn count_up_to(&mut self, total: u64, now: Instant) {
        while self.counted < total {
            self.counted += 1;
            self.record(now);
        }
    }

    /// Returns the number of incidents in the window, and the age of the latest.
    pub(super) fn recent(&mut self, now: Instant) -> (u32, Option<Duration>) {
        while let Some(oldest) = self.at.front()
            && now.saturating_duration_since(*oldest) > self.window
        {
            self.at.pop_front();
        }
        let last = self.at.back().map(|last| now.saturating_duration_since(*last));
        (u32::try_from(self.at.len()).unwrap_or(u32::MAX), last)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn forgets_incidents_outside_the_window() {
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        let mut incidents = Incidents::with_window(Duration::from_secs(60));
        incidents.count_up_to(2, at(0));
        incidents.count_up_to(3, at(50));
        incidents.count_up_to(3, at(51));
        assert_eq!(incidents.recent(at(60)), (3, Some(Duration::from_secs(10))));
        assert_eq!(incidents.recent(at(61)), (1, Some(Duration::from_secs(11))));
        assert_eq!(incidents.recent(at(200)), (0, None));
    }
}
