//! `pgctl switchover`: a planned change of primary.
//!
//! The agents perform it. The command follows their progress, or schedules or cancels a switchover. `Cluster::holder`
//! is the name of the current primary.

use super::CommandContext;
use crate::failure::Failure;
use crate::output::{self, Format, confirm};
use crate::session::{Client, Intent, Session};
use crate::wall_time::{format_duration, parse_future_time, utc};
use proto::control::{Cluster, PlanSwitchoverRequest, Progress, SwitchoverRequest};

/// Move the primary role to a standby without data loss
///
/// The target must be a streaming standby. If the switchover is blocked before the old primary has shut down, it is
/// aborted automatically and the old primary keeps its role.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  pgctl switchover                # to the best synchronous standby, after confirmation
  pgctl switchover --to n2 --yes  # without confirmation
  pgctl switchover --at '2027-01-10 02:00+01'
  pgctl switchover --cancel")]
pub struct Args {
    /// Node to promote (default: the best synchronous standby, by health, slots, priority, site and WAL)
    #[arg(long, value_name = "NODE")]
    to: Option<String>,
    /// Schedule the switchover (date, time and time zone); it is canceled if no node is eligible within ten minutes
    #[arg(long, value_name = "TIME")]
    at: Option<String>,
    /// Cancel the switchover that is being prepared, or else the one scheduled with --at
    #[arg(long, conflicts_with_all = ["at", "to"])]
    cancel: bool,
    /// Allow a target that lacks replication slots of the primary; their consumers lose the slot position
    #[arg(long, conflicts_with_all = ["at", "cancel"])]
    lose_slots: bool,
    /// Do not prompt for confirmation
    #[arg(long, short = 'y')]
    yes: bool,
}

pub async fn run(ctx: &CommandContext, args: &Args) -> Result<(), Failure> {
    let due = parse_future_time("--at", args.at.as_deref())?;
    if !args.cancel {
        output::warn_unlogged("the switchover");
    }
    if due.is_some() || args.cancel {
        return schedule_or_cancel(ctx, args, due).await;
    }
    let cluster = ctx.session.cluster().await?;
    let target = args.to.as_deref().unwrap_or("the best synchronous standby");
    let from = if cluster.holder.is_empty() {
        "no primary"
    } else {
        &cluster.holder
    };
    warn_about_candidates(&cluster, from, args.to.as_deref());
    if args.lose_slots {
        super::slot_warnings::before_promoting(&cluster, args.to.as_deref());
    }
    confirm(
        &format!("Switch {} over from {from} to {target}?", cluster.name),
        args.yes,
    )?;
    let request = SwitchoverRequest {
        request: Session::request_id(),
        to: args.to.clone().unwrap_or_default(),
        lose_slots: args.lose_slots,
    };
    let last_progress = ctx
        .session
        .follow(
            async |mut client| client.switchover(request.clone()).await,
            print_stage,
        )
        .await?;
    finish(ctx, &last_progress)?;
    match ctx.session.cluster().await {
        Ok(cluster) => super::slot_warnings::after_switchover(&cluster),
        Err(_) => {
            super::effect::warn("could not check the replication slots afterward; see \"pgctl status\"")
        }
    }
    Ok(())
}

/// Shows the problems of the node `to`, or without one, those of every node other than the primary `from`.
fn warn_about_candidates(cluster: &Cluster, from: &str, to: Option<&str>) {
    // A problem of the whole cluster has no node.
    let is_candidate = |node: &str| !node.is_empty() && node != from && to.is_none_or(|to| to == node);
    let problems = cluster.safety.iter().flat_map(|safety| &safety.problems);
    for problem in problems.filter(|problem| is_candidate(&problem.node)) {
        super::effect::warn(&problem.summary);
    }
}

/// Schedules a switchover for `due`, or cancels one if `due` is `None`.
async fn schedule_or_cancel(ctx: &CommandContext, args: &Args, due: Option<i64>) -> Result<(), Failure> {
    // In the request, a time of 0 cancels the switchover.
    let due_unix_ms = due.and_then(|due| u64::try_from(due).ok()).unwrap_or_default();
    let request = PlanSwitchoverRequest {
        request: Session::request_id(),
        to: args.to.clone().unwrap_or_default(),
        due_unix_ms,
    };
    let rpc = async |mut client: Client| client.plan_switchover(request.clone()).await;
    let change = ctx.session.call(Intent::Write, rpc).await?;
    if ctx.format == Format::Json {
        return output::json(&change);
    }
    output::line(match (due_unix_ms, change.changed) {
        (0, true) => "switchover canceled".to_owned(),
        (0, false) => "no switchover is scheduled".to_owned(),
        (due, _) => format!(
            "switchover scheduled for {}; cancel it with \"pgctl switchover --cancel\"",
            utc(due)
        ),
    })
}

/// Prints one progress message on standard error.
pub fn print_stage(progress: &Progress) -> Result<(), Failure> {
    if progress.outcome.is_none() {
        eprintln!(
            "[{:>8}] {}: {}",
            format_duration(progress.elapsed_ms),
            output::escape_control(&progress.phase),
            limits::one_line(&progress.message)
        );
    }
    Ok(())
}

/// Prints the outcome, and returns an error if the operation failed.
pub fn finish(ctx: &CommandContext, last_progress: &Progress) -> Result<(), Failure> {
    let outcome = last_progress.outcome.clone().unwrap_or_default();
    if ctx.format == Format::Json {
        output::json(last_progress)?;
    } else if outcome.succeeded {
        output::one_line(format!(
            "{} ({})",
            last_progress.message,
            format_duration(last_progress.elapsed_ms)
        ))?;
    }
    if outcome.succeeded {
        return Ok(());
    }
    let hint = "Check \"pgctl explain\" and \"pgctl status\".".to_owned();
    Err(Failure::Refused {
        id: "failed".to_owned(),
        message: limits::one_line(&last_progress.message),
        hint,
    })
}
