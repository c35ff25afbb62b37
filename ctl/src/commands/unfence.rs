//! `pgctl unfence`: undoes `pgctl fence`, so that the node can run PostgreSQL and be promoted again.

use super::CommandContext;
use super::pause::report;
use crate::failure::Failure;
use crate::session::{Client, Intent, Session};
use proto::control::UnfenceNodeRequest;

/// Return a manually fenced node to service
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:\n  pgctl unfence n2")]
pub struct Args {
    /// Node to unfence
    #[arg(value_name = "NODE")]
    node: String,
}

pub async fn run(ctx: &CommandContext, args: &Args) -> Result<(), Failure> {
    let request = UnfenceNodeRequest {
        request: Session::request_id(),
        name: args.node.clone(),
    };
    let rpc = async |mut client: Client| client.unfence_node(request.clone()).await;
    let change = ctx.session.call(Intent::Write, rpc).await?;
    let message = format!("{} is unfenced and will start as a standby", args.node);
    report(ctx, &change, &message, "the node is not fenced")
}
