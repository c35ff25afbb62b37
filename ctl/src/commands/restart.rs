//! `pgctl restart`: restarts servers one at a time. By default, the primary restarts last, after a switchover.
//!
//! The command asks an agent for a plan, has the user confirm it, submits it and follows its progress. The agents
//! perform the restart.

mod planning;
mod progress;

use super::CommandContext;
use crate::failure::Failure;
use crate::output::{self, Format, confirm};
use crate::session::{Client, Intent, Session};
use crate::wall_time::{parse_future_time, utc};
use agent_core::cluster::RESTART_IN_EPOCH_LEVEL;
use proto::control::{Cluster, RestartOrder, RestartServersRequest};
use proto::procedure::RestartPlan;
use std::time::Duration;

const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Perform a rolling restart of PostgreSQL
///
/// Standbys restart first, one at a time. Each waits until the previous one is streaming and commits can proceed
/// without it. The primary restarts last, after a switchover, and returns as a standby. The restart continues if this
/// command exits. A primary that refuses logins restarts first, because no standby could reconnect to it.
///
/// Some parameters, such as max_connections, must not be lower on a standby than on the primary. If one was lowered,
/// the primary restarts first, without a switchover. Writes are then unavailable for a second or two.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  pgctl restart --pending    # nodes for which `pgctl list` shows a pending restart
  pgctl restart n2 n3
  pgctl restart --pending --at '2027-01-10 02:00+01'
  pgctl restart --cancel")]
pub struct Args {
    /// Nodes to restart (default: all data nodes)
    #[arg(value_name = "NODE")]
    nodes: Vec<String>,
    /// Restart only nodes that need it to apply a setting, a PostgreSQL minor update or an updated library
    #[arg(long)]
    pending: bool,
    /// Restart the primary first, without a switchover; writes are unavailable for a second or two
    #[arg(long)]
    in_place: bool,
    /// Schedule the restart (date, time and time zone); it is canceled if it cannot start within ten minutes
    #[arg(long, value_name = "TIME")]
    at: Option<String>,
    /// Cancel a scheduled restart, or the remainder of a running one
    #[arg(long, conflicts_with_all = ["nodes", "pending", "in_place", "at"])]
    cancel: bool,
    /// Do not prompt for confirmation
    #[arg(long, short = 'y')]
    yes: bool,
}

/// What a plan does with the primary.
#[derive(Clone, Copy, PartialEq, Eq)]
enum PrimaryRestart {
    Skipped,
    /// The primary restarts without a switchover.
    InPlace,
    AfterSwitchover,
}

impl PrimaryRestart {
    fn of(plan: &RestartPlan) -> PrimaryRestart {
        // `plan.primary` is empty unless the primary restarts.
        if plan.primary.is_empty() {
            PrimaryRestart::Skipped
        } else if plan.in_place {
            PrimaryRestart::InPlace
        } else {
            PrimaryRestart::AfterSwitchover
        }
    }
}

pub async fn run(ctx: &CommandContext, args: &Args) -> Result<(), Failure> {
    if args.cancel {
        return cancel(ctx).await;
    }
    let due = parse_future_time("--at", args.at.as_deref())?;
    if args.pending && ctx.format != Format::Json {
        eprintln!("checking the servers for changed settings and updated binaries");
    }
    let plan = planning::plan(&ctx.session, args).await?;
    // A node is unconfirmed if it has not reported on the current settings, so it is unknown whether it needs a
    // restart. The planned nodes are restarted anyway, but the command then fails.
    let unconfirmed_nodes = &plan.unconfirmed;
    let changed = !plan.nodes.is_empty();
    if changed {
        restart(ctx, args, &plan, due).await?;
    } else if unconfirmed_nodes.is_empty() {
        reject_overridden_settings(&plan)?;
        output::step(ctx.format, "no restart is pending")?;
    }
    if unconfirmed_nodes.is_empty() {
        return output::changed(ctx.format, changed);
    }
    Err(Failure::Refused {
        id: "settings-not-applied".to_owned(),
        message: format!(
            "could not determine whether a restart is pending on {}: the agent is silent, could not inspect its server, or has not read a changed node.toml",
            unconfirmed_nodes.join(", ")
        ),
        hint: "Check these nodes with \"pgctl explain\". Then repeat the command, or restart them by name without --pending.".to_owned(),
    })
}

/// Fails if `node.toml` overrides a cluster setting on every node. No restart is pending then, but the setting cannot
/// take effect either.
fn reject_overridden_settings(plan: &RestartPlan) -> Result<(), Failure> {
    match plan.overridden.first() {
        None => Ok(()),
        Some(name) => Err(Failure::Refused {
            id: "setting-overridden".to_owned(),
            message: format!(
                "cannot apply setting \"postgres.{name}\": node.toml or ALTER SYSTEM overrides it on every node"
            ),
            hint: format!(
                "Remove it from [postgres.parameters] and reload the agents, or run \"pgctl config unset postgres.{name}\"."
            ),
        }),
    }
}

async fn may_empty_unlogged_tables(session: &Session, plan: &RestartPlan) -> bool {
    match PrimaryRestart::of(plan) {
        PrimaryRestart::Skipped => false,
        PrimaryRestart::InPlace => !keeps_unlogged_tables(session).await,
        PrimaryRestart::AfterSwitchover => true,
    }
}

/// Returns whether every agent is known to keep unlogged tables in a restart in place.
async fn keeps_unlogged_tables(session: &Session) -> bool {
    let level = session
        .cluster()
        .await
        .ok()
        .and_then(|cluster| cluster.feature_level);
    level.is_some_and(|level| level.level >= RESTART_IN_EPOCH_LEVEL)
}

/// Confirms and submits the plan. If `due` (Unix milliseconds) is set, the restart is only scheduled. Otherwise, this
/// waits for it to finish.
async fn restart(
    ctx: &CommandContext,
    args: &Args,
    plan: &RestartPlan,
    due: Option<i64>,
) -> Result<(), Failure> {
    if may_empty_unlogged_tables(&ctx.session, plan).await {
        output::warn_unlogged("the restart");
    }
    confirm(&confirmation_prompt(plan, due), args.yes)?;
    let request = RestartServersRequest {
        request: Session::request_id(),
        nodes: plan.nodes.clone(),
        // Zero means that the restart starts now.
        due_unix_ms: due.map_or(0, i64::unsigned_abs),
        in_place: plan.in_place,
        cancel: false,
    };
    send_request(ctx, &request).await?;
    match due {
        Some(due) => output::step(
            ctx.format,
            format!(
                "restart scheduled for {}; cancel it with \"pgctl restart --cancel\"",
                utc(due.unsigned_abs())
            ),
        ),
        None => {
            progress::follow(ctx, &request.request, plan.nodes.clone()).await?;
            check_result(&ctx.session.cluster().await?, plan)
        }
    }
}

/// Compares the cluster after the restart with what `plan` has promised. `holder` names the primary.
fn check_result(cluster: &Cluster, plan: &RestartPlan) -> Result<(), Failure> {
    let was_to_stay_primary = PrimaryRestart::of(plan) == PrimaryRestart::InPlace;
    // A primary that had to be killed is replaced by a failover.
    if was_to_stay_primary && cluster.holder != plan.primary {
        eprintln!(
            "warning: {} is no longer the primary; see \"pgctl history\"",
            plan.primary
        );
    }
    reject_if_still_pending(cluster, &plan.nodes)
}

/// Fails if one of the `restarted` nodes still reports a pending restart.
fn reject_if_still_pending(cluster: &Cluster, restarted: &[String]) -> Result<(), Failure> {
    let pending: Vec<String> = cluster
        .members
        .iter()
        .filter(|member| restarted.contains(&member.name) && !member.pending_restart.is_empty())
        .map(|member| format!("{} ({})", member.name, member.pending_restart.join(", ")))
        .collect();
    if pending.is_empty() {
        return Ok(());
    }
    Err(Failure::Refused {
        id: "restart-still-pending".to_owned(),
        message: format!(
            "the servers were restarted, but a restart is still pending on {}",
            pending.join(", ")
        ),
        hint: "Run \"pgctl restart --pending\". If this persists, check \"pgctl explain\".".to_owned(),
    })
}

/// Sends the request and returns whether it changed anything.
async fn send_request(ctx: &CommandContext, request: &RestartServersRequest) -> Result<bool, Failure> {
    let rpc = async |mut client: Client| client.restart_servers(request.clone()).await;
    Ok(ctx.session.call(Intent::Write, rpc).await?.changed)
}

async fn cancel(ctx: &CommandContext) -> Result<(), Failure> {
    let request = RestartServersRequest {
        request: Session::request_id(),
        cancel: true,
        ..RestartServersRequest::default()
    };
    let was_active = send_request(ctx, &request).await?;
    output::step(
        ctx.format,
        if was_active {
            "restart canceled; a server that is already restarting will finish doing so"
        } else {
            "no restart is scheduled or in progress"
        },
    )?;
    output::changed(ctx.format, was_active)
}

fn confirmation_prompt(plan: &RestartPlan, due: Option<i64>) -> String {
    let when = due.map(|due| format!(" at {}", utc(due.unsigned_abs())));
    let primary = &plan.primary;
    // `lowered` lists the parameters that force a restart in place, because they must be lowered on the primary first.
    let impact = match PrimaryRestart::of(plan) {
        PrimaryRestart::Skipped => String::new(),
        PrimaryRestart::InPlace if plan.lowered.is_empty() => {
            format!(" {primary} stays the primary, and writes are unavailable while it restarts.")
        }
        PrimaryRestart::InPlace => format!(
            " {} is lowered on the primary first: {primary} stays the primary, and writes are unavailable while it restarts.",
            plan.lowered.join(", ")
        ),
        PrimaryRestart::AfterSwitchover => format!(" Another node takes over from {primary}."),
    };
    format!(
        "Restart {}, in this order{}?{impact}",
        plan.nodes.join(", "),
        when.unwrap_or_default()
    )
}

/// Summarizes a scheduled or running restart. In the protobuf message, `left` lists the nodes that remain, `turn` names
/// the one that is restarting now (empty if none is), and `due_unix_ms` is 0 unless the restart was scheduled.
pub fn describe_restart(restart: &RestartOrder) -> String {
    let left = restart.left.join(", ");
    match (restart.turn.as_str(), restart.due_unix_ms) {
        ("", due) if due > 0 => format!("{left}, {}", utc(due)),
        ("", _) => format!("{left}: waiting until commits can proceed without the next node"),
        (turn, _) => format!("{left}; now restarting {turn}"),
    }
}
