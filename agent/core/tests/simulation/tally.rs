//! Counts how often each situation of interest occurred. A fault that never takes effect proves nothing.

use std::collections::BTreeMap;

/// The counts of one run, by situation.
#[derive(Debug, Default, Clone, PartialEq, Eq)]
pub struct Tally(BTreeMap<&'static str, u64>);

impl Tally {
    pub fn count(&mut self, what: &'static str) {
        *self.0.entry(what).or_default() += 1;
    }

    pub fn times(&self, what: &str) -> u64 {
        self.0.get(what).copied().unwrap_or_default()
    }
}

/// The totals of many runs: for each situation, the occurrences and the runs in which it occurred.
#[derive(Debug, Default)]
pub struct Total(BTreeMap<&'static str, (u64, u64)>);

impl Total {
    pub fn add(&mut self, run: &Tally) {
        for (what, times) in &run.0 {
            let total = self.0.entry(what).or_default();
            total.0 += times;
            total.1 += 1;
        }
    }

    pub fn print(&self) {
        for (what, (times, runs)) in &self.0 {
            eprintln!("{times:>9} times in {runs:>7} runs: {what}");
        }
    }
}
