//! `pgctl reload`: reloads the PostgreSQL configuration on data nodes.

use super::{CommandContext, select_data_nodes};
use crate::failure::Failure;
use crate::output;
use crate::session::{Client, Intent, Session};
use proto::control::ReloadServerRequest;
use std::time::Duration;

const REQUEST_TIMEOUT: Duration = Duration::from_secs(15);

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

pub async fn run(ctx: &CommandContext, args: &Args) -> Result<(), Failure> {
    let cluster = ctx.session.cluster().await?;
    for member in select_data_nodes(&cluster, &args.nodes)? {
        let request = ReloadServerRequest {
            request: Session::request_id(),
            name: member.name.clone(),
        };
        let node_session = ctx.session.for_endpoint(member.peer.clone(), REQUEST_TIMEOUT);
        let rpc = async |mut client: Client| client.reload_server(request.clone()).await;
        node_session.call(Intent::Write, rpc).await?;
        output::step(ctx.format, format!("{}: reloaded", member.name))?;
    }
    output::changed(ctx.format, true)
}
