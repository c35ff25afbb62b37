//! Progress of a long copy, with its rate and the time left.

use crate::output::{Meter, bytes};
use crate::wall_time::format_duration;
use std::io::IsTerminal;
use std::time::{Duration, Instant};

/// A rate that was measured over less time is not shown.
const MIN_SAMPLE: Duration = Duration::from_secs(1);
/// The time between progress lines when standard error is not a terminal.
const LOG_INTERVAL: Duration = Duration::from_secs(10);

/// Describes a copy that has processed `done` bytes in `elapsed`. `total` is an estimate: if it is unknown or has been
/// reached, neither a percentage nor the time left is shown.
pub fn describe(done: u64, total: Option<u64>, elapsed: Duration) -> String {
    let total = total.filter(|total| done < *total);
    let mut text = match total {
        Some(total) => {
            let percent = u128::from(done) * 100 / u128::from(total);
            format!("{} of {} ({percent}%)", bytes(done), bytes(total))
        }
        None => bytes(done),
    };
    if done > 0 && elapsed >= MIN_SAMPLE {
        let rate = done as f64 / elapsed.as_secs_f64();
        text += &format!(", {}/s", bytes(rate as u64));
        if let Some(total) = total {
            let seconds_left = ((total - done) as f64 / rate).ceil() as u64;
            text += &format!(", {} left", format_duration(seconds_left.saturating_mul(1000)));
        }
    }
    text
}

/// Shows progress on standard error: one redrawn line on a terminal, and otherwise a line every [`LOG_INTERVAL`].
pub struct Progress {
    name: String,
    meter: Meter,
    last_logged: Instant,
}

impl Progress {
    pub fn new(name: &str) -> Progress {
        Progress {
            name: name.to_owned(),
            meter: Meter::new(name),
            last_logged: Instant::now(),
        }
    }

    /// Takes the arguments of [`describe`].
    pub fn update(&mut self, done: u64, total: Option<u64>, elapsed: Duration) {
        let text = describe(done, total, elapsed);
        if !std::io::stderr().is_terminal() && self.last_logged.elapsed() >= LOG_INTERVAL {
            self.last_logged = Instant::now();
            eprintln!("{}: {text}", self.name);
        }
        self.meter.update(text);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MB: u64 = 1 << 20;

    #[test]
    fn shows_rate_and_time_left() {
        assert_eq!(
            describe(100 * MB, Some(400 * MB), Duration::from_secs(10)),
            format!(
                "{} of {} (25%), {}/s, {} left",
                bytes(100 * MB),
                bytes(400 * MB),
                bytes(10 * MB),
                format_duration(30_000)
            )
        );
    }

    #[test]
    fn omits_what_is_unknown() {
        let minute = Duration::from_secs(60);
        for total in [None, Some(0), Some(MB), Some(60 * MB)] {
            assert_eq!(
                describe(60 * MB, total, minute),
                format!("{}, {}/s", bytes(60 * MB), bytes(MB))
            );
        }
        for (done, elapsed) in [(0, minute), (MB, Duration::ZERO)] {
            assert!(describe(done, Some(2 * MB), elapsed).ends_with("%)"));
        }
    }
}
