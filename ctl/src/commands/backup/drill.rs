//! `pgctl backup drill`: runs a restore drill (a test restore into a temporary directory) and reports its result. An
//! agent runs the drill and streams its progress.

use super::create::new_backup_id;
use crate::commands::select_agent::NodeSelection;
use crate::failure::Failure;
use crate::globals::Globals;
use crate::output::{self, Format, bytes, or_dash, text_or_dash};
use crate::wall_time::{format_duration, utc};
use agent_core::api_states::ComparisonOutcome;
use clap::ArgGroup;
use proto::archive::{CompareStandbyRequest, Comparison, DrillOutcome, DrillRequest};
use std::io::IsTerminal;

#[derive(Debug, clap::Args)]
#[command(group = ArgGroup::new("which").args(["latest", "random"]))]
pub struct Args {
    /// Restore the newest backup, recover it to the present, and compare it with the primary (default)
    #[arg(long)]
    latest: bool,
    /// Restore an older backup, if available, and recover to an intermediate target
    #[arg(long)]
    random: bool,
    /// Restore nothing, and compare this standby with the primary instead
    #[arg(long, value_name = "NODE", conflicts_with_all = ["which", "node"])]
    standby: Option<String>,
    /// Do not compare the data with the primary, which holds back VACUUM there
    #[arg(long, conflicts_with = "standby")]
    no_compare: bool,
    #[command(flatten)]
    through: NodeSelection,
}

pub async fn run(globals: &Globals, args: &Args) -> Result<(), Failure> {
    if let Some(standby) = &args.standby {
        return compare_standby(globals, standby).await;
    }
    let mut agent = args.through.connect(globals).await?;
    let request = DrillRequest {
        id: format!("drill-{}", new_backup_id()),
        random: args.random,
        skip_comparison: args.no_compare,
    };
    let response = agent.client.drill(request).await;
    let mut stream = response.map_err(|status| agent.failed(&status))?.into_inner();
    eprintln!("running restore drill on node \"{}\"", agent.member.name);
    while let Some(progress) = stream.message().await.map_err(|status| agent.failed(&status))? {
        if std::io::stderr().is_terminal() && progress.outcome.is_none() {
            eprintln!("{} ({})", progress.phase, format_duration(progress.elapsed_ms));
        }
        if let Some(outcome) = &progress.outcome {
            return print_outcome(globals.output, outcome);
        }
    }
    Err(agent.stream_closed())
}

async fn compare_standby(globals: &Globals, standby: &str) -> Result<(), Failure> {
    let mut agent = NodeSelection::named(standby).connect(globals).await?;
    let response = agent.client.compare_standby(CompareStandbyRequest {}).await;
    let mut stream = response.map_err(|status| agent.failed(&status))?.into_inner();
    eprintln!("comparing node \"{standby}\" with the primary");
    let message = stream.message().await.map_err(|status| agent.failed(&status))?;
    let comparison = message.ok_or_else(|| agent.stream_closed())?;
    warn_not_compared(&comparison);
    match ComparisonOutcome::from_name(&comparison.outcome) {
        Some(ComparisonOutcome::Equal) if globals.output == Format::Json => output::json(&comparison),
        Some(ComparisonOutcome::Equal) => output::line(comparison.summary),
        Some(ComparisonOutcome::Different) => Err(Failure::refused("standby-differs", comparison.summary)),
        Some(ComparisonOutcome::NotCompared) | None => {
            Err(Failure::refused("not-compared", comparison.summary))
        }
    }
}

fn warn_not_compared(comparison: &Comparison) {
    for object in &comparison.not_compared {
        eprintln!("warning: not compared: {object}");
    }
}

fn print_outcome(format: Format, outcome: &DrillOutcome) -> Result<(), Failure> {
    outcome.comparison.iter().for_each(warn_not_compared);
    for warning in &outcome.warnings {
        eprintln!("warning: {warning}");
    }
    if !outcome.succeeded {
        return Err(Failure::refused(
            "drill-failed",
            format!(
                "restore drill failed for backup \"{}\" in repository \"{}\": {}",
                text_or_dash(&outcome.backup),
                text_or_dash(&outcome.repository),
                outcome.error
            ),
        ));
    }
    if format == Format::Json {
        return output::json(outcome);
    }
    // The canary is a row that the primary's agent writes every second, so it shows how recent the restored data is. An
    // epoch is a numbered period in which at most one node may be primary.
    let lines = [
        ("drill", outcome.id.clone()),
        (
            "backup",
            format!("{} in repository {}", outcome.backup, outcome.repository),
        ),
        (
            "reached",
            format!("{} on timeline {}", outcome.reached_lsn, outcome.timeline),
        ),
        ("newest commit", or_dash(outcome.reached_unix_ms.map(utc))),
        ("newest canary", or_dash(outcome.canary_unix_ms.map(utc))),
        ("required LSN", outcome.expected_lsn.clone()),
        (
            "restored",
            format!(
                "{} in {}",
                bytes(outcome.bytes),
                format_duration(outcome.restore_ms)
            ),
        ),
        (
            "recovered",
            format!(
                "{} segments in {}",
                outcome.wal_segments,
                format_duration(outcome.recovery_ms)
            ),
        ),
        ("pg_verifybackup", outcome.verified.clone()),
        ("pg_amcheck", outcome.amcheck.clone()),
        (
            "comparison",
            or_dash(outcome.comparison.as_ref().map(|it| it.summary.clone())),
        ),
        (
            "newest epoch",
            format!(
                "{} at {}",
                text_or_dash(&outcome.newest_epoch),
                text_or_dash(&outcome.newest_epoch_at)
            ),
        ),
    ];
    for (name, value) in lines {
        output::line(format!("{name:<16} {value}"))?;
    }
    outcome
        .query_rows
        .iter()
        .try_for_each(|row| output::line(format!("{:<16} {row}", "drill_sql")))
}
