//! Shows the progress of long operations, with the rate and the time left.

use crate::output::{self, Meter};
use crate::wall_time::format_duration;
use agent_core::cluster::{ProcedureKind, WorkProgress, WorkUnit};
use proto::Named;
use proto::procedure::{self as wire, Unit};
use std::io::IsTerminal;
use std::time::{Duration, Instant};

/// The time between progress lines when standard error is not a terminal.
pub const LOG_INTERVAL: Duration = Duration::from_secs(10);

/// Formats the amount done, the total, the rate and the time left, omitting unknown values.
pub fn describe(progress: &wire::Progress) -> String {
    let amount = |count: u64| match progress.unit() {
        Unit::Bytes => output::bytes(count),
        _ => format!("{count} {}", Unit::name_of(progress.unit)),
    };
    let mut text = amount(progress.done);
    text.extend(progress.total.map(|total| format!(" of {}", amount(total))));
    text.extend(progress.per_second.map(|rate| format!(", {}/s", amount(rate))));
    text.extend(
        progress
            .time_left_ms
            .map(|left| format!(", {} left", format_duration(left))),
    );
    text
}

/// Returns the progress of a copy that has processed `done` bytes in `elapsed`. `total` is an estimate, which is
/// dropped once it has been reached.
pub fn of_bytes(done: u64, total: Option<u64>, elapsed: Duration) -> wire::Progress {
    let work = WorkProgress {
        // The kind does not affect the rate.
        kind: ProcedureKind::Restore,
        unit: WorkUnit::Bytes,
        done,
        total: total.filter(|total| done < *total),
        initial: 0,
        elapsed,
    };
    wire::Progress {
        unit: Unit::Bytes.into(),
        done,
        total: work.total,
        per_second: work.per_second(),
        time_left_ms: work.time_left().and_then(|left| left.as_millis().try_into().ok()),
    }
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

    pub fn show(&mut self, progress: &wire::Progress) {
        let text = describe(progress);
        if !std::io::stderr().is_terminal() && self.last_logged.elapsed() >= LOG_INTERVAL {
            self.last_logged = Instant::now();
            eprintln!("{}: {text}", output::escape_control(&self.name));
        }
        self.meter.update(text);
    }

    /// Shows that `done` bytes of an estimated `total` were processed in `elapsed`.
    pub fn update(&mut self, done: u64, total: Option<u64>, elapsed: Duration) {
        self.show(&of_bytes(done, total, elapsed));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const GB: u64 = 1 << 30;

    fn text(done: u64, total: Option<u64>, seconds: u64) -> String {
        describe(&of_bytes(done, total, Duration::from_secs(seconds)))
    }

    #[test]
    fn shows_rate_and_time_left() {
        assert_eq!(
            text(GB, Some(4 * GB), 8),
            format!("1.0 GB of 4.0 GB, 128.0 MB/s, {} left", format_duration(24_000))
        );
    }

    #[test]
    fn omits_what_is_unknown() {
        for total in [None, Some(0), Some(GB)] {
            assert_eq!(text(GB, total, 8), "1.0 GB, 128.0 MB/s");
        }
        assert_eq!(text(GB, Some(4 * GB), 0), "1.0 GB of 4.0 GB");
        assert!(!text(0, Some(GB), 8).contains("left"));
    }
}
