//! Checks that no operation's cost grows faster than the repository's age.

use serde::Serialize;

/// The cost of one operation on a repository of some age.
#[derive(Clone, Serialize)]
pub struct Measurement {
    pub years: u64,
    pub operation: String,
    pub cpu_ms: u64,
    pub peak_mib: u64,
    pub requests: u64,
    pub downloaded_kib: u64,
}

/// CPU times below this are mostly noise.
const MIN_CPU_MS: u64 = 200;

/// Describes each cost that exceeds what the same operation's cost at a lower age predicts.
pub fn excesses(measurements: &[Measurement]) -> Vec<String> {
    let mut excesses = Vec::new();
    for old in measurements {
        let is_younger = |it: &&Measurement| it.operation == old.operation && it.years < old.years;
        for young in measurements.iter().filter(is_younger) {
            // The last number is the allowed percentage of the prediction. Counts repeat, but CPU time varies.
            for (cost, before, after, percent) in [
                ("requests", young.requests, old.requests, 120),
                ("downloaded_kib", young.downloaded_kib, old.downloaded_kib, 120),
                ("peak_mib", young.peak_mib, old.peak_mib, 150),
                ("cpu_ms", young.cpu_ms.max(MIN_CPU_MS), old.cpu_ms, 200),
            ] {
                if after * young.years * 100 > before * old.years * percent {
                    excesses.push(format!("{cost} of {}, from {before} to {after}", old.operation));
                }
            }
        }
    }
    excesses
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quadratic_costs_are_found_and_linear_ones_are_not() {
        let at = |years, cost| Measurement {
            years,
            operation: "list".to_owned(),
            cpu_ms: cost,
            peak_mib: cost,
            requests: cost,
            downloaded_kib: cost,
        };
        assert_eq!(excesses(&[at(1, 1000), at(4, 4100)]), [""; 0]);
        assert_eq!(excesses(&[at(1, 1000), at(4, 16_000)]).len(), 4);
    }
}
