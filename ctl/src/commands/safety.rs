//! Formats the agent's assessment of the cluster for `pgctl status` and `pgctl top`: whether it is available, which
//! failures it survives, and its recovery window.

use crate::failure::Failure;
use crate::output;
use crate::wall_time::utc;
use proto::control::{Cluster, Safety};
use std::process::ExitCode;

/// Prints one line and returns the exit code of a Nagios plugin.
pub(super) fn check(cluster: Result<Cluster, Failure>) -> Result<ExitCode, Failure> {
    let (code, text) = nagios_status(&cluster);
    output::one_line(format!(
        "{}: {text}",
        ["OK", "WARNING", "CRITICAL", "UNKNOWN"][usize::from(code)]
    ))?;
    Ok(ExitCode::from(code))
}

/// Returns the Nagios exit code (0 OK, 1 WARNING, 2 CRITICAL, 3 UNKNOWN) and the text to print.
fn nagios_status(cluster: &Result<Cluster, Failure>) -> (u8, String) {
    let cluster = match cluster {
        Ok(cluster) => cluster,
        Err(failure @ Failure::Unreachable { .. }) => {
            return (2, format!("no agent responds: {}", failure.message()));
        }
        Err(failure) => return (3, failure.message()),
    };
    let name = &cluster.name;
    match &cluster.safety {
        None => (
            3,
            format!("the agent of cluster \"{name}\" is too old for this check"),
        ),
        Some(safety) if !safety.available => (
            2,
            [
                vec![format!("cluster \"{name}\" is unavailable")],
                safety.warnings.clone(),
            ]
            .concat()
            .join("; "),
        ),
        Some(safety) if !safety.warnings.is_empty() => (1, safety.warnings.join("; ")),
        Some(_) => (0, format!("cluster \"{name}\" survives the loss of any node")),
    }
}

/// Returns labeled lines for display. Failures with the same consequence share one line.
pub(super) fn facts(safety: &Safety) -> Vec<(&'static str, String)> {
    let mut facts: Vec<_> = safety
        .warnings
        .iter()
        .map(|warning| ("WARNING", warning.clone()))
        .collect();
    // Each entry of `losses` is a hypothetical failure: what is lost, whether the cluster survives, and the result.
    let mut consequences: Vec<(bool, &str)> = safety
        .losses
        .iter()
        .map(|loss| (!loss.survived, loss.consequence.as_str()))
        .collect();
    consequences.sort_unstable();
    consequences.dedup();
    for (is_fatal, consequence) in consequences {
        let lost = safety
            .losses
            .iter()
            .filter(|loss| loss.consequence == consequence);
        let lost: Vec<&str> = lost.map(|loss| loss.lost.as_str()).collect();
        facts.push((
            if is_fatal {
                "stops without"
            } else {
                "survives loss of"
            },
            format!("{}: {consequence}", lost.join(" or ")),
        ));
    }
    // Describe the recovery window, the last backup and the last restore drill (a test restore).
    if let Some(from) = safety.recoverable_from_unix_ms {
        let to = safety
            .recoverable_to_unix_ms
            .map_or_else(|| "the end of the archive".to_owned(), utc);
        facts.push(("recoverable", format!("from {} to {to}", utc(from))));
        facts.extend(safety.backups_unix_ms.last().map(|at| ("last backup", utc(*at))));
        facts.push((
            "last drill",
            safety
                .last_drill_unix_ms
                .map_or_else(|| "none scheduled has passed".to_owned(), utc),
        ));
    }
    facts
}
