//! Measures how long a health probe has gone without a response. That time is called the silence.

use agent_core::probe_results::ProbeStatus;
use std::time::{Duration, Instant};

/// The longest interval between two ticks that counts as silence. A longer one means that the agent itself was paused.
const MAX_STEP: Duration = Duration::from_millis(500);

/// Accumulates time from the first unanswered probe until the next response.
#[derive(Default)]
pub(super) struct Stopwatch {
    in_flight: bool,
    has_failed: bool,
    silence: Duration,
    last_tick: Option<Instant>,
    last_error: String,
}

impl Stopwatch {
    /// Records that a probe has started.
    pub(super) fn start(&mut self) {
        self.in_flight = true;
    }

    /// Records a response, and resets the silence.
    pub(super) fn succeeded(&mut self) {
        *self = Stopwatch {
            last_tick: self.last_tick,
            ..Stopwatch::default()
        };
    }

    /// Records that the probe failed or timed out.
    pub(super) fn failed(&mut self, why: String) {
        self.in_flight = false;
        self.has_failed = true;
        self.last_error = why;
    }

    /// Adds the time since the last tick, and returns the current state.
    pub(super) fn tick(&mut self, now: Instant) -> ProbeStatus {
        let step = self.last_tick.map_or(Duration::ZERO, |last_tick| {
            now.saturating_duration_since(last_tick)
        });
        self.last_tick = Some(now);
        if self.in_flight || self.has_failed {
            self.silence += step.min(MAX_STEP);
        }
        ProbeStatus {
            silent_ms: u64::try_from(self.silence.as_millis()).unwrap_or(u64::MAX),
            why: if self.last_error.is_empty() {
                "waiting for a response".to_owned()
            } else {
                self.last_error.clone()
            },
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Ticks every 100 ms for `ms`, and returns the last silence.
    fn run(watch: &mut Stopwatch, now: &mut Instant, ms: u64) -> u64 {
        let mut silent_ms = 0;
        for _ in 0..ms / 100 {
            *now += Duration::from_millis(100);
            silent_ms = watch.tick(*now).silent_ms;
        }
        silent_ms
    }

    #[test]
    fn silence_accumulates_until_a_response() {
        let (mut watch, mut now) = (Stopwatch::default(), Instant::now());
        watch.tick(now);
        watch.start();
        assert_eq!(run(&mut watch, &mut now, 1_000), 1_000);
        watch.failed("no answer".to_owned());
        assert_eq!(run(&mut watch, &mut now, 500), 1_500);
        watch.start();
        assert_eq!(run(&mut watch, &mut now, 1_000), 2_500);
        watch.succeeded();
        assert_eq!(run(&mut watch, &mut now, 500), 0);
    }

    #[test]
    fn idle_time_is_not_silence() {
        let (mut watch, mut now) = (Stopwatch::default(), Instant::now());
        watch.tick(now);
        assert_eq!(run(&mut watch, &mut now, 60_000), 0);
    }

    #[test]
    fn agent_pause_is_not_counted_as_silence() {
        let (mut watch, mut now) = (Stopwatch::default(), Instant::now());
        watch.tick(now);
        watch.start();
        now += Duration::from_secs(60);
        assert_eq!(watch.tick(now).silent_ms, 500);
    }
}
