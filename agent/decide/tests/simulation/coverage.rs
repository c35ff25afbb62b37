//! Counts how often each situation of interest occurred. A fault that never takes effect proves nothing.

use crate::event::Event;
use crate::world::World;
use agent_decide::Decision;
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

/// The counts of one run, by situation, and the decision rules that it has reached.
#[derive(Debug, Default, Clone, PartialEq, Eq)]
pub struct Coverage(BTreeMap<&'static str, u64>, BTreeSet<String>);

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
pub struct CoverageTotals(BTreeMap<&'static str, (u64, u64)>, BTreeSet<String>);

impl CoverageTotals {
    pub fn add(&mut self, run: &Coverage) {
        self.1.extend(run.1.iter().cloned());
        for (situation, times) in &run.0 {
            let total = self.0.entry(situation).or_default();
            total.0 += times;
            total.1 += 1;
        }
    }

    /// Returns the rules in the source that no run has reached, that no test in `situations` names, and that
    /// `unreached_rules.txt` does not excuse.
    pub fn missed_rules(&self) -> Vec<String> {
        let package = Path::new(env!("CARGO_MANIFEST_DIR"));
        let rules = rules_in(&read_all(&package.join("src")));
        let situations = read_all(&package.join("tests/situations"));
        let lines = include_str!("unreached_rules.txt").lines();
        let excused = BTreeSet::from_iter(lines.filter_map(|line| Some(line.split_once(": ")?.0)));
        let obsolete: Vec<_> = excused.iter().filter(|rule| !rules.contains(**rule)).collect();
        assert!(
            obsolete.is_empty(),
            "unreached_rules.txt lists unknown rules: {obsolete:?}"
        );
        let (named, mut missed): (Vec<String>, Vec<String>) = (rules.difference(&self.1).cloned())
            .partition(|rule| situations.contains(&format!("\"{rule}\"")));
        eprintln!(
            "of {} decision rules, the seeds reach {}, and the tests of situations {} more",
            rules.len(),
            rules.intersection(&self.1).count(),
            named.len()
        );
        missed.retain(|rule| !excused.contains(rule.as_str()));
        missed
    }

    pub fn print(&self) {
        for (situation, (times, runs)) in &self.0 {
            eprintln!("{times:>9} times in {runs:>7} runs: {situation}");
        }
    }
}

/// Concatenates the files below `path`.
fn read_all(path: &Path) -> String {
    match std::fs::read_dir(path) {
        Ok(entries) => entries
            .map(|entry| read_all(&entry.expect("an entry").path()))
            .collect(),
        Err(_) => std::fs::read_to_string(path).expect("a source file"),
    }
}

/// Returns the rule IDs that `source` passes to a constructor of a decision.
fn rules_in(source: &str) -> BTreeSet<String> {
    let constructors = [
        "Decision::execute(",
        "Decision::wait(",
        "Decision::idle(",
        "Step::propose(",
        " release(",
    ];
    let arguments = constructors.iter().flat_map(|it| source.split(it).skip(1));
    let literals = arguments.filter_map(|rest| rest.trim_start().strip_prefix('"')?.split_once('"'));
    literals.map(|(rule, _)| rule.to_owned()).collect()
}

#[derive(Clone, Copy)]
pub enum Decider {
    Node,
    Coordinator,
}

impl World {
    /// Records the rule of a decision. The first time that a node acts on a rule is a step, at which a test can inject a fault.
    pub fn note_rule<A>(&mut self, node: usize, decider: Decider, decision: &Decision<A>) {
        let last = &mut self.agent(node).rules[decider as usize];
        if *last == decision.rule {
            return;
        }
        last.clone_from(&decision.rule);
        if !self.coverage.1.contains(&decision.rule) {
            self.coverage.1.insert(decision.rule.clone());
        }
        if let Some(left) = self.standing.steps_until_yield
            && !decision.actions.is_empty()
            && self.standing.steps.insert((node, decision.rule.clone()))
        {
            self.standing.steps_until_yield = left.checked_sub(1);
            if left == 0 {
                self.after(0, Event::Yield);
            }
        }
    }
}
