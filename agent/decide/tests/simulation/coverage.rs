//! Counts how often each situation of interest occurred. A fault that never takes effect proves nothing.

use std::collections::BTreeMap;

/// The counts of one run, by situation.
#[derive(Debug, Default, Clone, PartialEq, Eq)]
pub struct Coverage(BTreeMap<&'static str, u64>);

impl Coverage {
    pub fn count(&mut self, situation: &'static str) {
        *self.0.entry(situation).or_default() += 1;
    }

    pub fn times(&self, situation: &str) -> u64 {
        self.0.get(situation).copied().unwrap_or_default()
    }
}

/// The totals of many runs: for each situation, the occurrences and the runs in which it occurred.
#[derive(Debug, Default)]
pub struct CoverageTotals(BTreeMap<&'static str, (u64, u64)>);

impl CoverageTotals {
    pub fn add(&mut self, run: &Coverage) {
        for (situation, times) in &run.0 {
            let total = self.0.entry(situation).or_default();
            total.0 += times;
            total.1 += 1;
        }
    }

    pub fn print(&self) {
        for (situation, (times, runs)) in &self.0 {
            eprintln!("{times:>9} times in {runs:>7} runs: {situation}");
        }
    }
}
