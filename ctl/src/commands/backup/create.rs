//! `pgctl backup create`: starts a base backup and reports its progress.
//!
//! An agent takes the backup and streams its progress. In the released names `order` and `ordered`, to "order" a
//! backup means to queue it for the cluster to take later.

use crate::commands::effect;
use crate::commands::select_agent::{NodeSelection, SelectedAgent};
use crate::failure::Failure;
use crate::globals::Globals;
use crate::inapplicable::Inapplicable;
use crate::output::{self, Format, bytes};
use crate::progress::{self, LOG_INTERVAL};
use crate::quantity::quantity;
use crate::session::Session;
use crate::wall_time::format_duration;
use agent_core::api_states::BackupPhase;
use proto::archive::{BackupOutcome, BackupProgress, CreateBackupRequest};
use serde::Serialize;
use std::io::IsTerminal;
use std::time::Duration;
use units::Unit;

#[derive(Debug, clap::Args)]
pub struct Args {
    #[command(flatten)]
    through: NodeSelection,
    /// Maximum transfer rate from the server, in MB per second
    #[arg(long, value_name = "MB", value_parser = quantity::<u32>(Unit::MegabytesPerSecond, 1..=1000))]
    max_rate_mb: Option<u32>,
    /// Store only the blocks that changed since the newest backup. Takes a full backup if there is none to build on
    #[arg(long)]
    incremental: bool,
    /// Start over instead of continuing an interrupted backup
    #[arg(long, conflicts_with = "order")]
    no_resume: bool,
    /// Queue a full backup and return immediately. The cluster chooses a node, and retries on another if it fails
    #[arg(long = "no-wait", alias = "order", conflicts_with_all = ["incremental", "max_rate_mb"])]
    order: bool,
}

/// The JSON output of `--no-wait`, which queues a backup instead of taking it immediately.
#[derive(Serialize)]
struct Ordered {
    ordered: bool,
}

pub async fn run(globals: &Globals, args: &Args) -> Result<(), Failure> {
    Inapplicable("with --no-wait, because the cluster chooses the node")
        .warn("--node", args.order && globals.is_typed("node"));
    let session = globals.session()?;
    let agent = args
        .through
        .connect_in(&session, &session.cluster().await?)
        .await?;
    let is_paused = agent.is_paused;
    let request = CreateBackupRequest {
        id: new_backup_id(),
        max_rate_kb: args.max_rate_mb.map_or(0, |mb| mb * 1024),
        incremental: args.incremental,
        order: args.order,
        resume: !args.no_resume,
    };
    if let Some((progress, outcome)) = follow(agent, request).await? {
        Box::pin(super::notice::announce_first_backup(&session)).await;
        return print_outcome(globals.output, &progress, &outcome);
    }
    if is_paused {
        effect::warn("the cluster is paused, so the backup starts after \"pgctl resume\"");
    }
    match globals.output {
        Format::Json => output::json(&Ordered { ordered: true }),
        Format::Table => {
            output::line("backup queued; it is retried until it succeeds (see `pgctl backup schedule show`)")
        }
    }
}

/// Takes a full backup, and returns its ID. Prints nothing to standard output.
pub async fn take_full(session: &Session, agent: SelectedAgent) -> Result<String, Failure> {
    let id = new_backup_id();
    let request = CreateBackupRequest {
        id: id.clone(),
        ..CreateBackupRequest::default()
    };
    follow(agent, request).await?;
    Box::pin(super::notice::announce_first_backup(session)).await;
    Ok(id)
}

/// Prints the progress of the backup until it is complete. Returns `None` if it was only queued.
async fn follow(
    mut agent: SelectedAgent,
    request: CreateBackupRequest,
) -> Result<Option<(BackupProgress, BackupOutcome)>, Failure> {
    let (member, is_queued) = (agent.member.clone(), request.order);
    let to_failure = |status: tonic::Status| {
        Failure::from_agent_status(&status).unwrap_or_else(|| Failure::Unknown {
            message: format!(
                "backup request to node \"{}\" failed: {}",
                member.name,
                status.message()
            ),
            hint: "If the backup started, it continues in the background. Check `pgctl backup list`."
                .to_owned(),
        })
    };
    let mut stream = agent
        .client
        .create_backup(request)
        .await
        .map_err(to_failure)?
        .into_inner();
    if !is_queued {
        eprintln!("backing up node \"{}\" ({})", member.name, member.role);
    }
    let mut logged = Logged::default();
    while let Some(progress) = stream.message().await.map_err(to_failure)? {
        if BackupPhase::from_name(&progress.phase) == Some(BackupPhase::Queued) {
            return Ok(None);
        }
        print_progress(&progress, &mut logged);
        if let Some(outcome) = progress.outcome.clone() {
            return check_outcome(&progress, &outcome).map(|()| Some((progress, outcome)));
        }
    }
    Err(Failure::Unknown {
        message: format!("node \"{}\" stopped reporting backup progress", member.name),
        hint: "Check `pgctl backup list`.".to_owned(),
    })
}

/// Generates a backup ID that sorts by time, with a random suffix to avoid collisions.
pub fn new_backup_id() -> String {
    let now = repository::show_time(crate::wall_time::now_ms());
    let digits: String = now.chars().filter(char::is_ascii_digit).take(14).collect();
    let random = uuid::Uuid::new_v4().simple().to_string();
    let (date, clock) = digits.split_at(8);
    format!("{date}T{clock}Z-{}", &random[..4])
}

/// What was last printed when standard error is not a terminal.
#[derive(Default)]
struct Logged {
    message: String,
    /// The backup's elapsed time at the last progress line.
    elapsed: Duration,
}

fn is_copying(backup: &BackupProgress) -> bool {
    BackupPhase::from_name(&backup.phase) == Some(BackupPhase::Copying)
}

/// Describes how far the backup has come. An agent reports no total before it has listed the files, or if it is older.
fn describe(backup: &BackupProgress) -> String {
    let stored = bytes(backup.stored_bytes);
    let Some(total) = backup.total_bytes.filter(|_| is_copying(backup)) else {
        let elapsed = format_duration(backup.elapsed_ms);
        return format!("{} ({stored} stored), {elapsed}", bytes(backup.bytes));
    };
    // Unchanged files take no time, so counting them would inflate the rate.
    let to_read = total.saturating_sub(backup.unchanged_bytes);
    let read = progress::describe(&progress::of_bytes(
        backup.read_bytes,
        Some(to_read),
        Duration::from_millis(backup.copy_elapsed_ms),
    ));
    match backup.unchanged_bytes {
        0 => format!("{read}; {stored} stored"),
        unchanged => format!("{read}; {} unchanged, {stored} stored", bytes(unchanged)),
    }
}

/// Redraws the progress line. Without a terminal, prints each new message, and the progress of a long copy.
fn print_progress(backup: &BackupProgress, logged: &mut Logged) {
    if backup.outcome.is_some() {
        return;
    }
    let (phase, message) = (&backup.phase, output::escape_control(&backup.message));
    if std::io::stderr().is_terminal() {
        eprint!("\r\x1b[K{phase} {} {message}", describe(backup));
        return;
    }
    if backup.message != logged.message && !backup.message.is_empty() {
        eprintln!("{phase}: {message}");
        logged.message.clone_from(&backup.message);
    }
    let elapsed = Duration::from_millis(backup.elapsed_ms);
    if is_copying(backup) && elapsed >= logged.elapsed + LOG_INTERVAL {
        eprintln!("{phase}: {}", describe(backup));
        logged.elapsed = elapsed;
    }
}

/// Prints the warnings of a backup that has succeeded.
fn check_outcome(progress: &BackupProgress, outcome: &BackupOutcome) -> Result<(), Failure> {
    if std::io::stderr().is_terminal() {
        eprintln!();
    }
    if !outcome.succeeded {
        return Err(Failure::refused(
            "backup-failed",
            format!("backup \"{}\" failed: {}", outcome.id, progress.message),
        ));
    }
    for warning in &outcome.warnings {
        eprintln!("warning: {}", output::escape_control(warning));
    }
    Ok(())
}

fn print_outcome(format: Format, progress: &BackupProgress, outcome: &BackupOutcome) -> Result<(), Failure> {
    match format {
        Format::Json => output::json(outcome),
        Format::Table => output::line(format!(
            "{}: {}{} ({} stored), WAL {} to {} on timeline {}, took {}",
            outcome.id,
            if outcome.parent.is_empty() {
                String::new()
            } else {
                format!("incremental backup based on {}, ", outcome.parent)
            },
            bytes(outcome.bytes),
            bytes(outcome.stored_bytes),
            outcome.start_lsn,
            outcome.stop_lsn,
            outcome.timeline,
            format_duration(progress.elapsed_ms)
        )),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rate_and_time_left_count_only_the_files_that_are_read() {
        let mut backup = BackupProgress {
            phase: "copying".to_owned(),
            elapsed_ms: 70_000,
            copy_elapsed_ms: 10_000,
            total_bytes: Some(900 << 20),
            unchanged_bytes: 500 << 20,
            read_bytes: 100 << 20,
            ..BackupProgress::default()
        };
        let expected = format!(
            "100.0 MB of 400.0 MB, 10.0 MB/s, {} left",
            format_duration(30_000)
        );
        assert!(describe(&backup).contains(&expected), "{}", describe(&backup));
        backup.total_bytes = None;
        assert!(!describe(&backup).contains("left"), "{}", describe(&backup));
    }
}
