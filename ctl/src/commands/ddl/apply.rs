//! `pgctl ddl apply`: starts a rollout (a schema change that the agents execute in resumable steps) and reports its
//! progress.

use super::agents::{self, call_rollout};
use super::apply_once::{self, DirectoryFiles};
use super::planning::{self, Scripts};
use super::{files, rollout};
use crate::arg_error::ArgError;
use crate::failure::Failure;
use crate::globals::Globals;
use crate::output::{self, Format, escape_control};
use crate::preflight::{Consent, Preflight, Unattended};
use crate::quantity::quantity;
use crate::session::{Intent, Session};
use agent_core::cluster::RolloutPhase;
use ddl::plan::Step;
use proto::rollout::{Limits, Plan, StartRequest, Status};
use std::time::{Duration, Instant};
use units::Unit;

pub const POLL_INTERVAL: Duration = Duration::from_millis(300);
/// How long the agents may be unresponsive before the outcome is reported as unknown. The rollout itself continues.
pub const NO_RESPONSE_TIMEOUT: Duration = Duration::from_secs(120);

/// Apply a schema change in resumable steps that survive failovers
///
/// Statements are replaced with safer equivalents where possible. The current primary runs the steps and resumes an
/// interrupted step. This command only shows progress, and interrupting it does not stop the rollout. The agents
/// need `rollout.role` in node.toml.
///
/// The files of a directory are skipped if they have already run with the same contents. For deployment pipelines, use
/// `pgctl ddl migrate`.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  pgctl ddl apply --database app 0042_orders.sql
  pgctl ddl apply --database app --yes --no-wait 0042_orders.sql
  pgctl ddl apply --database app --cancel-blockers-older-than 300 0043_drop.sql
  pgctl ddl apply --database app --cancel-blockers-older-than 60 --cancel-only role=reporting,app=metabase 0043_drop.sql")]
pub struct Args {
    #[command(flatten)]
    scripts: Scripts,
    #[command(flatten)]
    options: RolloutOptions,
}

/// Rollout options.
#[derive(Debug, clap::Args)]
pub struct RolloutOptions {
    #[command(flatten)]
    limits: LimitOptions,
    /// Return without waiting for the rollout to finish
    #[arg(long = "no-wait", alias = "detach")]
    detach: bool,
    #[command(flatten)]
    pub consent: Consent,
}

/// The limits under which a rollout runs.
#[derive(Debug, clap::Args)]
pub struct LimitOptions {
    /// Maximum time that a step may spend acquiring its locks, in seconds
    #[arg(long, value_name = "SECONDS", default_value = "1800", value_parser = quantity::<u64>(Unit::Seconds, 1..=604_800))]
    lock_budget: u64,
    /// Cancel sessions whose transaction has held a blocking lock for this many seconds, except superusers, replication
    /// and backups
    #[arg(long, value_name = "SECONDS", value_parser = quantity::<u64>(Unit::Seconds, 1..=604_800))]
    cancel_blockers_older_than: Option<u64>,
    /// Cancel only sessions that logged in as one of these roles, or have one of these application names
    #[arg(long, value_name = "role=NAME,app=NAME", value_delimiter = ',', value_parser = parse_cancel_target, requires = "cancel_blockers_older_than")]
    cancel_only: Vec<CancelTarget>,
    /// Pause a backfill while a standby's replay lag exceeds this many megabytes
    #[arg(long, value_name = "MB", default_value = "64", value_parser = quantity::<u64>(Unit::Megabytes, 1..=1_000_000))]
    max_lag_mb: u64,
    /// Pause a backfill while replay lag or a batch's commit time exceeds this many milliseconds
    #[arg(long, value_name = "MS", default_value = "1500", value_parser = quantity::<u64>(Unit::Milliseconds, 10..=3_600_000))]
    max_lag_ms: u64,
    /// Target duration of each backfill batch, in milliseconds
    #[arg(long, value_name = "MS", default_value = "50", value_parser = quantity::<u64>(Unit::Milliseconds, 5..=60_000))]
    batch_ms: u64,
}

/// Selects the blocking sessions that may be canceled.
#[derive(Debug, Clone, PartialEq, Eq)]
enum CancelTarget {
    Role(String),
    Application(String),
}

fn parse_cancel_target(text: &str) -> Result<CancelTarget, ArgError> {
    match text.split_once('=') {
        Some(("role", name)) if !name.is_empty() => Ok(CancelTarget::Role(name.to_owned())),
        Some(("app", name)) if !name.is_empty() => Ok(CancelTarget::Application(name.to_owned())),
        _ => Err(ArgError::NotCancelTarget),
    }
}

pub async fn run(globals: &Globals, args: &Args) -> Result<(), Failure> {
    let (scripts, options) = (&args.scripts, &args.options);
    let database = &scripts.database;
    let runnable = files::runnable(&scripts.paths)?;
    let (session, any_agent) = (globals.session()?, agents::session_without_timeout(globals)?);
    // Files from a directory are recorded in the database, so that they run only once.
    let directories = DirectoryFiles::load(&session, scripts, &runnable).await?;
    let texts = apply_once::pending(scripts, &runnable, directories.as_ref())?;
    // The schema must be as current as those records, so it comes from the same agent.
    let agent = directories
        .as_ref()
        .map_or(&any_agent, |files| &files.records.primary);
    let mut planned = planning::plan_texts(
        planning::fetch_schema(agent, database).await?,
        scripts,
        texts,
        runnable.options,
    )?;
    if planned.steps.is_empty() {
        return if globals.output == Format::Json {
            output::json(&Status::default())
        } else {
            output::line("nothing to apply")
        };
    }
    review(globals, &planned.steps, database, options.consent).await?;
    if let Some(directories) = &directories {
        planned.steps = directories.with_records(&session, &planned.steps).await?;
    }
    if let Some(search_path) = &scripts.search_path {
        search_path.apply(&mut planned.steps);
    }
    execute(globals, &planned.name, database, &planned.steps, options).await
}

/// Prints the steps, asks for confirmation, starts the rollout, and follows it unless `--no-wait` is set.
pub async fn start_rollout(
    globals: &Globals,
    name: &str,
    database: &str,
    steps: &[Step],
    options: &RolloutOptions,
) -> Result<(), Failure> {
    review(globals, steps, database, options.consent).await?;
    execute(globals, name, database, steps, options).await
}

async fn execute(
    globals: &Globals,
    name: &str,
    database: &str,
    steps: &[Step],
    options: &RolloutOptions,
) -> Result<(), Failure> {
    let session = globals.session()?;
    let (id, status) = submit(&session, name, database, steps, &options.limits).await?;
    if options.detach {
        return rollout::show(globals.output, &status);
    }
    finish(globals.output, &follow(&session, &id).await?)
}

/// Starts a rollout, and returns its ID and status.
pub async fn submit(
    session: &Session,
    name: &str,
    database: &str,
    steps: &[Step],
    options: &LimitOptions,
) -> Result<(String, Status), Failure> {
    let (mut cancel_roles, mut cancel_applications) = (Vec::new(), Vec::new());
    for target in &options.cancel_only {
        match target {
            CancelTarget::Role(name) => cancel_roles.push(name.clone()),
            CancelTarget::Application(name) => cancel_applications.push(name.clone()),
        }
    }
    // In the limits, a `cancel_blockers_s` of 0 cancels no sessions, and the shift converts megabytes to bytes.
    let request = StartRequest {
        request: Session::request_id(),
        plan: Some(Plan {
            name: name.to_owned(),
            database: database.to_owned(),
            steps: planning::steps_to_proto(
                &super::stored_statements::store(session, database, steps).await?,
            ),
            limits: Some(Limits {
                lock_budget_s: options.lock_budget,
                cancel_blockers_s: options.cancel_blockers_older_than.unwrap_or(0),
                lag_bytes: options.max_lag_mb << 20,
                lag_ms: options.max_lag_ms,
                batch_ms: options.batch_ms,
                cancel_roles,
                cancel_applications,
            }),
        }),
    };
    let start = async |mut client: agents::Client| client.start(request.clone()).await;
    let status = call_rollout(session, Intent::Write, start).await?;
    // The ID of the start request is also the ID of the rollout.
    Ok((request.request, status))
}

/// Prints the steps and then their dangers on standard error.
pub fn print_plan(steps: &[Step]) {
    planning::print_steps(steps);
    let count = planning::dangers(steps).count();
    if count > 0 {
        eprintln!("{}:", units::counted(count, "danger"));
    }
    for (number, finding) in planning::dangers(steps) {
        eprintln!(
            "  step {number}, {}: {}",
            finding.rule,
            escape_control(&finding.message)
        );
    }
}

/// Prints the plan and asks for confirmation.
async fn review(globals: &Globals, steps: &[Step], database: &str, consent: Consent) -> Result<(), Failure> {
    print_plan(steps);
    let count = match steps.len() {
        1 => "this step".to_owned(),
        count => format!("these {count} steps"),
    };
    let anyway = planning::dangers(steps).next().map_or("", |_| " anyway");
    let question = format!("Run {count} in database \"{database}\"{anyway}?");
    Preflight::of_agents(&globals.session()?)
        .await
        .database(database)
        .change(
            "run",
            format!("the {} above", units::counted(steps.len(), "step")),
        )
        .pass(globals.output, consent, &question, Unattended::Refuse)
}

/// Prints progress until the rollout finishes, fails or is aborted.
pub async fn follow(session: &Session, id: &str) -> Result<Status, Failure> {
    let mut last_line = String::new();
    let (begun, mut last_response) = (Instant::now(), Instant::now());
    loop {
        let last_error = match agents::status(session).await {
            Ok(status) if status.rollout.as_ref().is_some_and(|rollout| rollout.id == id) => {
                last_response = Instant::now();
                let line = rollout::progress_line(&status);
                if line != last_line {
                    eprintln!("{}", escape_control(&line));
                    last_line = line;
                }
                if has_ended(&status) {
                    return Ok(status);
                }
                String::new()
            }
            // Either another rollout has started since, or this agent has not seen this rollout yet.
            Ok(_) => match rollout::finished_status(session, id).await {
                Some(ended) => return Ok(ended),
                None => "the agents have no record of the rollout".to_owned(),
            },
            // The agent may have crashed, or a failover is in progress. The rollout resumes once there is a primary.
            Err(failure) => failure.message(),
        };
        if last_response.elapsed() > NO_RESPONSE_TIMEOUT {
            return Err(Failure::Unknown {
                message: format!(
                    "no agent has reported on the rollout for {} s: {last_error}",
                    NO_RESPONSE_TIMEOUT.as_secs()
                ),
                hint: "The rollout continues in the background. Check `pgctl ddl status`.".to_owned(),
            });
        }
        tokio::time::sleep(poll_delay(begun.elapsed())).await;
    }
}

fn has_ended(status: &Status) -> bool {
    let phase = status
        .rollout
        .as_ref()
        .and_then(|rollout| RolloutPhase::from_name(&rollout.phase));
    matches!(
        phase,
        Some(RolloutPhase::Done | RolloutPhase::Failed | RolloutPhase::Aborted)
    )
}

/// Polls often at first, so that the end of a short rollout is seen promptly, and slows down to `POLL_INTERVAL`.
fn poll_delay(elapsed: Duration) -> Duration {
    (elapsed / 8).clamp(POLL_INTERVAL / 15, POLL_INTERVAL)
}

/// Reports the outcome of a rollout that has ended, and fails unless it is `done`. `longest_stall_ms` is the longest
/// time for which other sessions waited, and `fingerprint` identifies the resulting schema.
fn finish(format: Format, status: &Status) -> Result<(), Failure> {
    let rollout = status.rollout.clone().unwrap_or_default();
    if format == Format::Json {
        output::json(status)?;
    }
    match RolloutPhase::from_name(&rollout.phase) {
        Some(RolloutPhase::Done) if format == Format::Json => Ok(()),
        Some(RolloutPhase::Done) => output::line(format!(
            "{}: {} done; other sessions waited at most {} ms; schema {}",
            limits::one_line(&rollout.name),
            units::counted(rollout.steps.len(), "step"),
            rollout.longest_stall_ms,
            rollout.fingerprint
        )),
        phase => Err(Failure::Refused {
            id: format!("rollout-{}", rollout.phase),
            message: format!(
                "rollout {:?} {}: {}",
                rollout.name, rollout.phase, rollout.message
            ),
            hint: match phase {
                Some(RolloutPhase::Failed) => {
                    "Fix the cause and run `pgctl ddl resume`. To change the file instead, first run \
                             `pgctl ddl abort`, with --undo to revert the completed steps."
                        .to_owned()
                }
                _ => "Check `pgctl ddl status`.".to_owned(),
            },
        }),
    }
}
