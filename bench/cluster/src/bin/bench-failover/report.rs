//! Writes the results of the failover benchmark as JSON and prints them as a table.

use std::fs;
use std::path::Path;

use anyhow::{Context, Result};
use serde::Serialize;
use serde_json::json;

use crate::conditions::Conditions;
use crate::footprint::SERVER_CPU;
use crate::sample::{Samples, Summary};

/// The pairs to compare, by label: a pgctl configuration ("ours") and another system ("theirs"). The suffix of a pgctl
/// label is its timing profile. `20/1/3` stands for Patroni's `ttl`, `loop_wait` and `retry_timeout`.
const PAIRS: [(&str, &str); 4] = [
    ("pgctl", "Patroni"),
    ("pgctl lan-fastest", "Patroni"),
    ("pgctl lan-fast", "Patroni 20/1/3"),
    ("pgctl wan", "Patroni"),
];
/// The measures that are reported as a manager's median minus that of bare PostgreSQL.
const ADDED_TO_BARE: [&str; 3] = [SERVER_CPU, "switchover: write gap", "postmaster kill: write gap"];
const BARE: &str = "bare PostgreSQL with TLS";

/// A system's median minus that of bare PostgreSQL.
#[derive(Serialize)]
struct Overhead {
    measure: &'static str,
    system: &'static str,
    unit: &'static str,
    value: f64,
}

/// Writes all results collected so far.
pub fn write(file: &Path, conditions: &Conditions, samples: &Samples) -> Result<()> {
    let summaries = samples.summaries();
    let ratios: Vec<_> = measures(&summaries)
        .iter()
        .flat_map(|(measure, _)| PAIRS.map(|pair| (measure, pair)))
        .filter_map(|(measure, (ours, theirs))| {
            let ratio = ratio(&summaries, measure, ours, theirs)?;
            Some(json!({ "measure": measure, "ours": ours, "theirs": theirs, "times_better": ratio }))
        })
        .collect();
    let failures: Vec<_> = samples
        .failures()
        .iter()
        .map(|(system, why)| json!({ "system": system, "why": why }))
        .collect();
    let text = serde_json::to_string_pretty(&json!({
        "conditions": conditions,
        "medians": summaries,
        "ratios": ratios,
        "overheads": overheads(&summaries),
        "failed_runs": failures,
    }))?;
    if let Some(dir) = file.parent() {
        fs::create_dir_all(dir).with_context(|| format!("cannot make {}", dir.display()))?;
    }
    fs::write(file, text + "\n").with_context(|| format!("cannot write {}", file.display()))
}

/// Prints each measure with a line per system, then the overheads.
pub fn print(samples: &Samples) {
    let summaries = samples.summaries();
    for (measure, unit) in measures(&summaries) {
        println!("{measure} [{unit}]");
        for summary in summaries.iter().filter(|it| it.measure == measure) {
            println!("  {:26}{}", summary.system, describe(summary));
        }
    }
    println!();
    for it in overheads(&summaries) {
        println!(
            "{}, {}: {:.2} {} more than {BARE}",
            it.measure, it.system, it.value, it.unit
        );
    }
    for (system, why) in samples.failures() {
        println!(
            "a run of {system} failed: {}",
            why.lines().next().unwrap_or_default()
        );
    }
}

/// Returns the overheads for which both systems were measured.
fn overheads(summaries: &[Summary]) -> Vec<Overhead> {
    let compare = |measure, system| {
        let (ours, bare) = (find(summaries, measure, system)?, find(summaries, measure, BARE)?);
        Some(Overhead {
            measure,
            system,
            unit: ours.unit,
            value: ours.median - bare.median,
        })
    };
    let overheads = ADDED_TO_BARE.map(|measure| ["pgctl", "Patroni"].map(|system| compare(measure, system)));
    overheads.into_iter().flatten().flatten().collect()
}

/// Returns the distinct measures with their units, in order of appearance.
fn measures(summaries: &[Summary]) -> Vec<(String, &'static str)> {
    let mut measures = Vec::new();
    for summary in summaries {
        if !measures.iter().any(|(measure, _)| *measure == summary.measure) {
            measures.push((summary.measure.clone(), summary.unit));
        }
    }
    measures
}

fn find<'a>(summaries: &'a [Summary], measure: &str, system: &str) -> Option<&'a Summary> {
    summaries
        .iter()
        .find(|summary| summary.measure == measure && summary.system == system)
}

/// Formats the median and its spread. A leading `≥` marks a lower bound.
fn describe(summary: &Summary) -> String {
    let digits = if summary.median < 10.0 { 2 } else { 0 };
    let at_least = if summary.at_least { "≥ " } else { "" };
    let span = |[low, high]: [f64; 2]| format!("{low:.digits$} to {high:.digits$}");
    let interval = summary.interval.map(|it| format!("; 95% interval {}", span(it)));
    format!(
        "{at_least}{:.digits$} (n = {}; range {}{})",
        summary.median,
        summary.values.len(),
        span(summary.range),
        interval.unwrap_or_default()
    )
}

/// Returns how many times better pgctl is than the other system, or `None` if either value is missing or zero.
fn ratio(summaries: &[Summary], measure: &str, ours: &str, theirs: &str) -> Option<f64> {
    let (ours, theirs) = (find(summaries, measure, ours)?, find(summaries, measure, theirs)?);
    // More is better only for rates. For all other measures, such as durations, less is better.
    let more_is_better = ours.unit.ends_with("/s");
    let (ours, theirs) = (ours.median, theirs.median);
    let ratio = if more_is_better {
        ours / theirs
    } else {
        theirs / ours
    };
    (ours > 0.0 && theirs > 0.0).then_some(ratio)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn overheads_are_relative_to_bare_postgresql_with_tls() {
        let mut samples = Samples::default();
        for (system, gap) in [("pgctl", 300.0), ("bare PostgreSQL", 200.0), (BARE, 250.0)] {
            samples.set_system(system);
            samples.add("switchover: write gap", "ms", gap);
        }
        let overheads = overheads(&samples.summaries());
        let found: Vec<_> = overheads.iter().map(|it| (it.system, it.value)).collect();
        assert_eq!(found, [("pgctl", 50.0)]);
    }
}
