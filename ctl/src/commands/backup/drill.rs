//! `pgctl backup drill`: runs a restore drill (a test restore into a temporary directory) and reports its result. An
//! agent runs the drill and streams its progress.

use super::create::new_backup_id;
use crate::commands::select_agent::NodeSelection;
use crate::failure::Failure;
use crate::globals::Globals;
use crate::output::{self, Format, bytes, or_dash, text_or_dash};
use crate::wall_time::{format_duration, utc};
use clap::ArgGroup;
use proto::archive::{DrillOutcome, DrillRequest};
use std::io::IsTerminal;

#[derive(Debug, clap::Args)]
#[command(group = ArgGroup::new("which").args(["latest", "random"]))]
pub struct Args {
    /// Restore the newest backup and recover to the end of the archive (default)
    #[arg(long)]
    latest: bool,
    /// Restore an older backup, if available, and recover to an intermediate target
    #[arg(long)]
    random: bool,
    #[command(flatten)]
    through: NodeSelection,
}

pub async fn run(globals: &Globals, args: &Args) -> Result<(), Failure> {
    let mut agent = args.through.connect(globals).await?;
    let request = DrillRequest {
        id: format!("drill-{}", new_backup_id()),
        random: args.random,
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

fn print_outcome(format: Format, outcome: &DrillOutcome) -> Result<(), Failure> {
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
