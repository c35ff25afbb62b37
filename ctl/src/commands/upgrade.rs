//! `pgctl upgrade`: upgrades PostgreSQL to a new major version.
//!
//! The agents do the work: they build a new cluster next to the old one. The cutover switches clients to it, and a
//! rollback switches them back. Most subcommands only send an action in the `order` field of the `Direct` RPC, and
//! `execution` then polls the upgrade's phase until it shows success or failure.
//!
//! There are two methods:
//!
//! * With logical replication, the default, the upgrade waits in phase `following`: the old cluster serves clients and
//!   the new one replicates from it.
//! * An "in-place" upgrade (`--pg-upgrade`) runs `pg_upgrade` during the cutover instead. Before the cutover, its phase
//!   is `building` or `ready`.
//!
//! With both, the cutover leads to phase `switched`, in which the new cluster serves clients, and `finish` leads to
//! `finished`.

mod comparison;
mod execution;
mod plan;
mod preflight;
mod replacement;
mod reports;

use crate::failure::Failure;
use crate::globals::Globals;
use crate::inapplicable::Inapplicable;
use crate::output::{self, Format, confirm};
use crate::preflight::{Consent, Unattended};
use crate::session::{Intent, Session};
use agent_core::cluster::{UpgradePhase, UpgradeRequest};
use execution::Goal;
use preflight::Step;
use proto::upgrade::upgrade_client::UpgradeClient;
use proto::upgrade::{DirectRequest, StartRequest, Status, StatusRequest, UpgradeState};
use reports::{print_cutover_result, print_finished, show};
use std::time::Duration;
use tonic::Response;
use tonic::transport::Channel;

/// The interval between status requests.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// The number of polls to wait for the measured write downtime.
const DOWNTIME_POLLS: u32 = 25;
/// Replaces `DOWNTIME_POLLS` after `pg_upgrade`, when the new servers must start first.
const IN_PLACE_DOWNTIME_POLLS: u32 = 600;
/// The timeout for requests that make an agent inspect every database.
const PLAN_TIMEOUT: Duration = Duration::from_secs(120);

/// Upgrade PostgreSQL to a new major version, with a short cutover and rollback
///
/// pgctl creates a new cluster on the same machines and keeps it current through logical replication. `cutover`
/// switches clients to the new cluster, `rollback` switches them back without losing writes, and `finish` completes
/// the upgrade.
///
/// With `--pg-upgrade`, the old cluster's files are converted during the cutover, which requires downtime. Use it
/// for databases that are too large to copy or that logical replication does not support.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  pgctl upgrade plan --to 18     # changes nothing, and prints the next command
  pgctl upgrade start --to 18 --replace --copy-files
  pgctl upgrade cutover
  pgctl upgrade finish")]
pub struct Args {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, clap::Subcommand)]
enum Command {
    /// Check and rehearse the upgrade, and print the command that starts it, without changing anything
    ///
    /// Unless you specify a method, this chooses `--copy-files`, or `--copy-rows` if only that passes the checks.
    /// Exits with code 1 if a check blocks the upgrade.
    Plan(plan::Args),
    /// Create the new cluster, copy the data and start replication, without interrupting clients
    Start(StartArgs),
    /// Show the progress of the upgrade
    Status,
    /// Switch clients to the new cluster; if the cutover times out, they stay on the old cluster
    ///
    /// First compares both clusters, and copies what replication does not. Any other difference must be accepted.
    Cutover(AcceptArgs),
    /// Switch clients back to the old cluster, keeping all writes (except after --pg-upgrade)
    Rollback(RollbackArgs),
    /// Pause copying and replication; the old cluster retains the WAL that is not yet replicated
    Pause,
    /// Resume a paused upgrade
    Resume,
    /// Compare all tables of the old and new clusters while clients keep writing
    ///
    /// Exits with code 1 if a table differs.
    Compare,
    /// Abort the upgrade and remove the new cluster, before a cutover or after a rollback
    Abort(AbortArgs),
    /// Back up the new cluster and complete the upgrade; rollback is then impossible
    Finish(AcceptArgs),
}

#[derive(Debug, Clone, clap::Args)]
struct TargetArgs {
    /// Target PostgreSQL major version
    #[arg(long, value_name = "VERSION", value_parser = clap::value_parser!(u32).range(13..100))]
    to: u32,
    /// Directory of the new PostgreSQL binaries on every node (default: the standard package locations)
    #[arg(long, value_name = "DIR", default_value = "")]
    bin_dir: String,
    /// Run `pg_upgrade` with this transfer mode during the cutover, which requires downtime (swap needs version 18 or
    /// later)
    #[arg(
        long,
        value_name = "HOW",
        value_parser = ["link", "clone", "copy", "swap"],
        num_args = 0..=1,
        require_equals = true,
        default_missing_value = "link"
    )]
    pg_upgrade: Option<String>,
    /// Make the initial copy from data files converted by `pg_upgrade`; much faster than copying rows for large
    /// databases
    #[arg(long, conflicts_with = "pg_upgrade")]
    copy_files: bool,
    /// Make the initial copy by logical replication, which rebuilds all tables and indexes (the default of `start`)
    #[arg(long, conflicts_with_all = ["pg_upgrade", "copy_files"])]
    copy_rows: bool,
}

#[derive(Debug, clap::Args)]
struct RollbackArgs {
    /// After `--pg-upgrade`, accept the loss of all writes since the cutover
    #[arg(long)]
    accept_data_loss: bool,
    #[command(flatten)]
    answer: AcceptArgs,
}

#[derive(Debug, clap::Args)]
struct AcceptArgs {
    /// Proceed despite the difference that an earlier attempt has named; a trailing * matches any rest (repeatable)
    #[arg(long, value_name = "NAME")]
    accept: Vec<String>,
    #[command(flatten)]
    consent: Consent,
}

impl AcceptArgs {
    fn request(&self, command: UpgradeRequest) -> DirectRequest {
        DirectRequest {
            accept: self.accept.clone(),
            ..request(command)
        }
    }
}

/// Returns a request for `command`, such as `cutover` or `abort`. The gRPC field for the command is called `order`.
fn request(command: UpgradeRequest) -> DirectRequest {
    DirectRequest {
        request: Session::request_id(),
        order: command.name().to_owned(),
        ..DirectRequest::default()
    }
}

#[derive(Debug, clap::Args)]
struct StartArgs {
    #[command(flatten)]
    version: TargetArgs,
    /// Keep the cluster's name, and move the new servers and agents to the original ports at `finish` (recommended)
    #[arg(long)]
    replace: bool,
    /// Let this role log in to the new cluster's standbys with its password, from any address, before the cutover
    #[arg(long, value_name = "ROLE")]
    preview_role: Option<String>,
    /// Number to add to this cluster's ports to get the new cluster's ports
    #[arg(long, value_name = "NUMBER", default_value = "1")]
    port_offset: u32,
    /// Do not prompt for confirmation
    #[arg(long, short = 'y')]
    yes: bool,
}

#[derive(Debug, Clone, Copy, clap::Args)]
struct AbortArgs {
    #[command(flatten)]
    consent: Consent,
}

type Client = UpgradeClient<Channel>;

pub async fn run(globals: &Globals, args: &Args) -> Result<(), Failure> {
    let session = globals.session()?;
    match &args.command {
        Command::Plan(args) => plan::run(globals, args).await,
        Command::Start(args) => start(globals, args).await,
        Command::Status => show(globals.output, &status(&session).await?),
        Command::Cutover(args) if is_in_place(&session).await? => {
            cut_over_in_place(globals, &session, args).await
        }
        Command::Cutover(args) => cut_over(globals, &session, args).await,
        Command::Rollback(args) if is_in_place(&session).await? => {
            roll_back_in_place(globals, &session, args).await
        }
        Command::Rollback(args) => roll_back(globals, &session, args).await,
        Command::Pause => send_command(globals, UpgradeRequest::Pause).await,
        Command::Resume => send_command(globals, UpgradeRequest::Resume).await,
        Command::Compare => comparison::run(globals).await,
        Command::Abort(args) => abort(globals, &session, args.consent).await,
        Command::Finish(args) => finish(globals, &session, args).await,
    }
}

/// Shows what `step` changes, and asks `question`.
async fn approve(
    globals: &Globals,
    session: &Session,
    step: Step,
    consent: Consent,
    question: &str,
) -> Result<(), Failure> {
    let mut upgrade = status(session).await?.upgrade;
    // A real request is checked by the Raft leader, whose state can be newer.
    if consent.dry_run {
        upgrade = Some(preflight::check(step, upgrade)?);
    }
    let preflight = preflight::describe(session, step, upgrade.as_ref()).await;
    preflight.pass(globals.output, consent, question, Unattended::Refuse)
}

async fn cut_over(globals: &Globals, session: &Session, args: &AcceptArgs) -> Result<(), Failure> {
    let question = "Switch all clients to the new cluster?";
    approve(globals, session, Step::Cutover, args.consent, question).await?;
    let goal = Goal::Phase {
        reached: UpgradePhase::Switched,
        reverted: &[UpgradePhase::Following],
    };
    let state = execution::execute(session, args.request(UpgradeRequest::Cutover), goal).await?;
    let state = wait_for_downtime(session, state, DOWNTIME_POLLS).await;
    let message = match state.can_roll_back {
        Some(false) => "the new cluster is serving clients",
        _ => "the new cluster is serving clients; `pgctl upgrade rollback` switches them back",
    };
    print_cutover_result(globals.output, &state, message)
}

async fn cut_over_in_place(globals: &Globals, session: &Session, args: &AcceptArgs) -> Result<(), Failure> {
    // Agents of release 0.3.0 do not refuse this loss.
    output::warn_unlogged("the cutover");
    let question = "Switch to the new version? The database is unavailable until pg_upgrade completes.";
    approve(globals, session, Step::Cutover, args.consent, question).await?;
    let goal = Goal::Phase {
        reached: UpgradePhase::Switched,
        reverted: &[UpgradePhase::Ready, UpgradePhase::Building],
    };
    let state = execution::execute(session, args.request(UpgradeRequest::Cutover), goal).await?;
    let state = wait_for_downtime(session, state, IN_PLACE_DOWNTIME_POLLS).await;
    // The message offers no rollback, because that loses writes and may be impossible.
    print_cutover_result(globals.output, &state, "the new cluster is serving clients")
}

async fn roll_back(globals: &Globals, session: &Session, args: &RollbackArgs) -> Result<(), Failure> {
    Inapplicable("without --pg-upgrade").warn("--accept-data-loss", args.accept_data_loss);
    let question = "Switch all clients back to the old cluster?";
    approve(globals, session, Step::Rollback, args.answer.consent, question).await?;
    let goal = Goal::Phase {
        reached: UpgradePhase::Following,
        reverted: &[UpgradePhase::Switched],
    };
    let state = execution::execute(session, args.answer.request(UpgradeRequest::Rollback), goal).await?;
    let state = wait_for_downtime(session, state, DOWNTIME_POLLS).await;
    let message = "the old cluster is serving clients again, and the new cluster replicates from it";
    print_cutover_result(globals.output, &state, message)
}

async fn roll_back_in_place(
    globals: &Globals,
    session: &Session,
    args: &RollbackArgs,
) -> Result<(), Failure> {
    let question = "Switch all clients back to the old version and lose all writes since the cutover?";
    output::warn_unlogged("the rollback");
    Inapplicable("after --pg-upgrade").warn("--accept", !args.answer.accept.is_empty());
    let mut consent = args.answer.consent;
    // Without `--accept-data-loss`, the agent rejects the request, so no prompt is needed.
    consent.yes |= !args.accept_data_loss;
    approve(globals, session, Step::Rollback, consent, question).await?;
    let request = DirectRequest {
        accept_data_loss: args.accept_data_loss,
        ..request(UpgradeRequest::Rollback)
    };
    execution::execute(session, request, Goal::Removed).await?;
    let message = "the old version is serving clients again, and the new cluster is removed";
    output::step(globals.output, message)?;
    output::changed(globals.output, true)
}

async fn abort(globals: &Globals, session: &Session, consent: Consent) -> Result<(), Failure> {
    let question = "Abort the upgrade and remove the new cluster?";
    approve(globals, session, Step::Abort, consent, question).await?;
    execution::execute(session, request(UpgradeRequest::Abort), Goal::Removed).await?;
    let message = "upgrade aborted; each node removes its part of the new cluster";
    output::step(globals.output, message)?;
    output::changed(globals.output, true)
}

async fn finish(globals: &Globals, session: &Session, args: &AcceptArgs) -> Result<(), Failure> {
    let question = "Finish the upgrade? Rollback will no longer be possible.";
    approve(globals, session, Step::Finish, args.consent, question).await?;
    let old = session.cluster().await?;
    let goal = Goal::Phase {
        reached: UpgradePhase::Finished,
        reverted: &[UpgradePhase::Switched],
    };
    let state = execution::execute(session, args.request(UpgradeRequest::Finish), goal).await?;
    if state.replace {
        // Wait for the new cluster to move to the original ports.
        replacement::wait(session, &old).await?;
    }
    match globals.output {
        Format::Json => output::json(&state),
        Format::Table => print_finished(&state),
    }
}

async fn call_upgrade<T>(
    session: &Session,
    intent: Intent,
    rpc: impl AsyncFn(Client) -> Result<Response<T>, tonic::Status>,
) -> Result<T, Failure> {
    let on_channel = async |channel: Channel| rpc(Client::new(channel)).await;
    session.call_with_channel(intent, on_channel).await
}

async fn status(session: &Session) -> Result<Status, Failure> {
    let rpc = async |mut client: Client| client.get_status(StatusRequest {}).await;
    call_upgrade(session, Intent::Read, rpc).await
}

/// Returns whether the upgrade converts the data with `pg_upgrade` during the cutover.
async fn is_in_place(session: &Session) -> Result<bool, Failure> {
    let upgrade = status(session).await?.upgrade;
    Ok(upgrade.is_some_and(|upgrade| !upgrade.pg_upgrade.is_empty()))
}

/// Checks the prerequisites without a rehearsal, and starts the upgrade if none blocks it.
async fn start(globals: &Globals, args: &StartArgs) -> Result<(), Failure> {
    plan::require_unblocked(globals, &args.version).await?;
    let question = format!(
        "Create a PostgreSQL {} cluster next to this one?",
        args.version.to
    );
    confirm(&question, args.yes)?;
    let request = StartRequest {
        request: Session::request_id(),
        to: args.version.to,
        bin_dir: args.version.bin_dir.clone(),
        port_offset: args.port_offset,
        pg_upgrade: args.version.pg_upgrade.clone().unwrap_or_default(),
        copies_files: args.version.copy_files,
        replace: args.replace,
        preview_role: args.preview_role.clone().unwrap_or_default(),
        ..Default::default()
    };
    let rpc = async |mut client: Client| client.start(request.clone()).await;
    let initial_status = call_upgrade(
        &globals.session()?.with_min_timeout(PLAN_TIMEOUT),
        Intent::Write,
        rpc,
    )
    .await?;
    show(globals.output, &initial_status)
}

/// Sends `command` and prints the status in the reply, without waiting for a phase.
async fn send_command(globals: &Globals, command: UpgradeRequest) -> Result<(), Failure> {
    let request = request(command);
    let rpc = async |mut client: Client| client.direct(request.clone()).await;
    let status = call_upgrade(&globals.session()?, Intent::Write, rpc).await?;
    show(globals.output, &status)
}

/// Polls until the write downtime is known. It is measured when the target cluster accepts clients, shortly after the
/// phase changes.
async fn wait_for_downtime(session: &Session, state: UpgradeState, max_polls: u32) -> UpgradeState {
    let mut state = state;
    for _ in 0..max_polls {
        // `pause_ms` is the write downtime.
        if state.pause_ms.is_some() {
            break;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
        match status(session).await {
            Ok(Status {
                upgrade: Some(latest),
            }) if latest.phase == state.phase => state = latest,
            _ => break,
        }
    }
    state
}
