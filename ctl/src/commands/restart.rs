//! `pgctl restart`: restarts servers one at a time. By default, the primary restarts last, after a switchover.
//!
//! The command asks an agent for a plan, has the user confirm it, submits it and follows its progress. The agents
//! perform the restart.

use super::{CommandContext, procedure, select_data_nodes};
use crate::failure::Failure;
use crate::output::{self, Format, confirm};
use crate::session::{Client, Intent, Session};
use crate::wall_time::{parse_future_time, utc};
use agent_core::cluster::{PROCEDURE_LEVEL, RESTART_IN_EPOCH_LEVEL, RestartCandidate, RestartSelection};
use proto::control::{Cluster, Member, RestartOrder, RestartServersRequest};
use proto::procedure::{PlanRestartRequest, RestartPlan};
use std::time::{Duration, Instant};

const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// How long an agent may take to start up.
const STARTUP_TIMEOUT: Duration = Duration::from_secs(10);
/// The timeout for planning a restart. It covers the 12 s for which the agent waits for the nodes to inspect their
/// servers.
const PLAN_TIMEOUT: Duration = Duration::from_secs(17);
/// How long no agent may show the restart before its outcome is reported as unknown.
const CONTACT_TIMEOUT: Duration = Duration::from_secs(60);
/// How long to wait without progress before printing a notice.
const WAIT_NOTICE_INTERVAL: Duration = Duration::from_secs(15);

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

pub async fn run(ctx: &CommandContext, args: &Args) -> Result<(), Failure> {
    if args.cancel {
        return cancel(ctx).await;
    }
    let due = parse_future_time("--at", args.at.as_deref())?;
    if args.pending && ctx.format != Format::Json {
        eprintln!("checking the servers for changed settings and updated binaries");
    }
    let plan = plan(&ctx.session, args).await?;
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

/// Asks an agent which nodes to restart, and in which order.
async fn plan(session: &Session, args: &Args) -> Result<RestartPlan, Failure> {
    let started = Instant::now();
    // Wait for an agent that is still starting up.
    let cluster = loop {
        match loaded_cluster(session).await {
            Err(Failure::Refused { id, .. })
                if id == "unavailable" && started.elapsed() < STARTUP_TIMEOUT =>
            {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
            answer => break answer?,
        }
    };
    // This call only validates the node names.
    select_data_nodes(&cluster, &args.nodes)?;
    let request = PlanRestartRequest {
        nodes: args.nodes.clone(),
        pending: args.pending,
        in_place: args.in_place,
    };
    let rpc = async |mut client: procedure::Client| client.plan_restart(request.clone()).await;
    // The feature level tells which features every agent supports. Procedures, the long operations that the agents
    // execute, require `PROCEDURE_LEVEL`. Below it, a failed call may mean that the agents are too old.
    let supports_procedures = cluster
        .feature_level
        .as_ref()
        .is_some_and(|level| level.level >= PROCEDURE_LEVEL);
    match procedure::call_procedures(&session.clone().with_min_timeout(PLAN_TIMEOUT), Intent::Read, rpc).await
    {
        Err(Failure::Unreachable { .. }) if !supports_procedures => plan_for_older_agents(&cluster, args),
        answer => answer,
    }
}

/// Plans the restart locally, because agents of version 0.2.0 do not implement `PlanRestart`.
fn plan_for_older_agents(cluster: &Cluster, args: &Args) -> Result<RestartPlan, Failure> {
    // `holder` marks the primary. `lowered` lists parameters, such as `max_connections`, whose lower value must take
    // effect on the primary before the standbys. An empty list of names selects all data nodes.
    let candidate = |member: &Member| RestartCandidate {
        node: member.name.clone(),
        is_primary: member.holder,
        has_pending_restart: !member.pending_restart.is_empty(),
        has_lowered: !member.lowered.is_empty(),
    };
    let candidates: Vec<_> = select_data_nodes(cluster, &[])?
        .into_iter()
        .map(candidate)
        .collect();
    let selection = RestartSelection {
        nodes: &args.nodes,
        only_pending: args.pending,
        in_place: args.in_place,
    };
    let plan = agent_core::cluster::RestartPlan::new(&candidates, &selection);
    Ok(RestartPlan {
        nodes: plan.nodes,
        in_place: plan.in_place,
        primary: plan.primary.unwrap_or_default(),
        ..RestartPlan::default()
    })
}

/// Fetches the cluster's state. Fails if it has no members, which means that the agent has just started and has not
/// applied its Raft log yet.
async fn loaded_cluster(session: &Session) -> Result<Cluster, Failure> {
    let cluster = session.cluster().await?;
    if cluster.members.is_empty() {
        return Err(Failure::refused("unavailable", "this agent is starting up"));
    }
    Ok(cluster)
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
    // `plan.primary` is empty unless the primary restarts.
    let keeps_rows = plan.primary.is_empty() || (plan.in_place && keeps_unlogged_tables(&ctx.session).await);
    if !keeps_rows {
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
            follow(ctx, &request.request, plan.nodes.clone()).await?;
            check_result(&ctx.session.cluster().await?, plan)
        }
    }
}

/// Compares the cluster after the restart with what `plan` has promised. `holder` names the primary.
fn check_result(cluster: &Cluster, plan: &RestartPlan) -> Result<(), Failure> {
    let was_to_stay_primary = plan.in_place && !plan.primary.is_empty();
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
    // An empty name means that the primary does not restart. `in_place` means that it restarts without a switchover.
    // `lowered` lists the parameters that force this, because they must be lowered on the primary first.
    let impact = match (plan.primary.as_str(), plan.in_place) {
        ("", _) => String::new(),
        (primary, true) if plan.lowered.is_empty() => {
            format!(" {primary} stays the primary, and writes are unavailable while it restarts.")
        }
        (primary, true) => format!(
            " {} is lowered on the primary first: {primary} stays the primary, and writes are unavailable while it restarts.",
            plan.lowered.join(", ")
        ),
        (primary, false) => format!(" Another node takes over from {primary}."),
    };
    format!(
        "Restart {}, in this order{}?{impact}",
        plan.nodes.join(", "),
        when.unwrap_or_default()
    )
}

/// Waits for the restart to finish, and reports each server as it comes back.
async fn follow(ctx: &CommandContext, request_id: &str, mut remaining: Vec<String>) -> Result<(), Failure> {
    let session = &ctx.session;
    let (mut last_progress, mut last_contact) = (Instant::now(), Instant::now());
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        let cluster = session.cluster().await.unwrap_or_default();
        // `last_restart` is the outcome of the latest finished restart, and `restart` is the one in progress.
        let ended = cluster
            .last_restart
            .as_ref()
            .filter(|last| last.request == request_id);
        let active = cluster
            .restart
            .as_ref()
            .filter(|active| active.request == request_id);
        if active.is_none() && ended.is_none() {
            // No agent has responded, or the one that did has not applied the request yet.
            if last_contact.elapsed() < CONTACT_TIMEOUT {
                continue;
            }
            return Err(Failure::Unknown {
                message: "no agent reports the progress of the restart".to_owned(),
                hint: "The restart may continue. Check \"pgctl procedure list --all\".".to_owned(),
            });
        }
        last_contact = Instant::now();
        // `left` lists the nodes that have not restarted yet. It is empty once the restart has ended.
        let left = active.map(|active| active.left.clone()).unwrap_or_default();
        if let Some(failed) = ended.filter(|ended| !ended.succeeded) {
            return Err(not_restarted(&failed.message));
        }
        for name in remaining.extract_if(.., |name| !left.contains(name)) {
            output::step(ctx.format, format!("{name}: restarted"))?;
            last_progress = Instant::now();
        }
        if ended.is_some() {
            // Give every agent time to report the result, so that the user's next command sees it.
            session.wait_until_visible().await;
            return Ok(());
        }
        if last_progress.elapsed() > WAIT_NOTICE_INTERVAL {
            last_progress = Instant::now();
            print_wait_notice(&cluster, &remaining);
        }
    }
}

fn not_restarted(message: &str) -> Failure {
    Failure::Refused {
        id: "not-restarted".to_owned(),
        message: limits::one_line(message),
        hint: "Fix the cause, and repeat the command. \"pgctl explain\" and \"pgctl events\" show more."
            .to_owned(),
    }
}

/// Shows what the `remaining` nodes are waiting for. A member's `trouble` is its current error.
fn print_wait_notice(cluster: &Cluster, remaining: &[String]) {
    for member in cluster
        .members
        .iter()
        .filter(|it| remaining.contains(&it.name) && !it.trouble.is_empty())
    {
        eprintln!("{}: {}", member.name, limits::one_line(&member.trouble));
    }
    let problems = cluster.safety.iter().flat_map(|safety| &safety.problems);
    for problem in problems.filter(|it| remaining.first() == Some(&it.node) && it.id != "restart-pending") {
        eprintln!("{}: {}", problem.summary, limits::one_line(&problem.cause));
    }
    eprintln!(
        "waiting for {} (see \"pgctl explain\"); the restart continues if this command exits",
        remaining.join(", ")
    );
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
