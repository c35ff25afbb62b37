//! `pgctl leave`: the inverse of `pgctl init` and `pgctl join`, for the cluster or for this machine.
//!
//! The agents carry out the *departure*, and this command starts it and waits for each node. In a `DepartureStatus`,
//! `notes` lists what ends, `result` is set once the node has left, and `obstacle` is why it has not yet.

mod this_node;

pub(super) use this_node::set_aside_if_left;

use crate::failure::Failure;
use crate::globals::Globals;
use crate::local_node::DEFAULT_CONFIG;
use crate::output::{self, Format};
use crate::preflight::{Consent, Preflight, Unattended};
use crate::session::{Intent, Session};
use crate::wall_time::parse_duration;
use proto::control::departure_client::DepartureClient;
use proto::control::{DepartureStatus, GetDepartureRequest, LeaveRequest};
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::{Duration, Instant};

const POLL_INTERVAL: Duration = Duration::from_millis(200);
const POLL_TIMEOUT: Duration = Duration::from_millis(1_900);

/// Stop managing the cluster, and leave plain PostgreSQL running
///
/// The primary keeps accepting writes and the standbys keep streaming, with their settings, access rules and
/// certificates. Failover, health checks and backups end. This cannot be canceled, but can be repeated after an
/// interruption, and `pgctl init` adopts the servers again.
///
/// With --node, only this machine leaves, as after a mistaken init or join. No data is deleted.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  sudo pgctl leave --dry-run    # only show what would end
  sudo pgctl leave
  sudo pgctl leave --node")]
pub struct Args {
    /// Undo the setup of this machine only
    #[arg(long)]
    node: bool,
    /// With --node: the node configuration file
    #[arg(long, value_name = "FILE", env = "PGCTL_NODE_CONFIG", default_value = DEFAULT_CONFIG)]
    config: PathBuf,
    /// How long to wait for the nodes, which continue afterward
    #[arg(long, value_name = "DURATION", default_value = "2min", value_parser = parse_duration)]
    wait: Duration,
    #[command(flatten)]
    consent: Consent,
}

pub async fn run(globals: &Globals, args: &Args) -> Result<(), Failure> {
    if args.node {
        return Box::pin(this_node::run(globals, args)).await;
    }
    let session = globals.session()?;
    // Agents that have left cannot show which cluster they belong to, and nothing remains to be changed there.
    let begun = match status_if_begun(&session.clone().unverified()).await {
        Some(begun) => begun,
        None => confirm_and_begin(globals, args, &session).await?,
    };
    let nodes = wait_for(&session, &begun.members, args.wait).await?;
    if globals.output == Format::Json {
        return output::json(&nodes);
    }
    output::table(
        &["NODE", "RESULT"],
        nodes
            .iter()
            .map(|it| vec![it.node.clone(), it.result().to_owned()]),
    )?;
    print_consequences(nodes.iter().find(|it| it.node == begun.primary).unwrap_or(&begun))?;
    output::line(
        "The agents are idle now. You can uninstall pgctl, or run \"sudo systemctl disable --now pgctl-agent\".",
    )
}

async fn confirm_and_begin(
    globals: &Globals,
    args: &Args,
    session: &Session,
) -> Result<DepartureStatus, Failure> {
    let dry_run = LeaveRequest {
        dry_run: true,
        only_this_node: false,
    };
    let plan = request(session, dry_run).await?;
    let preflight = Preflight::of_agents(session).await.changes("end", plan.notes);
    preflight.pass(
        globals.output,
        args.consent,
        "Leave pgctl permanently?",
        Unattended::Refuse,
    )?;
    request(session, LeaveRequest::default()).await
}

fn print_consequences(node: &DepartureStatus) -> Result<(), Failure> {
    output::line("These have ended:")?;
    node.notes
        .iter()
        .try_for_each(|note| output::one_line(format!("- {note}")))?;
    let Some(unit) = &node.unit_file else {
        return Ok(());
    };
    let name = unit.rsplit('/').next().unwrap_or(unit);
    output::line("Nothing starts the servers at boot yet. On each data node, run:")?;
    output::line(format!(
        "  sudo install -m 644 {} /etc/systemd/system/",
        output::shell_word(unit)
    ))?;
    output::line(format!("  sudo systemctl enable --now {name}"))
}

async fn status(session: &Session) -> Result<DepartureStatus, Failure> {
    let rpc = async |channel| {
        DepartureClient::new(channel)
            .get_departure(GetDepartureRequest {})
            .await
    };
    session.call_with_channel(Intent::Read, rpc).await
}

/// Returns `None` if the departure has not begun, or if no agent responds.
async fn status_if_begun(session: &Session) -> Option<DepartureStatus> {
    status(session).await.ok().filter(|it| it.has_begun)
}

async fn request(session: &Session, request: LeaveRequest) -> Result<DepartureStatus, Failure> {
    let rpc = async |channel| DepartureClient::new(channel).leave(request).await;
    let intent = if request.dry_run {
        Intent::Read
    } else {
        Intent::Write
    };
    match session.call_with_channel(intent, rpc).await {
        // An agent may restart before it has answered. Its status then shows the outcome.
        Err(failure @ Failure::Unknown { .. }) => {
            tokio::time::sleep(POLL_TIMEOUT).await;
            status_if_begun(session).await.ok_or(failure)
        }
        result => result,
    }
}

/// Waits until each of the `agents`, by node name, has verified its result.
async fn wait_for(
    session: &Session,
    agents: &BTreeMap<String, String>,
    limit: Duration,
) -> Result<Vec<DepartureStatus>, Failure> {
    let (started, mut finished) = (Instant::now(), BTreeMap::new());
    loop {
        let mut obstacles = Vec::new();
        for (name, peer) in agents {
            if finished.contains_key(name) {
                continue;
            }
            match status(&session.for_endpoint(peer.clone(), POLL_TIMEOUT)).await {
                Ok(node) if node.result.is_some() => {
                    finished.insert(name, node);
                }
                Ok(node) => obstacles.push(format!(
                    "{name}: {}",
                    node.obstacle.as_deref().unwrap_or("in progress")
                )),
                Err(failure) => obstacles.push(format!("{name}: {}", failure.message())),
            }
        }
        if obstacles.is_empty() {
            return Ok(finished.into_values().collect());
        }
        if started.elapsed() >= limit {
            return Err(Failure::Unknown {
                message: format!("not every node is known to have left: {}", obstacles.join("; ")),
                hint: "Start their agents or fix the cause, and repeat the command. Keep the other agents running.".to_owned(),
            });
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
