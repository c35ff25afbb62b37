//! `pgctl pause`: disables automatic failover.

use super::{CommandContext, effect};
use crate::failure::Failure;
use crate::output::{self, Format};
use crate::session::{Intent, Session};
use crate::wall_time::{ExpiryArgs, utc};
use proto::control::{Change, PauseRequest};

/// Disable automatic failover until `pgctl resume`
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  pgctl pause --reason 'moving the racks' --for 2h
  pgctl resume")]
pub struct Args {
    /// Reason, shown by list and status until the pause ends
    #[arg(long, default_value = "no reason was given")]
    reason: String,
    #[command(flatten)]
    ends: ExpiryArgs,
}

pub async fn run(ctx: &CommandContext, args: &Args) -> Result<(), Failure> {
    let request = PauseRequest {
        request: Session::request_id(),
        reason: args.reason.clone(),
        until_unix_ms: args.ends.unix_ms()?,
    };
    let rpc = async |mut client: crate::session::Client| client.pause(request.clone()).await;
    let change = ctx.session.call(Intent::Write, rpc).await?;
    effect::confirm(&ctx.session, |node| node.agent()).await?;
    let until = match request.until_unix_ms {
        0 => "`pgctl resume`".to_owned(),
        until => format!("{}, or `pgctl resume`", utc(until)),
    };
    report(
        ctx,
        &change,
        &format!("paused: automatic failover is disabled until {until}"),
        "the cluster is already paused",
    )
}

/// Prints `done` if the request changed anything, and `unchanged` otherwise.
pub fn report(ctx: &CommandContext, change: &Change, done: &str, unchanged: &str) -> Result<(), Failure> {
    match ctx.format {
        Format::Json => output::json(change),
        Format::Table => output::line(if change.changed { done } else { unchanged }),
    }
}
