//! `pgctl recover`: continues with the surviving nodes after the permanent loss of a majority.
//!
//! The command asks an agent for a plan, has the user confirm it, and sends it to the plan's *source*: the survivor
//! with the most WAL. The survivors then restart as a new cluster with a new ID, and the command waits for its primary.

use super::CommandContext;
use super::effect::{is_reporting, warn};
use crate::failure::Failure;
use crate::output::{self, Format};
use crate::preflight::{Consent, Preflight, Unattended};
use crate::session::{Client, Intent, NO_TIMEOUT, Session};
use crate::wall_time::{parse_duration, utc};
use proto::control::recovery_client::RecoveryClient;
use proto::control::{
    Cluster, GetClusterRequest, RecoveryPlan, RecoveryRequest, RecoveryStatus, RecoveryStatusRequest,
};
use serde::Serialize;
use std::time::{Duration, Instant};

const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Continue with the surviving nodes after the permanent loss of a majority
///
/// First power off the lost nodes, and start the agent on every surviving node. The nodes whose agents respond form a
/// new cluster with the same settings and credentials. The one with the most WAL fetches any newer WAL from the
/// repository and becomes the primary. The lost nodes must never start again with their old state directories. --yes
/// confirms that they are off, and accepts the data loss.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  pgctl recover --dry-run    # only show the survivors and the possible data loss
  pgctl recover              # shows the same and prompts")]
pub struct Args {
    /// Archived WAL to replay before the promotion
    #[arg(long, value_enum, value_name = "WHICH", default_value = "all")]
    repository_wal: RepositoryWal,
    /// Continue without the WAL, settings and revocations in a repository that cannot be read
    #[arg(long)]
    ignore_unreadable_repositories: bool,
    /// How long to wait for replay and promotion, which continue afterward
    #[arg(long, value_name = "DURATION", default_value = "10min", value_parser = parse_duration)]
    wait: Duration,
    #[command(flatten)]
    consent: Consent,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
enum RepositoryWal {
    /// Refuse unless all of it can be replayed
    All,
    /// Stop at a gap, or where the surviving data has diverged
    Reachable,
    /// Use only the WAL on the surviving nodes
    None,
}

#[derive(Serialize)]
struct Outcome {
    cluster_id: String,
    /// Empty in a standby cluster.
    primary: String,
    timeline: u32,
    writable: bool,
    /// Why repositories could not be taken over yet.
    repository_errors: Vec<String>,
    /// `None` if an earlier command started the recovery.
    plan: Option<RecoveryPlan>,
}

pub async fn run(ctx: &CommandContext, args: &Args) -> Result<(), Failure> {
    let session = ctx.session.clone().with_min_timeout(NO_TIMEOUT);
    let mut request = RecoveryRequest {
        skip_repository_wal: args.repository_wal == RepositoryWal::None,
        accept_unreachable_wal: args.repository_wal == RepositoryWal::Reachable,
        ignore_unreadable_repositories: args.ignore_unreadable_repositories,
        plan_id: String::new(),
    };
    let rpc = async |channel| RecoveryClient::new(channel).plan_recovery(request.clone()).await;
    let plan = match session.call_with_channel(Intent::Read, rpc).await {
        Ok(plan) => plan,
        Err(failure) if !args.consent.dry_run && is_already_started(&session, &failure).await => {
            eprintln!("an earlier recovery is in progress");
            return finish(ctx.format, &session, None, args.wait).await;
        }
        Err(failure) => return Err(failure),
    };
    let preflight = preflight_of(&ctx.session, &plan).await;
    if args.consent.dry_run {
        preflight.print();
        return match ctx.format {
            Format::Json => output::json(&plan),
            Format::Table => describe(&plan).iter().try_for_each(output::one_line),
        };
    }
    confirm(ctx.format, args.consent, preflight, &plan)?;
    request.plan_id.clone_from(&plan.id);
    let source = session.for_endpoint(plan.source_peer, NO_TIMEOUT);
    let rpc = async |channel| RecoveryClient::new(channel).recover(request.clone()).await;
    match source.call_with_channel(Intent::Write, rpc).await {
        Ok(executed) => finish(ctx.format, &source, Some(executed), args.wait).await,
        Err(Failure::Unknown { message, .. }) => Err(unknown(message)),
        Err(failure) => Err(failure),
    }
}

/// Returns the summary of the changes, which is shown before the confirmation.
async fn preflight_of(session: &Session, plan: &RecoveryPlan) -> Preflight {
    Preflight::of_agents(session)
        .await
        .server(format!("{} at {}", plan.source, plan.source_peer))
        .change(
            "remove",
            format!(
                "nodes {}, with the commits that only they have",
                plan.lost.join(", ")
            ),
        )
}

/// Shows the plan, and fails unless the user accepts the data loss.
fn confirm(
    format: Format,
    consent: Consent,
    preflight: Preflight,
    plan: &RecoveryPlan,
) -> Result<(), Failure> {
    for line in describe(plan) {
        eprintln!("{}", limits::one_line(&line));
    }
    output::warn_unlogged("the recovery");
    let question = format!(
        "The lost nodes ({}) must be off, and must never start with their old state. Accept the loss and continue?",
        plan.lost.join(", ")
    );
    preflight.pass(format, consent, &question, Unattended::Refuse)
}

fn describe(plan: &RecoveryPlan) -> Vec<String> {
    let mut lines = vec![format!("lost: {}", plan.lost.join(", "))];
    lines.extend(plan.survivors.iter().map(|it| match &it.position {
        Some(position) => format!("survivor: {} at {position}", it.name),
        None => format!("survivor: {} ({})", it.name, it.unusable()),
    }));
    if let Some(at) = plan.last_archived_unix_ms.and_then(|ms| u64::try_from(ms).ok()) {
        lines.push(format!("last archived WAL: {}", utc(at)));
    }
    lines.push(match &plan.repository {
        Some(name) => format!(
            "data: {}, with WAL from repository \"{name}\" up to {}",
            plan.source, plan.position
        ),
        None => format!("data: {}", plan.source),
    });
    lines.push(format!("possible loss: {}", plan.loss));
    lines.extend(plan.notes.iter().map(|note| format!("note: {note}")));
    lines
}

/// Whether the agent also tests its repositories, and reports their errors.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Repositories {
    Check,
    Skip,
}

async fn status(session: &Session, repositories: Repositories) -> Result<RecoveryStatus, Failure> {
    let request = RecoveryStatusRequest {
        check_repositories: repositories == Repositories::Check,
    };
    let rpc = async |channel| RecoveryClient::new(channel).get_recovery(request).await;
    session.call_with_channel(Intent::Read, rpc).await
}

/// Returns whether planning failed only because the survivors are already moving to a new cluster.
async fn is_already_started(session: &Session, failure: &Failure) -> bool {
    let ids = ["majority-alive", "other-cluster", "survivor-not-ready"];
    matches!(failure, Failure::Refused { id, .. } if ids.contains(&id.as_str()))
        && status(session, Repositories::Skip)
            .await
            .is_ok_and(|it| it.in_progress)
}

/// Returns the new cluster once it has got as far as it can without more nodes.
async fn recovered_cluster(session: &Session, plan: Option<&RecoveryPlan>) -> Option<Cluster> {
    let rpc = async |mut client: Client| client.get_cluster(GetClusterRequest {}).await;
    let cluster = session.call(Intent::Confirm, rpc).await.ok()?;
    let status = status(session, Repositories::Skip).await.ok()?;
    let has_role = |role: &str| {
        cluster
            .members
            .iter()
            .any(|it| is_reporting(it) && it.role == role)
    };
    // In strict mode, commits wait until more nodes have joined. A standby cluster never becomes writable.
    let waits_for_standbys = status.lacks_standbys && has_role("primary");
    let is_running_standby_cluster = status.standby_cluster && has_role("standby");
    let is_done = cluster.writable || waits_for_standbys || is_running_standby_cluster;
    // An agent that has not restarted yet still reports the former cluster.
    let is_new_cluster = plan.is_none_or(|plan| plan.former_cluster_id != cluster.cluster_id);
    (is_done && is_new_cluster).then_some(cluster)
}

async fn wait_for_new_cluster(
    session: &Session,
    plan: Option<&RecoveryPlan>,
    wait: Duration,
) -> Result<Cluster, Failure> {
    let started = Instant::now();
    loop {
        if let Some(cluster) = recovered_cluster(session, plan).await {
            return Ok(cluster);
        }
        if started.elapsed() >= wait {
            return Err(unknown(
                "the recovery is stored, but no node has been promoted yet".to_owned(),
            ));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Returns why the new cluster could not take over its repositories yet.
async fn repository_errors(session: &Session, cluster: &Cluster) -> Vec<String> {
    // A witness has no repositories, so ask the primary, which `holder` marks.
    let session = match cluster.members.iter().find(|member| member.holder) {
        Some(primary) => session.for_endpoint(primary.peer.clone(), NO_TIMEOUT),
        None => session.clone(),
    };
    match status(&session, Repositories::Check).await {
        Ok(status) => status.repository_errors,
        Err(failure) => vec![failure.message()],
    }
}

/// Waits for the recovery that the agents have begun, and prints its outcome.
async fn finish(
    format: Format,
    session: &Session,
    plan: Option<RecoveryPlan>,
    wait: Duration,
) -> Result<(), Failure> {
    eprintln!("waiting for the surviving agents to restart, and for WAL replay");
    let cluster = wait_for_new_cluster(session, plan.as_ref(), wait).await?;
    let repository_errors = repository_errors(session, &cluster).await;
    let outcome = Outcome {
        cluster_id: cluster.cluster_id,
        primary: cluster.holder,
        timeline: cluster.timeline,
        writable: cluster.writable,
        repository_errors,
        plan,
    };
    for error in &outcome.repository_errors {
        warn(&format!(
            "could not take over a repository, and the agents keep trying: {error}"
        ));
    }
    match format {
        Format::Json => output::json(&outcome),
        Format::Table => summary(&outcome).iter().try_for_each(output::one_line),
    }
}

fn summary(outcome: &Outcome) -> [String; 2] {
    let primary = format!(
        "node \"{}\" is the primary on timeline {}",
        outcome.primary, outcome.timeline
    );
    let result = if outcome.writable {
        primary
    } else if outcome.primary.is_empty() {
        "the standby cluster has a majority again".to_owned()
    } else {
        format!("{primary}, but commits wait for standbys because \"sync_mode\" is strict")
    };
    let next = "To replace a lost node, run \"pgctl init\" on a survivor, and the command that it prints on an empty machine.";
    [result, next.to_owned()]
}

fn unknown(message: String) -> Failure {
    let hint = "Check \"pgctl explain\". Repeating \"pgctl recover\" is safe.".to_owned();
    Failure::Unknown { message, hint }
}
