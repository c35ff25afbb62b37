//! `pgctl ddl status`, `pause`, `resume`, `abort` and `history`.

use super::agents::{self, ask};
use crate::cli::Globals;
use crate::failure::Failure;
use crate::output::{self, Format, confirm};
use crate::session::{Intent, Session};
use crate::wall_time::{span, utc};
use proto::rollout::{DirectRequest, HistoryRequest, Limits, RolloutState, Status, StepState};
use std::time::{Duration, Instant};

/// How long `abort` waits for the cleanup. A longer one continues in the background, in the phase `aborting`.
const ABORT_TIMEOUT: Duration = Duration::from_secs(30);
const ABORT_POLL_INTERVAL: Duration = Duration::from_millis(100);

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
    /// Do not prompt for confirmation
    #[arg(long, short = 'y')]
    yes: bool,
}

/// List earlier rollouts
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:\n  pgctl ddl history\n  pgctl ddl history -o json")]
pub struct HistoryArgs {}

pub async fn status(globals: &Globals) -> Result<(), Failure> {
    let status = agents::status(&globals.session()?).await?;
    show(globals.output, &status)
}

pub async fn direct(globals: &Globals, order: &str, undo: bool) -> Result<(), Failure> {
    let request = DirectRequest {
        request: Session::request_id(),
        order: order.to_owned(),
        undo,
        ..Default::default()
    };
    let session = globals.session()?;
    let order = async |mut client: agents::Client| client.direct(request.clone()).await;
    let mut status = ask(&session, Intent::Write, order).await?;
    // The next rollout is rejected until this one has ended.
    let began = Instant::now();
    while status
        .rollout
        .as_ref()
        .is_some_and(|rollout| rollout.phase == "aborting")
        && began.elapsed() < ABORT_TIMEOUT
    {
        tokio::time::sleep(ABORT_POLL_INTERVAL).await;
        status = agents::status(&session).await.unwrap_or(status);
    }
    session.wait_until_visible().await;
    show(globals.output, &status)
}

pub async fn abort(globals: &Globals, args: &AbortArgs) -> Result<(), Failure> {
    let question = if args.undo {
        "Abort the rollout and revert its completed steps? Data in new columns and tables will be lost."
    } else {
        "Abort the rollout? Completed steps remain applied."
    };
    confirm(question, args.yes)?;
    direct(globals, "abort", args.undo).await
}

pub async fn history(globals: &Globals) -> Result<(), Failure> {
    let session = globals.session()?;
    let asked = async |mut client: agents::Client| client.history(HistoryRequest {}).await;
    let reply = ask(&session, Intent::Read, asked).await?;
    if globals.output == Format::Json {
        return output::json(&reply.rollouts);
    }
    let rows = reply.rollouts.into_iter().map(|past| {
        vec![
            utc(past.since_unix_ms),
            past.name,
            past.database,
            past.phase,
            format!("{}/{}", past.steps_done, past.steps),
            format!("{} ms", past.longest_stall_ms),
            output::text_or_dash(&past.message),
        ]
    });
    output::table(
        &["begun", "name", "database", "ended", "steps", "stall", "message"],
        rows,
    )
}

/// Looks up a finished rollout in the history. Returns `None` if it is not there.
pub async fn ended(session: &Session, id: &str) -> Option<Status> {
    let asked = async |mut client: agents::Client| client.history(HistoryRequest {}).await;
    let reply = ask(session, Intent::Read, asked).await.ok()?;
    let past = reply.rollouts.into_iter().find(|past| past.id == id)?;
    Some(Status {
        rollout: Some(RolloutState {
            id: past.id,
            name: past.name,
            database: past.database,
            phase: past.phase,
            message: past.message,
            since_unix_ms: past.since_unix_ms,
            longest_stall_ms: past.longest_stall_ms,
            fingerprint: past.fingerprint,
            steps: vec![StepState::default(); past.steps as usize],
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
        output::line(cancelling(limits))?;
    }
    let rows = rollout.steps.iter().enumerate().map(|(number, step)| {
        let done = step.state == "done";
        let of = |value: u64, unit: &str| {
            if done {
                format!("{value} {unit}")
            } else {
                "-".to_owned()
            }
        };
        vec![
            (number + 1).to_string(),
            step.state.clone(),
            step.class.clone(),
            if done { span(step.took_ms) } else { "-".to_owned() },
            of(u64::from(step.tries), "tries"),
            of(step.stall_ms, "ms"),
            if step.rows > 0 {
                step.rows.to_string()
            } else {
                "-".to_owned()
            },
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
    output::table(&headings, rows)?;
    if status.live.is_some() {
        output::line(line(status))?;
    }
    if !rollout.fingerprint.is_empty() {
        output::line(format!("schema {}", rollout.fingerprint))?;
    }
    Ok(())
}

/// Describes which blocking sessions the rollout cancels.
fn cancelling(limits: &Limits) -> String {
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
pub fn line(status: &Status) -> String {
    let Some(rollout) = &status.rollout else {
        return "no rollout".to_owned();
    };
    let done = rollout.steps.iter().filter(|step| step.state == "done").count();
    let mut line = format!("{done}/{} {}", rollout.steps.len(), rollout.phase);
    if !rollout.message.is_empty() {
        line.push_str(&format!(": {}", rollout.message));
    }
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
    fn who_is_cancelled_is_told_by_name() {
        let mut limits = Limits {
            cancel_blockers_s: 60,
            ..Limits::default()
        };
        assert_eq!(
            cancelling(&limits),
            "cancels sessions that block the rollout for 60 s"
        );
        limits.cancel_roles = vec!["reporting".to_owned()];
        limits.cancel_applications = vec!["metabase".to_owned()];
        assert_eq!(
            cancelling(&limits),
            "cancels sessions that block the rollout for 60 s, limited to role reporting, application metabase"
        );
    }
}
