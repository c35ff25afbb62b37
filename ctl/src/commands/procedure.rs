//! `pgctl procedure`: lists, watches and controls procedures, which are long operations that the agents execute, such
//! as switchovers and restarts.

mod display;

use super::CommandContext;
use crate::arg_error::ArgError;
use crate::failure::Failure;
use crate::output::{self, Format};
use crate::preflight::{Consent, Preflight, Unattended};
use crate::progress::Progress;
use crate::session::{Intent, Session};
use proto::Named;
use proto::procedure::procedures_client::ProceduresClient;
use proto::procedure::{ControlRequest, GetRequest, Kind, ListReply, ListRequest, Procedure, State};
use std::time::{Duration, Instant};
use tonic::transport::Channel;
use tonic::{Response, Status};

const POLL: Duration = Duration::from_millis(500);
/// How long the agents may be unreachable while a procedure is watched.
const RECONNECT_TIMEOUT: Duration = Duration::from_secs(60);

/// List, watch, pause, resume or cancel long operations
///
/// Switchovers, manual failovers, restarts, reinitializations, in-place restores, rollouts, major upgrades, site
/// changes, password rotations and scheduled jobs are procedures. They continue if the command that started them exits.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  pgctl procedure list --all
  pgctl procedure watch 12
  pgctl procedure pause restart")]
pub struct Args {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, clap::Subcommand)]
enum Command {
    /// List the procedures in progress
    List {
        /// Include recently ended procedures
        #[arg(long)]
        all: bool,
    },
    /// Show a procedure's step, progress and last error
    Show(Target),
    /// Show a procedure's progress until it ends
    ///
    /// Exits with code 1 unless the procedure succeeds.
    Watch(Target),
    /// Hold back a procedure's next step
    Pause(Target),
    /// Continue a paused procedure, or retry its failed step immediately
    Resume(Target),
    /// Cancel a procedure and wait for its cleanup
    Cancel {
        #[command(flatten)]
        target: Target,
        /// Do not wait for the cleanup
        #[arg(long)]
        no_wait: bool,
        #[command(flatten)]
        consent: Consent,
    },
}

#[derive(Debug, clap::Args)]
struct Target {
    /// Procedure ID, or a kind such as restart: the one in progress, or else the latest
    #[arg(value_name = "ID|KIND", value_parser = selector)]
    procedure: Selector,
}

#[derive(Debug, Clone, Copy)]
enum Selector {
    Id(u64),
    /// A value of the protobuf enum `Kind`, such as restart.
    Kind(i32),
}

fn selector(text: &str) -> Result<Selector, ArgError> {
    match (text.parse(), Kind::number_of(text)) {
        (Ok(id @ 1..), _) => Ok(Selector::Id(id)),
        (_, kind @ 1..) => Ok(Selector::Kind(kind)),
        _ => {
            let kinds = Kind::NAMES.iter().map(|(_, name)| *name).collect();
            Err(ArgError::NotProcedure { kinds })
        }
    }
}

pub(super) type Client = ProceduresClient<Channel>;

pub async fn run(ctx: &CommandContext, args: &Args) -> Result<(), Failure> {
    let session = &ctx.session;
    let procedure = match &args.command {
        Command::List { all } => return display::list(ctx.format, &list(session, *all).await?),
        Command::Show(target) => find(session, target).await?,
        Command::Watch(target) => {
            let found = find(session, target).await?;
            let ended = watch(session, by_id(found.id), |current| match ctx.format {
                Format::Json => output::json_line(current),
                Format::Table => output::one_line(display::summary(current)),
            });
            return expect_state(&ended.await?, State::Succeeded);
        }
        Command::Pause(target) => pause(session, find(session, target).await?.id).await?,
        Command::Resume(target) => resume(session, find(session, target).await?.id).await?,
        Command::Cancel {
            target,
            no_wait,
            consent,
        } => {
            let found = find(session, target).await?;
            confirm_cancellation(ctx, &found, *consent).await?;
            let canceling = cancel(session, found.id).await?;
            if *no_wait {
                canceling
            } else {
                let ended = watch(session, by_id(found.id), print_error).await?;
                expect_state(&ended, State::Canceled)?;
                ended
            }
        }
    };
    display::show(ctx.format, &procedure)
}

fn control_request(id: u64) -> ControlRequest {
    ControlRequest {
        request: Session::request_id(),
        id,
    }
}

async fn pause(session: &Session, id: u64) -> Result<Procedure, Failure> {
    let request = control_request(id);
    let rpc = async |mut client: Client| client.pause(request.clone()).await;
    call_procedures(session, Intent::Write, rpc).await
}

async fn resume(session: &Session, id: u64) -> Result<Procedure, Failure> {
    let request = control_request(id);
    let rpc = async |mut client: Client| client.resume(request.clone()).await;
    call_procedures(session, Intent::Write, rpc).await
}

async fn cancel(session: &Session, id: u64) -> Result<Procedure, Failure> {
    let request = control_request(id);
    let rpc = async |mut client: Client| client.cancel(request.clone()).await;
    call_procedures(session, Intent::Write, rpc).await
}

async fn confirm_cancellation(
    ctx: &CommandContext,
    procedure: &Procedure,
    consent: Consent,
) -> Result<(), Failure> {
    let title = display::title(procedure);
    let deleted = match procedure.kind() {
        _ if procedure.ended_unix_ms.is_some() => None,
        Kind::Restore => Some("the restored copy; the original data returns".to_owned()),
        Kind::Upgrade => Some("the new cluster, with its data directories".to_owned()),
        _ => None,
    };
    Preflight::of_agents(&ctx.session)
        .await
        .change("cancel", format!("{title}, {}", display::summary(procedure)))
        .changes("delete", deleted)
        .pass(
            ctx.format,
            consent,
            &format!("Cancel {title}?"),
            Unattended::Refuse,
        )
}

pub(super) async fn call_procedures<T>(
    session: &Session,
    intent: Intent,
    rpc: impl AsyncFn(Client) -> Result<Response<T>, Status>,
) -> Result<T, Failure> {
    session
        .call_with_channel(intent, async |channel| rpc(Client::new(channel)).await)
        .await
}

/// Returns one line for each unfinished procedure.
pub(super) async fn running(session: &Session) -> Result<Vec<String>, Failure> {
    let procedures = list(session, false).await?.procedures;
    let unfinished = procedures.iter().filter(|it| it.ended_unix_ms.is_none());
    let describe = |it| format!("{}: {}", display::title(it), display::summary(it));
    Ok(unfinished.map(describe).collect())
}

pub(super) async fn list(session: &Session, all: bool) -> Result<ListReply, Failure> {
    call_procedures(session, Intent::Read, async |mut client| {
        client.list(ListRequest { all }).await
    })
    .await
}

/// Returns the newest procedure of `kind`, or `None` if there is none or the request fails.
pub(super) async fn newest(session: &Session, kind: Kind) -> Option<Procedure> {
    let all = list(session, true).await.ok()?.procedures.into_iter();
    all.filter(|procedure| procedure.kind() == kind)
        .max_by_key(|procedure| procedure.id)
}

async fn get(session: &Session, request: &GetRequest) -> Result<Procedure, Failure> {
    call_procedures(session, Intent::Read, async |mut client| {
        client.get(request.clone()).await
    })
    .await
}

fn by_id(id: u64) -> GetRequest {
    GetRequest {
        id,
        request: String::new(),
    }
}

async fn find(session: &Session, target: &Target) -> Result<Procedure, Failure> {
    let kind = match target.procedure {
        Selector::Id(id) => return get(session, &by_id(id)).await,
        Selector::Kind(kind) => kind,
    };
    let name = Kind::name_of(kind);
    let mut all = list(session, true).await?.procedures;
    all.retain(|procedure| procedure.kind == kind);
    if all.iter().any(|procedure| procedure.ended_unix_ms.is_none()) {
        all.retain(|procedure| procedure.ended_unix_ms.is_none());
        if all.len() > 1 {
            return Err(Failure::usage(format!(
                "several procedures of kind \"{name}\" are in progress; specify an ID from \"pgctl procedure list\""
            )));
        }
    }
    match all.pop() {
        // A procedure has no ID until every agent supports procedures.
        Some(found) if found.id > 0 => Ok(found),
        Some(_) => Err(Failure::Refused {
            id: "not-understood-by-all".to_owned(),
            message: "not every agent supports procedures".to_owned(),
            hint: "Upgrade the agents that \"pgctl status\" lists as outdated.".to_owned(),
        }),
        None => Err(Failure::refused(
            "no-such-procedure",
            format!("there is no recent procedure of kind \"{name}\""),
        )),
    }
}

/// Polls the procedure until it has ended, and returns it. Calls `changed` with each new step, state or error, and
/// shows the progress in between. Unlike a stream, polling can continue with another agent if one fails.
pub(super) async fn watch(
    session: &Session,
    selector: GetRequest,
    mut changed: impl FnMut(&Procedure) -> Result<(), Failure>,
) -> Result<Procedure, Failure> {
    let (mut last_response, mut last_stage, mut meter) = (Instant::now(), None, None);
    loop {
        match get(session, &selector).await {
            Ok(current) => {
                last_response = Instant::now();
                let stage = Some((current.state, current.step.clone(), current.error.clone()));
                if stage != last_stage {
                    (last_stage, meter) = (stage, None);
                    changed(&current)?;
                }
                if current.ended_unix_ms.is_some() {
                    session.wait_until_visible().await;
                    return Ok(current);
                }
                if let Some(progress) = &current.progress {
                    meter
                        .get_or_insert_with(|| Progress::new(&current.step))
                        .show(progress);
                }
            }
            Err(failure) if last_response.elapsed() > RECONNECT_TIMEOUT => {
                return Err(Failure::Unknown {
                    message: format!("could not read the state of the procedure: {}", failure.message()),
                    hint: "The procedure continues. Check \"pgctl procedure list --all\".".to_owned(),
                });
            }
            Err(_) => {}
        }
        tokio::time::sleep(POLL).await;
    }
}

/// Shows why a watched procedure is not advancing.
pub(super) fn print_error(procedure: &Procedure) -> Result<(), Failure> {
    if procedure.ended_unix_ms.is_none() && procedure.error.is_some() {
        eprintln!("{}", output::escape_control(&display::summary(procedure)));
    }
    Ok(())
}

/// Fails unless the procedure ended in the given state.
pub(super) fn expect_state(ended: &Procedure, state: State) -> Result<(), Failure> {
    if ended.state() == state {
        return Ok(());
    }
    let state = State::name_of(ended.state);
    let message = format!(
        "{} ended in state \"{state}\": {}",
        display::title(ended),
        ended.detail
    );
    Err(Failure::refused(&format!("procedure-{state}"), message))
}
