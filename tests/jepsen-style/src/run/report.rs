//! Prints the progress and the final report of a fault injection run.
//!
//! The report shows the fields of `Summary`, whose names are also the keys of `summary.json`: `held` means that the run
//! passed, `evidence` is the directory of saved logs, and `again` is the command that repeats the run. `epochs` counts,
//! by cause, how often a node was granted the role of primary.

use super::Summary;
use crate::checker::{Nanos, Outcome};
use crate::nemesis::InjectedFault;

/// Logs the faults of a step after they have been healed.
pub fn log_faults(run_from: Nanos, injected: &[InjectedFault]) {
    for fault in injected {
        let since = |at: Nanos| at.saturating_sub(run_from) as f64 / 1e9;
        let note = fault.note.as_ref().map_or(String::new(), |note| {
            format!("  NOT INJECTED: {}", note.lines().next().unwrap_or_default())
        });
        eprintln!(
            "jepsen: {:7.1} s - {:7.1} s  {:>3}. {} {}{note}",
            since(fault.at),
            since(fault.undone),
            fault.step,
            fault.fault,
            fault.target
        );
    }
}

/// Prints the verdict.
#[allow(clippy::print_stdout, reason = "the report is this program's output")]
pub fn print(summary: &Summary) {
    println!(
        "\n{} nodes, {} mode, profile {}, {} s of faults, seed {}; took {} s",
        summary.nodes, summary.mode, summary.profile, summary.time_s, summary.seed, summary.took_s
    );
    for (what, why) in &summary.skipped {
        println!("skipped    {what}: {why}");
    }
    let injected = summary.faults.iter().filter(|fault| fault.note.is_none());
    println!(
        "faults     {} injected, {} could not be injected",
        injected.clone().count(),
        summary.faults.len() - injected.count()
    );
    for trial in &summary.trials {
        println!("damage     {}", trial.description);
    }
    for (kind, outcomes) in &summary.commands {
        println!("command    {kind:18} {}", format!("{outcomes:?}").to_lowercase());
    }
    println!("epochs     {:?}", summary.epochs);
    println!(
        "calls      {} acknowledged {:?}, {} with unknown outcome, {} lost",
        summary.acked, summary.acked_of, summary.unknown, summary.lost
    );
    println!(
        "gaps       longest write downtime: {} ms, starting {:.1} s into the run",
        summary.longest_gap_ms, summary.longest_gap_at_s
    );
    if summary.agents_ended_by_themselves > 0 {
        println!(
            "agents     {} exited unexpectedly and were restarted",
            summary.agents_ended_by_themselves
        );
    }
    for finding in &summary.findings {
        let verdict = match finding.outcome {
            Outcome::Holds => "holds",
            Outcome::Undecided => "UNDECIDED",
            Outcome::Violated => "VIOLATED",
        };
        println!(
            "{:10} {} ({} checked) {:?}",
            verdict, finding.checker, finding.looked_at, finding.figures
        );
        for detail in &finding.details {
            println!("           - {detail}");
        }
    }
    if let Some(evidence) = &summary.evidence {
        println!("evidence   {evidence}");
    }
    if summary.held {
        println!("HELD");
    } else {
        println!("VIOLATED; to repeat the schedule: {}", summary.again);
    }
}
