//! `pgctl site`: turns a cluster into a standby cluster, which is read-only and replicates from a cluster at another
//! site, or promotes it.
//!
//! Both commands ask for confirmation, send a `DirectSite` request, and wait until the agents have made the change. A
//! request with a connection string in `follow` makes this cluster a standby, and one without promotes it. In the
//! cluster's status, `site` is set only for a standby cluster, and `holder` is the name of the primary.

use super::{CommandContext, procedure};
use crate::commands::safety;
use crate::failure::Failure;
use crate::output::{self, Format, confirm};
use crate::preflight::{Consent, Preflight, Unattended};
use crate::recovery_wait::RecoveryWait;
use crate::session::{Client, Intent, Session};
use crate::wall_time::format_duration;
use agent_core::cluster::SitePhase;
use proto::control::{Cluster, DirectSiteRequest, Site};
use proto::procedure::{Kind, State};
use std::time::{Duration, Instant};

const POLL_INTERVAL: Duration = Duration::from_millis(300);
/// How long to retry a check of the other site, because servers at either site may still be restarting.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(8);
/// How long to retry the verification that the other cluster has every commit. It requires the former primary to be
/// running again.
const VERIFY_TIMEOUT: Duration = Duration::from_secs(30);
/// The timeout of a request, which may wait for the other site to catch up or to stay down.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(120);
/// The IDs of refusals that a restart in progress can cause, and after which the request is therefore repeated.
const TRANSIENT: [&str; 4] = [
    "other-site-serves",
    "site-lacks-wal",
    "site-not-ready",
    "handover-incomplete",
];
/// How long to wait before printing that the request is still in progress.
const WAIT_NOTICE_DELAY: Duration = Duration::from_secs(15);

/// Manage or promote a standby cluster at another site
///
/// A standby cluster is read-only. One of its nodes streams WAL from the source cluster, and the others stream from
/// that node. Create one with `cluster.follows` in node.toml, or convert a writable cluster with `pgctl site follow`.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples, to move a database from the first site to the second and later back:
  pgctl --cluster first site follow 'host=10.2.0.1,10.2.0.2 user=site password=...'
  pgctl --cluster second site promote
  pgctl --cluster second site follow - < first.conninfo
  pgctl --cluster first site promote")]
pub struct Args {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, clap::Subcommand)]
enum Command {
    /// Show the source cluster and the replication status
    Status,
    /// Shut down the primary and make this cluster a standby of another cluster
    ///
    /// The other cluster may still be a standby of this one. It then has all WAL and can be promoted with `pgctl site
    /// promote`. No data is rewound or copied. On a standby cluster, this command changes the source cluster.
    Follow(Follow),
    /// Promote this standby cluster; the node with the most WAL becomes the primary
    Promote(Promote),
}

#[derive(Debug, clap::Args)]
struct Follow {
    /// Connection string of the source cluster, with a replication role; `-` reads it from standard input
    #[arg(value_name = "CONNINFO")]
    conninfo: String,
    /// Existing physical replication slot on the source cluster
    #[arg(long, value_name = "NAME", default_value = "")]
    slot: String,
    /// Stop writes here without verifying that the other cluster has every commit
    #[arg(long)]
    force: bool,
    /// Do not prompt for confirmation
    #[arg(long, short = 'y')]
    yes: bool,
}

#[derive(Debug, clap::Args)]
struct Promote {
    /// Promote even if the other cluster may accept writes or has commits that are missing here
    #[arg(long = "force", alias = "even-if-it-serves")]
    even_if_it_serves: bool,
    #[command(flatten)]
    consent: Consent,
}

pub async fn run(ctx: &CommandContext, args: &Args) -> Result<(), Failure> {
    match &args.command {
        Command::Status => {
            let cluster = ctx.session.cluster().await?;
            if ctx.format == Format::Json {
                return output::json(&cluster.site);
            }
            output::line(match &cluster.site {
                Some(site) => format!("{} {}", cluster.name, describe_site(site)),
                None => format!("{} is not a standby cluster", cluster.name),
            })
        }
        Command::Follow(args) => follow(ctx, args).await,
        Command::Promote(args) => promote(ctx, args).await,
    }
}

/// Describes the state of a standby cluster. `follows` holds the addresses of the source cluster. `lead` is the node
/// chosen to stream from it (empty if there is none), and `streams` tells whether it currently does.
pub fn describe_site(site: &Site) -> String {
    let age = site
        .replay_age_ms
        .map(|age| format!(", newest commit {} old", format_duration(age)));
    let lead = match (site.lead.as_str(), site.streams) {
        ("", _) => "no node is streaming from the source yet".to_owned(),
        (lead, true) => format!("{lead} receives from the source{}", age.unwrap_or_default()),
        (lead, false) => format!(
            "{lead} is NOT STREAMING from the source{}",
            age.unwrap_or_default()
        ),
    };
    match SitePhase::from_name(&site.phase) {
        Some(SitePhase::Stopping) => format!("is shutting down its primary to follow {}", site.follows),
        Some(SitePhase::TakingOver) => format!("is taking over from {}", site.follows),
        Some(SitePhase::Following) => format!("follows {}: {lead}", site.follows),
        None => format!("is in phase \"{}\" with {}: {lead}", site.phase, site.follows),
    }
}

async fn follow(ctx: &CommandContext, args: &Follow) -> Result<(), Failure> {
    let conninfo = read_conninfo(&args.conninfo)?;
    let before = ctx.session.cluster().await?;
    confirm_follow(&before, args)?;
    let request = DirectSiteRequest {
        request: Session::request_id(),
        follow: conninfo,
        slot: args.slot.clone(),
        // This skips the checks of the other cluster.
        even_if_it_serves: args.force,
        verify_handover: false,
    };
    let after = run_procedure(ctx, &request, Kind::SiteFollow, |cluster| {
        let site = cluster.site.as_ref();
        site.is_some_and(|site| SitePhase::from_name(&site.phase) == Some(SitePhase::Following))
    })
    .await?;
    // A request with `verify_handover` changes nothing. Repeating the command repeats the verification.
    let has_had_primary = !before.history.is_empty();
    if !args.force && has_had_primary {
        let verify = DirectSiteRequest {
            verify_handover: true,
            ..request
        };
        send_with_retries(ctx, &verify, VERIFY_TIMEOUT, Some(&before.holder)).await?;
    }
    print_result(ctx, &after, || {
        let site = after.site.as_ref().map(describe_site).unwrap_or_default();
        format!("{} {site}", after.name)
    })
}

fn read_conninfo(argument: &str) -> Result<String, Failure> {
    let mut conninfo = argument.to_owned();
    if conninfo == "-" {
        conninfo = limits::text_from(std::io::stdin().lock())
            .map_err(|error| Failure::local(format!("could not read standard input: {error}")))?;
    }
    let conninfo = conninfo.trim().to_owned();
    if conninfo.is_empty() {
        return Err(Failure::usage("the connection string is empty".to_owned()));
    }
    Ok(conninfo)
}

fn confirm_follow(before: &Cluster, args: &Follow) -> Result<(), Failure> {
    if before.site.is_none() {
        output::warn_unlogged("the change to a standby cluster");
        for slot in before
            .safety
            .iter()
            .flat_map(|it| &it.slots)
            .filter(|it| it.node == before.holder)
        {
            eprintln!(
                "warning: logical replication slot \"{}\" is dropped when the other cluster takes over",
                slot.name
            );
        }
    }
    let question = match &before.site {
        None => format!(
            "Writes to {} will be unavailable until you run \"pgctl site promote\" on either cluster. Continue?",
            before.name
        ),
        Some(site) => format!(
            "{} currently follows {}. Change its source cluster?",
            before.name, site.follows
        ),
    };
    confirm(&question, args.yes)
}

async fn promote(ctx: &CommandContext, args: &Promote) -> Result<(), Failure> {
    let before = ctx.session.cluster().await?;
    if let Some(site) = &before.site {
        confirm_promotion(ctx.format, &before, site, args)?;
    } else if args.consent.dry_run {
        let message = format!("cluster \"{}\" is not a standby cluster", before.name);
        return Err(Failure::refused("not-a-standby-cluster", message));
    }
    let request = DirectSiteRequest {
        request: Session::request_id(),
        even_if_it_serves: args.even_if_it_serves,
        ..DirectSiteRequest::default()
    };
    let after = run_procedure(ctx, &request, Kind::SitePromote, |cluster| {
        cluster.site.is_none() && safety::primary_is_open(cluster)
    })
    .await?;
    print_result(ctx, &after, || {
        let work = safety::accepted_work(&after);
        format!("{} accepts {work}: its primary is {}", after.name, after.holder)
    })
}

fn confirm_promotion(format: Format, before: &Cluster, site: &Site, args: &Promote) -> Result<(), Failure> {
    let age = site.replay_age_ms.map_or_else(
        || "The age of its newest commit is not known.".to_owned(),
        |age| format!("Its newest commit is {} old.", format_duration(age)),
    );
    let question = format!(
        "{} has received WAL up to {}. {age} Any later commits on the source cluster are missing here. Promote?",
        before.name,
        match site.lsn.as_str() {
            "" => "an unknown position",
            lsn => lsn,
        }
    );
    output::warn_unlogged("the promotion");
    let lost = "any commits that only the source cluster has".to_owned();
    Preflight::of_cluster(before)
        .change(
            "promote",
            format!("this standby cluster, which follows {}", site.follows),
        )
        .changes("discard", args.even_if_it_serves.then_some(lost))
        .pass(format, args.consent, &question, Unattended::Refuse)
}

fn print_result(ctx: &CommandContext, after: &Cluster, text: impl Fn() -> String) -> Result<(), Failure> {
    match ctx.format {
        Format::Json => output::json(after),
        Format::Table => output::line(text()),
    }
}

/// Sends the request, and repeats it for up to `timeout` while it is refused for a reason that may be transient.
/// The timeout does not run while the node `awaited` is recovering.
async fn send_with_retries(
    ctx: &CommandContext,
    request: &DirectSiteRequest,
    timeout: Duration,
    awaited: Option<&str>,
) -> Result<(), Failure> {
    let rpc = async |mut client: Client| client.direct_site(request.clone()).await;
    let started = Instant::now();
    // `wait` is a timeout that is extended when `observe` sees a server that is stopping, starting or replaying WAL.
    let mut wait = RecoveryWait::new(timeout);
    let session = ctx.session.clone().with_min_timeout(REQUEST_TIMEOUT);
    while let Err(failure) = session.call(Intent::Write, rpc).await {
        let transient = matches!(&failure, Failure::Refused { id, .. } if TRANSIENT.contains(&id.as_str()));
        if transient
            && let Some(name) = awaited
            && let Ok(cluster) = ctx.session.cluster().await
            && let Some(member) = cluster.members.iter().find(|member| member.name == name)
        {
            wait.observe(member);
        }
        if !transient || wait.has_expired() {
            return Err(failure);
        }
        // Back off: wait a tenth of the time spent so far, which counts only up to `timeout`.
        tokio::time::sleep(POLL_INTERVAL.max(started.elapsed().min(timeout) / 10)).await;
    }
    Ok(())
}

/// Starts the procedure, and waits until it is done or canceled.
async fn run_procedure(
    ctx: &CommandContext,
    request: &DirectSiteRequest,
    kind: Kind,
    is_done: impl Fn(&Cluster) -> bool,
) -> Result<Cluster, Failure> {
    // A procedure is the cluster's record of a long operation. Remember the newest finished one of this kind, so that
    // an earlier cancellation is not mistaken for that of this request.
    let earlier = procedure::newest(&ctx.session, kind).await;
    let earlier = earlier.filter(|earlier| earlier.ended_unix_ms.is_some());
    send_with_retries(ctx, request, SETTLE_TIMEOUT, None).await?;
    let started = Instant::now();
    let mut notice_printed = false;
    loop {
        // Keep waiting if no agent responds or the responding agent is behind.
        if let Ok(cluster) = ctx.session.cluster().await
            && is_done(&cluster)
        {
            // Give every agent time to report the result, so that the user's next command sees it.
            ctx.session.wait_until_visible().await;
            return Ok(cluster);
        }
        if let Some(latest) = procedure::newest(&ctx.session, kind).await {
            let is_of_this_request = earlier.as_ref().is_none_or(|earlier| earlier.id < latest.id);
            if is_of_this_request && matches!(latest.state(), State::Canceled | State::Failed) {
                // This fails, with the reason why the procedure has ended.
                procedure::expect_state(&latest, State::Succeeded)?;
            }
        }
        if started.elapsed() > WAIT_NOTICE_DELAY && !notice_printed {
            notice_printed = true;
            eprintln!("the request is still in progress (see \"pgctl explain\"); Ctrl-C does not cancel it");
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
