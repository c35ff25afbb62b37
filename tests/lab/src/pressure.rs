//! Measures CPU pressure, which shows whether a result comes from a starved machine. `tests/runner/machine.py` does the
//! same for scripts.

use std::time::{Duration, Instant};

use serde::{Serialize, Serializer};

/// The CPU pressure since this value was created. It is serialized as [`CpuPressure::percent`] at that moment.
#[derive(Clone, Copy, Debug)]
pub struct CpuPressure {
    since: Instant,
    waited_before: Option<Duration>,
}

impl CpuPressure {
    pub fn start() -> CpuPressure {
        CpuPressure {
            since: Instant::now(),
            waited_before: total_wait(),
        }
    }

    /// Returns the percentage of the time in which some task waited for a CPU, or `None` if the kernel does not tell.
    pub fn percent(&self) -> Option<f64> {
        percent(self.waited_before, total_wait(), self.since.elapsed())
    }
}

impl Serialize for CpuPressure {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        self.percent().serialize(serializer)
    }
}

fn total_wait() -> Option<Duration> {
    parse_total_wait(&std::fs::read_to_string("/proc/pressure/cpu").ok()?)
}

fn parse_total_wait(text: &str) -> Option<Duration> {
    let line = text.lines().find(|line| line.starts_with("some "))?;
    line.split_once("total=")?
        .1
        .parse()
        .ok()
        .map(Duration::from_micros)
}

fn percent(before: Option<Duration>, after: Option<Duration>, elapsed: Duration) -> Option<f64> {
    let share = after?.checked_sub(before?)?.div_duration_f64(elapsed);
    share.is_finite().then(|| (share * 1000.0).round() / 10.0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pressure_is_a_share_of_the_time_or_unknown() {
        let read = |total| {
            parse_total_wait(&format!(
                "some avg10=9.00 total={total}\nfull avg10=0.00 total=0\n"
            ))
        };
        let time = Duration::from_secs(2);
        assert_eq!(percent(read("1000000"), read("1500000"), time), Some(25.0));
        assert_eq!(percent(read("7"), read("7"), time), Some(0.0));
        assert_eq!(percent(read(""), read("7"), time), None);
        assert_eq!(percent(read("7"), parse_total_wait(""), time), None);
        assert_eq!(percent(read("7"), read("7"), Duration::ZERO), None);
    }
}
