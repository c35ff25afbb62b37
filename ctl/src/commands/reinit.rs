//! `pgctl reinit`: replaces a standby's data directory with a new copy.

use super::events::events;
use super::{Frame, procedure, with_servers};
use crate::failure::Failure;
use crate::output::{self, Meter, confirm};
use crate::session::{Client, Intent, Session};
use agent_core::cluster::PROCEDURE_LEVEL;
use proto::control::CopyAnewRequest;
use proto::procedure::{GetRequest, State};
use std::time::{Duration, Instant};

const ANSWER: Duration = Duration::from_secs(15);
const LOOK: Duration = Duration::from_millis(500);
/// How long the node may take to begin. The shutdown and the copy have no time limit.
const BEGUN_WITHIN: Duration = Duration::from_secs(120);

/// Reinitialize a standby; by default, its old data directory is kept
///
/// Agents repair standbys automatically and reinitialize them only as a last resort. Use this command when you know
/// that the data is damaged, for example after a disk fault.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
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
    /// Do not prompt for confirmation
    #[arg(long, short = 'y')]
    yes: bool,
}

pub async fn run(frame: &Frame, args: &Args) -> Result<(), Failure> {
    reinitialize(frame, args).await?;
    output::changed(frame.format, true)
}

async fn reinitialize(frame: &Frame, args: &Args) -> Result<(), Failure> {
    let cluster = frame.session.cluster().await?;
    let name = &args.node;
    let peer = with_servers(&cluster, std::slice::from_ref(name))?
        .first()
        .map(|member| member.peer.clone())
        .unwrap_or_default();
    let action = match args.delete_old_data {
        true => "permanently delete its old data directory",
        false => "move its old data directory aside",
    };
    confirm(&format!("Reinitialize {name} and {action}?"), args.yes)?;
    let next_event = events(frame, 0).await?.back().map_or(0, |event| event.number + 1);
    let request = CopyAnewRequest {
        request: Session::request_id(),
        name: name.clone(),
        delete_old_data: args.delete_old_data,
    };
    let own = frame.session.only_with(peer, ANSWER);
    let asked = async |mut client: Client| client.copy_anew(request.clone()).await;
    own.call(Intent::Write, asked).await?;
    if args.no_wait {
        return output::step(
            frame.format,
            format!("reinitializing node \"{name}\"; \"pgctl list\" shows the progress"),
        );
    }
    let began = Instant::now();
    if cluster
        .feature_level
        .is_some_and(|level| level.level >= PROCEDURE_LEVEL)
    {
        let selector = GetRequest {
            id: 0,
            request: request.request,
        };
        let ended = procedure::watch(&frame.session, selector, |_| Ok(())).await?;
        if ended.state() != State::Succeeded {
            let prefix = format!("{name}: ");
            return Err(not_copied(
                name,
                ended.detail.strip_prefix(&prefix).unwrap_or(&ended.detail),
            ));
        }
    } else {
        follow_events(frame, name, next_event).await?;
    }
    let seconds = began.elapsed().as_secs_f32();
    output::step(
        frame.format,
        format!("{name}: reinitialized and streaming after {seconds:.1} s"),
    )
}

fn not_copied(name: &str, why: &str) -> Failure {
    Failure::Refused {
        id: "not-copied".to_owned(),
        message: format!("node \"{name}\": {why}"),
        next: "Check the node with \"pgctl list\".".to_owned(),
    }
}

/// Waits for a reinitialization that has no procedure record, because some agents are too old.
async fn follow_events(frame: &Frame, name: &str, next_event: u64) -> Result<(), Failure> {
    let mut meter = Meter::of(name);
    let (mut started, mut set_aside) = (false, false);
    let mut last_active = Instant::now();
    loop {
        tokio::time::sleep(LOOK).await;
        if !set_aside {
            let prefix = format!("{name}: ");
            for event in events(frame, next_event).await.unwrap_or_default() {
                match (event.kind.as_str(), event.text.strip_prefix(&prefix)) {
                    ("reinit-started", Some(_)) => started = true,
                    ("data-set-aside", Some(_)) => set_aside = true,
                    ("reinit-failed", Some(why)) => return Err(not_copied(name, why)),
                    _ => {}
                }
            }
            // A standby that streams again has lost the request, for example in an agent restart.
            if started
                && state_of(frame, name)
                    .await
                    .is_some_and(|state| state != "streaming")
            {
                last_active = Instant::now();
            }
            if !set_aside && last_active.elapsed() > BEGUN_WITHIN {
                return Err(Failure::Refused {
                    id: "not-begun".to_owned(),
                    message: format!(
                        "reinitialization of node \"{name}\" did not start within {} s",
                        BEGUN_WITHIN.as_secs()
                    ),
                    next: format!("Run \"pgctl explain --node {name}\"."),
                });
            }
            continue;
        }
        let Some(state) = state_of(frame, name).await else {
            continue;
        };
        if state == "streaming" {
            return Ok(());
        }
        meter.tell(state);
    }
}

async fn state_of(frame: &Frame, name: &str) -> Option<String> {
    let cluster = frame.session.cluster().await.ok()?;
    let member = cluster.members.into_iter().find(|member| member.name == name)?;
    Some(member.state)
}
