//! `pgctl standalone`: runs the last primary without its agent, in an emergency.

use super::setup::service;
use crate::failure::Failure;
use crate::globals::Globals;
use crate::local_node::{DEFAULT_CONFIG, LocalNode};
use crate::output::{self, Format};
use crate::preflight::{Consent, Preflight, Unattended};
use agent_core::cluster::LastPrimary;
use std::path::PathBuf;
use std::time::Duration;

const AGENT_TIMEOUT: Duration = Duration::from_secs(2);

/// Run the last primary without its agent, while a majority of the agents cannot run
///
/// It stops this node's agent, and starts the server as a primary that waits for no standby. Nothing fences that server,
/// so no other node may be the primary. Each node knows only the last primary that it has seen: use --dry-run on every
/// node that you can reach, and trust the highest epoch.
///
/// To return, start the agents, this node's last. If nodes are lost permanently, use `pgctl recover` instead.
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:\n  sudo pgctl standalone --dry-run\n  sudo pgctl standalone")]
pub struct Args {
    /// Node configuration file
    #[arg(long, value_name = "FILE", env = "PGCTL_NODE_CONFIG", default_value = DEFAULT_CONFIG)]
    config: PathBuf,
    #[command(flatten)]
    consent: Consent,
}

fn refusal(id: &str, message: String, hint: &str) -> Failure {
    Failure::Refused {
        id: id.to_owned(),
        message,
        hint: hint.to_owned(),
    }
}

pub async fn run(globals: &Globals, args: &Args) -> Result<(), Failure> {
    let node = LocalNode::read(&args.config)?;
    let path = node.current_state_dir().join(LastPrimary::FILE);
    let last = limits::read(&path).and_then(|json| Ok(serde_json::from_slice::<LastPrimary>(&json)?));
    let last =
        last.map_err(|error| Failure::local(format!("could not read file \"{}\": {error}", path.display())))?;
    let known = format!("node \"{}\" was the primary of epoch {}", last.name, last.epoch);
    if last.name != node.name {
        return Err(refusal(
            "not-the-primary",
            known,
            "Run the command on that node. If it is lost, see \"pgctl recover\".",
        ));
    }
    if let Some(obstacle) = &last.obstacle {
        return Err(refusal(
            "not-the-primary",
            format!("{known}, but {obstacle}"),
            "Bring a majority of the agents back.",
        ));
    }
    check_other_agents(&node, &last).await?;
    let preflight = Preflight::of(&node.cluster)
        .server(format!("{}, the primary of epoch {}", node.name, last.epoch))
        .change("stop", "this node's agent, and the fencing of its server")
        .change("start", "the server as a primary that waits for no standby");
    let question = "No other node may have become the primary since. Continue?";
    preflight.pass(globals.output, args.consent, question, Unattended::Refuse)?;
    service::stop(&args.config)?;
    service::start_standalone(&args.config)?;
    match globals.output {
        Format::Json => output::json(&serde_json::json!({ "node": node.name, "epoch": last.epoch })),
        Format::Table => output::line(format!(
            "node \"{}\" accepts commits without its agent\n\
             There is no failover, no health check for HAProxy and no virtual IP. WAL for a repository waits in pg_wal.\n\
             To return, start the other agents, and then this node's. A reboot starts it too.",
            node.name
        )),
    }
}

/// Fails if the other agents could choose a primary, or know of a later one.
async fn check_other_agents(node: &LocalNode, last: &LastPrimary) -> Result<(), Failure> {
    let mut running = Vec::new();
    for (name, peer) in last.members.iter().filter(|(name, _)| *name != node.name) {
        match node.session(vec![peer.clone()], AGENT_TIMEOUT)?.identify().await {
            Ok(cluster) if cluster.epoch > last.epoch.0 => {
                let text = format!(
                    "node \"{name}\" knows of epoch {}, whose primary is \"{}\"",
                    cluster.epoch, cluster.holder
                );
                return Err(refusal(
                    "not-the-primary",
                    text,
                    "Run the command on that primary.",
                ));
            }
            Ok(_) => running.push(name.as_str()),
            Err(_) if crate::local_node::is_listening(peer) => running.push(name),
            Err(_) => {}
        }
    }
    if running.len() * 2 > last.members.len() {
        let text = format!(
            "the agents of {} are a majority, and can promote another node",
            running.join(", ")
        );
        return Err(refusal(
            "majority-alive",
            text,
            "Run \"pgctl explain\". To continue anyway, stop those agents first.",
        ));
    }
    Ok(())
}
