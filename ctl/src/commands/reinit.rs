//! `pgctl reinit`: a standby gets a new copy of the data.

use super::events::events;
use super::{Frame, with_servers};
use crate::failure::Failure;
use crate::output::{self, Meter, confirm};
use crate::session::{Client, Intent, Session};
use proto::control::CopyAnewRequest;
use std::time::{Duration, Instant};

const ANSWER: Duration = Duration::from_secs(15);
const LOOK: Duration = Duration::from_millis(500);
/// How long the node may take to begin.
const BEGUN_WITHIN: Duration = Duration::from_secs(120);

/// Reinitialize a standby; its old data directory is moved aside, not deleted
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
    /// Do not wait for the standby to resume streaming
    #[arg(long)]
    no_wait: bool,
    /// Do not prompt for confirmation
    #[arg(long, short = 'y')]
    yes: bool,
}

pub async fn run(frame: &Frame, args: &Args) -> Result<(), Failure> {
    let cluster = frame.session.cluster().await?;
    let name = &args.node;
    let peer = with_servers(&cluster, std::slice::from_ref(name))?
        .first()
        .map(|member| member.peer.clone())
        .unwrap_or_default();
    confirm(
        &format!("Reinitialize {name} and move its old data directory aside?"),
        args.yes,
    )?;
    let next_event = events(frame, 0).await?.back().map_or(0, |event| event.number + 1);
    let request = CopyAnewRequest {
        request: Session::request_id(),
        name: name.clone(),
    };
    let own = frame.session.only_with(peer, ANSWER);
    let asked = async |mut client: Client| client.copy_anew(request.clone()).await;
    own.call(Intent::Write, asked).await?;
    if args.no_wait {
        return output::line(format!(
            "reinitializing node \"{name}\"; \"pgctl list\" shows the progress"
        ));
    }
    let began = Instant::now();
    let mut meter = Meter::of(name);
    let mut set_aside = false;
    loop {
        tokio::time::sleep(LOOK).await;
        if !set_aside {
            let mine = format!("{name}: ");
            let told = events(frame, next_event).await.unwrap_or_default();
            set_aside = told
                .iter()
                .any(|event| event.kind == "data-set-aside" && event.text.starts_with(&mine));
            if !set_aside && began.elapsed() > BEGUN_WITHIN {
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
        let Ok(cluster) = frame.session.cluster().await else {
            continue;
        };
        let state = cluster.members.iter().find(|member| member.name == *name);
        let state = state.map(|member| member.state.clone()).unwrap_or_default();
        if state == "streaming" {
            drop(meter);
            return output::line(format!(
                "{name}: reinitialized and streaming after {:.1} s",
                began.elapsed().as_secs_f32()
            ));
        }
        meter.tell(state);
    }
}
