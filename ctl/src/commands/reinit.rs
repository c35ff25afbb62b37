//! `pgctl reinit`: replaces a standby's data directory with a new copy.
//!
//! The standby's agent first checks that a copy is possible (`CheckReinit`). The command then sends it `CopyAnew` (the
//! released name of "reinitialize") and waits for the result. It watches the procedure, which is the cluster's record
//! of a long operation. If the feature level (the protocol version that all agents understand) is too low for such
//! records, it polls the event log instead.

use super::events::events;
use super::{CommandContext, procedure, select_data_nodes};
use crate::failure::Failure;
use crate::output::{self, Meter};
use crate::preflight::{Consent, Preflight, Unattended};
use crate::session::{Client, Intent, Session, is_unknown_method};
use agent_core::cluster::{EventKind, PROCEDURE_LEVEL};
use agent_core::view::MemberState;
use proto::control::{CheckReinitRequest, Cluster, CopyAnewRequest, Member, ReinitPlan};
use proto::procedure::{GetRequest, State};
use std::time::{Duration, Instant};
use tonic::Response;

const REQUEST_TIMEOUT: Duration = Duration::from_secs(15);
/// The check measures every file of the standby.
const CHECK_TIMEOUT: Duration = Duration::from_secs(300);
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// How long the node may take to begin the reinitialization. The shutdown and the copy have no time limit.
const START_TIMEOUT: Duration = Duration::from_secs(120);

/// Reinitialize a standby; by default, its old data directory is kept
///
/// Agents repair standbys automatically and reinitialize them only as a last resort. Use this command when you know
/// that the data is damaged, for example after a disk fault. The standby keeps running unless a new copy is possible.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  pgctl reinit n3 --dry-run
  pgctl reinit n3
  pgctl reinit n3 --yes --no-wait")]
pub struct Args {
    /// Standby to reinitialize
    #[arg(value_name = "NODE")]
    node: String,
    /// Delete the old data before the copy; with two data nodes, the primary then has the only copy
    #[arg(long)]
    delete_old_data: bool,
    /// Do not wait for the standby to resume streaming
    #[arg(long)]
    no_wait: bool,
    #[command(flatten)]
    consent: Consent,
}

pub async fn run(ctx: &CommandContext, args: &Args) -> Result<(), Failure> {
    reinitialize(ctx, args).await?;
    output::changed(ctx.format, true)
}

async fn reinitialize(ctx: &CommandContext, args: &Args) -> Result<(), Failure> {
    let cluster = ctx.session.cluster().await?;
    let name = &args.node;
    let members = select_data_nodes(&cluster, std::slice::from_ref(name))?;
    let member = members
        .first()
        .ok_or_else(|| reinit_failed(name, "it is not a data node"))?;
    reject_if_fenced(member)?;
    let plan = check(ctx, member, args).await?;
    confirm_reinit(ctx, args, &cluster, member, plan)?;
    // Without a procedure, the events from this one on show the progress.
    let next_event = events(ctx, 0).await?.back().map_or(0, |event| event.number + 1);
    let request = CopyAnewRequest {
        request: Session::request_id(),
        name: name.clone(),
        delete_old_data: args.delete_old_data,
    };
    let node_session = ctx.session.for_endpoint(member.peer.clone(), REQUEST_TIMEOUT);
    let rpc = async |mut client: Client| client.copy_anew(request.clone()).await;
    node_session.call(Intent::Write, rpc).await?;
    if args.no_wait {
        return output::step(
            ctx.format,
            format!("reinitializing node \"{name}\"; \"pgctl list\" shows the progress"),
        );
    }
    let began = Instant::now();
    let supports_procedures = cluster
        .feature_level
        .is_some_and(|level| level.level >= PROCEDURE_LEVEL);
    if supports_procedures {
        follow_procedure(ctx, name, request.request).await?;
    } else {
        follow_events(ctx, name, next_event).await?;
    }
    let seconds = began.elapsed().as_secs_f32();
    output::step(
        ctx.format,
        format!("{name}: reinitialized and streaming after {seconds:.1} s"),
    )
}

/// Shows what happens to the data of `member`, and asks for confirmation.
fn confirm_reinit(
    ctx: &CommandContext,
    args: &Args,
    cluster: &Cluster,
    member: &Member,
    plan: Option<ReinitPlan>,
) -> Result<(), Failure> {
    let name = &args.node;
    let action = match args.delete_old_data {
        true => "permanently delete its old data directory",
        false => "move its old data directory aside",
    };
    super::slot_warnings::before_discarding(cluster, name);
    let preflight = describe(
        Preflight::of_cluster(cluster).node(member),
        plan,
        args.delete_old_data,
    );
    let question = format!("Reinitialize {name} and {action}?");
    preflight.pass(ctx.format, args.consent, &question, Unattended::Refuse)
}

fn reject_if_fenced(member: &Member) -> Result<(), Failure> {
    if member.fenced.is_none() {
        return Ok(());
    }
    let name = &member.name;
    Err(Failure::Refused {
        id: "not-copied".to_owned(),
        message: format!("cannot reinitialize node \"{name}\": it is fenced"),
        hint: format!("Run \"pgctl unfence {name}\" first."),
    })
}

/// Has the node check that a copy is possible. Returns `None` if its agent is too old for that, except in a dry run.
async fn check(ctx: &CommandContext, member: &Member, args: &Args) -> Result<Option<ReinitPlan>, Failure> {
    let request = CheckReinitRequest {
        name: member.name.clone(),
        delete_old_data: args.delete_old_data,
    };
    let rpc = async |mut client: Client| match client.check_reinit(request.clone()).await {
        Err(status) if is_unknown_method(&status) => Ok(Response::new(None)),
        reply => Ok(reply?.map(Some)),
    };
    let session = ctx.session.for_endpoint(member.peer.clone(), CHECK_TIMEOUT);
    let plan = session.call(Intent::Read, rpc).await?;
    if plan.is_none() {
        let message = format!(
            "cannot check that node \"{}\" can be copied: its agent is too old",
            member.name
        );
        if args.consent.dry_run {
            return Err(Failure::Refused {
                id: "check-unavailable".to_owned(),
                message,
                hint: "Nothing was changed. Upgrade pgctl on that node.".to_owned(),
            });
        }
        eprintln!("warning: {message}");
    }
    Ok(plan)
}

/// Adds the directories and the source of `plan` to `preflight`.
fn describe(preflight: Preflight, plan: Option<ReinitPlan>, delete_old_data: bool) -> Preflight {
    let action = if delete_old_data { "delete" } else { "set aside" };
    let Some(ReinitPlan {
        data_dir,
        tablespace_dirs,
        wal_dir,
        source,
    }) = plan
    else {
        return preflight.change(action, "the data directory and its tablespace directories");
    };
    let named = |kind: &str, dir: String| (!dir.is_empty()).then(|| format!("{kind} directory \"{dir}\""));
    preflight
        .changes(action, named("data", data_dir))
        .changes(
            action,
            tablespace_dirs
                .into_iter()
                .filter_map(|dir| named("tablespace", dir)),
        )
        .changes(action, named("WAL", wal_dir))
        .change("copy", source)
}

fn reinit_failed(name: &str, why: &str) -> Failure {
    Failure::Refused {
        id: "not-copied".to_owned(),
        message: format!("node \"{name}\": {why}"),
        hint: "Check the node with \"pgctl list\".".to_owned(),
    }
}

/// Waits for the procedure that the request `request_id` has started.
async fn follow_procedure(ctx: &CommandContext, name: &str, request_id: String) -> Result<(), Failure> {
    let selector = GetRequest {
        id: 0,
        request: request_id,
    };
    let ended = procedure::watch(&ctx.session, selector, procedure::print_error).await?;
    if ended.state() == State::Succeeded {
        return Ok(());
    }
    let why = ended.detail.strip_prefix(&format!("{name}: "));
    Err(reinit_failed(name, why.unwrap_or(&ended.detail)))
}

/// Waits for a reinitialization that has no procedure record, because some agents are too old.
async fn follow_events(ctx: &CommandContext, name: &str, next_event: u64) -> Result<(), Failure> {
    let mut meter = Meter::new(name);
    wait_until_set_aside(ctx, name, next_event).await?;
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        match state_of(ctx, name).await {
            Some(state) if is_streaming(&state) => return Ok(()),
            Some(state) => meter.update(state),
            None => {}
        }
    }
}

/// Reads the events from `next_event` on, until the node's old data directory has been set aside.
async fn wait_until_set_aside(ctx: &CommandContext, name: &str, next_event: u64) -> Result<(), Failure> {
    // Events have no field for the node. Agents without procedure records put its name before the text.
    let prefix = format!("{name}: ");
    let (mut started, mut set_aside) = (false, false);
    let mut last_active = Instant::now();
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        for event in events(ctx, next_event).await.unwrap_or_default() {
            let is = |kind: EventKind| event.kind == kind.name();
            match event.text.strip_prefix(&prefix) {
                Some(_) if is(EventKind::ReinitStarted) => started = true,
                Some(_) if is(EventKind::DataSetAside) => set_aside = true,
                Some(why) if is(EventKind::ReinitFailed) => return Err(reinit_failed(name, why)),
                _ => {}
            }
        }
        // Extend the timeout only while the standby is not streaming. If it streams again, its agent has lost the
        // request, for example in a restart.
        if started
            && state_of(ctx, name)
                .await
                .is_some_and(|state| !is_streaming(&state))
        {
            last_active = Instant::now();
        }
        if set_aside {
            return Ok(());
        }
        if last_active.elapsed() > START_TIMEOUT {
            return Err(Failure::Refused {
                id: "not-begun".to_owned(),
                message: format!(
                    "reinitialization of node \"{name}\" did not start within {} s",
                    START_TIMEOUT.as_secs()
                ),
                hint: format!("Run \"pgctl explain --node {name}\"."),
            });
        }
    }
}

fn is_streaming(state: &str) -> bool {
    MemberState::from_name(state) == Some(MemberState::Streaming)
}

async fn state_of(ctx: &CommandContext, name: &str) -> Option<String> {
    let cluster = ctx.session.cluster().await.ok()?;
    let member = cluster.members.into_iter().find(|member| member.name == name)?;
    Some(member.state)
}
