//! Collects measured values and summarizes them.

use serde::Serialize;

/// One value of one run.
#[derive(Clone, Debug, Serialize)]
pub struct Sample {
    /// The system's label, for example `Patroni 20/1/3`.
    pub system: String,
    /// The metric, for example `node kill: write gap`.
    pub measure: String,
    /// The unit, for example `ms` or `MiB`.
    pub unit: &'static str,
    pub value: f64,
    /// True if the observation ended before the measured event did, so that the value is only a lower bound.
    pub at_least: bool,
}

/// Everything measured so far.
#[derive(Default, Debug)]
pub struct Samples {
    system: String,
    samples: Vec<Sample>,
    failures: Vec<(String, String)>,
}

impl Samples {
    /// Sets the system that subsequent values belong to.
    pub fn set_system(&mut self, system: &str) {
        system.clone_into(&mut self.system);
    }

    pub fn add(&mut self, measure: &str, unit: &'static str, value: f64) {
        self.push(measure, unit, value, false);
    }

    /// Adds a value that is only a lower bound.
    pub fn add_at_least(&mut self, measure: &str, unit: &'static str, value: f64) {
        self.push(measure, unit, value, true);
    }

    fn push(&mut self, measure: &str, unit: &'static str, value: f64, at_least: bool) {
        eprintln!(
            "   {measure}: {}{value:.1} {unit}",
            if at_least { ">= " } else { "" }
        );
        let (system, measure) = (self.system.clone(), measure.to_owned());
        self.samples.push(Sample {
            system,
            measure,
            unit,
            value,
            at_least,
        });
    }

    /// Records that a run failed.
    pub fn record_failure(&mut self, why: &str) {
        self.failures.push((self.system.clone(), why.to_owned()));
    }

    /// Returns the system and the reason for each failed run.
    pub fn failures(&self) -> &[(String, String)] {
        &self.failures
    }

    /// Returns one summary for each measure and system, in the order of their first values.
    pub fn summaries(&self) -> Vec<Summary> {
        let mut summaries: Vec<Summary> = Vec::new();
        for sample in &self.samples {
            let same = |s: &&mut Summary| s.system == sample.system && s.measure == sample.measure;
            match summaries.iter_mut().find(same) {
                Some(summary) => {
                    summary.values.push(sample.value);
                    summary.at_least |= sample.at_least;
                }
                None => summaries.push(Summary {
                    system: sample.system.clone(),
                    measure: sample.measure.clone(),
                    unit: sample.unit,
                    median: 0.0,
                    range: [0.0; 2],
                    interval: None,
                    at_least: sample.at_least,
                    values: vec![sample.value],
                }),
            }
        }
        for summary in &mut summaries {
            summary.median = median(&summary.values);
            let mut sorted = summary.values.clone();
            sorted.sort_by(f64::total_cmp);
            summary.range = [sorted[0], sorted[sorted.len() - 1]];
            let without_extremes = |count: usize| [sorted[count], sorted[sorted.len() - 1 - count]];
            summary.interval = values_outside_interval(sorted.len()).map(without_extremes);
        }
        summaries
    }
}

/// The values of one measure of one system.
#[derive(Clone, Debug, Serialize)]
pub struct Summary {
    /// The system's label, for example `pgctl`.
    pub system: String,
    /// The metric, for example `node kill: write gap`.
    pub measure: String,
    /// The unit, for example `ms` or `MiB`.
    pub unit: &'static str,
    pub median: f64,
    /// The smallest and the largest value.
    pub range: [f64; 2],
    /// The 95% confidence interval of the median. It needs six values.
    pub interval: Option<[f64; 2]>,
    /// Whether any of the values is only a lower bound.
    pub at_least: bool,
    /// The values in the order of measurement.
    pub values: Vec<f64>,
}

/// Returns the middle value, or the mean of the two middle values if the count is even.
pub fn median(values: &[f64]) -> f64 {
    let mut sorted = values.to_vec();
    sorted.sort_by(f64::total_cmp);
    match sorted.len() {
        0 => f64::NAN,
        n if n % 2 == 1 => sorted[n / 2],
        n => f64::midpoint(sorted[n / 2 - 1], sorted[n / 2]),
    }
}

/// Returns how many of `count` sorted values lie on each side outside the median's 95% confidence interval. The number
/// of values below the true median is binomially distributed, whatever the distribution of the values.
fn values_outside_interval(count: usize) -> Option<usize> {
    let (mut exactly, mut at_most) = (0.5_f64.powf(count as f64), 0.0);
    let is_improbable = |below: &usize| {
        at_most += exactly;
        exactly *= (count - below) as f64 / (below + 1) as f64;
        at_most <= 0.025
    };
    (0..count / 2).take_while(is_improbable).last()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn median_of_odd_even_and_empty_lists() {
        assert_eq!(median(&[3.0, 1.0, 2.0]), 2.0);
        assert_eq!(median(&[4.0, 1.0, 2.0, 3.0]), 2.5);
        assert!(median(&[]).is_nan());
    }

    #[test]
    fn interval_has_the_ranks_of_the_sign_test() {
        let outside = [5, 6, 8, 9, 20, 100].map(values_outside_interval);
        assert_eq!(outside, [None, Some(0), Some(0), Some(1), Some(5), Some(39)]);
    }

    #[test]
    fn samples_are_grouped_by_system_and_measure() {
        let mut samples = Samples::default();
        samples.set_system("a");
        samples.add("x", "ms", 1.0);
        samples.add_at_least("x", "ms", 3.0);
        samples.set_system("b");
        samples.add("x", "ms", 9.0);
        let summaries = samples.summaries();
        assert_eq!(summaries.len(), 2);
        assert_eq!(
            (
                summaries[0].median,
                summaries[0].at_least,
                summaries[0].values.len()
            ),
            (2.0, true, 2)
        );
        assert_eq!((summaries[1].median, summaries[1].at_least), (9.0, false));
    }
}
