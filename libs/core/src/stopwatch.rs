//! Measures how long a health probe has gone without a response. That time is called the silence.

use crate::probe_results::ProbeStatus;
use crate::time::MonoTime;
use std::collections::VecDeque;

/// The longest interval between two ticks that counts as silence. A longer one means that the agent itself was paused.
const MAX_STEP_MS: u64 = 500;
/// A response that takes this long is slow.
const SLOW_MS: u64 = 500;
/// A probe is slow if several slow responses within this period took a fifth of it, or a single one a third.
const SLOW_PERIOD_MS: u64 = 15_000;
/// How many slow responses are remembered.
const MAX_SLOW_RESPONSES: usize = 1_024;

/// Accumulates time from the first unanswered probe until the next response.
#[derive(Debug, Clone, Default)]
pub struct Stopwatch {
    is_waiting: bool,
    silent_ms: u64,
    last_tick: MonoTime,
    last_error: Option<String>,
    /// The silences that ended with a slow response, newest first.
    slow: VecDeque<Silence>,
}

#[derive(Debug, Clone, Copy)]
struct Silence {
    end: MonoTime,
    duration_ms: u64,
}

impl Stopwatch {
    /// Records that a probe has started.
    pub fn start(&mut self, now: MonoTime) {
        self.advance(now);
        self.is_waiting = true;
    }

    /// Records a response, and returns the silence that it ends.
    pub fn succeeded(&mut self, now: MonoTime) -> u64 {
        self.advance(now);
        if self.silent_ms >= SLOW_MS {
            self.slow.push_front(Silence {
                end: now,
                duration_ms: self.silent_ms,
            });
            self.slow.truncate(MAX_SLOW_RESPONSES);
        }
        self.is_waiting = false;
        self.last_error = None;
        std::mem::take(&mut self.silent_ms)
    }

    /// Records that the probe failed or timed out. The silence continues.
    pub fn failed(&mut self, why: String) {
        self.last_error = Some(why);
    }

    /// Adds the time since the last tick, and returns the current state. Call it several times a second.
    pub fn tick(&mut self, now: MonoTime) -> ProbeStatus {
        self.advance(now);

        ProbeStatus {
            silent_ms: self.silent_ms,
            why: self
                .last_error
                .as_deref()
                .unwrap_or("waiting for a response")
                .to_owned(),
            slow_ms: self.slow_ms(now),
        }
    }

    /// Returns the longest recent response time, if the probe is slow as `SLOW_PERIOD_MS` defines it.
    fn slow_ms(&self, now: MonoTime) -> Option<u64> {
        let recent = self.slow_since(now.0.saturating_sub(SLOW_PERIOD_MS));
        let durations: Vec<u64> = recent.map(|silence| silence.duration_ms).collect();
        let threshold_ms = if durations.len() > 1 {
            SLOW_PERIOD_MS / 5
        } else {
            SLOW_PERIOD_MS / 3
        };
        let is_slow = durations.iter().sum::<u64>() >= threshold_ms;
        durations.into_iter().max().filter(|_| is_slow)
    }

    /// Returns for how much of the `window_ms` before the last tick the silence exceeded `limit_ms`.
    #[must_use]
    pub fn overdue_ms(&self, limit_ms: u64, window_ms: u64) -> u64 {
        let from = self.last_tick.0.saturating_sub(window_ms);
        let current = Silence {
            end: self.last_tick,
            duration_ms: self.silent_ms,
        };
        let overdue_in_window = |silence: Silence| {
            let overdue_ms = silence.duration_ms.saturating_sub(limit_ms);
            overdue_ms.min(silence.end.0 - from)
        };
        self.slow_since(from)
            .chain([current])
            .map(overdue_in_window)
            .sum()
    }

    fn slow_since(&self, from: u64) -> impl Iterator<Item = Silence> {
        self.slow
            .iter()
            .copied()
            .take_while(move |silence| silence.end.0 >= from)
    }

    fn advance(&mut self, now: MonoTime) {
        if self.is_waiting {
            self.silent_ms += now.0.saturating_sub(self.last_tick.0).min(MAX_STEP_MS);
        }
        self.last_tick = self.last_tick.max(now);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Ticks every 100 ms for `ms`, and returns the last status.
    fn run(watch: &mut Stopwatch, now: &mut MonoTime, ms: u64) -> ProbeStatus {
        for _ in 0..ms / 100 {
            now.0 += 100;
            watch.tick(*now);
        }
        watch.tick(*now)
    }

    #[test]
    fn silence_accumulates_until_a_response() {
        let (mut watch, mut now) = Default::default();
        assert_eq!(run(&mut watch, &mut now, 60_000).silent_ms, 0);
        watch.start(now);
        assert_eq!(run(&mut watch, &mut now, 1_000).silent_ms, 1_000);
        watch.failed("no answer".to_owned());
        assert_eq!(run(&mut watch, &mut now, 500).silent_ms, 1_500);
        watch.start(now);
        assert_eq!(run(&mut watch, &mut now, 1_000).silent_ms, 2_500);
        assert_eq!(watch.succeeded(now), 2_500);
        assert_eq!(run(&mut watch, &mut now, 500).silent_ms, 0);
    }

    #[test]
    fn agent_pause_is_not_counted_as_silence() {
        let mut watch = Stopwatch::default();
        watch.start(MonoTime(0));
        assert_eq!(watch.tick(MonoTime(60_000)).silent_ms, 500);
    }

    #[test]
    fn one_very_slow_response_is_remembered() {
        let (mut watch, mut now) = (Stopwatch::default(), MonoTime(0));
        watch.start(now);
        run(&mut watch, &mut now, 20_000);
        watch.succeeded(now);
        assert_eq!(run(&mut watch, &mut now, 2_000).slow_ms, Some(20_000));
    }

    #[test]
    fn slow_responses_count_until_they_leave_the_window() {
        let (mut watch, mut now) = (Stopwatch::default(), MonoTime(0));
        for slow_ms in [None, Some(3_000)] {
            watch.start(now);
            run(&mut watch, &mut now, 3_000);
            watch.succeeded(now);
            assert_eq!(run(&mut watch, &mut now, 1_000).slow_ms, slow_ms);
        }
        assert_eq!(watch.overdue_ms(1_000, 15_000), 4_000);
        assert_eq!(watch.overdue_ms(1_000, 2_000), 1_000);
        assert_eq!(run(&mut watch, &mut now, 15_000).slow_ms, None);
        assert_eq!(watch.overdue_ms(1_000, 15_000), 0);
    }
}
