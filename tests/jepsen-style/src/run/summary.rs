//! Builds and writes `summary.json`, the machine-readable result of a fault injection run.
//!
//! The field names of the types here are the keys of that file. The printed report and the timeline chart use the same
//! data.

use super::{Options, RunRecord, make_dir};
use crate::checker::recovery::longest_gap;
use crate::checker::{Finding, Nanos, Outcome, one_writer, operator};
use anyhow::{Context, Result};
use serde::Serialize;
use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

/// The results of a run. Times are seconds since the clients started.
#[derive(Debug, Default, Serialize)]
pub struct Summary {
    /// True if there was no violation and enough traffic.
    pub held: bool,
    pub seed: u64,
    /// The command that reproduces the schedule.
    pub again: String,
    /// The requested duration of fault injection.
    pub time_s: u64,
    /// The share of the run in which some task waited for a CPU, if the kernel reports it.
    pub cpu_pressure_percent: Option<f64>,
    pub nodes: String,
    pub mode: String,
    pub profile: String,
    /// The selected faults and fault families.
    pub nemeses: Vec<String>,
    pub workloads: Vec<String>,
    /// The faults and features that were unavailable, with the reason.
    pub skipped: BTreeMap<String, String>,
    pub faults: Vec<FaultSummary>,
    /// The trials of the `damage` family.
    pub trials: Vec<TrialSummary>,
    /// The operator's main commands, by kind and outcome.
    pub commands: operator::Counts,
    /// The total number of acknowledged writes and confirmed reads. `acked_of` has it by workload.
    pub acked: u64,
    pub acked_of: BTreeMap<&'static str, u64>,
    /// The number of calls with an unknown outcome, in the workloads that record them.
    pub unknown: u64,
    /// Failed calls and connections by reason, the most frequent first; at most 15.
    pub failed: Vec<(u64, String)>,
    /// The number of acknowledged writes that are missing.
    pub lost: u64,
    pub violations: Vec<String>,
    pub findings: Vec<Finding>,
    /// The periods in which each server was primary.
    pub reigns: Vec<PrimaryPeriodSummary>,
    /// The longest time without an acknowledged write.
    pub longest_gap_ms: u64,
    pub longest_gap_at_s: f64,
    /// The number of epochs, by cause. An epoch starts whenever a node is granted the role of primary.
    pub epochs: BTreeMap<String, u64>,
    /// The number of unexpected agent exits.
    pub agents_ended_by_themselves: u64,
    /// The duration of the whole run, including setup and checking.
    pub took_s: u64,
    /// The directory with the histories and logs, if they were saved.
    pub evidence: Option<String>,
}

/// The timing and effect of one fault.
#[derive(Debug, Serialize)]
pub struct FaultSummary {
    pub step: u64,
    pub fault: &'static str,
    pub target: String,
    /// When the fault was injected.
    pub at_s: f64,
    /// When the fault was healed.
    pub undone_s: f64,
    /// The longest time without an acknowledged write from this fault to the next step.
    pub gap_ms: u64,
    /// The error, if the fault could not be injected.
    pub note: Option<String>,
}

/// The result of one trial of the `damage` family.
#[derive(Debug, Serialize)]
pub struct TrialSummary {
    pub step: u64,
    pub damage: &'static str,
    /// How long `pgctl status` took to notice the damage, if it did.
    pub noticed_after_ms: Option<u64>,
    /// The node that was powered off, if a promise was tested.
    pub removed: Option<String>,
    /// The trial's line in the report.
    pub description: String,
}

/// The period in which one server acknowledged writes on one timeline.
#[derive(Debug, Serialize)]
pub struct PrimaryPeriodSummary {
    pub timeline: u32,
    pub server: String,
    pub first_s: f64,
    pub last_s: f64,
    pub acks: u64,
}

/// Computes the summary of a run.
pub fn build(
    options: &Options,
    seed: u64,
    record: &RunRecord,
    findings: Vec<Finding>,
    took: Duration,
) -> Summary {
    let (run_start, run_end) = record.run;
    let seconds_into_run = |at: Nanos| at.saturating_sub(run_start) as f64 / 1e9;
    let acked: Vec<Nanos> = record.history.acks.iter().map(|ack| ack.acked).collect();
    let (gap_start, gap_ns) = longest_gap(&acked, record.run, run_start, run_end);
    let faults = record.injected.iter().map(|fault| {
        let next = record.injected.iter().find(|other| other.step > fault.step);
        let until = next.map_or(run_end, |next| next.at);
        let (_, fault_gap_ns) = longest_gap(&acked, record.run, fault.at, until);
        FaultSummary {
            step: fault.step,
            fault: fault.fault,
            target: fault.target.clone(),
            at_s: seconds_into_run(fault.at),
            undone_s: seconds_into_run(fault.undone),
            gap_ms: fault_gap_ns / 1_000_000,
            note: fault.note.clone(),
        }
    });
    let trials = record.trials.iter().flat_map(|trials| &trials.records);
    let trials = trials.map(|trial| TrialSummary {
        step: trial.step,
        damage: trial.damage,
        noticed_after_ms: trial.noticed_after().map(|after| after / 1_000_000),
        removed: trial.loss.as_ref().map(|loss| loss.node.clone()),
        description: trial.to_string(),
    });
    let mut failed: Vec<(u64, String)> = Vec::new();
    for (why, times) in &record.history.failures {
        failed.push((*times, why.clone()));
    }
    failed.sort_by(|a, b| b.cmp(a));
    failed.truncate(15);
    let mut epochs = BTreeMap::new();
    for epoch in record.epochs.as_array().into_iter().flatten() {
        let cause = epoch["cause"].as_str().unwrap_or("?").to_owned();
        *epochs.entry(cause).or_default() += 1;
    }
    // Sums one named count, such as `lost`, over the findings of all checkers.
    let figure_total = |figure: &str| {
        findings
            .iter()
            .filter_map(|finding| finding.figures.get(figure))
            .sum()
    };
    let violated = findings
        .iter()
        .filter(|finding| finding.outcome == Outcome::Violated);
    let violations: Vec<String> = violated
        .flat_map(|finding| {
            finding
                .details
                .iter()
                .map(|detail| format!("{}: {detail}", finding.checker))
        })
        .collect();
    let reigns = one_writer::primary_periods(&record.history.acks)
        .into_iter()
        .map(|period| PrimaryPeriodSummary {
            timeline: period.timeline,
            server: period.server,
            first_s: seconds_into_run(period.first),
            last_s: seconds_into_run(period.last),
            acks: period.acks,
        });
    Summary {
        held: findings
            .iter()
            .all(|finding| finding.outcome != Outcome::Violated),
        seed,
        again: options.repeat_command(seed),
        time_s: options.time,
        cpu_pressure_percent: None,
        nodes: options.nodes.clone(),
        mode: options.mode.clone(),
        profile: options.profile.clone(),
        nemeses: options.nemeses.clone(),
        workloads: options.workloads.clone(),
        skipped: record.skipped.iter().cloned().collect(),
        faults: faults.collect(),
        trials: trials.collect(),
        commands: record
            .operator
            .as_ref()
            .map(operator::Log::counts)
            .unwrap_or_default(),
        acked: acked.len() as u64,
        acked_of: record.history.acked_by_workload.clone(),
        unknown: record.history.unknown(),
        failed,
        lost: figure_total("lost"),
        violations,
        reigns: reigns.collect(),
        longest_gap_ms: gap_ns / 1_000_000,
        longest_gap_at_s: seconds_into_run(gap_start),
        epochs,
        agents_ended_by_themselves: record.unexpected_exits.len() as u64,
        took_s: took.as_secs(),
        evidence: None,
        findings,
    }
}

impl Summary {
    /// Writes `summary.json` into a directory.
    pub fn write(&self, dir: &Path) -> Result<()> {
        make_dir(dir)?;
        let file = dir.join("summary.json");
        std::fs::write(&file, serde_json::to_string_pretty(self)? + "\n")
            .with_context(|| format!("could not write {}", file.display()))
    }
}
