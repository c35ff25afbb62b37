//! `pgctl resume`: enables automatic failover again.

use super::pause::report;
use super::{CommandContext, effect};
use crate::failure::Failure;
use crate::session::{Intent, Session};
use proto::control::ResumeRequest;

/// Enable automatic failover again after `pgctl pause`
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  pgctl resume")]
pub struct Args {}

pub async fn run(ctx: &CommandContext, _: &Args) -> Result<(), Failure> {
    let request = ResumeRequest {
        request: Session::request_id(),
    };
    let rpc = async |mut client: crate::session::Client| client.resume(request.clone()).await;
    let change = ctx.session.call(Intent::Write, rpc).await?;
    effect::confirm(&ctx.session, |node| node.agent()).await?;
    report(ctx, &change, "resumed", "the cluster is not paused")
}
