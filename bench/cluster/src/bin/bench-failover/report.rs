//! Writes the results of the failover benchmark as JSON and prints them as a table.

use std::fs;
use std::path::Path;

use anyhow::{Context, Result};
use serde_json::json;

use crate::conditions::Conditions;
use crate::sample::{Samples, Summary};

/// The pairs to compare, by label: a pgctl configuration ("ours") and another system ("theirs"). The suffix of a pgctl
/// label is its timing profile. `20/1/3` stands for Patroni's `ttl`, `loop_wait` and `retry_timeout`.
const PAIRS: [(&str, &str); 5] = [
    ("pgctl", "Patroni"),
    ("pgctl", "bare PostgreSQL"),
    ("pgctl lan-fastest", "Patroni"),
    ("pgctl lan-fast", "Patroni 20/1/3"),
    ("pgctl wan", "Patroni"),
];
/// With at least this many values, the table shows the 99th percentile next to the median.
const MIN_VALUES_FOR_P99: usize = 20;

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
        "failed_runs": failures,
    }))?;
    if let Some(dir) = file.parent() {
        fs::create_dir_all(dir).with_context(|| format!("cannot make {}", dir.display()))?;
    }
    fs::write(file, text + "\n").with_context(|| format!("cannot write {}", file.display()))
}

/// Prints medians side by side, each pair with its ratio.
pub fn print(samples: &Samples) {
    let summaries = samples.summaries();
    let was_measured = |system: &str| summaries.iter().any(|summary| summary.system == system);
    let systems: Vec<[&str; 2]> = PAIRS.map(|(ours, theirs)| [ours, theirs]).into();
    let is_in_complete_pair = |system: &str| {
        systems
            .iter()
            .any(|pair| pair.contains(&system) && pair.iter().all(|label| was_measured(label)))
    };
    // A pair is shown if both systems were measured, or if its one measured system appears in no complete pair.
    let is_shown = |pair: &&[&str; 2]| {
        pair.iter().all(|label| was_measured(label))
            || pair
                .iter()
                .any(|label| was_measured(label) && !is_in_complete_pair(label))
    };
    let systems: Vec<[&str; 2]> = systems.iter().filter(is_shown).copied().collect();
    // Print the header, then one row per measure with three columns per pair.
    print!("{:52}", "median (p99)");
    for [ours, theirs] in &systems {
        print!("{ours:>16}{theirs:>16}{:>8}", "ratio");
    }
    println!();
    for (measure, unit) in measures(&summaries) {
        print!("{:52}", format!("{measure} [{unit}]"));
        for [ours, theirs] in &systems {
            print!(
                "{:>16}{:>16}",
                cell(&summaries, &measure, ours),
                cell(&summaries, &measure, theirs)
            );
            let ratio = ratio(&summaries, &measure, ours, theirs);
            print!(
                "{:>8}",
                ratio.map_or(String::new(), |ratio| format!("{ratio:.1}"))
            );
        }
        println!();
    }
    for (system, why) in samples.failures() {
        println!(
            "a run of {system} failed: {}",
            why.lines().next().unwrap_or_default()
        );
    }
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

/// Formats one table cell as `median (p99)`. A leading `≥` marks a lower bound, and `-` a missing measurement.
fn cell(summaries: &[Summary], measure: &str, system: &str) -> String {
    let Some(summary) = find(summaries, measure, system) else {
        return "-".to_owned();
    };
    let digits = if summary.median < 10.0 { 2 } else { 0 };
    let at_least = if summary.at_least { "≥ " } else { "" };
    let tail = if summary.values.len() < MIN_VALUES_FOR_P99 {
        String::new()
    } else {
        format!(" ({:.digits$})", summary.p99)
    };
    format!("{at_least}{:.digits$}{tail}", summary.median)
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
