//! Checks that overload alone never replaces the primary or fences it (stops it from acknowledging writes).
//!
//! The overload scenario runs heavy jobs, called loads, without injecting faults. Each change of primary, and each new
//! lease for the same primary, starts an epoch in `pgctl history`. The history must therefore show only the epoch that
//! created the cluster.

use super::Finding;
use serde_json::Value;
use std::collections::BTreeMap;

/// Measurements from the overload scenario.
#[derive(Debug, Default)]
pub struct Observations {
    /// The number of successful runs of each load.
    pub completed: BTreeMap<&'static str, u64>,
    /// The latest error of each load.
    pub last_errors: BTreeMap<&'static str, String>,
    /// Samples of the one-minute load average.
    pub load_averages: Vec<f64>,
    /// Samples of the Raft leader, by reporting node.
    pub leaders: BTreeMap<String, Vec<String>>,
}

/// Checks that `history`, the JSON output of `pgctl history`, shows no change of primary, and that every load ran.
pub fn check(observations: &Observations, history: &Value) -> Finding {
    let mut finding = Finding::new("overload", observations.load_averages.len() as u64);
    let epochs = history.as_array().map(Vec::as_slice).unwrap_or_default();
    if epochs.is_empty() {
        finding.violated("could not read the cluster's history");
    }
    for epoch in epochs.iter().filter(|epoch| epoch["cause"] != "creation") {
        finding.violated(format!(
            "new epoch with cause {}: {}",
            epoch["cause"], epoch["why"]
        ));
    }
    for (&load, &runs) in &observations.completed {
        finding.figures.insert(load, runs);
        if runs == 0 {
            finding.violated(format!("no {load} completed"));
        }
    }
    for (load, error) in &observations.last_errors {
        finding.note(format!("last error of the {load}: {error}"));
    }
    let changes = observations
        .leaders
        .values()
        .map(|samples| samples.windows(2).filter(|pair| pair[0] != pair[1]).count());
    if let Some(changes) = changes.max() {
        finding.figures.insert("Raft leader changes", changes as u64);
    } else {
        finding.violated("no node reported a Raft leader");
    }
    if let Some(peak) = observations.load_averages.iter().copied().reduce(f64::max) {
        let mean = observations.load_averages.iter().sum::<f64>() / observations.load_averages.len() as f64;
        finding.figures.insert("mean load average", mean.round() as u64);
        finding.figures.insert("peak load average", peak.round() as u64);
    }
    finding
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::checker::Outcome;
    use serde_json::json;

    #[test]
    fn leader_changes_are_reported_and_failovers_are_violations() {
        let mut observations = Observations::default();
        observations.leaders.insert(
            "n1".to_owned(),
            ["n1", "n1", "n2", "n1"].map(str::to_owned).to_vec(),
        );
        let stable = json!([{ "cause": "creation" }]);
        let finding = check(&observations, &stable);
        assert_eq!(finding.outcome, Outcome::Holds);
        assert_eq!(finding.figures["Raft leader changes"], 2);
        for history in [
            json!([{ "cause": "failover" }]),
            json!([{ "cause": "renewal" }]),
            Value::Null,
        ] {
            assert_eq!(check(&observations, &history).outcome, Outcome::Violated);
        }
        observations.completed.insert("bulk loads", 0);
        assert_eq!(check(&observations, &stable).outcome, Outcome::Violated);
    }
}
