//! `pgctl reload`: reloads the PostgreSQL configuration on data nodes.

use super::{Frame, with_servers};
use crate::failure::Failure;
use crate::output;
use crate::session::{Client, Intent, Session};
use proto::control::ReloadServerRequest;
use std::time::Duration;

const READ: Duration = Duration::from_secs(15);

/// Reload the PostgreSQL configuration, including changes made outside pgctl
///
/// Use this command after renewing certificates or editing configuration files, including files that they include.
/// Changes made with `pgctl config` take effect without it. For node.toml, use `systemctl reload pgctl-agent`.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  pgctl reload
  pgctl reload n2")]
pub struct Args {
    /// Nodes to reload (default: all data nodes)
    #[arg(value_name = "NODE")]
    nodes: Vec<String>,
}

pub async fn run(frame: &Frame, args: &Args) -> Result<(), Failure> {
    let cluster = frame.session.cluster().await?;
    for member in with_servers(&cluster, &args.nodes)? {
        let request = ReloadServerRequest {
            request: Session::request_id(),
            name: member.name.clone(),
        };
        let own = frame.session.only_with(member.peer.clone(), READ);
        let asked = async |mut client: Client| client.reload_server(request.clone()).await;
        own.call(Intent::Write, asked).await?;
        output::step(frame.format, format!("{}: reloaded", member.name))?;
    }
    output::changed(frame.format, true)
}
