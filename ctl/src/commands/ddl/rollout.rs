//! `pgctl ddl status`, `pause`, `resume`, `abort` and `history`: monitor and control rollouts, which are schema changes
//! that the agents execute in resumable steps.
//!
//! Each command calls an agent and prints the reply. The output uses two terms of its own: a *stall* is the time for
//! which other sessions had to wait, and the `fingerprint` identifies the schema at completion.

use super::agents::{self, call_rollout};
use crate::failure::Failure;
use crate::globals::Globals;
use crate::output::{self, Format};
use crate::preflight::{Consent, Preflight, Unattended};
use crate::session::{Intent, Session};
use crate::wall_time::{format_duration, utc};
use agent_core::api_states::StepProgress;
use agent_core::cluster::RolloutPhase;
use proto::rollout::{DirectRequest, HistoryRequest, Limits, RolloutState, Status, StepState};
use std::time::{Duration, Instant};

/// How long `abort` waits for the cleanup. After that, the cleanup continues in the background, in the phase
/// `aborting`.
const ABORT_TIMEOUT: Duration = Duration::from_secs(30);
const ABORT_POLL_INTERVAL: Duration = Duration::from_millis(100);

fn is_done(step: &StepState) -> bool {
    StepProgress::from_name(&step.state) == Some(StepProgress::Done)
}

/// Show the current or most recent rollout
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:\n  pgctl ddl status\n  pgctl ddl status -o json")]
pub struct StatusArgs {}

/// Pause the rollout after the current step
///
/// A step that is waiting for locks stops immediately. A backfill stops after its current batch.
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:\n  pgctl ddl pause")]
pub struct PauseArgs {}

/// Resume a paused rollout, or retry a failed step
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:\n  pgctl ddl resume")]
pub struct ResumeArgs {}

/// Abort the rollout and clean up the current step; completed steps remain unless you use --undo
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  pgctl ddl abort
  pgctl ddl abort --undo --yes    # revert the completed steps in reverse order")]
pub struct AbortArgs {
    /// Revert the completed steps; rejected if any of them is irreversible
    #[arg(long)]
    undo: bool,
    #[command(flatten)]
    consent: Consent,
}

/// List earlier rollouts
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:\n  pgctl ddl history\n  pgctl ddl history -o json")]
pub struct HistoryArgs {}

pub async fn status(globals: &Globals) -> Result<(), Failure> {
    let status = agents::status(&globals.session()?).await?;
    show(globals.output, &status)
}

/// A command to the current rollout.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Command {
    Pause,
    Resume,
    Abort,
    /// Also reverts the completed steps.
    AbortAndUndo,
}

impl Command {
    fn wire_name(self) -> &'static str {
        match self {
            Command::Pause => "pause",
            Command::Resume => "resume",
            Command::Abort | Command::AbortAndUndo => "abort",
        }
    }
}

fn is_aborting(rollout: &RolloutState) -> bool {
    matches!(
        RolloutPhase::from_name(&rollout.phase),
        Some(RolloutPhase::Aborting { .. })
    )
}

fn is_unfinished(rollout: &RolloutState) -> bool {
    !matches!(
        RolloutPhase::from_name(&rollout.phase),
        Some(RolloutPhase::Done | RolloutPhase::Aborted)
    )
}

/// Sends `command` to the current rollout and prints its status.
pub async fn send_command(globals: &Globals, command: Command) -> Result<(), Failure> {
    // In the public API, the RPC that sends a command to the rollout is called `Direct`, and the command is `order`.
    let request = DirectRequest {
        request: Session::request_id(),
        order: command.wire_name().to_owned(),
        undo: command == Command::AbortAndUndo,
        ..Default::default()
    };
    let session = globals.session()?;
    let rpc = async |mut client: agents::Client| client.direct(request.clone()).await;
    let mut status = call_rollout(&session, Intent::Write, rpc).await?;
    // Wait for an abort to finish, because a new rollout is rejected until then.
    let began = Instant::now();
    while status.rollout.as_ref().is_some_and(is_aborting) && began.elapsed() < ABORT_TIMEOUT {
        tokio::time::sleep(ABORT_POLL_INTERVAL).await;
        status = agents::status(&session).await.unwrap_or(status);
    }
    // Wait until the change is visible, so that the user's next command does not see the old state.
    session.wait_until_visible().await;
    show(globals.output, &status)
}

pub async fn abort(globals: &Globals, args: &AbortArgs) -> Result<(), Failure> {
    let question = if args.undo {
        "Abort the rollout and revert its completed steps? Data in new columns and tables will be lost."
    } else {
        "Abort the rollout? Completed steps remain applied."
    };
    let session = globals.session()?;
    let mut preflight = Preflight::of_agents(&session).await;
    let rollout = agents::status(&session).await?.rollout;
    match rollout.filter(is_unfinished) {
        Some(rollout) => {
            let reverted = rollout
                .steps
                .iter()
                .rev()
                .filter(|step| args.undo && is_done(step));
            preflight = preflight
                .database(&rollout.database)
                .change("abort", format!("rollout {:?}", rollout.name))
                .changes("revert", reverted.map(|step| step.title.clone()));
        }
        None if args.consent.dry_run => {
            return Err(Failure::refused("no-rollout", "no rollout is in progress"));
        }
        // The Raft leader decides, because its state can be newer.
        None => {}
    }
    preflight.pass(globals.output, args.consent, question, Unattended::Refuse)?;
    let command = if args.undo {
        Command::AbortAndUndo
    } else {
        Command::Abort
    };
    send_command(globals, command).await
}

pub async fn history(globals: &Globals) -> Result<(), Failure> {
    let session = globals.session()?;
    let rpc = async |mut client: agents::Client| client.history(HistoryRequest {}).await;
    let reply = call_rollout(&session, Intent::Read, rpc).await?;
    if globals.output == Format::Json {
        return output::json(&reply.rollouts);
    }
    let rows = reply.rollouts.into_iter().map(|entry| {
        vec![
            utc(entry.since_unix_ms),
            entry.name,
            entry.database,
            entry.phase,
            format!("{}/{}", entry.steps_done, entry.steps),
            format!("{} ms", entry.longest_stall_ms),
            output::text_or_dash(&entry.message),
        ]
    });
    output::table(
        &["begun", "name", "database", "ended", "steps", "stall", "message"],
        rows,
    )
}

/// Looks up a finished rollout in the history. Returns `None` if it is not there.
pub async fn finished_status(session: &Session, id: &str) -> Option<Status> {
    let rpc = async |mut client: agents::Client| client.history(HistoryRequest {}).await;
    let reply = call_rollout(session, Intent::Read, rpc).await.ok()?;
    let entry = reply.rollouts.into_iter().find(|entry| entry.id == id)?;
    Some(Status {
        rollout: Some(RolloutState {
            id: entry.id,
            name: entry.name,
            database: entry.database,
            phase: entry.phase,
            message: entry.message,
            since_unix_ms: entry.since_unix_ms,
            longest_stall_ms: entry.longest_stall_ms,
            fingerprint: entry.fingerprint,
            // The history has only the number of steps, so fill in placeholders.
            steps: vec![StepState::default(); entry.steps as usize],
            ..RolloutState::default()
        }),
        ..Status::default()
    })
}

/// Prints the status of a rollout.
pub fn show(format: Format, status: &Status) -> Result<(), Failure> {
    if format == Format::Json {
        return output::json(status);
    }
    let Some(rollout) = &status.rollout else {
        return output::line("there is no rollout; start one with `pgctl ddl apply`");
    };
    output::one_line(format!(
        "{} in {}: {}{}",
        rollout.name,
        rollout.database,
        rollout.phase,
        if rollout.message.is_empty() {
            String::new()
        } else {
            format!(": {}", rollout.message)
        }
    ))?;
    output::line(format!(
        "started {}, id {}",
        utc(rollout.since_unix_ms),
        rollout.id
    ))?;
    if let Some(limits) = rollout.limits.as_ref().filter(|it| it.cancel_blockers_s > 0) {
        output::line(describe_cancel_policy(limits))?;
    }
    print_steps(&rollout.steps)?;
    // If a step is running, add its progress.
    if status.live.is_some() {
        output::line(progress_line(status))?;
    }
    if !rollout.fingerprint.is_empty() {
        output::line(format!("schema {}", rollout.fingerprint))?;
    }
    Ok(())
}

/// Prints one row per step. The duration, the number of attempts to get the locks, and the stall are shown only for
/// finished steps.
fn print_steps(steps: &[StepState]) -> Result<(), Failure> {
    let rows = steps.iter().enumerate().map(|(number, step)| {
        let done = is_done(step);
        let if_done = |text: String| output::or_dash(done.then_some(text));
        vec![
            (number + 1).to_string(),
            step.state.clone(),
            step.class.clone(),
            if_done(format_duration(step.took_ms)),
            if_done(format!("{} tries", step.tries)),
            if_done(format!("{} ms", step.stall_ms)),
            output::or_dash((step.rows > 0).then_some(step.rows)),
            output::text_or_dash(&step.note),
            step.title.clone(),
        ]
    });
    let headings = [
        "step",
        "state",
        "class",
        "took",
        "locks",
        "stall",
        "rows",
        "note",
        "statement",
    ];
    output::table(&headings, rows)
}

/// Describes which blocking sessions the rollout cancels.
fn describe_cancel_policy(limits: &Limits) -> String {
    let roles = limits.cancel_roles.iter().map(|name| format!("role {name}"));
    let applications = limits
        .cancel_applications
        .iter()
        .map(|name| format!("application {name}"));
    let only: Vec<String> = roles.chain(applications).collect();
    let only = match only.as_slice() {
        [] => String::new(),
        names => format!(", limited to {}", names.join(", ")),
    };
    format!(
        "cancels sessions that block the rollout for {} s{only}",
        limits.cancel_blockers_s
    )
}

/// Summarizes the rollout's progress in one line.
pub fn progress_line(status: &Status) -> String {
    let Some(rollout) = &status.rollout else {
        return "no rollout".to_owned();
    };
    let done = rollout.steps.iter().filter(|step| is_done(step)).count();
    let mut line = format!("{done}/{} {}", rollout.steps.len(), rollout.phase);
    if !rollout.message.is_empty() {
        line.push_str(&format!(": {}", rollout.message));
    }
    // `live` is the progress of the running step, and `doing` is its current activity.
    if let Some(live) = &status.live {
        line.push_str(&format!(", step {} {}", live.step + 1, live.doing));
        if live.rows > 0 {
            let left = live
                .eta_s
                .map_or_else(String::new, |eta| format!(", {eta} s left"));
            line.push_str(&format!(
                " {} of about {} rows, {} rows/s{left}",
                live.rows, live.rows_total, live.rows_per_s
            ));
        }
        if !live.detail.is_empty() {
            line.push_str(&format!(" ({})", live.detail));
        }
    }
    line
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cancel_policy_lists_roles_and_applications() {
        let mut limits = Limits {
            cancel_blockers_s: 60,
            ..Limits::default()
        };
        assert_eq!(
            describe_cancel_policy(&limits),
            "cancels sessions that block the rollout for 60 s"
        );
        limits.cancel_roles = vec!["reporting".to_owned()];
        limits.cancel_applications = vec!["metabase".to_owned()];
        assert_eq!(
            describe_cancel_policy(&limits),
            "cancels sessions that block the rollout for 60 s, limited to role reporting, application metabase"
        );
    }
}
